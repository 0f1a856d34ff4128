//! The state of each mutable copy on this node. Only this file assigns states, and it does no I/O:
//! [`Storage::change`](super::Storage::change) carries the effects out. ARCHITECTURE.md draws the
//! states.
//!
//! A copy's id is the epoch of its creation. Its *journal* is its checkpoint and its records in the
//! write-ahead log. A change of state cancels the copy's [`Job`].

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use mneme_proto::ids::{Epoch, RegionId, ShardIndex};

use super::job::{Job, Running};
use crate::log::{JournalId, JournalRecord, Log, LogError};
use crate::node::directory::{DataError, MutableRecord, MutableRecords, ReplacedFile};
use crate::tables::{MutableShard, Outage};

pub(crate) type Rows = Arc<MutableShard>;

/// Where a copy's rows are, and what they are for.
#[derive(Debug, Clone)]
pub(crate) enum State {
    Absent,
    /// The map lists this copy, but it could not be made.
    Unmade(Epoch, Arc<LogError>),
    /// Only in its journal, which the starting node is about to read.
    Recovering,
    /// Only in its journal, because its catch-up was interrupted.
    Interrupted,
    /// Only in its journal, which could not be read or is unfit.
    Failed(Arc<LogError>),
    /// Gets all rows from its primary. The error is that of an earlier copy which has failed.
    Filling(Rows, Option<Arc<LogError>>),
    /// Gets the rows that have changed since its removal.
    CatchingUp(Rows),
    /// Whole, but not reported to the catalogue yet.
    Ready(Rows),
    /// In its replica set, and served.
    Listed(Rows),
    /// Out of its replica set. It catches up, or is saved to a file.
    Removed(Rows),
    /// Replaced by a version or an import, or listed again after a removal. It is saved to a file,
    /// from which it can be made again without its push sessions.
    Closed(Rows),
}

/// What a map requires of one shard here.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Wanted {
    /// The map lists a copy here. If it `is_lost` it must not be recreated, as it would be empty.
    Listed { copy: Epoch, is_lost: bool },
    /// The map lists no copy here. The node is to keep a removed copy, or gets a new one, or both.
    Unlisted {
        kept: Option<Epoch>,
        joiner: Option<Epoch>,
    },
    /// A version or an import has replaced the mutable rows, which are kept for a rollback.
    Replaced,
    /// The table has no mutable rows.
    Nothing,
}

#[derive(Debug, Clone)]
pub(crate) enum Event {
    /// A map is applied in which the shard has this epoch.
    Mapped(Wanted, Epoch),
    /// The journal was read.
    Read(Result<Rows, LogError>),
    /// The copy was made: empty, from its file, or by a salvage.
    Made(Rows),
    Unmade(Epoch, Arc<LogError>),
    Reported,
    /// The copy lacks committed entries, or its log has failed.
    Unfit(Arc<LogError>),
    /// The same rows have a new region.
    Relocated(Rows),
    Saved,
    Fill(Rows),
    CatchUp,
    /// The move of this epoch has ended, or needs a whole copy in place of a catch-up.
    MoveEnded(Epoch),
    /// The node drops the table, whose journals go with its files.
    Dropped,
}

#[derive(Debug)]
pub(super) enum Effect {
    /// End RDMA reads of a region that stays in memory.
    Fence(RegionId),
    /// Free the memory once no client can be reading it.
    Release(Rows),
    Discard(JournalId),
    /// Delete the shard's file.
    Delete,
}

/// The mutable copies of one table.
#[derive(Debug, Default)]
pub(crate) struct Copies {
    states: BTreeMap<ShardIndex, State>,
    jobs: BTreeMap<ShardIndex, Running>,
    /// The records of the copies as they should be stored, and as they are.
    records: MutableRecords,
    stored: MutableRecords,
    /// The files of saved copies. A shard's file may belong to another copy than its rows.
    files: BTreeMap<ShardIndex, ReplacedFile>,
}

impl State {
    /// The rows of a copy that its replica set lists, or is about to list.
    pub(crate) const fn open(&self) -> Option<&Rows> {
        match self {
            Self::Ready(rows) | Self::Listed(rows) => Some(rows),
            _ => None,
        }
    }

