//! The logs of a node's mutable shards: the product's own shard core over rows in a map. An entry
//! waits for its commit as it does for other replicas.
//!
//! Each push adds 1 to a key of its own, so that a row tells how often its push took effect, and to
//! a key that all pushes to a shard share, so that it tells whether any was left out.

use std::sync::Arc;

use mneme_proto::frame::{PushMode, PushPart};
use mneme_proto::ids::{Epoch, LogIndex, SessionId, ShardId};
use mneme_proto::mix64::shard_of_key;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;
use mneme_server::shard::entry::Entry;
use mneme_server::shard::rules::TableRules;
use mneme_server::shard::session::Settled;
use mneme_server::shard::work::{PartData, Work};
use mneme_server::shard::{Ordered, PlainRows, Shard};
use zerocopy::IntoBytes;
use zerocopy::little_endian::{F32, U64};

use crate::Fault;

/// One push, as its client numbers it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Push {
    /// Whose push it is.
    pub session: SessionId,
    /// Its number there.
    pub sequence: u64,
    /// Nobody else pushes to it.
    pub key: u64,
}

/// What stands in the rows of a push that took effect.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Found {
    /// In its own.
    pub own: Option<f32>,
    /// In the one that all pushes share.
    pub shared: Option<f32>,
    /// How many pushes have a row of their own.
    pub pushes: usize,
}

/// The log of one mutable shard, from its first entry on.
#[derive(Debug)]
pub struct Log {
    core: Shard<PlainRows>,
    work: Work,
    shard: ShardId,
    rules: Arc<TableRules>,
    /// The key that all pushes share.
    shared: u64,
    /// Entries that wait where the core does not see them, by mistake.
    unseen: Vec<Entry>,
}

impl Log {
    /// An empty one.
    ///
    /// # Panics
    /// Never: every shard has keys.
    #[must_use]
    pub fn new(shard: ShardId, epoch: Epoch, spec: &TableSpec) -> Self {
        let rules = Arc::new(TableRules::new(shard.table, spec));
        let rows = PlainRows::default();
        let is_here = |key: &u64| shard_of_key(*key, spec.shards) == shard.shard.0;
        Self {
            core: Shard::new(Arc::clone(&rules), shard.shard.0, epoch, rows),
            work: Work::default(),
            shard,
            rules,
            shared: (0..).find(is_here).expect("every shard has keys"),
            unseen: Vec::new(),
        }
    }

    /// Whose log it is.
    #[must_use]
    pub const fn shard(&self) -> ShardId {
        self.shard
    }

    /// The entries so far.
    #[must_use]
    pub fn entries(&self) -> u64 {
        self.core.last().0
    }

    /// Opens a session.
    ///
    /// # Errors
    /// As [`Shard::open_session`].
    pub fn open(&mut self, now_ms: u64, draw: impl FnMut() -> u64) -> Result<SessionId, Refusal> {
        self.core.open_session(self.core.epoch(), now_ms, draw)
    }

    /// Takes a push, or its repeat. With the outcome comes what stands in the rows then; none while
    /// the push waits for its commit.
    ///
    /// # Errors
    /// As [`Shard::order_push`].
    pub fn push(
        &mut self,
        push: Push,
        now_ms: u64,
        fault: Option<Fault>,
    ) -> Result<Option<(Settled, Found)>, Refusal> {
        match self.order(push, now_ms)? {
            Ordered::Settled(settled) => return Ok(Some((settled, self.found(push.key)))),
            Ordered::InFlight(_) if fault == Some(Fault::RepeatOrdered) => {
                let sequence = push.sequence + 1;
                if self.order(Push { sequence, ..push }, now_ms)? == Ordered::Entry {
                    self.core.hold(&mut self.work);
                }
            }
            Ordered::InFlight(_) => {}
            Ordered::Entry if fault == Some(Fault::GroupUnseen) => {
                self.unseen.push(std::mem::take(&mut self.work.entry));
            }
            Ordered::Entry => self.core.hold(&mut self.work),
        }
        Ok(None)
    }

    fn order(&mut self, push: Push, now_ms: u64) -> Result<Ordered, Refusal> {
        let mut keys = [U64::new(push.key), U64::new(self.shared)];
        keys.sort_unstable_by_key(|key| key.get());
        let part = PushPart {
            shard: self.shard.shard.0.into(),
            keys: (keys.len() as u32).into(),
            epoch: self.core.epoch().0.into(),
            session: push.session.0.into(),
            sequence: push.sequence.into(),
        };
        let ones = vec![F32::new(1.0); keys.len() * self.rules.dim];
        let data = PartData {
            extras: Default::default(),
            mode: PushMode::Add,
            keys: &keys,
            payload: ones.as_bytes(),
            step: 0,
        };
        self.core
            .order_push(&part, Ok(()), data, now_ms, &mut self.work)
    }

    fn found(&self, key: u64) -> Found {
        let rows = self.core.rows();
        let value = |key| rows.get(key).map(|(row, _)| row[0]);
        Found {
            own: value(key),
            shared: value(self.shared),
            pushes: rows.all().len().saturating_sub(1),
        }
    }

    /// Ends sessions that were not used for so long.
    pub fn expire(&mut self, idle_ms: u64, now_ms: u64) {
        self.core.order_expire(idle_ms, now_ms, &mut self.work);
        self.core.hold(&mut self.work);
    }

    /// All that waits is held by every replica.
    ///
    /// # Panics
    /// Never: what waits unseen is renumbered.
    pub fn commit(&mut self) {
        self.core.commit(LogIndex(u64::MAX), &mut self.work);
        for entry in self.unseen.drain(..) {
            let index = LogIndex(self.core.last().0 + 1);
            self.work.entry = Entry { index, ..entry };
            self.core.receive(&mut self.work).expect("the next entry");
            self.core.commit(index, &mut self.work);
        }
    }
}
