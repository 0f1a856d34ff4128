//! Recovery of shards from their *journals*: the checkpoints, then the log entries. It restores all
//! that was acknowledged, or fails naming file and record; never an older state (I-1).
//!
//! Recovery reserves its memory up front, so that no index has to grow, and takes no more than the
//! shard had before. The rows of a full pool therefore fit again.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use futures::future::BoxFuture;
use mneme_host::blocking::block_in_place;
use mneme_host::sync::lock;
use mneme_proto::ids::LogIndex;

use super::checkpoint;
use super::disk::Result;
use super::found::{Found, Reader, Stored};
use super::journal::Journal;
use super::primary::Primary;
use super::runs::{Location, Runs};
use super::scan::scan;
use super::{JournalId, Log, LogError, Position};
use crate::limits::CHECKPOINT_PIECE_BYTES;
use crate::shard::entry::Body;
use crate::shard::work::Work;

/// Journals, each with the new shard that it is read into.
pub type Targets<'a> = Vec<(JournalId, &'a Arc<Mutex<Primary>>)>;

/// A shard that has its checkpoint, and takes its records.
struct Replay<'a> {
    journal: Arc<Journal>,
    shard: &'a Arc<Mutex<Primary>>,
    /// The last entry that all rows of the checkpoint reflect, and the last that any of them does.
    checkpointed: LogIndex,
    seen: LogIndex,
    removes_rows: bool,
    /// The first record after the checkpoint.
    first: Option<Location>,
    uncommitted: VecDeque<(LogIndex, Location)>,
}

impl Replay<'_> {
    fn take(&mut self, stored: &Stored<'_>, work: &mut Work) -> Result<()> {
        stored.decode(work)?;
        let mut primary = lock(self.shard);
        let core = primary.unlogged();
        let taken = match stored.record.base_and_head() {
            Some((base, head)) => core.skip_ahead(base, head),
            None if work.entry.body == Body::Rows => core.take_changes(work),
            None => {
                self.uncommitted
                    .push_back((work.entry.index, stored.location));
                core.replay(work, self.seen)
            }
        };
        self.first.get_or_insert(stored.location);
        let is_committed = |(index, _): &(LogIndex, _)| *index <= core.last();
        let committed = self.uncommitted.partition_point(is_committed);
        self.uncommitted.drain(..committed);
        taken.map_err(|unfit| LogError::of_unfit(unfit, |why| stored.damaged(why)))
    }
}

impl Log {
    /// Waits until the log is read, so that shards can be recovered; or until it has failed.
    pub async fn scanned(&self) {
        let is_over = || self.found.get().is_some() || self.failure().is_some();
        self.queue.until(|| is_over().then_some(())).await;
    }

    /// Bytes that the recovery of a journal goes through.
    #[must_use]
    pub fn bytes_to_recover(&self, id: JournalId) -> u64 {
        let runs = self.found.get().map(|found| found.runs_of(id));
        let runs = runs.unwrap_or_default();
        let replayed = runs.after(runs.checkpointed);
        let logged: u64 = replayed.iter().map(|run| run.bytes).sum();
        logged + self.journal(id).map_or(0, |j| j.state().checkpoint_bytes)
    }

    /// The most bytes of the log that one call of [`Log::recover_all`] reads.
    pub fn scanned_bytes(&self) -> u64 {
        self.found.get().map_or(0, Found::bytes)
    }

    /// Recovers a journal's checkpoint and entries into a new shard, which then continues with that
    /// journal. Entries that are not known to be committed stay uncommitted. `progress` counts up
    /// to [`Log::bytes_to_recover`].
    ///
    /// # Errors
    /// [`LogError`]. The shard must be dropped then; the files stay as they are.
    pub fn recover(
        &self,
        id: JournalId,
        shard: &Arc<Mutex<Primary>>,
        progress: &AtomicU64,
    ) -> Result<()> {
        self.recover_all(vec![(id, shard)], progress).remove(0)
    }

    /// Like [`Log::recover`] for many journals, which share their passes over the log.
    pub fn recover_all(&self, targets: Targets<'_>, progress: &AtomicU64) -> Vec<Result<()>> {
        let Some(found) = self.found.get() else {
            return vec![Err(self.failure().unwrap_or(LogError::Interrupted)); targets.len()];
        };
        self.replay(found, targets, progress, |at| {
            at.map(|at| found.starts[at.segment] + at.offset)
        })
    }

