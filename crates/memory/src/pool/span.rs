//! Mapped parts of regions. Their pages are populated before the first access, and freed
//! explicitly.

use std::io;
use std::sync::atomic::{Ordering, fence};
use std::sync::{Arc, Mutex};

use mneme_host::sync::lock;
use mneme_host::yielding;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::{Errno, retry_on_intr};
use rustix::mm::Advice;

use crate::layout::words::copy_in;
use crate::limits::{EXTENT_BYTES, PAGE_BYTES};
use crate::pool::folder::punch;
use crate::pool::region::{Backing, BackingFile, Region};
use crate::pool::{PoolError, Reservation};
use crate::system::mapping::Mapping;
use crate::system::{numa, populate};

/// A mapped part of a region. Its address never changes while it lives.
#[derive(Debug)]
pub(crate) struct Span {
    region: Arc<Region>,
    map: Mapping,
    bytes: u64,
    offset: u64,
    /// The length of the prefix whose file pages hold another span's rows, and are not freed here.
    borrowed: u64,
    /// Whether the memory was freed permanently. The lock is held while huge pages are made.
    retired: Mutex<bool>,
}

impl Span {
    /// Wraps `map`, which maps `bytes` bytes of `region` from `offset` on.
    pub(crate) fn new(
        region: Arc<Region>,
        map: Mapping,
        offset: u64,
        bytes: u64,
    ) -> Result<Self, PoolError> {
        let span = Self {
            region,
            map,
            bytes,
            offset,
            borrowed: 0,
            retired: Mutex::new(false),
        };
        span.bind()?;
        Ok(span)
    }

    /// Keeps this span from freeing the file's pages that its first `bytes` touch.
    pub(crate) fn sharing_start(mut self, bytes: u64) -> Self {
        self.borrowed = bytes.next_multiple_of(self.page_bytes());
        self
    }

    pub(crate) const fn region(&self) -> &Arc<Region> {
        &self.region
    }

    /// The address of its first byte.
    pub(crate) fn base(&self) -> *mut u8 {
        self.map.base()
    }

    /// Bytes mapped.
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The page size of the span's memory, in bytes.
    pub(crate) fn page_bytes(&self) -> u64 {
        self.region.pool().page_bytes()
    }

    /// The offset of the span in the region's file.
    pub(crate) const fn offset(&self) -> u64 {
        self.offset
    }

    /// Like [`Span::populate`], but with huge pages where the system has them. Use it only where no
    /// request is waiting, because making huge pages takes milliseconds.
    pub(crate) fn populate_at_once(&self, from: u64, to: u64) -> Result<(), PoolError> {
        let extents = from.next_multiple_of(EXTENT_BYTES)..to - to % EXTENT_BYTES;
        if !extents.is_empty() && self.has_small_pages() {
            if matches!(self.region.backing, Backing::Anonymous { .. }) {
                self.advise_huge(extents.start, extents.end);
            } else {
                self.populate_huge(extents.start, extents.end);
            }
        }
        self.populate(from, to)
    }

    /// Like [`Span::populate`], and yields the core between small pieces.
    pub(crate) fn populate_in_pieces(&self, from: u64, to: u64) -> Result<(), PoolError> {
        // The first touch of memory takes longer than a copy.
        let step = yielding::PIECE_BYTES / 2;
        (from..to).step_by(step).try_for_each(|at| {
            yielding::count(yielding::PIECE_BYTES);
            mneme_host::progress::note();
            self.populate(at, to.min(at + step as u64))
                .inspect_err(|_| drop(self.give_back(from, at)))
        })
    }

    /// Populates the page-aligned range `[from, to)` of the span, so that no later access faults.
    /// The caller has already counted the bytes against the pool.
    pub(crate) fn populate(&self, from: u64, to: u64) -> Result<(), PoolError> {
        debug_assert!(from <= to && to <= self.bytes());
        if from == to {
            return Ok(());
        }
        if let Some(entry) = self.region.backing.entry() {
            let range = self.offset + from..self.offset + to;
            let populated = entry.populate(&self.map, self.offset, &range);
            return populated.map_err(|error| self.region.pool().refusal(error));
        }
        if let Some(store) = self.region.backing.store() {
            self.preallocate(store, from, to)?;
        }
        let first = self.base().wrapping_add(from as usize);
        // SAFETY: the range lies within this mapping, which lives as long as `self`.
        unsafe { populate::pages(first, to - from, self.page_bytes()) }
            .map_err(|e| self.populate_error(from, to, e))?;
        if let Backing::Anonymous { populated } = &self.region.backing {
            populated.fetch_add(to - from, Ordering::Relaxed);
        }
        // If this check fails, the pages stay until the region is freed, because the range's first
        // page may already hold rows.
        self.check_placement(from, to)
    }

