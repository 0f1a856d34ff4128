//! The logs of a node's mutable shards: the same [`Replica`] as a node runs, over rows in a map and
//! a store whose entries become durable when the simulation says so.
//!
//! Each push adds 1 to a key of its own, whose row thus shows how often the push took effect. It
//! also adds 1 to a key that all pushes to the shard share, whose row shows whether any update was
//! lost.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mneme_proto::frame::{PushMode, PushPart};
use mneme_proto::ids::{Epoch, LogIndex, SessionId, ShardId};
use mneme_proto::mix64::shard_of_key;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;
use mneme_server::replica::{LogStore, Replica};
use mneme_server::shard::entry::Entry;
use mneme_server::shard::rules::TableRules;
use mneme_server::shard::session::Outcome;
use mneme_server::shard::work::{PartData, Work};
use mneme_server::shard::{Ordered, PlainRows, Shard};
use zerocopy::IntoBytes;
use zerocopy::little_endian::{F32, U64};

use crate::Fault;

/// One push, as its client numbers it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Push {
    /// The push's session.
    pub session: SessionId,
    /// The push's sequence number in the session.
    pub sequence: u64,
    /// A key that no other push uses.
    pub key: u64,
}

/// The values in a shard's rows after a push has taken effect.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Found {
    /// The value of the push's own key.
    pub own: Option<f32>,
    /// The value of the key that all pushes share.
    pub shared: Option<f32>,
    /// How many pushes have a row of their own.
    pub pushes: usize,
}

/// The store of a replica. Clones share it.
#[derive(Debug, Clone, Default)]
struct Store(Arc<Mutex<Indexes>>);

#[derive(Debug, Default)]
struct Indexes {
    appended: LogIndex,
    /// The last entry that has become durable since the replica asked.
    durable: Option<LogIndex>,
}

impl Store {
    fn indexes(&self) -> MutexGuard<'_, Indexes> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LogStore<PlainRows> for Store {
    fn append(&mut self, entry: &Entry, _: &Shard<PlainRows>) {
        self.indexes().appended = entry.index;
    }

    fn take_durable(&mut self) -> Option<LogIndex> {
        self.indexes().durable.take()
    }
}

/// The log of one mutable shard, from its first entry on.
#[derive(Debug)]
pub struct Log {
    core: Replica<PlainRows, Store>,
    store: Store,
    work: Work,
    shard: ShardId,
    rules: Arc<TableRules>,
    /// The key that all pushes share.
    shared: u64,
    /// Uncommitted entries that the planted bug `GroupUnseen` hides from the replica.
    unseen: Vec<Entry>,
}

impl Log {
    /// Creates an empty log.
    ///
    /// # Panics
    /// Never: every shard has keys.
    #[must_use]
    pub fn new(shard: ShardId, epoch: Epoch, spec: &TableSpec) -> Self {
        let rules = Arc::new(TableRules::new(shard.table, spec));
        let rows = PlainRows::default();
        let is_here = |key: &u64| shard_of_key(*key, spec.shards) == shard.shard.0;
        let mut core = Replica::new(Shard::new(Arc::clone(&rules), shard.shard.0, epoch, rows));
        let store = Store::default();
        core.set_store(store.clone());
        Self {
            core,
            store,
            work: Work::default(),
            shard,
            rules,
            shared: (0..).find(is_here).expect("every shard has keys"),
            unseen: Vec::new(),
        }
    }

    /// The shard that the log belongs to.
    #[must_use]
    pub const fn shard(&self) -> ShardId {
        self.shard
    }

    /// The number of applied entries.
    #[must_use]
    pub fn entries(&self) -> u64 {
        self.core.last().0
    }

    /// Opens a session.
    ///
    /// # Errors
    /// As [`Replica::open_session`].
    pub fn open(&mut self, now_ms: u64, draw: impl FnMut() -> u64) -> Result<SessionId, Refusal> {
        let session = self.core.open_session(self.core.epoch(), now_ms, draw)?;
        self.sync();
        Ok(session)
    }

    /// Handles a push or a repeat of one. Returns the outcome with the rows' current values, or
    /// `None` while the push waits for its commit.
    ///
    /// # Errors
    /// As [`Replica::push`].
    pub fn push(
        &mut self,
        push: Push,
        now_ms: u64,
        fault: Option<Fault>,
    ) -> Result<Option<(Outcome, Found)>, Refusal> {
        let appended = self.store.indexes().appended;
        let Some(outcome) = self.order(push, now_ms, fault)? else {
            return Ok(None);
        };
        if !matches!(outcome, Outcome::Applied { index, .. } if index > self.entries()) {
            return Ok(Some((outcome, self.found(push.key))));
        }
        let is_repeat = self.store.indexes().appended == appended;
        if is_repeat && fault == Some(Fault::RepeatOrdered) {
            let sequence = push.sequence + 1;
            self.order(Push { sequence, ..push }, now_ms, None)?;
        }
        Ok(None)
    }

    /// Gives a push to the replica. `None` if the planted fault has hidden its entry.
    fn order(
        &mut self,
        push: Push,
        now_ms: u64,
        fault: Option<Fault>,
    ) -> Result<Option<Outcome>, Refusal> {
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
        let work = &mut self.work;
        if fault == Some(Fault::GroupUnseen) {
            let ordered = self
                .core
                .unlogged()
                .order_push(&part, Ok(()), data, now_ms, work)?;
            if ordered == Ordered::Entry {
                self.unseen.push(std::mem::take(&mut work.entry));
                return Ok(None);
            }
        }
        self.core.push(&part, Ok(()), data, now_ms, work).map(Some)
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

    /// Expires the sessions that have been idle for `idle_ms`.
    pub fn expire(&mut self, idle_ms: u64, now_ms: u64) {
        self.core.expire_sessions(idle_ms, now_ms);
    }

    /// Makes the appended entries durable, so that the replica commits them.
    fn sync(&mut self) {
        let mut indexes = self.store.indexes();
        indexes.durable = Some(indexes.appended);
        drop(indexes);
        self.core.commit(&mut self.work);
    }

    /// Commits every entry that waits.
    ///
    /// # Panics
    /// Never: hidden entries are renumbered to follow the log.
    pub fn commit(&mut self) {
        self.sync();
        for entry in self.unseen.drain(..) {
            let index = LogIndex(self.core.last().0 + 1);
            self.work.entry = Entry { index, ..entry };
            let shard = self.core.unlogged();
            shard.receive(&mut self.work).expect("the next entry");
            shard.commit(index, &mut self.work);
        }
    }
}
