//! Checking the checkpoints of a running node, and writing a damaged one again from memory.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use mneme_host::blocking::block_in_place;
use mneme_host::sync::lock;

use super::checkpoint::{self, Between};
use super::disk::{Disk, Folder, Result};
use super::standalone::NO_JOURNAL;
use super::{JournalId, Log, LogError};
use crate::limits::SCRUB_SLOTS_AT_ONCE;

impl Log {
    /// The path of a journal's checkpoint, if it should have one.
    pub fn checkpoint_path(&self, id: JournalId) -> Option<PathBuf> {
        let has_one = self.journal(id)?.state().checkpoint_bytes > 0;
        has_one.then(|| self.disk.path().join(checkpoint::name(id)))
    }

    /// Checks that a recovery could begin with a journal's checkpoint.
    pub fn scrub_checkpoint(&self, id: JournalId, between: &mut Between<'_>) -> Result<()> {
        // Read before the file is opened, because a newer checkpoint may replace it at any time.
        let least = self.journal(id).map(|journal| journal.state().checkpointed);
        let file = self.disk.expect(&checkpoint::name(id))?;
        if Some(checkpoint::check(&*file, id, between)?) >= least {
            Ok(())
        } else {
            Err(LogError::invalid(file.path(), "it is an older checkpoint"))
        }
    }

    /// Checks a standalone checkpoint.
    pub fn scrub_standalone(path: &Path, between: &mut Between<'_>) -> Result<()> {
        let folder = Folder::read_only(path.parent().unwrap_or(path).to_owned())?;
        let file = folder.expect(&path.file_name().unwrap_or_default().to_string_lossy())?;
        checkpoint::check(&*file, NO_JOURNAL, between).map(drop)
    }

    /// Requests a new checkpoint of a shard and waits for it. It first verifies the rows in memory,
    /// because a checkpoint would give damaged rows valid checksums.
    ///
    /// # Errors
    /// Why there is no new checkpoint.
    pub async fn rewrite_checkpoint(&self, id: JournalId) -> Result<(), String> {
        let gone = "its shard is not in memory";
        let journal = self.journal(id).ok_or(gone)?;
        let shard = journal.state().shard.upgrade().ok_or(gone)?;
        let check_from = |first: u64| {
            let shard = lock(&shard);
            let slots = first..first + SCRUB_SLOTS_AT_ONCE;
            let verdicts = slots.map_while(|slot| shard.rows().is_intact(slot));
            verdicts.reduce(|all, one| all && one)
        };
        let firsts = (0..).step_by(SCRUB_SLOTS_AT_ONCE as usize);
        if !block_in_place(|| firsts.map_while(check_from).all(|is_intact| is_intact)) {
            return Err("its rows in memory are damaged too".into());
        }
        drop(shard);
        journal.state().is_rewrite_due = true;
        self.queue.checkpointer.ring();
        let outcome = || {
            if !journal.state().is_rewrite_due || !self.holds(id) {
                return Some(Ok(()));
            }
            if journal.state().shard.strong_count() == 0 {
                return Some(Err(gone.into()));
            }
            let failure = self.queue.state().no_checkpoint.clone();
            failure.map(|error| Err(error.to_string()))
        };
        let written = self.queue.until(outcome).await;
        // A checkpoint that fails again and again would hold up those of other shards.
        journal.state().is_rewrite_due = false;
        written
    }

    /// A number that grows while a checkpoint is written.
    pub fn checkpoint_progress(&self) -> u64 {
        self.counters.checkpoint_pieces.load(Ordering::Relaxed)
    }

    /// Fails with `Interrupted` once the node stops.
    pub fn check_open(&self) -> Result<()> {
        if self.is_closed() {
            Err(LogError::Interrupted)
        } else {
            Ok(())
        }
    }
}
