//! The core of a shard, without I/O and without a clock: pushes are ordered into the shard's log
//! as entries that carry effects, entries are committed, committed entries are applied, applied
//! ones acknowledged.
//!
//! ```text
//! push part --order--> Entry --commit--> --apply--> rows, sessions --> outcome
//!                        ^
//!             from a primary, or a disk
//! ```
//!
//! Each new entry is computed on top of all uncommitted entries. Only a commit changes rows and
//! sessions, so all replicas that commit the same log have bit-identical rows and sessions.

pub(crate) mod capture;
mod changes;
pub mod copy;
mod digest;
pub mod effects;
pub mod entry;
pub mod fuzz;
mod memory_rows;
pub mod narrow;
mod plain_rows;
pub mod record;
pub mod refused;
mod relocation;
pub mod retention;
pub mod rows;
pub mod rules;
pub mod session;
mod sketch;
mod tail;
mod time;
mod waiting;
pub(crate) mod walk;
pub mod work;

pub use memory_rows::refusal_of;
pub use plain_rows::PlainRows;

use std::collections::BTreeMap;
use std::sync::Arc;

use capture::Capture;
use entry::{Body, Entry};
use mneme_proto::frame::PushPart;
use mneme_proto::ids::{Epoch, LogIndex, NodeId, SessionId, ShardIndex, TableGeneration};
use mneme_proto::refusal::Refusal;
use narrow::Salt;
use retention::{PrimaryRetention, Retained};
use rows::Rows;
use rules::TableRules;
use session::{Outcome, SequenceState, Sessions, Settled};
use time::ShardTime;
use waiting::Waiting;
use work::{PartData, ShardView, Work};
use zerocopy::little_endian::U64;

/// The result of ordering a push sequence, that is, of giving it a position in the log (I-2).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ordered {
    /// A new entry was created in the [`Work`] that was passed in.
    Entry,
    /// The sequence already has this final outcome.
    Settled(Settled),
    /// The uncommitted entry at this index settles the sequence. A repeat is answered once that
    /// entry is applied.
    InFlight(LogIndex),
}

/// Why a shard rejects an entry from a primary or from the disk.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum Unfit {
    /// Entries before this one are missing, or it is older than the shard's copy.
    #[error("entry {found} of the shard's log came where {expected} was expected")]
    Order {
        /// The index of the next entry, or of the last entry that the copy includes.
        expected: LogIndex,
        /// The index of the entry received.
        found: LogIndex,
    },
    /// The entry belongs to an epoch that the shard has not entered (I-3).
    #[error("an entry of epoch {found} came to a shard that is at {current}")]
    Epoch {
        /// The shard's epoch.
        current: Epoch,
        /// The entry's epoch.
        found: Epoch,
    },
    /// The entry's rows have the wrong size for the table, or lie outside the shard.
    #[error("entry {0} of the shard's log has rows of another table")]
    Shape(LogIndex),
    /// There is not enough memory for the entry's rows.
    #[error(transparent)]
    Room(#[from] Refusal),
}

/// The state that the applied entries have produced, except for the rows.
#[derive(Debug, Default)]
struct Applied {
    /// The epoch, index and time of the last applied entry.
    epoch: Epoch,
    index: LogIndex,
    time_ms: u64,
    /// The version numbers of the seals that are neither published nor aborted.
    seals: Vec<TableGeneration>,
    sessions: Sessions,
    retained: Retained,
}

/// One shard: the uncommitted tail of its log, its push sessions and its rows.
///
/// An `order_*` method creates an entry without any visible change. Before ordering anything else,
/// the caller must either discard that entry or pass it to [`Shard::hold`]. [`Shard::commit`]
/// applies the entries that every replica holds. Other replicas [`Shard::receive`] the entry
/// instead and commit it too. [`Replica`](crate::replica::Replica) makes these calls in the right
/// order.
#[derive(Debug)]
pub struct Shard<R> {
    rules: Arc<TableRules>,
    shard: u32,
    epoch: Epoch,
    /// Set once this replica is out of service. It holds the shard's new epoch if the shard has
    /// moved, or the unchanged epoch if the shard was dropped or sealed.
    replaced: Option<Epoch>,
    time: ShardTime,
    upkeep: PrimaryRetention,
    applied: Applied,
    waiting: Waiting,
    /// The snapshots that have yet to take some rows.
    captures: Vec<Capture>,
    /// The number of unfinished scans, and the time of their last page.
    scans: (u32, u64),
    digest: Option<Box<digest::RunningDigest>>,
    /// For each copy that this primary has removed, the changes that it has missed.
    changes: BTreeMap<NodeId, changes::Changes>,
    rows: R,
    relocation: relocation::Relocation<R>,
    /// The last field, so that it is dropped after the rows have been freed.
    pub lifetime: Arc<()>,
}

