//! Slabs: slots of one stride in a region, which never move.
//!
//! Slot `n` is at file offset `4096 + n * stride` for every reader. In this process the slab is
//! mapped in segments, each of which doubles its size, so that growth moves nothing and an access
//! takes no lock. Address space is reserved ahead, but memory is taken as slots are needed.

use std::ops::Range;
use std::sync::atomic::{AtomicPtr, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use mneme_host::sync::lock;
use mneme_host::yielding;

use crate::layout::header::{LiveHeader, RegionHeader};
use crate::layout::plan::state_header_bytes;
use crate::layout::words::copy_in;
use crate::limits::{
    EXTENT_BYTES, FIRST_SEGMENT_BYTES, HEADER_PAGE_BYTES, INDEX_FILE_OFFSET, POPULATE_BYTES,
    SEGMENTS_MAX, SLOTS_MAX,
};
use crate::pool::huge::{CollapseCursor, SmallPages};
use crate::pool::region::Region;
use crate::pool::span::Span;
use crate::pool::{Pool, PoolError, Reservation};
use crate::system::addresses;

/// A slab that grows. Its memory is given back when it is dropped.
#[derive(Debug)]
pub(crate) struct Slab {
    stride: u64,
    /// The size of the header page before the first slot; 0 if the region has none.
    header_bytes: u64,
    /// Log2 of the first segment's slots.
    first_shift: u32,
    /// The maximum number of slots.
    slots_max: u64,
    /// Whether slots are populated on demand rather than all at once.
    grows: bool,
    /// For each segment, the address that the slab's slot 0 would have in that mapping. Computing
    /// an address then takes one multiplication and one addition.
    bases: [AtomicPtr<u8>; SEGMENTS_MAX],
    region: OnceLock<Arc<Region>>,
    grown: Mutex<GrowthState>,
}

/// [`Slab::address`] for a loop over many slots. It reads no memory if they are in one segment.
#[derive(Clone, Copy)]
pub(crate) struct Addresses<'a> {
    first: *mut u8,
    stride: u64,
    segmented: Option<&'a Slab>,
}

impl Addresses<'_> {
    #[inline(always)]
    pub(crate) fn of(self, slot: u64) -> *mut u8 {
        match self.segmented {
            Some(slab) => slab.address(slot),
            None => self.first.wrapping_add((slot * self.stride) as usize),
        }
    }
}

/// The bookkeeping of growth. Reads of rows never access it.
#[derive(Debug, Default)]
struct GrowthState {
    segments: Vec<Segment>,
    taken: Option<Reservation>,
    slots: u64,
}

impl GrowthState {
    fn taken_bytes(&self) -> u64 {
        self.taken.as_ref().map_or(0, Reservation::bytes)
    }
}

#[derive(Debug)]
struct Segment {
    span: Arc<Span>,
    /// The range that is populated, as offsets in the span.
    populated_from: u64,
    populated_to: u64,
    gathered: CollapseCursor,
}

impl Slab {
    /// Creates a slab without memory: one segment of `fixed` slots, or a growing slab for `None`.
    pub(crate) fn new(stride: u64, fixed: Option<u64>) -> Self {
        debug_assert!(stride > 0 && stride.is_multiple_of(8));
        let first_shift = match fixed {
            Some(slots) => slots.max(1).next_power_of_two().trailing_zeros(),
            None if addresses::are_limited() => (EXTENT_BYTES / stride).max(1).ilog2(),
            None => (FIRST_SEGMENT_BYTES / stride).max(1).ilog2(),
        };
        Self {
            stride,
            header_bytes: HEADER_PAGE_BYTES,
            first_shift,
            slots_max: fixed.unwrap_or(SLOTS_MAX),
            grows: fixed.is_none(),
            bases: std::array::from_fn(|_| AtomicPtr::new(std::ptr::null_mut())),
            region: OnceLock::new(),
            grown: Mutex::default(),
        }
    }