    /// The rows of a copy that takes no more entries.
    pub(crate) const fn closed(&self) -> Option<&Rows> {
        match self {
            Self::Removed(rows) | Self::Closed(rows) => Some(rows),
            _ => None,
        }
    }

    /// The rows of a copy that a move brings up to date.
    pub(crate) const fn joining(&self) -> Option<&Rows> {
        match self {
            Self::Filling(rows, _) | Self::CatchingUp(rows) => Some(rows),
            _ => None,
        }
    }

    /// The rows of a copy that has not left its replica set.
    pub(crate) const fn loaded(&self) -> Option<&Rows> {
        match self {
            Self::Closed(rows) => Some(rows),
            other => other.open(),
        }
    }

    fn rows(&self) -> Option<&Rows> {
        self.open().or(self.closed()).or(self.joining())
    }

    /// Why a copy is only in its journal.
    pub(crate) fn outage(&self) -> Option<Outage> {
        match self {
            Self::Recovering | Self::Interrupted => Some(Outage::Recovering),
            Self::Failed(error) => Some(Outage::Failed(Arc::clone(error))),
            _ => None,
        }
    }
}

impl Copies {
    /// The copies that an earlier process has left.
    pub(super) fn found(
        mut records: MutableRecords,
        files: BTreeMap<ShardIndex, ReplacedFile>,
        log: &Log,
    ) -> Self {
        for record in records.values_mut() {
            record.journal = record.journal.filter(|journal| log.holds(journal.id));
        }
        let logged = records.iter().filter(|(_, r)| r.journal.is_some());
        Self {
            states: logged.map(|(at, _)| (*at, State::Recovering)).collect(),
            jobs: BTreeMap::new(),
            // The stored record keeps naming a journal whose first checkpoint is missing, because
            // that may yet be put back.
            stored: records.clone(),
            records,
            files,
        }
    }

    /// Applies an event, and returns what must be done about it in this order. An event that does
    /// not fit the state changes nothing.
    pub(super) fn on(&mut self, shard: ShardIndex, event: Event) -> Vec<Effect> {
        let before = self.state(shard).clone();
        let mut effects = Vec::new();
        let current = match event {
            Event::Mapped(_, epoch) => Some(epoch),
            _ => None,
        };
        let Some(next) = self.next(shard, &before, event, &mut effects) else {
            return effects;
        };
        let stays = |rows: &Rows| {
            let same = |next: &Rows| Arc::ptr_eq(next.primary(), rows.primary());
            next.rows().is_some_and(same)
        };
        if let Some(rows) = before.rows().filter(|rows| !stays(rows)) {
            let own = rows.core().epoch();
            rows.replace(current.unwrap_or(own));
            effects.insert(0, Effect::Release(Arc::clone(rows)));
        }
        self.jobs.get(&shard).inspect(|job| job.cancel());
        match next {
            State::Absent => self.states.remove(&shard),
            next => self.states.insert(shard, next),
        };
        effects
    }

    fn next(
        &mut self,
        shard: ShardIndex,
        state: &State,
        event: Event,
        effects: &mut Vec<Effect>,
    ) -> Option<State> {
        use State::*;
        let recorded = self.record(shard).map(|record| record.began);
        Some(match (state.clone(), event) {
            (_, Event::Mapped(wanted, epoch)) => {
                return self.mapped(shard, state, wanted, epoch, effects);
            }
            (Recovering, Event::Read(Ok(rows))) => Ready(rows.renamed(recorded?)),
            (Interrupted, Event::Read(Ok(rows))) => Removed(close(&rows, rows.began, effects)),
            (Interrupted, Event::Read(Err(LogError::Interrupted))) => Recovering,
            (_, Event::Read(Err(LogError::Interrupted))) => return None,
            (Recovering | Interrupted, Event::Read(Err(error))) => Failed(error.into()),
            (Absent | Unmade(..) | Failed(_) | Ready(_), Event::Made(rows)) => Ready(rows),
            (Absent | Unmade(..), Event::Unmade(copy, error)) => Unmade(copy, error),
            (Ready(rows), Event::Reported) | (Listed(_), Event::Relocated(rows)) => Listed(rows),
            (Ready(_) | Listed(_), Event::Unfit(error)) => Failed(error),
            (Removed(_), Event::Saved) => {
                self.records.remove(&shard);
                Absent
            }
            (Closed(_), Event::Saved) | (_, Event::Dropped) => Absent,
            (Absent | Recovering, Event::Fill(rows)) => Filling(rows, None),
            (Failed(error), Event::Fill(rows)) => Filling(rows, Some(error)),
            (Removed(rows), Event::CatchUp) => CatchingUp(rows),
            // A joiner has its record before its primary may have it listed (I-1).
            (Filling(rows, _) | CatchingUp(rows), Event::MoveEnded(epoch))
                if recorded == Some(epoch) =>
            {
                Ready(rows.renamed(epoch))
            }
            (Filling(_, failure), Event::MoveEnded(_)) => failure.map_or(Absent, Failed),
            (CatchingUp(rows), Event::MoveEnded(epoch)) => {
                // Close it first, so that no message changes it after the check.
                close(&rows, epoch, effects);
                if !rows.core().is_mixed() {
                    return Some(Removed(rows));
                }
                mneme_host::reached("a catch-up was interrupted");
                Interrupted
            }
            _ => return None,
        })
    }

