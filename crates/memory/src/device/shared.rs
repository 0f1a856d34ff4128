//! A device as seen by a client, on the owner's host or on another one. It is read-only, and is
//! identified by the pool id in its superblock, because its path differs from host to host.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Mutex};

use mneme_host::sync::lock;
use mneme_proto::ids::{Generation, PoolId};
use rustc_hash::FxHashSet;

use super::file::{DeviceFile, MappedDirectory, map_runs};
use super::format::{
    Contents, Directory, ENTRY_BYTES, Geometry, PAGE, Record, bytes_of, entry_offset,
};
use crate::limits::{DEVICE_BYTES_MIN, DEVICE_ENTRIES_MAX};
use crate::system::mapping::{Access, Mapping};

/// A pool that another process owns.
#[derive(Debug)]
pub struct SharedDevice {
    file: File,
    pool: PoolId,
    geometry: Geometry,
    /// The sealed regions that were flushed, so that this host's caches hold no stale lines of
    /// them.
    flushed: Mutex<FxHashSet<Generation>>,
}

impl SharedDevice {
    /// Opens a device of this host, or a regular file in its place.
    ///
    /// # Errors
    /// If the device cannot be read or does not hold a complete pool.
    pub fn open(path: &Path) -> io::Result<Arc<Self>> {
        let device = DeviceFile::open(path, Access::Read).map_err(io::Error::other)?;
        Self::new(device.file, device.bytes)
    }

    /// Uses a descriptor that a node has sent. The size of a DAX device is not checked here: the
    /// node has checked it, and a client may have no sysfs.
    ///
    /// # Errors
    /// As [`SharedDevice::open`].
    pub fn received(file: OwnedFd) -> io::Result<Arc<Self>> {
        let file = File::from(file);
        let about = file.metadata()?;
        let bytes = about.is_file().then_some(about.len());
        Self::new(file, bytes.unwrap_or(u64::MAX))
    }

    /// Opens the pool in `file`. It maps nothing past `bytes`, where a read would kill the process.
    fn new(file: File, bytes: u64) -> io::Result<Arc<Self>> {
        if bytes >= DEVICE_BYTES_MIN
            && let start = MappedDirectory::new(&file, 0..ENTRY_BYTES, Access::Read)?
            && let Contents::Pool(found) = Contents::read(&start)
            && bytes_of(found.geometry.extents) <= bytes
        {
            return Ok(Arc::new(Self {
                file,
                pool: found.pool,
                geometry: found.geometry,
                flushed: Mutex::default(),
            }));
        }
        Err(io::Error::other("it does not hold a complete pool"))
    }

    /// The id of the pool that the device held when it was opened.
    #[must_use]
    pub const fn pool(&self) -> PoolId {
        self.pool
    }

    /// Runs `flush`, unless it has run for this sealed region.
    pub(crate) fn flush_once(&self, generation: Generation, flush: impl FnOnce()) {
        if lock(&self.flushed).contains(&generation) {
            return;
        }
        flush();
        let mut flushed = lock(&self.flushed);
        // Bound the set. At this size, most of the regions in it have been released.
        if flushed.len() >= 2 * DEVICE_ENTRIES_MAX as usize {
            flushed.clear();
        }
        flushed.insert(generation);
    }
}

/// An entry of a shared device. It may be reused for another region at any time, so data read
/// through it is valid only if its header page names the same region afterwards (I-6).
#[derive(Debug)]
pub(crate) struct SharedEntry {
    device: Arc<SharedDevice>,
    number: u32,
    directory: MappedDirectory,
}

impl SharedEntry {
    pub(crate) fn open(device: &Arc<SharedDevice>, number: u32) -> io::Result<Self> {
        if number >= device.geometry.entries() {
            return Err(io::Error::other(format!("its pool has no entry {number}")));
        }
        let bytes = entry_offset(number)..entry_offset(number + 1);
        Ok(Self {
            directory: MappedDirectory::new(&device.file, bytes, Access::Read)?,
            device: Arc::clone(device),
            number,
        })
    }

    /// The header page, which is mapped for as long as this lives.
    pub(crate) fn page(&self) -> *const u8 {
        self.directory.address(entry_offset(self.number), PAGE)
    }

    pub(crate) fn read_page(&self, page: &mut [u8; PAGE]) {
        self.directory.read(entry_offset(self.number), page);
    }

    fn record(&self) -> io::Result<Record> {
        Record::read(&self.directory, self.device.geometry, self.number).map_err(io::Error::other)
    }

    /// The region's length in bytes: the end of its last run of extents.
    pub(crate) fn length(&self) -> io::Result<u64> {
        let runs = self.record()?.runs;
        Ok(runs.last().map_or(0, |run| bytes_of(run.in_region().end)))
    }

    /// Maps a range of the region into a window that begins at `origin`.
    pub(crate) fn map(&self, window: &Mapping, origin: u64, range: &Range<u64>) -> io::Result<()> {
        let file = &self.device.file;
        let runs = self.record()?.runs;
        if map_runs(file, &runs, window, origin, range, Access::Read)? {
            Ok(())
        } else {
            Err(io::Error::other(
                "its entry lacks extents that its header names",
            ))
        }
    }
}