impl<R: Rows> Shard<R> {
    /// An empty log over `rows` (which may hold a dense shard's initial rows).
    pub fn new(rules: Arc<TableRules>, shard: u32, epoch: Epoch, rows: R) -> Self {
        Self {
            rules,
            shard,
            epoch,
            replaced: None,
            time: ShardTime::default(),
            upkeep: PrimaryRetention::default(),
            applied: Applied::default(),
            waiting: Waiting::default(),
            captures: Vec::new(),
            scans: (0, 0),
            digest: None,
            changes: BTreeMap::new(),
            relocation: None,
            rows,
            lifetime: Arc::default(),
        }
    }

    /// The shard's current epoch (I-3).
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The shard's push sessions.
    pub fn sessions(&self) -> &Sessions {
        &self.applied.sessions
    }

    /// The shard's rows.
    pub fn rows(&self) -> &R {
        &self.rows
    }

    /// The number of new rows that uncommitted entries will insert.
    pub fn rows_promised(&self) -> u64 {
        self.waiting.promised()
    }

    /// Index of the last applied entry.
    pub fn last(&self) -> LogIndex {
        self.applied.index
    }

    /// Replaces the table's rules, starting with the next push.
    pub fn set_rules(&mut self, rules: Arc<TableRules>) {
        self.upkeep.follow(&self.rules, &rules);
        self.rules = rules;
    }

    /// Refuses all later pushes, because the shard has moved to epoch `current`. An unchanged epoch
    /// means that the shard was dropped or sealed.
    pub fn replace(&mut self, current: Epoch) {
        self.replaced = Some(current);
        self.digest = None;
    }

    /// Undoes [`Shard::replace`].
    pub(crate) fn reopen(&mut self) {
        self.replaced = None;
        self.digest = None;
    }

    /// Returns whether [`Shard::replace`] was called.
    pub const fn is_replaced(&self) -> bool {
        self.replaced.is_some()
    }

    /// Continues in a later epoch. Entries keep the epochs in which they were ordered.
    pub fn enter(&mut self, epoch: Epoch) {
        self.epoch = epoch;
    }

    /// Tells readers in other processes whether this copy serves the shard in its epoch (I-3).
    pub(crate) fn set_served(&mut self, is_served: bool) {
        // A copy that stops serving ends its snapshots.
        self.captures.retain(|_| is_served);
        self.upkeep.sketch.take_if(|_| !is_served);
        self.rows.set_served(is_served.then_some(self.epoch));
    }

    /// Checks that a request is of the shard's epoch (I-3) and that pushes are taken.
    ///
    /// # Errors
    /// [`Refusal::WrongEpoch`] with the current epoch; [`Refusal::NotServed`] if the shard was
    /// dropped or sealed; [`Refusal::TableState`] while it is being sealed.
    pub fn check_open(&self, asked: Epoch) -> Result<(), Refusal> {
        let current = self.replaced.unwrap_or(self.epoch);
        if asked != current || current != self.epoch {
            return Err(Refusal::WrongEpoch {
                shard: self.index(),
                asked,
                current,
            });
        }
        if self.replaced.is_some() {
            return Err(Refusal::NotServed {
                shard: self.index(),
            });
        }
        if self.applied.seals.is_empty() && !self.waiting.has_seal() {
            return Ok(());
        }
        Err(Refusal::table_state(
            self.rules.bare_name(),
            "being sealed",
            "push again if the seal is given up",
        ))
    }