    /// As [`Slab::new`], for optimizer state in `pool`.
    pub(crate) fn for_state(stride: u64, fixed: Option<u64>, pool: &Pool) -> Self {
        let mut slab = Self::new(stride, fixed);
        slab.header_bytes = state_header_bytes(pool.page_bytes());
        slab
    }

    /// The slab of a region whose `slots` slots an earlier process populated.
    pub(crate) fn adopt(
        region: &Arc<Region>,
        stride: u64,
        slots: u64,
        taken: Reservation,
    ) -> Result<Self, PoolError> {
        let slab = Self::new(stride, Some(slots));
        let mut segment = slab.map_segment(region, 0)?;
        segment.populated_to = taken.bytes().min(segment.span.bytes());
        *lock(&slab.grown) = GrowthState {
            segments: vec![segment],
            taken: Some(taken),
            slots,
        };
        slab.region.get_or_init(|| Arc::clone(region));
        Ok(slab)
    }

    /// The slab's region, once it has memory.
    pub(crate) fn region(&self) -> Option<&Arc<Region>> {
        self.region.get()
    }

    pub(crate) const fn grows(&self) -> bool {
        self.grows
    }

    /// The number of populated slots.
    pub(crate) fn slots(&self) -> u64 {
        lock(&self.grown).slots
    }

    /// The bytes that the slab has taken from its pool.
    pub(crate) fn bytes(&self) -> u64 {
        lock(&self.grown).taken_bytes()
    }

    /// The further bytes to take from the pool before the slab can have `slots` slots.
    pub(crate) fn bytes_needed(&self, slots: u64, pool: &Pool) -> Result<u64, PoolError> {
        let grown = lock(&self.grown);
        if slots <= grown.slots {
            return Ok(0);
        }
        if slots > self.slots_max {
            let what = "slots of one slab";
            return Err(PoolError::too_large(what, slots, self.slots_max));
        }
        let asked = slots.saturating_mul(self.stride);
        if asked > INDEX_FILE_OFFSET - self.header_bytes {
            let what = "bytes of one slab";
            return Err(PoolError::too_large(what, asked, INDEX_FILE_OFFSET));
        }
        let bytes = pool.rounded(self.header_bytes + asked);
        Ok(bytes.saturating_sub(grown.taken_bytes()))
    }

    /// Populates at least `slots` slots. `taken` has the size that [`Slab::bytes_needed`] computed.
    /// After a failure the slab keeps the slots that it had.
    pub(crate) fn grow(
        &self,
        region: &Arc<Region>,
        slots: u64,
        taken: Reservation,
    ) -> Result<(), PoolError> {
        self.grow_partly(region, slots, taken, u64::MAX)
    }

    /// Populates the extents of the first `slots` slots of a fixed slab.
    pub(crate) fn populate_slots(&self, slots: u64) -> Result<(), PoolError> {
        let mut grown = lock(&self.grown);
        let taken = grown.taken_bytes();
        let to = (self.header_bytes + slots * self.stride).next_multiple_of(EXTENT_BYTES);
        populate(&mut grown.segments, to.min(taken), true)
    }

    /// As [`Slab::grow`], but leaves what is beyond `populated_bytes` to [`Slab::populate_slots`].
    pub(crate) fn grow_partly(
        &self,
        region: &Arc<Region>,
        slots: u64,
        taken: Reservation,
        populated_bytes: u64,
    ) -> Result<(), PoolError> {
        let mut grown = lock(&self.grown);
        let grown = &mut *grown;
        if slots <= grown.slots {
            return Ok(());
        }
        let region = self.region.get_or_init(|| Arc::clone(region));
        while self.segment_end(grown.segments.len()) < slots || grown.segments.is_empty() {
            let segment = self.map_segment(region, grown.segments.len())?;
            grown.segments.push(segment);
        }
        let asked = taken.bytes();
        match &mut grown.taken {
            Some(sum) => sum.join(taken),
            empty => *empty = Some(taken),
        }
        let bytes = grown.taken_bytes();
        // A growing slab populates only up to the next step boundary; the rest follows on demand.
        let to = if self.grows {
            let step = POPULATE_BYTES.max(region.pool().page_bytes());
            let used = self.header_bytes + slots * self.stride;
            used.next_multiple_of(step).min(bytes)
        } else {
            bytes
        };
        if let Err(error) = populate(&mut grown.segments, to.min(populated_bytes), !self.grows) {
            // Return the bytes that could not be populated to the pool.
            drop(grown.taken.as_mut().map(|taken| taken.split(asked)));
            return Err(error);
        }
        let fit = ((to - self.header_bytes) / self.stride).min(self.slots_max);
        debug_assert!(slots <= fit);
        grown.slots = fit.min(self.segment_end(grown.segments.len()));
        Ok(())
    }

