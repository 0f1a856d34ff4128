//! One replica of a shard: the state machine that drives the shard's log. Nodes, the simulation and
//! the benchmarks all run this state machine, which does no I/O and reads no clock.
//!
//! [`Shard`] knows how to order an entry and how to apply one. [`Replica`] decides when an ordered
//! entry is committed (I-1, I-4):
//!
//! * Without a [`LogStore`] it is applied in the same step. Nothing is encoded or kept.
//! * With one it is appended there and waits. [`Replica::commit`] applies it once it is durable.
//!
//! A replica set has one member, so every replica is its shard's primary.

use std::convert::Infallible;
use std::ops::Deref;

use mneme_proto::frame::PushPart;
use mneme_proto::ids::{Epoch, LogIndex, SessionId, TableGeneration};
use mneme_proto::refusal::Refusal;
use zerocopy::little_endian::U64;

use crate::shard::rows::Rows;
use crate::shard::session::{Outcome, Settled};
use crate::shard::work::{PartData, Work};
use crate::shard::{Ordered, Shard};

/// Where a replica's entries become durable. No method blocks: the store writes in the background.
pub trait LogStore<R> {
    /// Queues `work.entry`, the next entry of `shard`.
    fn append(&mut self, work: &Work, shard: &Shard<R>);

    /// The index of the last durable entry, if it has advanced since the previous call.
    fn take_durable(&mut self) -> Option<LogIndex>;

    /// Tells the store that `shard` has applied the durable entries.
    fn applied(&mut self, _shard: &Shard<R>) {}

    /// Asks the store to write what is queued, although no request waits for it.
    fn write_soon(&mut self) {}
}

/// The store of a replica that never has one.
impl<R> LogStore<R> for Infallible {
    fn append(&mut self, _: &Work, _: &Shard<R>) {
        match *self {}
    }

    fn take_durable(&mut self) -> Option<LogIndex> {
        match *self {}
    }
}

/// A shard and the store of its log.
///
/// A method's result may be told to a client only when every entry that was ordered until then is
/// committed. Without a store that is so at once.
#[derive(Debug)]
pub struct Replica<R, S = Infallible> {
    shard: Shard<R>,
    store: Option<S>,
}

impl<R, S> Deref for Replica<R, S> {
    type Target = Shard<R>;

    fn deref(&self) -> &Self::Target {
        &self.shard
    }
}

impl<R: Rows, S: LogStore<R>> Replica<R, S> {
    /// A replica without a store: its entries are in memory only.
    #[must_use]
    pub const fn new(shard: Shard<R>) -> Self {
        Self { shard, store: None }
    }

    /// The shard, for changes that are not entries: its epoch, its rules, the upkeep of its memory.
    pub const fn unlogged(&mut self) -> &mut Shard<R> {
        &mut self.shard
    }

    /// The store of its log, if it has one.
    #[must_use]
    pub const fn store(&self) -> Option<&S> {
        self.store.as_ref()
    }

    /// Whether it has a store.
    #[must_use]
    pub const fn is_logged(&self) -> bool {
        self.store.is_some()
    }

    /// Appends later entries to `store`.
    pub fn set_store(&mut self, mut store: S) {
        store.applied(&self.shard);
        self.store = Some(store);
    }

    /// Drops the store, and commits the entries that were waiting for it.
    pub fn detach(&mut self) {
        self.store = None;
        self.commit(&mut Work::default());
    }

    /// Applies the entries that are durable, whoever ordered them.
    #[inline]
    pub fn commit(&mut self, work: &mut Work) {
        match &mut self.store {
            None => self.shard.commit(LogIndex(u64::MAX), work),
            Some(store) => {
                if let Some(durable) = store.take_durable() {
                    self.shard.commit(durable, work);
                    store.applied(&self.shard);
                }
            }
        }
    }

