//! Reads a member's file without changing it, and backs it up.
//!
//! redb writes to a file that it opens, and repairs it after a crash. Here those writes stay in
//! memory.

use std::fs::{self, File, TryLockError};
use std::io;
use std::ops::Bound::Unbounded;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use mneme_host::disk;
use mneme_host::sync::lock;
use mneme_net::private;
use mneme_proto::ids::Revision;
use mneme_proto::readable::bytes;
use redb::backends::FileBackend;
use redb::{BackendError, StorageBackend};

use super::database::{CatalogueStore, FILE_NAME, StoreOpenError};
use crate::limits::DISK_FREE_MIN_BYTES;
use crate::raft::{DiskId, MemberId};

/// A member's file, locked so that no other process can change it.
#[derive(Debug)]
pub(crate) struct LockedFile {
    file: File,
    dir: PathBuf,
}

impl LockedFile {
    /// Locks the file in `dir`. Returns `None` if it cannot be opened.
    ///
    /// # Errors
    /// [`StoreOpenError::InUse`].
    pub(crate) fn open(dir: &Path) -> Result<Option<Self>, StoreOpenError> {
        let path = dir.join(FILE_NAME);
        let Ok(file) = File::open(&path) else {
            return Ok(None);
        };
        // redb too goes on where the file system has no locks.
        if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) || is_open_in_redb(&file) {
            return Err(StoreOpenError::InUse { path });
        }
        let dir = dir.to_owned();
        Ok(Some(Self { file, dir }))
    }

    /// Opens the file as a store whose changes are discarded. Returns `None` if that fails.
    pub(crate) fn read(&self, member: MemberId) -> Option<CatalogueStore> {
        let file = self.file.try_clone().ok()?;
        let file_bytes = file.metadata().ok()?.len();
        let changes = Mutex::new((file_bytes, Vec::new()));
        let overlay = Overlay {
            file,
            file_bytes,
            changes,
        };
        CatalogueStore::on(overlay, member, DiskId(0)).ok()
    }

    /// Copies the file to a backup that is named after the `revision` of its state, unless an
    /// earlier start has done so. Returns the backup's path.
    ///
    /// # Errors
    /// The operating system's error, also if the catalogue would then lack room for its own writes.
    /// No part of the backup is left.
    pub(crate) fn back_up(&self, revision: Revision) -> io::Result<PathBuf> {
        let backup = self.dir.join(format!("{FILE_NAME}.revision-{revision}"));
        let unfinished = self.dir.join(format!("{FILE_NAME}.tmp"));
        let _ = fs::remove_file(&unfinished);
        if backup.exists() {
            return Ok(backup);
        }
        let needed = self.file.metadata()?.len() + DISK_FREE_MIN_BYTES;
        if disk::free_bytes(&self.dir)? < needed {
            let why = format!("the disk needs {} free", bytes(needed));
            return Err(io::Error::new(io::ErrorKind::StorageFull, why));
        }
        let copied = private::create(&unfinished).and_then(|mut copy| {
            io::copy(&mut &self.file, &mut copy)?;
            disk::sync_all(&copy)?;
            fs::rename(&unfinished, &backup)
        });
        copied.inspect_err(|_| drop(fs::remove_file(&unfinished)))?;
        disk::sync_folder(&self.dir)?;
        Ok(backup)
    }
}

/// Whether a store has `file` open. redb locks ranges of bytes, which do not conflict with a lock
/// of the whole file. Otherwise this takes such a lock too, which lasts until `file` is closed.
fn is_open_in_redb(file: &File) -> bool {
    let lock = |file| FileBackend::new(file).try_lock_shared_range(Unbounded, Unbounded);
    matches!(file.try_clone().map(lock), Ok(Ok(false)))
}

/// A file with changes that are kept in memory.
#[derive(Debug)]
struct Overlay {
    file: File,
    file_bytes: u64,
    /// The length, and the writes, the oldest first.
    changes: Mutex<(u64, Vec<Written>)>,
}

/// An offset, and the bytes there.
type Written = (u64, Vec<u8>);

impl StorageBackend for Overlay {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(lock(&self.changes).0)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let in_file = self.file_bytes.saturating_sub(offset).min(out.len() as u64);
        let (stored, beyond) = out.split_at_mut(in_file as usize);
        self.file.read_exact_at(stored, offset)?;
        beyond.fill(0);
        for (at, written) in &lock(&self.changes).1 {
            let start = offset.max(*at);
            let end = (offset + out.len() as u64).min(at + written.len() as u64);
            if start < end {
                let part = &written[(start - at) as usize..(end - at) as usize];
                out[(start - offset) as usize..][..part.len()].copy_from_slice(part);
            }
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        lock(&self.changes).0 = len;
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        lock(&self.changes).1.push((offset, data.to_vec()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_locked_file_and_an_open_store_exclude_each_other() {
        let dir = tempfile::tempdir().unwrap();
        let store = CatalogueStore::open(dir.path(), 1).unwrap();
        let refused = LockedFile::open(dir.path());
        assert_matches!(refused, Err(StoreOpenError::InUse { .. }));
        drop(store);
        let locked = LockedFile::open(dir.path()).unwrap().unwrap();
        let refused = CatalogueStore::open(dir.path(), 1);
        assert_matches!(refused, Err(StoreOpenError::InUse { .. }));
        drop(locked);
        CatalogueStore::open(dir.path(), 1).unwrap();
    }
}
