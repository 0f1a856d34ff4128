//! A checkpoint that belongs to no journal: all rows of a shard that takes no more pushes. It needs
//! no record of the log, so it can be kept for any time.

use std::path::Path;
use std::sync::Mutex;

use mneme_host::sync::lock;
use mneme_proto::ids::LogIndex;

use super::disk::{Disk, Folder, Result};
use super::{JournalId, Log, Primary, checkpoint};

/// An id that no journal has. The header of a standalone checkpoint names it.
pub const NO_JOURNAL: JournalId = JournalId(0);

impl Log {
    /// Writes a shard's rows and optimizer state to the file `name` in `folder`, whole or not at
    /// all. Push sessions are left out. Uncommitted entries follow the rows: copies of one shard
    /// may have stopped at different entries, and their next primary makes them equal.
    ///
    /// # Errors
    /// [`super::LogError`]: the disk is full or fails, or the node stops.
    pub fn write_standalone(
        &self,
        folder: &Path,
        name: &str,
        shard: &Mutex<Primary>,
    ) -> Result<()> {
        let disk = Folder::at(folder.to_owned())?;
        let mut head = Vec::new();
        disk.check_room(lock(shard).copy_bytes())?;
        let closed = lock(shard);
        closed.copy_head_without_sessions(&mut head);
        let tail = closed.uncommitted_after(closed.last());
        let tail = tail.map(|entry| entry.to_bytes().into()).collect();
        drop(closed);
        let temporary = format!("{name}.tmp");
        let mut between = |_| {
            mneme_host::progress::note();
            self.check_open()
        };
        let file = disk.create(&temporary)?;
        let locked = || Ok(lock(shard));
        checkpoint::write_copy(&*file, NO_JOURNAL, head, tail, locked, &mut between)
            .inspect_err(|_| drop(disk.remove(&temporary)))?;
        disk.rename(&temporary, name)?;
        disk.sync()
    }

    /// Verifies a standalone checkpoint without taking memory for its rows. Returns its last entry.
    pub fn check_standalone(folder: &Path, name: &str) -> Result<LogIndex> {
        let file = Folder::read_only(folder.to_owned())?.expect(name)?;
        let readable = checkpoint::read_intact(&*file, NO_JOURNAL, &mut |_| Ok(()))?;
        let last = readable.index.max(readable.seen);
        readable.damage.map_or(Ok(last), Err)
    }

    /// Passes the local keys of a standalone checkpoint to `take`, some at a time.
    pub fn keys_of_standalone(&self, path: &Path, mut take: impl FnMut(&[u64])) -> Result<()> {
        let folder = Folder::read_only(path.parent().unwrap_or(path).to_owned())?;
        let file = folder.expect(&path.file_name().unwrap_or_default().to_string_lossy())?;
        let readable = checkpoint::read_intact(&*file, NO_JOURNAL, &mut |work| {
            take(work.entry.effects.local_keys());
            self.check_open()
        })?;
        file.evict();
        readable.damage.map_or(Ok(()), Err)
    }

    /// Reads a standalone checkpoint into a shard that has had no entry.
    ///
    /// # Errors
    /// [`super::LogError`]: the file is missing or damaged, or memory is short. Drop the shard
    /// then.
    pub fn read_standalone(folder: &Path, name: &str, shard: &Mutex<Primary>) -> Result<()> {
        let file = Folder::at(folder.to_owned())?.expect(name)?;
        let mut shard = lock(shard);
        checkpoint::read(&*file, NO_JOURNAL, shard.unlogged(), |_| 0, &mut |_| Ok(()))?;
        shard.await_role();
        Ok(())
    }
}