    fn mapped(
        &mut self,
        shard: ShardIndex,
        state: &State,
        wanted: Wanted,
        epoch: Epoch,
        effects: &mut Vec<Effect>,
    ) -> Option<State> {
        use State::*;
        let rows = state.open().or(state.closed());
        let is_in_memory = |copy| rows.is_some_and(|rows| Some(rows.began) == copy);
        let is_recorded = |copy| self.record(shard).is_none_or(|r| Some(r.began) == copy);
        // Whether the record stays with its journal, and the next state otherwise.
        let (keeps_record, next) = match (wanted, state) {
            (_, CatchingUp(_)) => return None,
            (Wanted::Listed { copy, is_lost }, _) => {
                let next = match (state, rows) {
                    (Unmade(of, _), _) => (*of != copy || is_lost).then_some(Absent),
                    (_, Some(rows)) if rows.began != copy => Some(Absent),
                    (Closed(_), _) | (_, None) => None,
                    // A lease renewal or an earlier map may have closed it.
                    (_, Some(rows)) => (rows.core().is_replaced()).then(|| Closed(rows.clone())),
                };
                (is_in_memory(Some(copy)) || is_recorded(Some(copy)), next)
            }
            (Wanted::Unlisted { kept, joiner }, _) => {
                let takes_over =
                    kept.filter(|kept| joiner.is_none() && self.succeeds(shard, *kept));
                let is_kept = is_in_memory(kept) || takes_over.is_some() && rows.is_some();
                // A journal without rows in memory gets no checkpoint, and would pin the whole log.
                // It stays only if its rows can still be read.
                let is_readable = match state {
                    Failed(error) | Filling(_, Some(error)) => {
                        matches!(**error, LogError::Memory(_))
                    }
                    _ => is_kept || state.outage().is_some(),
                };
                let keeps_record = is_recorded(joiner)
                    || is_readable && (takes_over.is_some() || is_recorded(kept));
                if let (Some(record), Some(kept)) = (self.records.get_mut(&shard), takes_over) {
                    record.began = kept;
                }
                let file = self.file(shard);
                let is_unwanted = |file: &ReplacedFile| ![kept, joiner].contains(&Some(file.began));
                effects.extend(file.filter(is_unwanted).map(|_| Effect::Delete));
                let next = match (state, rows.zip(kept).filter(|_| is_kept)) {
                    (Removed(_), Some(_)) => None,
                    (_, Some((rows, kept))) => {
                        Some(Removed(close(rows, epoch, effects).renamed(kept)))
                    }
                    (Unmade(..), _) => Some(Absent),
                    _ => rows.map(|_| Absent),
                };
                (keeps_record, next)
            }
            (Wanted::Replaced, Unmade(..)) => (true, Some(Absent)),
            (Wanted::Replaced, Closed(_)) => (true, None),
            (Wanted::Replaced, _) => (true, rows.map(|rows| Closed(close(rows, epoch, effects)))),
            (Wanted::Nothing, _) => (false, Some(Absent)),
        };
        if !keeps_record && let Some(record) = self.records.remove(&shard) {
            effects.extend(record.journal.map(|journal| Effect::Discard(journal.id)));
        }
        let lacks_journal = state.outage().is_some() && self.record(shard).is_none();
        next.or(lacks_journal.then_some(Absent))
    }