    /// Orders a push part, or finds what became of it before (I-2). `check` is that of
    /// [`Shard::order_push`].
    ///
    /// # Errors
    /// As [`Shard::order_push`].
    pub fn push(
        &mut self,
        part: &PushPart,
        check: Result<(), Refusal>,
        data: PartData<'_>,
        now_ms: u64,
        work: &mut Work,
    ) -> Result<Outcome, Refusal> {
        self.commit(work);
        let ordered = self.shard.order_push(part, check, data, now_ms, work)?;
        let outcome = self.shard.outcome_of(&ordered, work, data.keys);
        if ordered == Ordered::Entry {
            self.propose(work);
        }
        Ok(outcome)
    }

    /// Voids a sequence unless it has an outcome already. Returns its outcome, which is final.
    ///
    /// # Errors
    /// As [`Shard::order_void`].
    pub fn void(
        &mut self,
        session: SessionId,
        sequence: u64,
        now_ms: u64,
    ) -> Result<Settled, Refusal> {
        let work = &mut Work::default();
        self.commit(work);
        let ordered = self.shard.order_void(session, sequence, now_ms, work)?;
        let settled = self.shard.settled_by(&ordered, work).0.clone();
        if ordered == Ordered::Entry {
            self.propose(work);
        }
        Ok(settled)
    }

    /// Checks that a session could be opened.
    ///
    /// # Errors
    /// As [`Replica::open_session`].
    pub fn check_session(&mut self, epoch: Epoch, now_ms: u64) -> Result<(), Refusal> {
        let work = &mut Work::default();
        self.commit(work);
        self.shard.check_open(epoch)?;
        self.shard.order_eviction(now_ms, work).map(drop)
    }

    /// Opens a session. `draw` is that of [`Shard::order_open`].
    ///
    /// # Errors
    /// As [`Shard::check_open`] and [`Shard::order_eviction`].
    pub fn open_session(
        &mut self,
        epoch: Epoch,
        now_ms: u64,
        draw: impl FnMut() -> u64,
    ) -> Result<SessionId, Refusal> {
        let work = &mut Work::default();
        self.commit(work);
        self.shard.check_open(epoch)?;
        if self.shard.order_eviction(now_ms, work)? {
            self.propose(work);
        }
        let session = self.shard.order_open(now_ms, draw, work);
        self.propose(work);
        Ok(session)
    }

    /// Ends the sessions that have not been used for `idle_ms`.
    pub fn expire_sessions(&mut self, idle_ms: u64, now_ms: u64) {
        let work = &mut Work::default();
        self.commit(work);
        self.shard.order_expire(idle_ms, now_ms, work);
        self.propose(work);
    }

    /// Inserts initial rows for those of `keys` that have none.
    ///
    /// # Errors
    /// As [`Shard::order_init`].
    pub fn init(
        &mut self,
        epoch: Epoch,
        keys: &[U64],
        now_ms: u64,
        work: &mut Work,
    ) -> Result<(), Refusal> {
        self.commit(work);
        if self.shard.order_init(epoch, keys, now_ms, work)? {
            self.propose(work);
        }
        Ok(())
    }

    /// Refuses pushes while `load` is copied from the rows, or takes them again: see
    /// [`Shard::order_seal`]. The entry is written even if no request waits for it.
    pub fn seal(&mut self, load: TableGeneration, seals: bool, now_ms: u64) {
        let work = &mut Work::default();
        self.commit(work);
        if self.shard.order_seal(load, seals, now_ms, work) {
            self.propose(work);
        }
        if let Some(store) = &mut self.store {
            store.write_soon();
        }
    }

    /// Takes the entry that was just ordered towards its commit.
    #[inline]
    fn propose(&mut self, work: &mut Work) {
        match &mut self.store {
            None => self.shard.apply_ordered(work),
            Some(store) => {
                store.append(work, &self.shard);
                self.shard.hold(work);
            }
        }
    }
}

#[cfg(test)]
mod tests;
