//! Mapped parts of regions: populated before anybody touches them, and given back.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};

use rustix::fs::FallocateFlags;
use rustix::io::Errno;
use rustix::mm::Advice;

use crate::limits::EXTENT_BYTES;
use crate::pool::region::{Backing, Region, Store};
use crate::pool::{PoolError, Taken};
use crate::system::mapping::Mapping;
use crate::system::numa;

/// A mapped part of a region. Its address never changes while it lives.
#[derive(Debug)]
pub(crate) struct Span {
    region: Arc<Region>,
    map: Mapping,
    bytes: u64,
    offset: u64,
    /// Whether its memory was given back for good; held while huge pages are made of it.
    retired: Mutex<bool>,
}

impl Span {
    /// `bytes` bytes of a region from `offset` on, that are mapped by `map`.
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
            retired: Mutex::new(false),
        };
        span.bind()?;
        Ok(span)
    }

    /// The region.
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

    /// The page that its memory is made of, in bytes.
    pub(crate) fn page_bytes(&self) -> u64 {
        self.region.pool().page_bytes()
    }

    /// Where in the region's file it starts.
    pub(crate) const fn offset(&self) -> u64 {
        self.offset
    }

    /// As [`Span::populate`], of huge pages where the system has them: for ranges that are not
    /// waited for, since gathering them takes milliseconds.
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

    /// Populates `[from, to)` of the span, multiples of the page, so that nobody meets a
    /// first-touch fault. The bytes were counted before.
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
            self.make_room(store, from, to)?;
        }
        let address = self.base().wrapping_add(from as usize).cast();
        // SAFETY: the range lies within this mapping, which lives as long as `self`; populating
        // changes no byte of it.
        unsafe { rustix::mm::madvise(address, (to - from) as usize, Advice::LinuxPopulateWrite) }
            .map_err(|e| self.unpopulated(from, to, e))?;
        if let Backing::Anonymous { populated } = &self.region.backing {
            populated.fetch_add(to - from, Ordering::Relaxed);
        }
        // What strayed goes with the region: the range may begin in a page that has rows.
        self.check_placement(from, to)
    }

    /// Makes sure that a file's range has room behind it, before a write finds none: that would end
    /// the process.
    fn make_room(&self, store: &Store, from: u64, to: u64) -> Result<(), PoolError> {
        if store.in_memory() {
            // Populating says what is missing.
            return Ok(());
        }
        let (offset, bytes) = (self.offset + from, to - from);
        rustix::fs::fallocate(&store.file, FallocateFlags::KEEP_SIZE, offset, bytes)
            .map_err(|e| self.unpopulated(from, to, e))
    }

    /// The error of a range that could not be populated; what of it was is given back.
    fn unpopulated(&self, from: u64, to: u64, error: Errno) -> PoolError {
        let named = self.region.backing.store().and_then(|store| {
            // The region's own drop tries again.
            let _ = store.punch(self.offset + from, to - from);
            store.named.as_ref()
        });
        match named {
            // A page that finds no room is a bad address to the call that asks for it.
            Some(named) if matches!(error, Errno::NOSPC | Errno::DQUOT | Errno::FAULT) => {
                named.no_room(to - from)
            }
            Some(_) | None => {
                let what = format!("populating {} bytes of {}", to - from, self.region.name());
                PoolError::system(what, error)
            }
        }
    }

    /// Gives the memory of `[from, to)` of the span back; the counting is the caller's.
    pub(crate) fn give_back(&self, from: u64, to: u64) -> io::Result<()> {
        if from == to {
            return Ok(());
        }
        if self.region.stays() {
            return Ok(());
        }
        match &self.region.backing {
            Backing::Shared(store) | Backing::Own(store) => {
                store.punch(self.offset + from, to - from)
            }
            // Segments of a slab share extents, and others may still hold its span: they are freed
            // with the region (I-6).
            Backing::Device { .. } => Ok(()),
            Backing::Anonymous { populated } => {
                let address = self.base().wrapping_add(from as usize).cast();
                // SAFETY: the range lies within this mapping; its owner calls this when it is
                // done with what stands there, and zeros are as good to it.
                unsafe {
                    rustix::mm::madvise(address, (to - from) as usize, Advice::LinuxDontNeed)
                }?;
                populated.fetch_sub(to - from, Ordering::Relaxed);
                Ok(())
            }
        }
    }

    /// Gives `[from, to)` back, for good: no huge page comes to stand there any more.
    pub(crate) fn retire(&self, from: u64, to: u64) {
        let mut retired = self.retired.lock().unwrap_or_else(PoisonError::into_inner);
        *retired = true;
        // A failure can only make us use more than we count, and the region's own drop tries again.
        let _ = self.give_back(from, to);
    }

    /// Makes huge pages of `[from, to)`, whole extents that are populated, unless they were given
    /// back meanwhile. Rows may stand there.
    pub(crate) fn gather(&self, from: u64, to: u64) {
        let retired = self.retired.lock().unwrap_or_else(PoisonError::into_inner);
        if !*retired {
            self.collapse(from, to);
        }
    }

    /// Whether pages can be gathered: not those of a file on a disk, nor those that are huge.
    pub(crate) fn has_small_pages(&self) -> bool {
        let store = self.region.backing.store();
        store.is_none_or(Store::in_memory) && self.page_bytes() < EXTENT_BYTES
    }

    /// Has whole extents of anonymous memory made of huge pages when they are touched.
    fn advise_huge(&self, from: u64, to: u64) {
        let address = self.base().wrapping_add(from as usize).cast();
        // SAFETY: a range of a live mapping; the advice changes no byte. Systems that do not know
        // it for such memory answer an error and have small pages.
        let _ =
            unsafe { rustix::mm::madvise(address, (to - from) as usize, Advice::LinuxHugepage) };
    }

    /// Makes whole extents of a file huge pages before anything stands in them. The system gives
    /// files no huge pages by itself where it is not configured to; it gathers small ones on
    /// request, if there is at least one. What it refuses is populated in small pages afterwards.
    fn populate_huge(&self, from: u64, to: u64) {
        for extent in (from..to).step_by(EXTENT_BYTES as usize) {
            let page = self.base().wrapping_add(extent as usize).cast();
            // SAFETY: a page of this mapping; populating changes no byte of it.
            if unsafe { rustix::mm::madvise(page, 4096, Advice::LinuxPopulateWrite) }.is_err() {
                return;
            }
        }
        self.collapse(from, to);
    }

    /// Asks the system to gather the small pages of whole extents into huge ones.
    fn collapse(&self, from: u64, to: u64) {
        let (address, bytes) = (self.base().wrapping_add(from as usize), to - from);
        // SAFETY: a range of this mapping; the call moves its bytes to other memory behind the same
        // addresses and changes none of them. A failure leaves them where they are.
        let _ = unsafe { libc::madvise(address.cast(), bytes as usize, libc::MADV_COLLAPSE) };
    }

    /// Binds the span to the pool's NUMA node, if it has one.
    fn bind(&self) -> Result<(), PoolError> {
        let Some(node) = self.region.pool().spec().numa else {
            return Ok(());
        };
        numa::bind(&self.map, self.bytes, node).map_err(|error| {
            PoolError::system(
                format!("binding {} to NUMA node {node}", self.region.name()),
                error,
            )
        })
    }

    /// Checks by a sample that the populated pages of `[from, to)` are on the pool's NUMA node, if
    /// it has one. A cpuset overrides the binding, and pinning moves pages out of a movable zone.
    pub(crate) fn check_placement(&self, from: u64, to: u64) -> Result<(), PoolError> {
        let (pool, first) = (self.region.pool(), self.base().wrapping_add(from as usize));
        match pool
            .spec()
            .numa
            .and_then(|node| numa::stray(first, to - from, node))
        {
            None => Ok(()),
            Some(other) => Err(pool.unfit(format!(
                "pages of it are on NUMA node {other}: allow its node in cpuset.mems, and bring \
                 CXL memory online with `daxctl reconfigure-device --mode=system-ram --no-movable`"
            ))),
        }
    }
}

/// A part of a region that is populated from its start on, and counted.
#[derive(Debug)]
pub(crate) struct Piece {
    span: Arc<Span>,
    taken: Taken,
    populated: u64,
}

impl Piece {
    /// Maps `taken.bytes()` bytes at `offset`. Nothing of it may be touched before
    /// [`Piece::populate_step`] has reached it.
    pub(crate) fn map(region: &Arc<Region>, offset: u64, taken: Taken) -> Result<Self, PoolError> {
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
        taken: Taken,
    ) -> Result<Self, PoolError> {
        let mut piece = Self::map(region, offset, taken)?;
        piece.populated = piece.span.bytes();
        Ok(piece)
    }

    /// Populates up to `bytes` more; true when all of it is.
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

    /// Gives the last `bytes` that are populated back, for good; false when those are all.
    pub(crate) fn give_back_last(&mut self, bytes: u64) -> bool {
        if self.populated <= bytes {
            return false;
        }
        let left = self.populated - bytes;
        // Given back before it is uncounted.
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
        // Given back before it is uncounted.
        self.give_back_from(0);
    }
}