    /// Preallocates a range of a named file. Otherwise a store to the mapping would kill the
    /// process if the file system is full.
    fn preallocate(&self, store: &BackingFile, from: u64, to: u64) -> Result<(), PoolError> {
        // In a tmpfs, the advice to populate reports any shortage.
        if store.named.is_none() || (store.in_memory() && populate::has_advice()) {
            return Ok(());
        }
        let offset = self.offset + from;
        retry_on_intr(|| fallocate(&store.file, FallocateFlags::KEEP_SIZE, offset, to - from))
            .map_err(|e| self.populate_error(from, to, e))
    }

    /// Frees the part of a range that was populated before a failure, and builds the error.
    fn populate_error(&self, from: u64, to: u64, error: Errno) -> PoolError {
        let named = self.region.backing.store().and_then(|store| {
            let from = from.max(self.borrowed).min(to);
            // Ignore a failure: dropping the region frees the range again.
            let _ = punch(&store.file, self.offset + from, to - from);
            store.named.as_ref()
        });
        match named {
            // `madvise` reports a full file system as EFAULT.
            Some(named) if matches!(error, Errno::NOSPC | Errno::DQUOT | Errno::FAULT) => {
                named.no_room(to - from)
            }
            Some(_) | None => {
                let what = format!("populating {} bytes of {}", to - from, self.region.name());
                PoolError::system(what, error)
            }
        }
    }

    /// Frees the memory of `[from, to)` of the span. The caller updates the pool's accounting.
    pub(crate) fn give_back(&self, from: u64, to: u64) -> io::Result<()> {
        if from == to || self.region.stays() {
            return Ok(());
        }
        match &self.region.backing {
            Backing::Shared(store) | Backing::Own(store) => {
                let from = from.max(self.borrowed);
                if from >= to {
                    return Ok(());
                }
                let punched = punch(&store.file, self.offset + from, to - from);
                // gVisor punches no holes, and stale readers must still read zeros (I-6).
                if punched.is_err() && store.named.is_none() {
                    const ZEROS: &[u8] = &[0; PAGE_BYTES as usize];
                    // A reader that sees these zeros must also see that the region is dead.
                    fence(Ordering::Release);
                    for at in (from as usize..to as usize).step_by(ZEROS.len()) {
                        // SAFETY: populated pages of this mapping, which nobody writes any more.
                        unsafe { copy_in(self.base().add(at), ZEROS) };
                    }
                }
                punched
            }
            // The segments of a slab share extents, and the span may have other holders. The
            // extents are therefore freed with the region (I-6).
            Backing::Device { .. } => Ok(()),
            Backing::Anonymous { populated } => {
                let address = self.base().wrapping_add(from as usize).cast();
                // SAFETY: the range lies within this mapping. Its owner calls this only when it no
                // longer needs the contents, which become zeros.
                unsafe {
                    rustix::mm::madvise(address, (to - from) as usize, Advice::LinuxDontNeed)
                }?;
                populated.fetch_sub(to - from, Ordering::Relaxed);
                Ok(())
            }
        }
    }

    /// Frees `[from, to)` permanently, and stops `gather` from making huge pages in the span.
    pub(crate) fn retire(&self, from: u64, to: u64) {
        let mut retired = lock(&self.retired);
        *retired = true;
        // After a failure we use more memory than we count, until the region's drop tries again.
        let _ = self.give_back(from, to);
    }

    /// Collapses the populated extents `[from, to)` into huge pages, unless the span was retired.
    /// The extents may hold rows.
    pub(crate) fn gather(&self, from: u64, to: u64) {
        let retired = lock(&self.retired);
        if !*retired {
            self.collapse(from, to);
        }
    }

    /// Whether the pages can be collapsed: they are small and do not belong to a file on a disk.
    pub(crate) fn has_small_pages(&self) -> bool {
        let store = self.region.backing.store();
        store.is_none_or(BackingFile::in_memory) && self.page_bytes() < EXTENT_BYTES
    }

    /// Asks the kernel to back whole extents of anonymous memory with huge pages on first access.
    fn advise_huge(&self, from: u64, to: u64) {
        let address = self.base().wrapping_add(from as usize).cast();
        // SAFETY: a range of a live mapping; the advice changes no byte. Systems that do not know
        // it for such memory answer an error and have small pages.
        let _ =
            unsafe { rustix::mm::madvise(address, (to - from) as usize, Advice::LinuxHugepage) };
    }