    /// Returns up to `most` bytes of full extents that use small pages, each extent only once.
    pub(crate) fn small_pages(&self, most: u64) -> Option<SmallPages> {
        let mut grown = lock(&self.grown);
        let mut segments = grown.segments.iter_mut();
        segments.find_map(|own| own.gathered.next(&own.span, own.populated_to, most))
    }

    /// The end of the populated slots from `slot` on that are contiguous in this process.
    pub(crate) fn contiguous_end(&self, slot: u64) -> u64 {
        let mut ends = (1..).map(|segments| self.segment_end(segments));
        ends.find(|end| *end > slot).unwrap_or(0).min(self.slots())
    }

    /// Checks by sampling that a contiguous range of slots is on the pool's NUMA node.
    pub(crate) fn check_placement(&self, slots: &Range<u64>) -> Result<(), PoolError> {
        let segment = (0..)
            .take_while(|at| self.segment_end(at + 1) <= slots.start)
            .count();
        let span = Arc::clone(&lock(&self.grown).segments[segment].span);
        let [from, to] = [slots.start, slots.end]
            .map(|slot| self.header_bytes + slot * self.stride - span.offset());
        let page = span.page_bytes();
        span.check_placement(from - from % page, to.next_multiple_of(page))
    }

    /// The first slot after `segments` segments.
    const fn segment_end(&self, segments: usize) -> u64 {
        match segments {
            0 => 0,
            n => 1 << (self.first_shift as usize + n - 1),
        }
    }

    /// Maps a segment, extended to page boundaries, and publishes its base address to readers.
    fn map_segment(&self, region: &Arc<Region>, index: usize) -> Result<Segment, PoolError> {
        let page = region.pool().page_bytes();
        let first = self.segment_end(index);
        let last = self.segment_end(index + 1).min(self.slots_max);
        let used_from = match index {
            0 => 0,
            _ => self.header_bytes + first * self.stride,
        };
        // Align the mapping to extents, so that they can become huge pages.
        let from = used_from - used_from % EXTENT_BYTES;
        // Round up as the pool does, so that every counted byte can be populated.
        let to = region
            .pool()
            .rounded(self.header_bytes + last * self.stride);
        let span = Arc::new(region.map(from, to - from)?.sharing_start(used_from - from));
        let base = span
            .base()
            .wrapping_sub(from as usize)
            .wrapping_add(self.header_bytes as usize);
        self.bases[index].store(base, Ordering::Release);
        let first_page = used_from - used_from % page - from;
        Ok(Segment {
            span,
            populated_from: first_page,
            populated_to: first_page,
            gathered: CollapseCursor::up_to(used_from - from),
        })
    }

    /// The address of a slot that has memory. It never changes.
    #[inline(always)]
    pub(crate) fn address(&self, slot: u64) -> *mut u8 {
        let segment = (64 - (slot >> self.first_shift).leading_zeros()) as usize;
        let base = self.bases[segment].load(Ordering::Acquire);
        base.wrapping_add((slot * self.stride) as usize)
    }

