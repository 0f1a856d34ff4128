//! Regions: one contiguous range of a node's memory each, taken from a pool in pieces.
//!
//! A region that may be shared with other processes is one file: a memfd, or a named file in a
//! pool's folder. A private region (optimizer state) is anonymous memory, which can get huge pages
//! on systems that deny them to shared memory. In a `file:` pool it is a file as well, because the
//! pool may be larger than the machine's memory. All regions are addressed by offsets.
//!
//! The file is sparse and only grows. A freed part becomes a hole and its offsets are never reused,
//! so a reader with a stale mapping reads zeros, never another shard's rows (I-6). No structure in
//! a region is valid if it is all zeros.
//!
//! On a device, a region is an entry of the directory instead. Its extents are reused by other
//! regions, so there only the header page fences a stale mapping ([`crate::device`]).

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use mneme_host::sync::lock;
use mneme_proto::control::PoolEntry;
use rustix::fs::{MemfdFlags, Mode, SealFlags};

use crate::device::Entry;
use crate::layout::header::RegionHeader;
use crate::limits::ADDRESSES_SPARE_BYTES;
use crate::pool::folder::{RegionFile, punch};
use crate::pool::span::Span;
use crate::pool::{Pool, PoolError, Reservation};
use crate::system::addresses;
use crate::system::mapping::{Access, Mapping};

/// One contiguous range of a node's memory, belonging to one replica. The last owner's drop gives
/// its memory back.
#[derive(Debug)]
pub struct Region {
    pool: Arc<Pool>,
    name: String,
    pub(crate) backing: Backing,
    /// Whether the region is durable and sealed, so that a later process can adopt it.
    kept: AtomicBool,
}

/// The backing store of a region.
#[derive(Debug)]
pub(crate) enum Backing {
    /// A file that can be shared.
    Shared(BackingFile),
    /// A file that is never shared.
    Own(BackingFile),
    /// Anonymous memory, with the bytes of it that are populated.
    Anonymous { populated: AtomicU64 },
    /// Extents of a device, and whether clients may map them.
    Device { entry: Entry, shared: bool },
}

/// The file of a region.
#[derive(Debug)]
pub(crate) struct BackingFile {
    pub(crate) file: File,
    /// The file's length, which only grows.
    bytes: Mutex<u64>,
    /// The file's name in the pool's folder; a memfd has none.
    pub(crate) named: Option<RegionFile>,
}

impl Backing {
    /// The region's file, if it is one.
    pub(crate) const fn store(&self) -> Option<&BackingFile> {
        match self {
            Self::Shared(store) | Self::Own(store) => Some(store),
            Self::Anonymous { .. } | Self::Device { .. } => None,
        }
    }

    /// The region's entry, if it is on a device.
    pub(crate) const fn entry(&self) -> Option<&Entry> {
        match self {
            Self::Device { entry, .. } => Some(entry),
            _ => None,
        }
    }
}

impl Region {
    /// Makes an empty region. `name` is seen in `/proc/PID/maps`, or in the pool's folder.
    ///
    /// # Errors
    /// [`PoolError::System`] if the file cannot be created. On a device, another [`PoolError`] if
    /// it is not claimed or has no free entry.
    pub fn create(pool: &Arc<Pool>, name: &str) -> Result<Arc<Self>, PoolError> {
        if pool.spec().device.is_some() {
            return Self::on_device(pool, name, pool.spec().is_shared());
        }
        let (file, named) = match pool.folder() {
            Some(folder) => {
                let (file, named) = folder.create(name)?;
                (file, Some(named))
            }
            None => (memfd(pool, name)?, None),
        };
        let backing = Backing::Shared(BackingFile::new(file, named, 0));
        Ok(Self::register(pool, name, backing))
    }

    /// Makes an empty region that can never be shared.
    ///
    /// # Errors
    /// As [`Region::create`].
    pub fn create_private(pool: &Arc<Pool>, name: &str) -> Result<Arc<Self>, PoolError> {
        if pool.spec().device.is_some() {
            return Self::on_device(pool, name, false);
        }
        let backing = match pool.folder() {
            Some(folder) => {
                let (file, named) = folder.create(name)?;
                // Unlink the file now: it has no header, so a later process would report damage.
                named.remove();
                Backing::Own(BackingFile::new(file, Some(named), 0))
            }
            None => Backing::Anonymous {
                populated: AtomicU64::new(0),
            },
        };
        Ok(Self::register(pool, name, backing))
    }