    /// Tries to back the still empty range `[from, to)` of a file with huge pages. By default the
    /// kernel gives files none, so this populates one small page in each 2 MiB extent and asks the
    /// kernel to collapse the extent. If it refuses, the extent gets small pages later.
    fn populate_huge(&self, from: u64, to: u64) {
        for extent in (from..to).step_by(EXTENT_BYTES as usize) {
            let page = self.base().wrapping_add(extent as usize).cast();
            // SAFETY: a page of this mapping; populating changes no byte of it.
            if unsafe { rustix::mm::madvise(page, 1, Advice::LinuxPopulateWrite) }.is_err() {
                return;
            }
            self.collapse(extent, extent + EXTENT_BYTES);
            mneme_host::progress::note();
            yielding::count(EXTENT_BYTES as usize);
        }
    }

    /// Asks the system to gather the small pages of whole extents into huge ones.
    fn collapse(&self, from: u64, to: u64) {
        let address = self.base().wrapping_add(from as usize);
        let bytes = to - from;
        // SAFETY: a range of this mapping; the call moves its bytes to other memory behind the same
        // addresses and changes none of them. A failure leaves them where they are.
        let _ = unsafe { libc::madvise(address.cast(), bytes as usize, libc::MADV_COLLAPSE) };
    }

    /// Binds the span to the pool's NUMA node, if it has one.
    fn bind(&self) -> Result<(), PoolError> {
        let Some(node) = self.region.pool().spec().numa else {
            return Ok(());
        };
        let call = || format!("binding {} to NUMA node {node}", self.region.name());
        numa::bind(&self.map, self.bytes, node).map_err(|error| PoolError::system(call(), error))
    }

    /// Checks by a sample that the populated pages of `[from, to)` are on the pool's NUMA node, if
    /// it has one. A cpuset overrides the binding, and pinning moves pages out of a movable zone.
    pub(crate) fn check_placement(&self, from: u64, to: u64) -> Result<(), PoolError> {
        let pool = self.region.pool();
        let first = self.base().wrapping_add(from as usize);
        let misplaced = |node| numa::other_node(first, to - from, node);
        match pool.spec().numa.and_then(misplaced) {
            None => Ok(()),
            Some(other) => Err(pool.unfit(format!(
                "some of its pages landed on NUMA node {other}: allow the pool's node in \
                 cpuset.mems, and bring CXL memory online with \
                 `daxctl reconfigure-device --mode=system-ram --no-movable`"
            ))),
        }
    }
}

/// A part of a region that is counted against the pool and is populated from front to back.
#[derive(Debug)]
pub(crate) struct Piece {
    span: Arc<Span>,
    taken: Reservation,
    populated: u64,
}

impl Piece {
    /// Maps `taken.bytes()` bytes at `offset`. Nothing of it may be touched before
    /// [`Piece::populate_step`] has reached it.
    pub(crate) fn map(
        region: &Arc<Region>,
        offset: u64,
        taken: Reservation,
    ) -> Result<Self, PoolError> {
        let span = Arc::new(region.map(offset, taken.bytes())?);
        region.reserve(offset, taken.bytes())?;
        Ok(Self {
            span,
            taken,
            populated: 0,
        })
    }

    /// A piece that an earlier process populated.
    pub(crate) fn adopt(
        region: &Arc<Region>,
        offset: u64,
        taken: Reservation,
    ) -> Result<Self, PoolError> {
        let mut piece = Self::map(region, offset, taken)?;
        piece.populated = piece.span.bytes();
        Ok(piece)
    }

    /// Populates up to `bytes` more bytes. Returns true when the whole piece is populated.
    pub(crate) fn populate_step(&mut self, bytes: u64) -> Result<bool, PoolError> {
        let to = self.populated.saturating_add(bytes).min(self.span.bytes());
        if to - self.populated < EXTENT_BYTES {
            self.span.populate(self.populated, to)?;
        } else {
            self.span.populate_at_once(self.populated, to)?;
        }
        self.populated = to;
        Ok(to == self.span.bytes())
    }

    /// Permanently frees the last `bytes` populated bytes. If at most `bytes` are populated, it
    /// frees nothing and returns false.
    pub(crate) fn free_tail(&mut self, bytes: u64) -> bool {
        if self.populated <= bytes {
            return false;
        }
        let left = self.populated - bytes;
        // Free the memory before the pool stops counting it.
        self.give_back_from(left);
        drop(self.taken.split(bytes));
        self.populated = left;
        true
    }

    fn give_back_from(&self, from: u64) {
        let span = &self.span;
        span.retire(from, self.populated);
        if let Some(entry) = span.region.backing.entry()
            && !span.region.stays()
        {
            entry.shrink(&(span.offset + from..span.offset + span.bytes));
        }
    }

    pub(crate) const fn span(&self) -> &Arc<Span> {
        &self.span
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.taken.bytes()
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        // Free the memory before the pool stops counting it.
        self.give_back_from(0);
    }
}