    /// Recovers journals that this process has written to, after their shards were dropped.
    pub fn recover_again<'a>(
        &'a self,
        targets: Targets<'a>,
    ) -> BoxFuture<'a, Result<Vec<Result<()>>>> {
        Box::pin(async move {
            let pins = (targets.iter()).filter_map(|(id, _)| self.journal(*id)?.state().pin);
            let pin = pins.min().ok_or(LogError::Interrupted)?;
            let (manifest, next_group) = self.queue.segments_from(pin).await?;
            block_in_place(|| {
                let found = Found::new(&manifest, &mut scan(self, &manifest, next_group)?);
                Ok(self.replay(&found, targets, &AtomicU64::new(0), |_| Some(pin)))
            })
        })
    }

    /// `position` returns a log position that is not after the record at a location, if there is
    /// one.
    fn replay(
        &self,
        found: &Found,
        targets: Targets<'_>,
        progress: &AtomicU64,
        position: impl Fn(Option<Location>) -> Option<Position>,
    ) -> Vec<Result<()>> {
        let mut readers = found.readers(targets, |id, shard, runs| {
            let replay = self.read_checkpoint(id, shard, runs, progress)?;
            found.check(runs, replay.checkpointed).map(|()| replay)
        });
        // Without removals, a checkpoint has no rows that never existed together.
        let fuzzy = |replay: &Replay<'_>| {
            if replay.removes_rows {
                (replay.checkpointed, replay.seen)
            } else {
                Default::default()
            }
        };
        found.pass(&*self.disk, &mut readers, fuzzy, |replay, stored, work| {
            stored.decode(work)?;
            lock(replay.shard).unlogged().clear_for(work);
            self.check_open()
        });
        let needed = |replay: &Replay<'_>| (replay.checkpointed, LogIndex(u64::MAX));
        found.pass(&*self.disk, &mut readers, needed, |replay, stored, work| {
            replay.take(stored, work)?;
            let bytes = stored.record.entry.len() as u64;
            // The check takes locks that all shards share, so few records make it.
            if progress.fetch_add(bytes, Ordering::Relaxed) % CHECKPOINT_PIECE_BYTES <= bytes {
                self.check_wanted(&replay.journal)
            } else {
                Ok(())
            }
        });
        let finish = |Reader { id, state, .. }| {
            let replay: Replay<'_> = state?;
            let mut primary = lock(replay.shard);
            if primary.last() < replay.seen {
                let why = format!("it needs entry {}, which the log lacks", replay.seen);
                return Err(self.unfit(id, why));
            }
            self.check_acknowledged(id, primary.held().index)?;
            primary.reattach(&replay.journal);
            lock(&found.records).remove(&id);
            let mut state = replay.journal.state();
            state.pin = position(replay.first);
            state.checkpointed = replay.checkpointed;
            let with_position = |(index, at)| Some((index, position(Some(at))?));
            state.recovered(replay.uncommitted.into_iter().filter_map(with_position));
            state.shard = Arc::downgrade(replay.shard);
            Ok(())
        };
        readers.into_iter().map(finish).collect()
    }

    fn read_checkpoint<'a>(
        &self,
        id: JournalId,
        shard: &'a Arc<Mutex<Primary>>,
        runs: &Runs,
        progress: &AtomicU64,
    ) -> Result<Replay<'a>> {
        let journal = self.journal(id).ok_or(LogError::Interrupted)?;
        let mut between = |bytes| {
            progress.fetch_add(bytes, Ordering::Relaxed);
            self.check_wanted(&journal)
        };
        let least = journal.checkpoint_index_min();
        let rows_after = |index| {
            runs.after(index)
                .iter()
                .map(|run| run.rows)
                .fold(0, u64::max)
        };
        let mut primary = lock(shard);
        let core = primary.unlogged();
        let seen = match self.disk.open(&checkpoint::name(id))? {
            Some(file) => checkpoint::read(&*file, id, core, rows_after, &mut between)?,
            None => {
                core.reserve(rows_after(core.last()))
                    .map_err(LogError::Memory)?;
                core.last()
            }
        };
        let checkpointed = core.last();
        if checkpointed < least {
            return Err(self.unfit(id, format!("the checkpoint of entry {least} is missing")));
        }
        Ok(Replay {
            journal,
            shard,
            checkpointed,
            seen,
            removes_rows: runs.after(checkpointed).iter().any(|run| run.removes_rows),
            first: None,
            uncommitted: VecDeque::new(),
        })
    }

    /// The error of a checkpoint that does not fit the log.
    pub(super) fn unfit(&self, id: JournalId, why: String) -> LogError {
        LogError::damaged(&self.disk.path().join(checkpoint::name(id)), 0, why)
    }

    /// Checks that a journal that ends at `last` has all entries that were acknowledged.
    fn check_acknowledged(&self, id: JournalId, last: LogIndex) -> Result<()> {
        let acknowledged = self.acknowledged(id);
        if last >= acknowledged {
            return Ok(());
        }
        let why = format!(
            "the log is an outdated copy, or has lost its end: the shard ends at entry {last}, \
             but entry {acknowledged} was acknowledged"
        );
        Err(LogError::invalid(self.disk.path(), why))
    }
}