    fn on_device(pool: &Arc<Pool>, name: &str, shared: bool) -> Result<Arc<Self>, PoolError> {
        let device = pool
            .device()
            .ok_or_else(|| pool.unfit("the device is not claimed yet"))?;
        let entry = Entry::create(device).map_err(|error| pool.refusal(error))?;
        let backing = Backing::Device { entry, shared };
        Ok(Self::register(pool, name, backing))
    }

    /// Adopts a region that an earlier process left. Also returns its header and pool reservation.
    pub(crate) fn adopt(
        pool: &Arc<Pool>,
        name: &str,
        wanted: impl Fn(&RegionHeader) -> bool,
    ) -> Option<(Arc<Self>, RegionHeader, Reservation)> {
        let (bytes, backing, header) = if let Some(device) = pool.device() {
            let (entry, header) = Entry::adopt(device, wanted)?;
            let shared = pool.spec().is_shared();
            (entry.bytes(), Backing::Device { entry, shared }, header)
        } else {
            let kept = pool.folder()?.claim(wanted)?;
            let bytes = kept.bytes();
            let store = BackingFile::new(kept.file, Some(kept.named), kept.length);
            (bytes, Backing::Shared(store), kept.header)
        };
        let region = Self::register(pool, name, backing);
        region.kept.store(true, Ordering::Relaxed);
        Some((region, header, pool.counted(bytes)))
    }

    fn register(pool: &Arc<Pool>, name: &str, backing: Backing) -> Arc<Self> {
        let region = Arc::new(Self {
            pool: Arc::clone(pool),
            name: name.to_owned(),
            backing,
            kept: AtomicBool::new(false),
        });
        pool.register(&region);
        region
    }

    /// Makes the region's contents durable and marks it to be kept for later processes. Returns
    /// false if that is impossible, as for a memfd or anonymous memory.
    pub(crate) fn keep(&self) -> bool {
        let durable = match &self.backing {
            Backing::Shared(BackingFile {
                file,
                named: Some(named),
                ..
            }) => named.in_memory || file.sync_data().is_ok(),
            Backing::Device { entry, .. } => entry.sync(),
            _ => false,
        };
        self.kept.store(durable, Ordering::Relaxed);
        durable
    }

    /// Whether dropping the region must leave it unchanged. That is the case if it is kept for a
    /// later process, or if another node has claimed its device.
    pub(crate) fn stays(&self) -> bool {
        (self.kept.load(Ordering::Relaxed) && self.pool.is_left())
            || self.pool.check_claim().is_err()
    }

    /// On a DAX device, allocates the range now so that it can be contiguous; elsewhere it does
    /// nothing. The caller has already counted the bytes against the pool.
    pub(crate) fn reserve(&self, offset: u64, bytes: u64) -> Result<(), PoolError> {
        let Some(entry) = self.backing.entry() else {
            return Ok(());
        };
        let reserved = entry.reserve(&(offset..offset + bytes));
        reserved.map_err(|error| self.pool.refusal(error))
    }

    /// Maps `bytes` bytes of the region from `offset`, both multiples of the page. Takes no memory.
    pub(crate) fn map(self: &Arc<Self>, offset: u64, bytes: u64) -> Result<Span, PoolError> {
        let free = addresses::free_bytes(matches!(self.backing, Backing::Anonymous { .. }))
            .map(|free| free.saturating_sub(ADDRESSES_SPARE_BYTES));
        if let Some(limit) = free.filter(|free| bytes > *free) {
            let what = "bytes of address space (the node's `ulimit -v` or `ulimit -d`)";
            return Err(PoolError::too_large(what, bytes, limit));
        }
        if let Some(entry) = self.backing.entry() {
            let window = entry.window(&(offset..offset + bytes));
            let window = window.map_err(|error| self.pool.refusal(error))?;
            return Span::new(Arc::clone(self), window, offset, bytes);
        }
        let map = match self.backing.store() {
            Some(store) => {
                store
                    .extend(offset + bytes)
                    .map_err(|e| PoolError::system(format!("growing {}", self.name), e))?;
                Mapping::of_file(&store.file, offset, bytes, Access::Write)
            }
            None => Mapping::anonymous(bytes, self.pool.spec().huge),
        };
        let map = map
            .map_err(|e| PoolError::system(format!("mapping {bytes} bytes of {}", self.name), e))?;
        Span::new(Arc::clone(self), map, offset, bytes)
    }

