//! A simulated disk for a member's store. Unsynced writes may be lost when its host dies.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use redb::StorageBackend;

/// The disk's contents, shared by all handles.
#[derive(Debug, Default)]
struct Platter {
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
pub struct Disk(Arc<Mutex<Platter>>);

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
        let mut platter = self.platter();
        platter.opened += 1;
        OpenDisk {
            disk: self.clone(),
            opened: platter.opened,
        }
    }

    /// Simulates a power loss: the open handle stops working, and only the first `kept` unsynced
    /// writes survive.
    pub fn lose_power(&self, kept: usize) {
        let mut platter = self.platter();
        platter.opened += 1;
        while platter.undo.len() > kept {
            match platter.undo.pop() {
                Some(Undo::Bytes { offset, old }) => {
                    platter.bytes[offset..offset + old.len()].copy_from_slice(&old);
                }
                Some(Undo::Length(old)) => platter.bytes.resize(old, 0),
                None => {}
            }
        }
        platter.undo.clear();
    }

    fn platter(&self) -> std::sync::MutexGuard<'_, Platter> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl OpenDisk {
    fn with<T>(&self, work: impl FnOnce(&mut Platter) -> T) -> io::Result<T> {
        let mut platter = self.disk.platter();
        if platter.opened != self.opened {
            return Err(io::Error::other("the process is dead"));
        }
        Ok(work(&mut platter))
    }
}

impl StorageBackend for OpenDisk {
    fn len(&self) -> io::Result<u64> {
        self.with(|platter| platter.bytes.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let start = offset as usize;
        self.with(|platter| out.copy_from_slice(&platter.bytes[start..start + out.len()]))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.with(|platter| {
            let old = platter.bytes.len();
            if (len as usize) < old {
                let gone = platter.bytes[len as usize..].to_vec();
                let offset = len as usize;
                platter.undo.push(Undo::Bytes { offset, old: gone });
            }
            platter.undo.push(Undo::Length(old));
            platter.bytes.resize(len as usize, 0);
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.with(|platter| platter.undo.clear())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.with(|platter| {
            let offset = offset as usize;
            let place = &mut platter.bytes[offset..offset + data.len()];
            let old = place.to_vec();
            place.copy_from_slice(data);
            platter.undo.push(Undo::Bytes { offset, old });
        })
    }
}