    /// Orders a push part. `check` is the result of the table's checks of the whole push. If it is
    /// a refusal, or the part's rows are refused, an entry settles the sequence with that refusal.
    /// An error from this function leaves the sequence unsettled, so the client may send it again.
    ///
    /// # Errors
    /// [`Refusal::WrongEpoch`], [`Refusal::TableState`], [`Refusal::UnknownSession`],
    /// [`Refusal::Sequence`]; [`Refusal::Unavailable`] while the session ends.
    pub fn order_push(
        &mut self,
        part: &PushPart,
        check: Result<(), Refusal>,
        data: PartData<'_>,
        now_ms: u64,
        work: &mut Work,
    ) -> Result<Ordered, Refusal> {
        self.check_open(Epoch(part.epoch.get()))?;
        let session = SessionId(part.session.get());
        let sequence = part.sequence.get();
        if let Some(repeat) = self.repeat(session, sequence)? {
            return Ok(repeat);
        }
        let salt = match data.step {
            0 => Salt(session.0, sequence),
            step => Salt(0, step),
        };
        self.advance_stamp(now_ms);
        let worked = check.and_then(|()| work.of_push(&mut self.view(), data, salt));
        let settled = match worked {
            Ok(missing) => Settled::Applied { missing },
            Err(refusal) => {
                work.begin(&self.rules);
                Settled::Refused((&refusal).into())
            }
        };
        let body = Body::Settle {
            session,
            sequence,
            settled,
        };
        self.number(work, now_ms, body);
        Ok(Ordered::Entry)
    }

    /// Turns the push that was just ordered into an entry that refuses it.
    pub(crate) fn refuse_ordered(&self, refusal: &Refusal, work: &mut Work) {
        work.begin(&self.rules);
        if let Body::Settle { settled, .. } = &mut work.entry.body {
            *settled = Settled::Refused(refusal.into());
        }
    }

    /// Orders an entry without effects: a new primary begins its epoch with one.
    pub(crate) fn order_opening(&mut self, now_ms: u64, work: &mut Work) {
        self.order(work, now_ms, Body::Init);
    }

    /// Orders an entry that voids a sequence which the client has given up.
    ///
    /// # Errors
    /// As [`Shard::order_push`], except that a shard that is being sealed still takes it.
    pub fn order_void(
        &mut self,
        session: SessionId,
        sequence: u64,
        now_ms: u64,
        work: &mut Work,
    ) -> Result<Ordered, Refusal> {
        if let Some(repeat) = self.repeat(session, sequence)? {
            return Ok(repeat);
        }
        let body = Body::Settle {
            session,
            sequence,
            settled: Settled::Voided,
        };
        self.order(work, now_ms, body);
        Ok(Ordered::Entry)
    }

    /// Orders the expiry of idle sessions if the shard has as many as it may have. Returns false if
    /// a new session fits without that.
    ///
    /// # Errors
    /// [`Refusal::Limit`] when no session is idle.
    pub fn order_eviction(&mut self, now_ms: u64, work: &mut Work) -> Result<bool, Refusal> {
        let time_ms = self.time_at(now_ms);
        let Some(until_ms) = self.applied.sessions.to_expire(time_ms)? else {
            return Ok(false);
        };
        self.order_expire(time_ms - until_ms, now_ms, work);
        Ok(true)
    }

    /// Orders the expiry of all sessions that have been idle for `idle_ms`.
    pub fn order_expire(&mut self, idle_ms: u64, now_ms: u64, work: &mut Work) {
        let time_ms = self.time_at(now_ms);
        // A session that waits for an outcome is in use.
        let first_ms = self.waiting.first().map_or(u64::MAX, |e| e.time_ms);
        let until_ms = time_ms
            .saturating_sub(idle_ms)
            .min(first_ms.saturating_sub(1));
        self.order(work, now_ms, Body::Expire { until_ms });
    }

    /// Orders the end of a session. Returns false if it is unknown.
    pub(crate) fn order_close(&mut self, session: SessionId, now_ms: u64, work: &mut Work) -> bool {
        self.order(work, now_ms, Body::Close(session));
        self.applied.sessions.contains(session)
    }