    /// The addresses of the first `slots` slots.
    #[inline(always)]
    pub(crate) fn addresses(&self, slots: u64) -> Addresses<'_> {
        Addresses {
            first: self.bases[0].load(Ordering::Acquire),
            stride: self.stride,
            segmented: (slots > self.segment_end(1)).then_some(self),
        }
    }

    /// Changes the region's header, and writes its page if the region has memory.
    pub(crate) fn update_header(
        &self,
        header: &LiveHeader,
        change: impl FnOnce(&mut RegionHeader),
    ) {
        let has_page = self.header_bytes > 0 && self.slots() > 0;
        let region = self.region().filter(|_| has_page);
        header.update(change, |header| {
            match region.map(|region| region.backing.entry()) {
                None => {}
                Some(Some(entry)) => entry.publish(header),
                Some(None) => {
                    let page = self.address(0).wrapping_sub(self.header_bytes as usize);
                    // SAFETY: the page is mapped and populated, since the slab has slots; the
                    // header's lock makes this its only writer.
                    unsafe { copy_in(page, header.encode().as_slice()) };
                }
            }
        });
    }
}

/// Populates the segments up to the region's byte `bytes`; a failure undoes the whole call. With
/// `at_once`, huge pages are used from the start, unless pulls share the core. Otherwise extents
/// are collapsed later, when they are full, so that no push waits for that.
fn populate(segments: &mut [Segment], bytes: u64, at_once: bool) -> Result<(), PoolError> {
    let mut done: Vec<(usize, u64)> = Vec::new();
    for at in 0..segments.len() {
        let segment = &mut segments[at];
        let span = &segment.span;
        let from = segment.populated_to;
        let to = span.bytes().min(bytes.saturating_sub(span.offset()));
        if from >= to {
            continue;
        }
        let is_deferred = yielding::shares_core() && span.has_small_pages();
        let populated = if is_deferred {
            span.populate_in_pieces(from, to)
        } else if at_once {
            span.populate_at_once(from, to)
        } else {
            span.populate(from, to)
        };
        if let Err(error) = populated {
            for (at, from) in done {
                let segment = &mut segments[at];
                // Ignore a failure: dropping the region frees the range again.
                let _ = segment.span.give_back(from, segment.populated_to);
                segment.populated_to = from;
            }
            return Err(error);
        }
        segment.populated_to = to;
        // The cursor must not pass extents that were left to be collapsed later.
        if at_once
            && !is_deferred
            && (from == segment.populated_from || segment.gathered == CollapseCursor::up_to(from))
        {
            segment.gathered = CollapseCursor::up_to(to);
        }
        done.push((at, from));
    }
    Ok(())
}