    /// Whether the shard's record is that of a copy which has caught up and got a new id, but was
    /// never listed. It takes the place of the removed copy `kept`.
    pub(crate) fn succeeds(&self, shard: ShardIndex, kept: Epoch) -> bool {
        let is_later = |record: MutableRecord| record.journal.is_some() && record.began > kept;
        self.record(shard).is_some_and(is_later) && self.file(shard).is_none()
    }

    pub(crate) fn state(&self, shard: ShardIndex) -> &State {
        self.states.get(&shard).unwrap_or(&State::Absent)
    }

    pub(crate) fn states(&self) -> impl Iterator<Item = (ShardIndex, &State)> {
        self.states.iter().map(|(shard, state)| (*shard, state))
    }

    /// See [`State::loaded`].
    pub(crate) fn loaded(&self) -> impl Iterator<Item = (ShardIndex, &Rows)> {
        (self.states()).filter_map(|(shard, state)| Some((shard, state.loaded()?)))
    }

    /// The shards whose copies are only in their journals.
    pub(crate) fn journal_only(&self) -> impl Iterator<Item = ShardIndex> {
        (self.states()).filter_map(|(shard, state)| state.outage().map(|_| shard))
    }

    /// Begins a job of a shard, or returns the one that has not ended yet.
    pub(crate) fn begin_job(&mut self, shard: ShardIndex) -> Result<Job, Running> {
        self.jobs.entry(shard).or_default().begin(shard)
    }

    pub(crate) fn record(&self, shard: ShardIndex) -> Option<MutableRecord> {
        self.records.get(&shard).copied()
    }

    pub(crate) const fn records(&self) -> &MutableRecords {
        &self.records
    }

    pub(crate) fn journals(&self) -> impl Iterator<Item = (ShardIndex, JournalRecord)> {
        (self.records.iter()).filter_map(|(shard, record)| Some((*shard, record.journal?)))
    }

    /// Whether a journal is on record, or is still named by the stored record.
    pub(super) fn has_journal(&self) -> bool {
        let mut records = self.records.values().chain(self.stored.values());
        records.any(|record| record.journal.is_some())
    }

    /// Sets a record, which the next [`Copies::store`] writes. Returns the previous record.
    pub(crate) fn note(
        &mut self,
        shard: ShardIndex,
        record: MutableRecord,
    ) -> Option<MutableRecord> {
        self.records.insert(shard, record)
    }

    /// Calls `write` with the records after `changes`, in which `None` deletes a record. The
    /// changes take effect only if that succeeds.
    pub(super) fn store(
        &mut self,
        changes: &[(ShardIndex, Option<MutableRecord>)],
        write: impl FnOnce(&MutableRecords) -> Result<(), DataError>,
    ) -> Result<(), DataError> {
        let mut records = self.records.clone();
        for (shard, change) in changes {
            records.remove(shard);
            records.extend(change.map(|record| (*shard, record)));
        }
        if records != self.stored {
            write(&records)?;
            self.stored.clone_from(&records);
        }
        self.records = records;
        Ok(())
    }

    pub(crate) fn file(&self, shard: ShardIndex) -> Option<ReplacedFile> {
        self.files.get(&shard).copied()
    }

    /// The shard's file, if it is that of `copy`.
    pub(crate) fn file_of(&self, shard: ShardIndex, copy: Epoch) -> Option<ReplacedFile> {
        self.file(shard).filter(|file| file.began == copy)
    }

    pub(crate) const fn files(&self) -> &BTreeMap<ShardIndex, ReplacedFile> {
        &self.files
    }

    pub(super) fn set_file(&mut self, shard: ShardIndex, file: Option<ReplacedFile>) {
        self.files.remove(&shard);
        self.files.extend(file.map(|file| (shard, file)));
    }
}

/// Makes rows refuse further requests, and keeps them.
fn close(rows: &Rows, epoch: Epoch, effects: &mut Vec<Effect>) -> Rows {
    rows.replace(epoch);
    effects.push(Effect::Fence(rows.reader.header().region));
    Arc::clone(rows)
}
