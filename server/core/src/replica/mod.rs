//! One replica of a shard: the state machine that drives the shard's log. Nodes, the simulation and
//! the benchmarks all run this state machine, which does no I/O and reads no clock.
//!
//! [`Shard`] knows how to order an entry and how to apply one. [`Replica`] decides when an entry is
//! committed: when every listed copy holds it, on disk where the copy has a [`LogStore`] (I-1,
//! I-4). A shard's only copy without a store applies an entry in the step that orders it, and
//! encodes nothing.
//!
//! The protocol follows PacificA. The catalogue lists a shard's copies under an epoch and names the
//! primary. The primary sends its uncommitted entries to each backup, one [`Append`] at a time, and
//! counts only a [`Reply`] of its current epoch. A backup that does not answer is removed from the
//! list by the catalogue, at the primary's request. A new primary with uncommitted entries serves
//! once its opening entry, and with it the whole log before, is committed.
//!
//! `primary` has the primary's side, `backup` the backup's, and `progress` what a primary knows of
//! one backup. `moves` fills joiners (new copies) and hands over, and `pace` limits the bandwidth
//! of that. `retention` removes rows that are too old or too many.
//! `staleness` says how far the rows of a copy may lag.

mod backup;
mod message;
mod moves;
mod pace;
mod primary;
mod progress;
mod retention;
mod staleness;

use std::ops::Deref;

use bytes::Bytes;
use mneme_proto::frame::PushPart;
use mneme_proto::ids::{Epoch, LogIndex, SessionId, ShardIndex, TableGeneration};
use mneme_proto::refusal::Refusal;
use zerocopy::little_endian::U64;

use crate::shard::entry::Entry;
use crate::shard::rows::{Capacity, Rows};
use crate::shard::session::{Outcome, Settled};
use crate::shard::work::{PartData, Work};
use crate::shard::{Ordered, Shard};
use moves::Move;
use progress::Progress;

pub use message::{Append, CopyPart, Reply, Stage, Verdict};
pub use pace::Pacer;
pub use primary::Member;
pub use progress::Removal;
pub use retention::evict;

/// Where a replica's entries become durable. No method blocks: the store writes in the background.
pub trait LogStore<R> {
    /// Queues an uncommitted entry of `shard`. It replaces the stored entries from its index on.
    fn append(&mut self, entry: &Entry, shard: &Shard<R>);

    /// [`LogStore::append`] for an entry whose bytes the caller has.
    fn append_encoded(&mut self, entry: &Entry, _encoded: Bytes, shard: &Shard<R>) {
        self.append(entry, shard);
    }

    /// The index of the last durable entry, or `None` if it is unchanged since the previous call.
    fn take_durable(&mut self) -> Option<LogIndex>;

    /// Tells the store that `shard` has applied entries.
    fn applied(&mut self, _shard: &Shard<R>) {}

    /// Asks the store to write what is queued, although no request waits for it.
    fn write_soon(&mut self) {}

    /// Queues a step of a catch-up. Only the store of a copy that calls [`Replica::begin_return`]
    /// needs this.
    fn catch_up(&mut self, _step: CatchUp<'_>, _shard: &Shard<R>) {}
}

/// A step by which a removed copy catches up. A recovery ignores all steps, and the entries between
/// them, unless it finds the last.
#[derive(Debug, Clone, Copy)]
pub enum CatchUp<'a> {
    /// See [`Shard::skip_ahead`].
    Begin {
        /// A position that the copy holds, from which the changes begin.
        base: LogIndex,
        /// The shard's state apart from its rows.
        head: &'a [u8],
    },
    /// See [`Shard::take_changes`].
    Rows(&'a Entry),
    /// The copy has all changes.
    End,
}

/// The store of a replica that never has one.
impl<R> LogStore<R> for ! {
    fn append(&mut self, _: &Entry, _: &Shard<R>) {
        match *self {}
    }

