//! A simulated disk for a member's store. Unsynced writes may be lost when its host dies.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use redb::StorageBackend;

/// The disk's contents, shared by all handles.
#[derive(Debug, Default)]
struct DiskContents {
    bytes: Vec<u8>,
    /// Undo records for the unsynced writes, oldest first.
    undo: Vec<Undo>,
    /// The number of the latest handle. Earlier handles belong to dead processes.
    opened: u64,
}

#[derive(Debug)]
enum Undo {
    Bytes { offset: usize, old: Vec<u8> },
    Length(usize),
}

/// A disk. Clones share its contents.
#[derive(Debug, Clone, Default)]
pub struct Disk(Arc<Mutex<DiskContents>>);

/// The disk as one process has it open.
#[derive(Debug)]
pub struct OpenDisk {
    disk: Disk,
    opened: u64,
}

impl Disk {
    /// Opens the disk for a new process.
    #[must_use]
    pub fn open(&self) -> OpenDisk {
        let mut contents = self.contents();
        contents.opened += 1;
        OpenDisk {
            disk: self.clone(),
            opened: contents.opened,
        }
    }

    /// Simulates a power loss: the open handle stops working, and only the first `kept` unsynced
    /// writes survive.
    pub fn lose_power(&self, kept: usize) {
        let mut contents = self.contents();
        contents.opened += 1;
        while contents.undo.len() > kept {
            match contents.undo.pop() {
                Some(Undo::Bytes { offset, old }) => {
                    contents.bytes[offset..offset + old.len()].copy_from_slice(&old);
                }
                Some(Undo::Length(old)) => contents.bytes.resize(old, 0),
                None => {}
            }
        }
        contents.undo.clear();
    }

    fn contents(&self) -> std::sync::MutexGuard<'_, DiskContents> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl OpenDisk {
    fn with<T>(&self, work: impl FnOnce(&mut DiskContents) -> T) -> io::Result<T> {
        let mut contents = self.disk.contents();
        if contents.opened != self.opened {
            return Err(io::Error::other("the process is dead"));
        }
        Ok(work(&mut contents))
    }
}

impl StorageBackend for OpenDisk {
    fn len(&self) -> io::Result<u64> {
        self.with(|contents| contents.bytes.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let start = offset as usize;
        self.with(|contents| out.copy_from_slice(&contents.bytes[start..start + out.len()]))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.with(|contents| {
            let old = contents.bytes.len();
            if (len as usize) < old {
                let gone = contents.bytes[len as usize..].to_vec();
                let offset = len as usize;
                contents.undo.push(Undo::Bytes { offset, old: gone });
            }
            contents.undo.push(Undo::Length(old));
            contents.bytes.resize(len as usize, 0);
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.with(|contents| contents.undo.clear())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.with(|contents| {
            let offset = offset as usize;
            let place = &mut contents.bytes[offset..offset + data.len()];
            let old = place.to_vec();
            place.copy_from_slice(data);
            contents.undo.push(Undo::Bytes { offset, old });
        })
    }
}