impl Drop for Slab {
    fn drop(&mut self) {
        // Free the memory before the pool stops counting it: `taken` is dropped after this.
        let grown = self.grown.get_mut().unwrap_or_else(PoisonError::into_inner);
        for segment in &grown.segments {
            let span = &segment.span;
            span.retire(segment.populated_from, segment.populated_to);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::words::{copy_in, copy_out};
    use crate::spec::PoolSpec;

    fn grow(slab: &Slab, pool: &Arc<Pool>, slots: u64) -> Result<(), PoolError> {
        let region = match slab.region() {
            Some(region) => Arc::clone(region),
            None => Region::create(pool, "slab")?,
        };
        let taken = pool.take(slab.bytes_needed(slots, pool)?)?;
        slab.grow(&region, slots, taken)
    }

    /// With this stride, two segments share a page.
    #[test]
    fn a_failed_growth_keeps_the_rows_and_returns_its_memory() {
        let pool = Pool::open(PoolSpec::dram(1 << 30)).unwrap();
        let slab = Slab::new((256 << 10) + 8, None);
        let slots = slab.segment_end(1);
        grow(&slab, &pool, slots).unwrap();
        let row = vec![7; slab.stride as usize];
        // SAFETY: the slot has memory, and this thread is alone.
        unsafe { copy_in(slab.address(slots - 1), &row) };
        let used = pool.used_bytes();
        let region = slab.region().unwrap();
        let second = slab.map_segment(region, 1).unwrap();
        let unwritable = second.span.base().wrapping_add(EXTENT_BYTES as usize);
        lock(&slab.grown).segments.push(second);
        // SAFETY: a page of that segment, which nothing uses.
        unsafe { rustix::mm::mprotect(unwritable.cast(), 1, rustix::mm::MprotectFlags::READ) }
            .unwrap();
        if crate::system::populate::has_advice() {
            grow(&slab, &pool, 2 * slots).expect_err("it cannot be populated");
        }
        let file = &region.backing.store().unwrap().file;
        rustix::fs::fcntl_add_seals(file, rustix::fs::SealFlags::GROW).unwrap();
        grow(&slab, &pool, 3 * slots).expect_err("it cannot be mapped");

        let mut seen = vec![0; row.len()];
        // SAFETY: as above.
        unsafe { copy_out(slab.address(slots - 1), &mut seen) };
        assert_eq!((seen == row, pool.used_bytes()), (true, used));
    }

    /// Slots keep their address and contents while the slab grows over segments, and straddle
    /// their borders unharmed.
    #[test]
    fn slots_never_move() {
        let pool = Pool::open(PoolSpec::dram(1 << 30)).unwrap();
        let stride = 4120;
        let slab = Slab::new(stride, None);
        let first_segment = 1u64 << (FIRST_SEGMENT_BYTES / stride).ilog2();
        let mut addresses = Vec::new();
        for slots in [
            1,
            100,
            first_segment - 1,
            first_segment + 1,
            first_segment * 3,
        ] {
            grow(&slab, &pool, slots).unwrap();
            assert!(slab.slots() >= slots);
            let slot = slots - 1;
            let row = vec![slots as u8; stride as usize];
            // SAFETY: the slot has memory, and this thread is alone.
            unsafe { copy_in(slab.address(slot), &row) };
            addresses.push((slot, slab.address(slot), row));
        }
        for (slot, address, row) in &addresses {
            assert_eq!(slab.address(*slot), *address);
            let mut seen = vec![0; stride as usize];
            // SAFETY: as above.
            unsafe { copy_out(slab.address(*slot), &mut seen) };
            assert_eq!(&seen, row, "slot {slot}");
        }
        let usage = pool.usage();
        assert_eq!(usage.used_bytes, slab.bytes());
        assert!(usage.resident_bytes <= usage.used_bytes);
        assert!(usage.resident_bytes + (2 << 20) >= usage.used_bytes);
        drop(slab);
        assert_eq!(
            (pool.usage().used_bytes, pool.usage().resident_bytes),
            (0, 0)
        );
    }

    /// I-12: refused growth leaves the slab as it was.
    #[test]
    fn full_pool_leaves_the_slab() {
        let pool = Pool::open(PoolSpec::dram(2 << 20)).unwrap();
        let slab = Slab::new(1024, None);
        grow(&slab, &pool, 10).unwrap();
        let before = (slab.slots(), slab.bytes(), pool.usage());
        assert!(matches!(
            grow(&slab, &pool, 4000),
            Err(PoolError::Full { .. })
        ));
        assert_eq!((slab.slots(), slab.bytes(), pool.usage()), before);
        assert!(matches!(
            slab.bytes_needed(u64::MAX / 2, &pool),
            Err(PoolError::TooLarge { .. })
        ));
    }

    #[test]
    fn fixed_slab_is_one_segment() {
        let pool = Pool::open(PoolSpec::dram(8 << 20)).unwrap();
        let slab = Slab::new(264, Some(10_000));
        grow(&slab, &pool, 10_000).unwrap();
        assert_eq!(slab.slots(), 10_000);
        assert_eq!(
            slab.address(9_999) as usize - slab.address(0) as usize,
            9_999 * 264
        );
        assert!(slab.bytes_needed(10_001, &pool).is_err());
    }
}