    /// Orders the opening of a session. Its id is the first number from `draw`, a random source,
    /// that is neither 0 nor in use. A log that starts over after a reset or a restart thus never
    /// mistakes a session of the former log for one of its own.
    pub fn order_open(
        &mut self,
        now_ms: u64,
        draw: impl FnMut() -> u64,
        work: &mut Work,
    ) -> SessionId {
        self.waiting.map();
        let is_free = |id: &SessionId| {
            id.0 != 0 && !self.applied.sessions.contains(*id) && !self.waiting.opens(*id)
        };
        let mut drawn = std::iter::repeat_with(draw).map(SessionId);
        let session = drawn.find(is_free).expect("`draw` never ends");
        self.order(work, now_ms, Body::Open(session));
        session
    }

    /// Orders the insertion of initial rows for those `keys` that have no row. Returns false if all
    /// have one.
    ///
    /// # Errors
    /// As [`Shard::check_open`]; [`Refusal::Limit`] when memory is short, or the refusal of a key
    /// that is not this shard's.
    pub fn order_init(
        &mut self,
        epoch: Epoch,
        keys: &[U64],
        now_ms: u64,
        work: &mut Work,
    ) -> Result<bool, Refusal> {
        self.check_open(epoch)?;
        self.waiting.map();
        self.advance_stamp(now_ms);
        work.of_init(&mut self.view(), keys)?;
        if work.entry.effects.is_empty() {
            return Ok(false);
        }
        self.number(work, now_ms, Body::Init);
        Ok(true)
    }

    /// If `seals` is true, orders an entry that blocks pushes while the rows are copied into the
    /// generation `load`. Otherwise orders an entry that lifts this load's block. Returns false if
    /// the shard is already in that state.
    pub fn order_seal(
        &mut self,
        load: TableGeneration,
        seals: bool,
        now_ms: u64,
        work: &mut Work,
    ) -> bool {
        if self.applied.seals.contains(&load) == seals && !self.waiting.has_seal() {
            return false;
        }
        let body = if seals {
            Body::Seal(load)
        } else {
            Body::Reopen(load)
        };
        self.order(work, now_ms, body);
        true
    }

    /// The version numbers of the seals that have begun and have not been aborted.
    pub fn seals(&self) -> &[TableGeneration] {
        &self.applied.seals
    }

    /// Applies an entry. Applying it again changes nothing.
    fn apply(&mut self, entry: &Entry) {
        let Applied {
            epoch,
            index,
            time_ms,
            seals,
            sessions,
            retained,
        } = &mut self.applied;
        *epoch = entry.epoch;
        *index = entry.index;
        *time_ms = entry.time_ms;
        retained.apply(entry);
        match &entry.body {
            Body::Init
            | Body::Rows
            | Body::ExpireRows
            | Body::EvictRows
            | Body::ResetAges { .. } => {}
            Body::Settle {
                session,
                sequence,
                settled,
            } => sessions.settle(*session, *sequence, settled, entry.time_ms),
            Body::Open(session) => sessions.open(*session, entry.time_ms),
            Body::Close(session) => sessions.close(*session),
            Body::Expire { until_ms } => sessions.expire(*until_ms),
            Body::Seal(load) if seals.contains(load) => {}
            Body::Seal(load) => seals.push(*load),
            Body::Reopen(load) => seals.retain(|sealed| sealed != load),
        }
        let keys = &entry.effects.local_keys;
        let digested = self.digest.is_some().then(|| self.digest_of(keys));
        if self.captures.is_empty() {
            entry.effects.apply(&mut self.rows);
        } else {
            self.apply_captured(&entry.effects);
        }
        if let Some(before) = digested {
            self.correct_digest(keys, before);
        }
        if !self.changes.is_empty() {
            self.note_changes(&entry.effects);
        }
        if let Some(target) = &mut self.relocation {
            relocation::apply_to(target, &entry.effects);
        }
    }

    /// Which of its table's shards this is.
    pub fn index(&self) -> ShardIndex {
        ShardIndex(self.shard)
    }

    /// The index of the next entry.
    fn next(&self) -> LogIndex {
        LogIndex(self.held().index.0 + 1)
    }

    /// The time of the last entry.
    fn last_ms(&self) -> u64 {
        let last = self.waiting.last();
        last.map_or(self.applied.time_ms, |entry| entry.time_ms)
    }