    fn take_durable(&mut self) -> Option<LogIndex> {
        match *self {}
    }
}

/// A shard, the store of its log, and its role in its replica set.
///
/// A method's result may be told to a client only when every entry that was ordered until then is
/// committed: see [`Replica::ticket`].
#[derive(Debug)]
pub struct Replica<R, S = !> {
    shard: Shard<R>,
    store: Option<S>,
    /// The last entry that the store holds durably.
    durable: LogIndex,
    role: Role,
    /// The other copies of the set, while this one is the primary.
    backups: Vec<Progress>,
    /// Pushes are refused while the set has fewer copies.
    min_copies: usize,
    /// The memory that backups are asked to keep ready for new rows.
    wanted: Capacity,
    /// The largest need among the requests that wait for backups to reserve memory.
    needed: Capacity,
    /// Whether the table's tenant has a byte quota, which does not count what backups keep ready.
    pub(crate) has_quota: bool,
    /// How often this copy has stopped being the primary.
    demotions: u64,
    /// Whether the copy was read from disk and has not reached the other replicas since. The other
    /// nodes may then be starting too.
    is_starting: bool,
    /// How much of the shard this copy has. Only a joiner has less than all.
    stage: Stage,
    /// Whether the copy was removed and cannot catch up.
    is_turned_down: bool,
    /// The move of the current epoch, while this copy is the primary.
    moving: Option<Box<Move>>,
    /// Whether the copy's process is about to end.
    has_stopped: bool,
    /// For each message that has brought unapplied entries, its last entry and when it arrived.
    arrivals: Vec<(LogIndex, u64)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// Serves reads and orders pushes.
    Primary,
    /// A new primary. It serves once the entry at this index is committed.
    Opening(LogIndex),
    /// A primary that hands over. It neither serves nor orders, but commits what it has ordered.
    Stopped,
    /// Takes entries from the primary, which has committed up to this index.
    Backup(LogIndex),
    /// A primary that lacks entries which a backup has committed. It must never serve.
    Outdated,
}

/// The entries that an answer depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ticket {
    demotions: u64,
    index: LogIndex,
}

/// What has become of the entries of a [`Ticket`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// They wait for a disk or a backup.
    Waiting,
    /// They are committed and applied.
    Committed,
    /// The copy has stopped being the primary. The next primary may commit or replace them, so the
    /// client must get neither a result nor a refusal (I-2).
    InDoubt,
}

impl<R, S> Deref for Replica<R, S> {
    type Target = Shard<R>;

    fn deref(&self) -> &Self::Target {
        &self.shard
    }
}

impl<R: Rows, S: LogStore<R>> Replica<R, S> {
    /// The only copy of a shard, without a store.
    #[must_use]
    pub const fn new(shard: Shard<R>) -> Self {
        Self {
            shard,
            store: None,
            durable: LogIndex(0),
            role: Role::Primary,
            backups: Vec::new(),
            min_copies: 1,
            wanted: Capacity::NONE,
            needed: Capacity::NONE,
            has_quota: false,
            demotions: 0,
            is_starting: false,
            stage: Stage::Complete,
            is_turned_down: false,
            moving: None,
            has_stopped: false,
            arrivals: Vec::new(),
        }
    }

    /// The shard, for changes that need no log entry, such as new options or index growth.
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

    /// Appends the uncommitted entries and all later ones to `store`.
    pub fn set_store(&mut self, mut store: S) {
        self.durable = self.shard.last();
        for entry in self.shard.uncommitted_after(self.durable) {
            store.append(entry, &self.shard);
        }
        store.applied(&self.shard);
        self.store = Some(store);
    }

    /// Continues with the `store` from which the shard's whole log was just replayed. The copy
    /// neither serves nor commits until it is given its role.
    pub fn recovered_from(&mut self, mut store: S) {
        store.applied(&self.shard);
        self.store = Some(store);
        self.durable = self.shard.held().index;
        self.await_role();
    }

    /// Keeps a copy that was just read from a file from committing its uncommitted entries before
    /// it is given its role.
    pub fn await_role(&mut self) {
        self.is_starting = true;
        // These entries may have been acknowledged at any time.
        self.note_arrivals(0);
        if self.shard.has_uncommitted() {
            self.demote();
        }
    }

    /// Drops the store, and commits the entries that were waiting only for it.
    pub fn detach(&mut self) {
        self.store = None;
        self.commit(&mut Work::default());
    }