    /// Whether clients may map the region. A device's descriptor gives access to the whole device,
    /// so there the pool must be configured as one trust domain (I-13).
    #[must_use]
    pub const fn is_shared(&self) -> bool {
        matches!(
            self.backing,
            Backing::Shared(_) | Backing::Device { shared: true, .. }
        )
    }

    /// The region's pool id and entry number, if it is on a device.
    #[must_use]
    pub fn entry(&self) -> Option<PoolEntry> {
        self.backing.entry().map(Entry::pool_entry)
    }

    /// A read-only descriptor of the region's file, for a process of another user on this host:
    /// it can neither map it writable nor reopen it for writing.
    ///
    /// # Errors
    /// `PermissionDenied` if the region is private, or the operating system's error.
    pub fn share(&self) -> io::Result<OwnedFd> {
        let file = match &self.backing {
            Backing::Shared(BackingFile { file, named, .. }) => {
                if named.is_none() {
                    // Named files keep mode 0600, because their owner must open them again.
                    rustix::fs::fchmod(file, Mode::RUSR)?;
                }
                file
            }
            Backing::Device {
                entry,
                shared: true,
            } => entry.file(),
            _ => {
                let why = format!("{} is private", self.name);
                return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
            }
        };
        File::open(format!("/proc/self/fd/{}", file.as_raw_fd())).map(OwnedFd::from)
    }

    /// Bytes that the system holds for the region.
    ///
    /// # Errors
    /// If `fstat` of the region's file fails.
    pub fn resident_bytes(&self) -> io::Result<u64> {
        match &self.backing {
            Backing::Shared(store) | Backing::Own(store) => {
                Ok(rustix::fs::fstat(&store.file)?.st_blocks as u64 * 512)
            }
            Backing::Device { entry, .. } => Ok(entry.bytes()),
            Backing::Anonymous { populated } => Ok(populated.load(Ordering::Relaxed)),
        }
    }

    /// The pool that the region belongs to.
    #[must_use]
    pub const fn pool(&self) -> &Arc<Pool> {
        &self.pool
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }
}

fn memfd(pool: &Pool, name: &str) -> Result<File, PoolError> {
    let mut flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    if pool.spec().huge {
        flags |= MemfdFlags::HUGETLB | MemfdFlags::HUGE_2MB;
    }
    let fd = rustix::fs::memfd_create(name, flags)
        .map_err(|e| PoolError::system(format!("memfd_create {name}"), e))?;
    // The seal stops holders of a descriptor from truncating the file under our mappings. There is
    // no GROW seal because we grow the file, and FUTURE_WRITE would forbid punching holes.
    rustix::fs::fcntl_add_seals(&fd, SealFlags::SHRINK)
        .map_err(|e| PoolError::system(format!("sealing {name}"), e))?;
    Ok(File::from(fd))
}

impl BackingFile {
    fn new(file: File, named: Option<RegionFile>, length: u64) -> Self {
        let bytes = Mutex::new(length);
        Self { file, bytes, named }
    }

    /// Whether the file takes memory rather than disk space.
    pub(crate) fn in_memory(&self) -> bool {
        self.named.as_ref().is_none_or(|named| named.in_memory)
    }

