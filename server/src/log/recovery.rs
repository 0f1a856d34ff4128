//! Recovery of one shard from its *journal*: its checkpoint, then its log entries. It restores all
//! that was acknowledged, or fails naming file and record; never an older state (I-1).
//!
//! Recovery reserves its memory up front, so that no index has to grow, and takes no more than the
//! shard had before. The rows of a full pool therefore fit again.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use mneme_host::sync::lock;
use mneme_proto::ids::LogIndex;
use rustc_hash::FxHashMap;

use super::checkpoint;
use super::disk::Result;
use super::manifest::{Manifest, SegmentFile};
use super::primary::Primary;
use super::scan::{Gap, Located, Scan};
use super::{JournalId, Log, LogError, Position};
use crate::shard::Unfit;
use crate::shard::work::Work;

/// The log as found at start. It is not truncated until every journal is recovered or discarded.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) segments: Vec<SegmentFile>,
    /// The position of each segment's first byte.
    pub(super) starts: Vec<Position>,
    gap: Option<Gap>,
    /// The records of the journals that are neither recovered nor discarded.
    pub(super) records: Mutex<FxHashMap<JournalId, Arc<[Located]>>>,
}

impl Found {
    /// Assigns positions so that the scanned log ends at the write queue's first position.
    pub(super) fn new(manifest: &Manifest, scan: &mut Scan) -> Self {
        let sizes = manifest.segments.iter().map(|segment| segment.bytes);
        let used = sizes.clone().take(scan.end.segment).sum::<u64>() + scan.end.offset;
        let mut next = manifest.bytes_of_segments().saturating_sub(used);
        let starts = sizes.map(|bytes| {
            next += bytes;
            next - bytes
        });
        Self {
            segments: manifest.segments.clone(),
            starts: starts.collect(),
            gap: scan.gap.clone(),
            records: Mutex::new(scan.records.drain().map(|(id, r)| (id, r.into())).collect()),
        }
    }

    pub(super) fn records_of(&self, id: JournalId) -> Arc<[Located]> {
        lock(&self.records).get(&id).cloned().unwrap_or_default()
    }

    /// Checks that `records` include all entries after `last`. A gap in the log has lost none of
    /// them if the journal continues after the gap with consecutive indexes.
    pub(super) fn check(&self, records: &[Located], last: u64) -> Result<()> {
        let Some(gap) = &self.gap else {
            return Ok(());
        };
        let goes_on = records.last().is_some_and(|last| last.location >= gap.end);
        let needed = records.iter().filter(|record| record.index.0 > last);
        match goes_on && needed.zip(last + 1..).all(|(r, next)| r.index.0 == next) {
            true => Ok(()),
            false => Err(gap.error.clone()),
        }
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
        let records = self.found.get().map(|found| found.records_of(id));
        let logged: u64 = records.unwrap_or_default().iter().map(|r| r.bytes).sum();
        logged + self.journal(id).map_or(0, |j| j.state().checkpoint_bytes)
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
        let (Some(journal), Some(found)) = (self.journal(id), self.found.get()) else {
            return Err(self.failure().unwrap_or(LogError::Interrupted));
        };
        let mut between = |bytes| {
            progress.fetch_add(bytes, Ordering::Relaxed);
            self.check_wanted(&journal)
        };
        let records = found.records_of(id);
        let least = journal.state().checkpointed.max(journal.base);
        let mut primary = lock(shard);
        let name = checkpoint::name(id);
        let after = |index: LogIndex| records.partition_point(|record| record.index <= index);
        let rows_after = |index| {
            records[after(index)..]
                .iter()
                .fold(0, |most, r| r.rows.max(most))
        };
        let core = primary.unlogged();
        let seen = match self.disk.open(&name)? {
            Some(file) => checkpoint::read(&*file, id, core, rows_after, &mut between)?,
            None => {
                core.reserve(rows_after(core.last()))
                    .map_err(LogError::Memory)?;
                core.last()
            }
        };
        let unfit = |why| Err(LogError::damaged(&self.disk.path().join(&name), 0, why));
        let checkpointed = core.last();
        if checkpointed < least {
            return unfit(format!("the checkpoint of entry {least} is missing"));
        }
        found.check(&records, checkpointed.0)?;
        let (held, needed) = records.split_at(after(checkpointed));
        between(held.iter().map(|record| record.bytes).sum())?;
        let fuzzy = &records[held.len()..after(seen)];
        self.each_entry(
            found,
            fuzzy,
            |_| between(0),
            |work| {
                core.clear_for(work);
                Ok(())
            },
        )?;
        self.each_entry(found, needed, between, |work| core.replay(work, seen))?;
        if primary.last() < seen {
            return unfit(format!("it needs entry {seen}, which the log lacks"));
        }
        self.check_acknowledged(id, primary.held().index)?;
        primary.reattach(&journal);
        lock(&found.records).remove(&id);
        let position =
            |record: &Located| found.starts[record.location.segment] + record.location.offset;
        let mut state = journal.state();
        state.pin = needed.first().map(position);
        state.checkpointed = checkpointed;
        for record in &records[after(primary.last())..] {
            state.found_uncommitted(record.index, position(record));
        }
        state.shard = Arc::downgrade(shard);
        Ok(())
    }

    /// Checks that a journal that ends at `last` has all entries that were acknowledged.
    fn check_acknowledged(&self, id: JournalId, last: LogIndex) -> Result<()> {
        let acknowledged = self.acknowledged(id);
        if last >= acknowledged {
            return Ok(());
        }
        let why = format!(
            "the log is older than it was, or has lost its end: the shard ends at entry {last}, \
             and entry {acknowledged} was acknowledged"
        );
        Err(LogError::invalid(self.disk.path(), why))
    }

    /// Reads the entries of `records`, and hands each to `take`.
    fn each_entry(
        &self,
        found: &Found,
        records: &[Located],
        between: impl Fn(u64) -> Result<()>,
        mut take: impl FnMut(&mut Work) -> std::result::Result<(), Unfit>,
    ) -> Result<()> {
        let mut work = Work::default();
        let mut bytes = Vec::new();
        for records in records.chunk_by(|a, b| a.location.segment == b.location.segment) {
            let segment = found.segments[records[0].location.segment];
            let file = self.disk.expect(&segment.name())?;
            for record in records {
                let damaged = |why| LogError::damaged(file.path(), record.location.offset, why);
                record.read(&*file, &mut bytes, &mut work)?;
                take(&mut work).map_err(|unfit| match unfit {
                    Unfit::Room(refusal) => LogError::Memory(refusal),
                    other => damaged(other.to_string()),
                })?;
                between(record.bytes)?;
            }
        }
        Ok(())
    }
}
