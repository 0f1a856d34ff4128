//! Recovery of one shard: its checkpoint, then its entries in the log. It gives all that was
//! acknowledged, or an error that names file and record; never an older state (I-1).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use mneme_memory::MutableWriter;

use super::checkpoint::{self, Between};
use super::disk::Result;
use super::manifest::{Manifest, SegmentFile};
use super::primary::Primary;
use super::scan::{Gap, Located, Scan};
use super::{JournalId, Log, LogError, Position, lock};
use crate::shard::work::Work;
use crate::shard::{Shard, Unfit};

/// The log as it was at start. Nothing of it is cut before every journal is recovered or gone.
#[derive(Debug)]
pub(super) struct Found {
    segments: Vec<SegmentFile>,
    /// The position of each segment's first byte.
    pub(super) starts: Vec<Position>,
    gap: Option<Gap>,
}

impl Found {
    /// Positions are chosen so that the log ends where the queue has begun.
    pub(super) fn new(manifest: &Manifest, scan: &Scan) -> Self {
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
        }
    }

    /// Checks that `records` are all entries behind `last`. A gap has taken none if the journal
    /// goes on behind it, with the index that it had before.
    fn check(&self, records: &[Located], last: u64) -> Result<()> {
        let Some(gap) = &self.gap else {
            return Ok(());
        };
        let goes_on = records.last().is_some_and(|last| last.spot >= gap.end);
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
        self.journal(id).map_or(0, |journal| {
            let state = journal.state();
            state.checkpoint_bytes + state.found.iter().map(|r| r.bytes).sum::<u64>()
        })
    }

    /// Gives a shard that has had no entry all that its journal holds; the shard then goes on with
    /// that journal. `progress` counts up to [`Log::bytes_to_recover`].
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
        let records = std::mem::take(&mut journal.state().found);
        let least = journal.state().checkpointed.max(journal.base);
        let mut primary = lock(shard);
        let name = checkpoint::name(id);
        let seen = match self.disk.open(&name)? {
            Some(file) => checkpoint::read(&*file, id, primary.unlogged(), &mut between)?,
            None => primary.last(),
        };
        let unfit = |why| Err(LogError::damaged(&self.disk.path().join(&name), 0, why));
        let checkpointed = primary.last();
        if checkpointed < least {
            return unfit(format!("the checkpoint of entry {least} is missing"));
        }
        found.check(&records, checkpointed.0)?;
        let (held, needed) = records.split_at(records.partition_point(|r| r.index <= checkpointed));
        between(held.iter().map(|record| record.bytes).sum())?;
        self.replay(found, needed, primary.unlogged(), &mut between)?;
        if primary.last() < seen {
            return unfit(format!("it needs entry {seen}, which the log lacks"));
        }
        primary.attach(&journal);
        let position = |record: &Located| found.starts[record.spot.segment] + record.spot.offset;
        let mut state = journal.state();
        (state.pin, state.checkpointed) = (needed.first().map(position), checkpointed);
        state.shard = Arc::downgrade(shard);
        Ok(())
    }

    fn replay(
        &self,
        found: &Found,
        records: &[Located],
        shard: &mut Shard<MutableWriter>,
        between: &mut Between<'_>,
    ) -> Result<()> {
        let (mut work, mut bytes) = (Work::default(), Vec::new());
        for records in records.chunk_by(|a, b| a.spot.segment == b.spot.segment) {
            let segment = found.segments[records[0].spot.segment];
            let file = self.disk.expect(&segment.name())?;
            for record in records {
                let damaged = |why| LogError::damaged(file.path(), record.spot.offset, why);
                bytes.resize(record.bytes as usize, 0);
                file.read(record.spot.offset, &mut bytes)?;
                let decoded = work.entry.decode(&bytes);
                decoded.map_err(|error| damaged(error.to_string()))?;
                shard.replay(&mut work).map_err(|unfit| match unfit {
                    Unfit::Room(refusal) => LogError::Memory(refusal),
                    other => damaged(other.to_string()),
                })?;
                between(record.bytes)?;
            }
        }
        Ok(())
    }
}