    /// Extends the file to at least `end` bytes.
    fn extend(&self, end: u64) -> io::Result<()> {
        let mut bytes = lock(&self.bytes);
        if end > *bytes {
            rustix::fs::ftruncate(&self.file, end)?;
            *bytes = end;
        }
        Ok(())
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        if self.stays() {
            return;
        }
        let store = match &mut self.backing {
            Backing::Shared(store) | Backing::Own(store) => store,
            Backing::Device { entry, .. } => return entry.release(),
            Backing::Anonymous { .. } => return,
        };
        if let Some(named) = &store.named {
            named.remove();
        }
        // Punch a hole: after a plain close, holders of a shared descriptor would keep memory alive
        // that the pool does not count.
        let bytes = *lock(&store.bytes);
        if bytes > 0 {
            // A drop cannot report an error, and a failure is no worse than a plain close.
            let _ = punch(&store.file, 0, bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::EXTENT_BYTES;
    use crate::pool::span::Piece;
    use crate::spec::PoolSpec;
    use memmap2::MmapOptions;
    use std::os::unix::fs::FileExt;

    fn pool() -> Arc<Pool> {
        Pool::open(PoolSpec::dram(16 << 20)).unwrap()
    }

    #[test]
    fn populated_is_resident_and_punched_is_not() {
        let pool = pool();
        let region = Region::create(&pool, "test").unwrap();
        let taken = pool.take(1 << 20).unwrap();
        let mut piece = Piece::map(&region, 1 << 46, taken).unwrap();
        assert_eq!(pool.usage().resident_bytes, 0);
        assert!(!piece.populate_step(512 << 10).unwrap());
        assert_eq!(pool.usage().resident_bytes, 512 << 10);
        assert!(piece.populate_step(u64::MAX).unwrap());
        assert_eq!(pool.usage().resident_bytes, 1 << 20);
        assert_eq!(pool.usage().used_bytes, 1 << 20);
        drop(piece);
        assert_eq!(pool.usage().resident_bytes, 0);
        assert_eq!(pool.usage().used_bytes, 0);
    }

    /// Whole extents become huge pages where the system allows it. Accounting and contents are the
    /// same either way, and a hole can be punched into part of a huge page.
    #[test]
    fn extents_are_counted_alike_whatever_their_pages() {
        let pool = pool();
        let region = Region::create(&pool, "test").unwrap();
        let bytes = 6 << 20;
        let mut piece = Piece::map(&region, 0, pool.take(bytes).unwrap()).unwrap();
        assert_eq!(piece.span().base() as u64 % EXTENT_BYTES, 0);
        assert!(!piece.populate_step(3 << 20).unwrap());
        assert_eq!(pool.usage().resident_bytes, 3 << 20);
        assert!(piece.populate_step(u64::MAX).unwrap());
        assert_eq!(pool.usage().resident_bytes, bytes);
        let at = |offset: usize| piece.span().base().wrapping_add(offset);
        for offset in [0, (2 << 20) - 8, (3 << 20) + 4096, (6 << 20) - 8] {
            // SAFETY: populated, and nobody else maps it.
            unsafe { crate::layout::words::copy_in(at(offset), &(offset as u64).to_le_bytes()) };
        }
        piece.span().give_back(0, 1 << 20).unwrap();
        let read = |offset: usize| {
            let mut row = [0; 8];
            // SAFETY: as above; what was given back reads as zeros.
            unsafe { crate::layout::words::copy_out(at(offset), &mut row) };
            u64::from_le_bytes(row)
        };
        assert_eq!(read(0), 0);
        for offset in [(2 << 20) - 8, (3 << 20) + 4096, (6 << 20) - 8] {
            assert_eq!(read(offset), offset as u64);
        }
    }

    /// A shared descriptor reads what is written, cannot write, and reads zeros after the
    /// release (I-6).
    #[test]
    fn shared_descriptor_is_read_only_and_keeps_no_freed_rows() {
        let pool = pool();
        let region = Region::create(&pool, "test").unwrap();
        let taken = pool.take(64 << 10).unwrap();
        let mut piece = Piece::map(&region, 0, taken).unwrap();
        piece.populate_step(u64::MAX).unwrap();
        // SAFETY: the page was populated; nobody else maps it.
        unsafe { crate::layout::words::copy_in(piece.span().base(), b"rows of mneme") };

        let shared = File::from(region.share().unwrap());
        let mut read = [0; 13];
        shared.read_exact_at(&mut read, 0).unwrap();
        assert_eq!(&read, b"rows of mneme");
        assert!(shared.write_at(b"x", 0).is_err());
        assert!(MmapOptions::new().len(4096).map_raw(&shared).is_err());
        assert!(
            MmapOptions::new()
                .len(4096)
                .map_raw_read_only(&shared)
                .is_ok()
        );
        assert!(rustix::fs::ftruncate(&shared, 0).is_err());

        drop(piece);
        drop(region);
        shared.read_exact_at(&mut read, 0).unwrap();
        assert_eq!(read, [0; 13]);
        assert_eq!(
            (pool.usage().used_bytes, pool.usage().resident_bytes),
            (0, 0)
        );
    }

    /// The region of optimizer state cannot be shared, but is counted like any other.
    #[test]
    fn private_region_has_no_descriptor_and_is_counted_alike() {
        let pool = pool();
        let region = Region::create_private(&pool, "state").unwrap();
        let mut piece = Piece::map(&region, 0, pool.take(4 << 20).unwrap()).unwrap();
        piece.populate_step(u64::MAX).unwrap();
        assert_eq!(pool.usage().resident_bytes, 4 << 20);
        let error = region.share().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
        drop(piece);
        assert_eq!(
            (pool.usage().used_bytes, pool.usage().resident_bytes),
            (0, 0)
        );
    }
}