    /// Whether the copy may serve reads and order pushes, provided that its node has a lease (I-3).
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.role == Role::Primary
    }

    /// Whether the copy is the primary, even if it does not serve yet.
    #[must_use]
    pub const fn is_primary(&self) -> bool {
        matches!(self.role, Role::Primary | Role::Opening(_) | Role::Stopped)
    }

    /// Whether the copy has turned out to lack committed entries, as after a restore of old files.
    #[must_use]
    pub fn is_outdated(&self) -> bool {
        self.role == Role::Outdated
    }

    /// A ticket for awaiting the commit of all entries ordered so far. `None` if they are all
    /// committed, or if this copy is not the primary.
    #[must_use]
    pub fn ticket(&self) -> Option<Ticket> {
        (self.shard.has_uncommitted() && self.is_primary()).then(|| Ticket {
            demotions: self.demotions,
            index: self.shard.held().index,
        })
    }

    /// What has become of a ticket's entries as of the last [`Replica::commit`].
    #[must_use]
    pub fn fate(&self, ticket: Ticket) -> Fate {
        if ticket.demotions != self.demotions {
            Fate::InDoubt
        } else if ticket.index <= self.shard.last() {
            Fate::Committed
        } else {
            Fate::Waiting
        }
    }

    /// Applies the entries that every copy holds, whoever ordered them.
    #[inline]
    pub fn commit(&mut self, work: &mut Work) {
        if self.shard.has_uncommitted() {
            let to = self.held_by_others().min(self.held_here());
            self.apply_up_to(to, work);
        }
    }

    /// Takes the copy out of its set, because the shard was dropped or sealed, or has moved to the
    /// epoch `current`. Entries that wait only for the store are still committed.
    pub fn close(&mut self, current: Epoch) {
        self.shard.replace(current);
        self.shard.set_served(false);
        self.moving = None;
        if !self.backups.is_empty() || !self.is_serving() {
            self.demote();
        }
    }

    fn held_here(&mut self) -> LogIndex {
        let Some(store) = &mut self.store else {
            return LogIndex(u64::MAX);
        };
        self.durable = store.take_durable().unwrap_or(self.durable);
        self.durable
    }

    fn held_by_others(&self) -> LogIndex {
        match self.role {
            Role::Primary | Role::Opening(_) | Role::Stopped => {
                let confirmed = self.backups.iter().map(|backup| backup.confirmed);
                confirmed.min().unwrap_or(LogIndex(u64::MAX))
            }
            Role::Backup(committed) => committed,
            Role::Outdated => LogIndex(0),
        }
    }

    fn apply_up_to(&mut self, to: LogIndex, work: &mut Work) {
        if to <= self.shard.last() {
            return;
        }
        self.shard.commit(to, work);
        if let Some(store) = &mut self.store {
            store.applied(&self.shard);
        }
        if matches!(self.role, Role::Opening(index) if index <= self.shard.last()) {
            self.begin_serving();
        }
    }

    fn begin_serving(&mut self) {
        if self.has_stopped {
            return self.stop_serving();
        }
        self.role = Role::Primary;
        self.is_starting = false;
        self.shard.set_served(true);
    }

    /// Stops serving, ordering and committing. Open tickets are in doubt from here on.
    fn demote(&mut self) {
        if self.is_primary() {
            self.role = Role::Backup(self.shard.last());
            self.demotions += 1;
            self.backups.clear();
            self.shard.keep_changes(|_| false);
            self.moving = None;
            self.shard.set_served(false);
        }
    }

    /// Applies what is committed, and refuses a request unless the copy serves.
    #[inline]
    fn prepare(&mut self, work: &mut Work) -> Result<(), Refusal> {
        self.commit(work);
        if self.is_serving() {
            Ok(())
        } else {
            Err(not_serving(&self.shard.rules().name, self.shard.index()))
        }
    }

    /// Gives a push part its log entry and returns its outcome. A retried part gets its first
    /// outcome (I-2). `check` is passed to [`Shard::order_push`].
    ///
    /// # Errors
    /// As [`Shard::order_push`]; [`Refusal::Unavailable`] unless the copy serves, and while
    /// [`Replica::awaits_room`]; a refusal that names `min-replicas`. The sequence is then unused.
    pub fn push(
        &mut self,
        part: &PushPart,
        check: Result<(), Refusal>,
        data: PartData<'_>,
        now_ms: u64,
        work: &mut Work,
    ) -> Result<Outcome, Refusal> {
        self.prepare(work)?;
        self.reset_ages(now_ms, work);
        let ordered = self.shard.order_push(part, check, data, now_ms, work)?;
        if ordered == Ordered::Entry {
            self.check_copies()?;
            if let Err(shortage) = self.check_room(work, now_ms)? {
                self.shard.refuse_ordered(&shortage, work);
            }
        }
        let outcome = self.shard.outcome_of(&ordered, work, data);
        if ordered == Ordered::Entry {
            self.shard.count_keys(work);
            self.propose(work);
        }
        Ok(outcome)
    }

    /// Cancels a session's push number `sequence` unless it has an outcome. Returns the final
    /// outcome.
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
        self.prepare(work)?;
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
        self.prepare(work)?;
        self.shard.check_open(epoch)?;
        self.check_copies()?;
        self.shard.order_eviction(now_ms, work).map(drop)
    }

    /// Opens a push session. `draw` supplies random ids to [`Shard::order_open`].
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
        self.prepare(work)?;
        self.shard.check_open(epoch)?;
        self.check_copies()?;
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
        if self.prepare(work).is_ok() {
            self.shard.order_expire(idle_ms, now_ms, work);
            self.propose(work);
        }
    }

    /// Like [`Replica::expire_sessions`], but adds no entry if there is no such session.
    pub(crate) fn expire_idle_sessions(&mut self, idle_ms: u64, now_ms: u64) {
        if self.shard.has_idle_session(idle_ms, now_ms) {
            self.expire_sessions(idle_ms, now_ms);
        }
    }

    /// Ends a session, if the copy serves.
    pub(crate) fn close_session(&mut self, session: SessionId, now_ms: u64) {
        let work = &mut Work::default();
        if self.prepare(work).is_ok() && self.shard.order_close(session, now_ms, work) {
            self.propose(work);
        }
    }

    /// Inserts initial rows for those of `keys` that have none.
    ///
    /// # Errors
    /// As [`Shard::order_init`] and [`Replica::push`].
    pub fn init(
        &mut self,
        epoch: Epoch,
        keys: &[U64],
        now_ms: u64,
        work: &mut Work,
    ) -> Result<(), Refusal> {
        self.prepare(work)?;
        self.reset_ages(now_ms, work);
        if self.shard.order_init(epoch, keys, now_ms, work)? {
            self.check_copies()?;
            self.check_room(work, now_ms)??;
            self.propose(work);
        }
        Ok(())
    }

    /// If `seals` is true, blocks pushes while the rows are copied into the table version `load`;
    /// otherwise lifts that block: see [`Shard::order_seal`]. Only a primary adds this entry. It is
    /// written to disk even if no request waits for it.
    pub fn seal(&mut self, load: TableGeneration, seals: bool, now_ms: u64) {
        let work = &mut Work::default();
        self.commit(work);
        let may_order = self.is_primary() && self.role != Role::Stopped;
        if may_order && self.shard.order_seal(load, seals, now_ms, work) {
            self.propose(work);
        }
        self.write_soon();
    }

    /// Has the store write its entries, although no request waits for them.
    fn write_soon(&mut self) {
        if let Some(store) = &mut self.store {
            store.write_soon();
        }
    }

    /// Applies the entry that was just ordered, or queues it for the store and the backups.
    #[inline]
    fn propose(&mut self, work: &mut Work) {
        if self.store.is_none() && self.backups.is_empty() {
            return self.shard.apply_ordered(work);
        }
        work.entry.committed = (!self.backups.is_empty()).then(|| self.shard.last());
        self.shard.hold_encoded(work);
        self.store_last(|| None);
    }

    /// Hands the newest uncommitted entry to the store. `received` gives its bytes, if it has them.
    fn store_last(&mut self, received: impl FnOnce() -> Option<Bytes>) {
        let last = self.shard.uncommitted(self.shard.held().index);
        if let (Some(store), Some(entry)) = (&mut self.store, last) {
            match received() {
                Some(encoded) => store.append_encoded(entry, encoded, &self.shard),
                None => store.append(entry, &self.shard),
            }
        }
    }
}

/// The refusal of a copy that is a backup, or a primary that is still opening.
pub(crate) fn not_serving(table: &str, shard: ShardIndex) -> Refusal {
    let why = format!("shard {shard} of '{table}' is changing its primary");
    Refusal::unavailable(why)
}

#[cfg(test)]
mod tests;