    fn view(&mut self) -> ShardView<'_, R> {
        ShardView {
            rules: &self.rules,
            shard: self.shard,
            rows: &mut self.rows,
            waiting: &self.waiting,
            sketch: &mut self.upkeep.sketch,
            stamp: self.upkeep.stamp,
        }
    }

    /// Makes `work.entry` the next entry, keeping the effects that it already holds.
    fn number(&mut self, work: &mut Work, now_ms: u64, body: Body) {
        let entry = &mut work.entry;
        entry.epoch = self.epoch;
        entry.index = self.next();
        entry.time_ms = self.time_at(now_ms);
        entry.body = body;
    }

    /// Makes `work.entry` the next entry, without effects on rows.
    fn order(&mut self, work: &mut Work, now_ms: u64, body: Body) {
        work.begin(&self.rules);
        self.number(work, now_ms, body);
    }

    /// Detects a repeated sequence and returns its state. Returns `None` for a new sequence.
    fn repeat(&mut self, session: SessionId, sequence: u64) -> Result<Option<Ordered>, Refusal> {
        let shard = self.index();
        let refused = |why: String| {
            Err(Refusal::Sequence {
                shard,
                sequence,
                why,
            })
        };
        if !self.waiting.is_empty() {
            self.waiting.map();
            if let Some(index) = self.waiting.settles(session, sequence)
                && sequence > 0
            {
                return Ok(Some(Ordered::InFlight(index)));
            }
            let used_ms = self.applied.sessions.used_ms(session);
            if used_ms.is_some_and(|used_ms| self.waiting.ends(used_ms)) {
                return Err(Refusal::unavailable("the session is expiring: push again"));
            }
        }
        match self.applied.sessions.standing(session, sequence) {
            None => Err(Refusal::UnknownSession { shard }),
            Some(SequenceState::Fresh) => Ok(None),
            Some(SequenceState::Settled(settled)) => Ok(Some(Ordered::Settled(settled))),
            Some(SequenceState::Forgotten) if sequence == 0 => {
                refused("sequences start at 1".into())
            }
            Some(SequenceState::Forgotten) => refused("its outcome is no longer kept".into()),
            Some(SequenceState::Ahead(open)) => refused(format!(
                "sequence {open} was neither pushed nor given up yet"
            )),
        }
    }

    /// Returns the answer to a push that was just ordered. It may be sent to the client only once
    /// all uncommitted entries are committed.
    pub fn outcome_of(&self, ordered: &Ordered, work: &Work, data: PartData<'_>) -> Outcome {
        match self.settled_by(ordered, work) {
            (Settled::Applied { missing }, index) if data.extras.by_key => Outcome::Applied {
                index: index.0,
                rows: (data.keys.len() as u32).saturating_sub(missing.count_ones()),
                ignored: *missing,
            },
            (settled, index) => self.outcome(settled, index, data.keys),
        }
    }

    /// The outcome of a sequence that was just ordered, and the index of the entry that must be
    /// committed before it is told.
    ///
    /// # Panics
    /// If the shard or `work` has changed since `ordered` was returned.
    pub fn settled_by<'a>(
        &'a self,
        ordered: &'a Ordered,
        work: &'a Work,
    ) -> (&'a Settled, LogIndex) {
        let entry = match ordered {
            Ordered::Settled(settled) => return (settled, self.last()),
            Ordered::Entry => &work.entry,
            Ordered::InFlight(index) => self.waiting.entry(index.0).expect("it waits"),
        };
        match &entry.body {
            Body::Settle { settled, .. } => (settled, entry.index),
            _ => unreachable!("a sequence is ordered as a settling entry"),
        }
    }

    /// Converts the recorded outcome of a push of `keys` into the client's answer, adding the row
    /// counts. `index` is the log position that the answer reports.
    pub fn outcome(&self, settled: &Settled, index: LogIndex, keys: &[U64]) -> Outcome {
        match settled {
            Settled::Applied { missing } => {
                let padding = self.rules.padding_key;
                let ignored = padding.is_some_and(|padding| {
                    let found = keys.binary_search_by_key(&padding, |key| key.get());
                    found.is_ok()
                });
                let ignored = u32::from(ignored);
                Outcome::Applied {
                    index: index.0,
                    rows: (keys.len() as u32).saturating_sub(ignored + missing),
                    ignored,
                }
            }
            Settled::Refused(refused) => Outcome::Refused(Box::new(refused.into())),
            Settled::Voided => Outcome::Voided,
        }
    }
}

#[cfg(test)]
mod tests;
