//! The mappings of an attached region's slab and index, which are extended as the region grows.
//!
//! Readers take no lock: they load one pointer to an immutable [`View`]. Parts that the region has
//! outgrown stay mapped until it is detached. They read as zeros or, on a device, as the data of
//! the extents' next user. That is harmless, because an index entry is only a hint (I-5).

use std::sync::atomic::{AtomicPtr, Ordering, fence};
use std::sync::{Arc, Mutex};

use mneme_host::sync::lock;
use rustix::mm::Advice;

use super::source::Source;
use super::{AttachError, system};
use crate::layout::buckets::{BUCKET_BYTES, Buckets, TableHeader};
use crate::layout::header::{HeaderSnapshot, LayoutKind, MappedPage, RegionHeader, RegionState};
use crate::limits::{
    ATTACHED_POPULATE_BYTES, ATTACHED_RESERVE_BYTES, ATTACHED_RESERVE_FACTOR, EXTENT_BYTES,
    HEADER_PAGE_BYTES, INDEX_FILE_OFFSET,
};
use crate::system::cache;
use crate::system::mapping::Mapping;

/// The current view of a region and all earlier ones.
#[derive(Debug)]
pub(super) struct Views {
    /// The newest view. `grown` owns it, and never drops a view.
    current: AtomicPtr<View>,
    page: MappedPage,
    /// The region's identity and state at the time it was attached.
    pub(super) snapshot: HeaderSnapshot,
    grown: Mutex<Mappings>,
}

/// The mappings and views made so far. Readers lock this only to follow the region's growth.
#[derive(Debug, Default)]
struct Mappings {
    /// Kept only if the region may grow, or if the source owns the mapping of the header page.
    source: Option<Source>,
    slab: Vec<Part>,
    index: Vec<Part>,
    views: Vec<Arc<View>>,
}

/// A mapped part of the file.
#[derive(Debug)]
struct Part {
    map: Mapping,
    offset: u64,
    bytes: u64,
    /// The region offset up to which the part is readable.
    backed: u64,
}

/// An immutable snapshot of where the slab and the index are mapped.
#[derive(Debug)]
pub(super) struct View {
    first_slot: *const u8,
    /// Slots whose addresses are mapped.
    pub(super) slots: u64,
    pub(super) index: Option<IndexView>,
}

/// An index table of the region.
#[derive(Debug)]
pub(super) struct IndexView {
    pub(super) buckets: Buckets,
    header: *const TableHeader,
    offset: u64,
}

// SAFETY: the pointers lead into mappings that live as long as `Views`. That memory is only read,
// as atomics or through `words`.
unsafe impl Send for View {}
// SAFETY: as above.
unsafe impl Sync for View {}
// SAFETY: the page is a part of the mappings in `grown`, which are dropped with it.
unsafe impl Send for Views {}
// SAFETY: as above; `current` is atomic, `grown` locked.
unsafe impl Sync for Views {}

impl Views {
    /// Maps the slab and the index that `header` describes.
    pub(super) fn open(source: Source, header: &RegionHeader) -> Result<Self, AttachError> {
        let mut grown = Mappings::default();
        let view = grown.map(&source, header)?;
        let slab = grown.slab.first().expect("a view has a slab");
        let (page, kept) = match &source {
            // Close the file if the region cannot grow, to save file descriptors.
            Source::File(_) => (
                slab.map.base().cast_const(),
                header.kind == LayoutKind::MutableHashed,
            ),
            Source::Device(entry) => (entry.page(), true),
        };
        // SAFETY: the page begins the slab's part or is the entry's; both live as long as `Self`.
        let page = unsafe { MappedPage::new(page) };
        grown.populate(header);
        grown.source = kept.then_some(source);
        Ok(Self {
            current: AtomicPtr::new(Arc::as_ptr(&view).cast_mut()),
            page,
            snapshot: HeaderSnapshot::of(header),
            grown: Mutex::new(grown),
        })
    }

    /// Flushes the slab and the index of a sealed region from this host's CPU caches.
    pub(super) fn flush(&self) {
        let grown = lock(&self.grown);
        for part in grown.slab.iter().chain(&grown.index) {
            // SAFETY: a sealed region does not grow, so each part is readable from its start.
            unsafe { cache::flush(part.map.base(), (part.backed - part.offset) as usize) };
        }
    }

    /// The region's header page.
    #[inline(always)]
    pub(super) const fn page(&self) -> MappedPage {
        self.page
    }

    /// The newest view.
    #[inline(always)]
    pub(super) fn current(&self) -> &View {
        // SAFETY: `grown` keeps every view until `self` is dropped.
        unsafe { &*self.current.load(Ordering::Acquire) }
    }

    /// Maps a new view if the region has outgrown `seen`. Returns false if there is no newer view.
    #[cold]
    pub(super) fn renew(&self, seen: &View) -> bool {
        let index_offset = seen.index.as_ref().map_or(0, |index| index.offset);
        if self.page.index_offset() == index_offset && self.page.slots() <= seen.slots {
            return false;
        }
        let mut grown = lock(&self.grown);
        if !std::ptr::eq(self.current(), seen) {
            return true;
        }
        let Some(source) = grown.source.take() else {
            return false;
        };
        // If the region was released or cannot be mapped, the client asks the node for the rows.
        let view = source.header().and_then(|header| {
            if HeaderSnapshot::of(&header).still_matches(&self.snapshot) {
                grown.map(&source, &header)
            } else {
                Err(AttachError::State(RegionState::Dead))
            }
        });
        grown.source = Some(source);
        if let Ok(view) = &view {
            let view = Arc::as_ptr(view).cast_mut();
            self.current.store(view, Ordering::Release);
        }
        view.is_ok()
    }
}

impl Mappings {
    /// Makes a view of the slab and index in `header`, and reuses mappings that are large enough.
    fn map(&mut self, source: &Source, header: &RegionHeader) -> Result<Arc<View>, AttachError> {
        let length = source.length().map_err(system("reading"))?;
        let grows = header.kind == LayoutKind::MutableHashed;
        let slab_bytes = header.slab_end().filter(|end| *end <= INDEX_FILE_OFFSET);
        let slab_bytes = slab_bytes.unwrap_or(u64::MAX);
        let slab = ensure_mapped(&mut self.slab, source, 0, slab_bytes, length, grows, "slab")?;
        let first_slot = slab.map.base().wrapping_add(HEADER_PAGE_BYTES as usize);
        let slots = if grows && matches!(source, Source::File(_)) {
            // Index entries point only to populated slots, so the whole mapping is a safe bound.
            (slab.bytes - HEADER_PAGE_BYTES) / header.stride_bytes
        } else {
            header.slots
        };
        let index = if grows || header.kind == LayoutKind::SealedHashed {
            Some(self.map_index(source, header, length)?)
        } else {
            None
        };
        let view = Arc::new(View {
            first_slot,
            slots,
            index,
        });
        self.views.push(Arc::clone(&view));
        Ok(view)
    }

    fn map_index(
        &mut self,
        source: &Source,
        header: &RegionHeader,
        length: u64,
    ) -> Result<IndexView, AttachError> {
        let offset = header.index_offset;
        let bytes = header.index_bytes;
        let grows = header.kind == LayoutKind::MutableHashed;
        let count = (bytes / BUCKET_BYTES).saturating_sub(1);
        let page = match source {
            Source::File(_) => HEADER_PAGE_BYTES,
            Source::Device(_) => EXTENT_BYTES,
        };
        if count < 2 || !offset.is_multiple_of(page) || offset == 0 {
            return Err(AttachError::Other {
                what: "index",
                found: format!("of {bytes} bytes at {offset}"),
                wanted: "one of whole buckets".into(),
            });
        }
        let parts = &mut self.index;
        let part = ensure_mapped(parts, source, offset, bytes, length, grows, "index")?;
        let base = part
            .map
            .base()
            .wrapping_add((offset - part.offset) as usize);
        let first = base.wrapping_add(BUCKET_BYTES as usize).cast_const();
        // SAFETY: `count` buckets follow the table's first line within the part, which is aligned
        // to a page, kept as long as the view, and read as atomics here.
        let buckets = unsafe { Buckets::new(first.cast(), count, header.index_seed) };
        Ok(IndexView {
            buckets,
            header: base.cast_const().cast(),
            offset,
        })
    }

    /// Prefaults the pages of the first view, up to a size that takes milliseconds. It touches only
    /// populated ranges, because prefaulting a hole would allocate memory.
    fn populate(&self, header: &RegionHeader) {
        let slab_bytes = HEADER_PAGE_BYTES + header.slots * header.stride_bytes;
        let parts = self.slab.iter().map(|part| (part, slab_bytes));
        let index = self.index.iter().map(|part| (part, header.index_bytes));
        for (part, bytes) in parts.chain(index) {
            let bytes = bytes.min(part.bytes).min(ATTACHED_POPULATE_BYTES);
            let base = part.map.base().cast();
            // SAFETY: a range of a live mapping; populating for reads changes no byte of it. Where
            // it fails, pages are mapped as they are touched.
            let _ = unsafe { rustix::mm::madvise(base, bytes as usize, Advice::LinuxPopulateRead) };
        }
    }
}

/// Returns a mapping that covers `bytes` bytes from `offset`, and adds one to `parts` if necessary.
/// Fails for a range past the file's `length`, where a read would kill the process.
fn ensure_mapped<'a>(
    parts: &'a mut Vec<Part>,
    source: &Source,
    offset: u64,
    bytes: u64,
    length: u64,
    grows: bool,
    what: &'static str,
) -> Result<&'a Part, AttachError> {
    let end = offset.saturating_add(bytes);
    if end > length {
        return Err(AttachError::Short { what, end, length });
    }
    let reaches = |part: &Part| part.offset <= offset && end <= part.offset + part.bytes;
    if !parts.last().is_some_and(reaches) {
        let wanted = if grows {
            (bytes * ATTACHED_RESERVE_FACTOR).max(ATTACHED_RESERVE_BYTES)
        } else {
            bytes
        };
        let bytes = wanted.next_multiple_of(EXTENT_BYTES).min(length - offset);
        let map = source.window(offset, bytes).map_err(system("mapping"))?;
        parts.push(Part {
            map,
            offset,
            bytes,
            backed: offset,
        });
    }
    let part = parts.last_mut().expect("one was mapped");
    // Offsets only grow, so everything below `backed` is readable or will never be needed.
    if part.backed < end {
        let new = part.backed.max(offset)..end;
        source
            .back(&part.map, part.offset, &new)
            .map_err(system("mapping"))?;
        part.backed = end;
    }
    Ok(part)
}

impl View {
    /// The address of a slot, if it is mapped.
    #[inline(always)]
    pub(super) fn slot(&self, slot: u64, stride: usize) -> Option<*const u8> {
        (slot < self.slots).then(|| self.first_slot.wrapping_add(slot as usize * stride))
    }
}

impl IndexView {
    /// Whether this is still the region's index. Call it after a key was not found: freed memory
    /// reads as an empty index or, on a device, as another shard's index (I-6).
    #[inline(always)]
    pub(super) fn is_live(&self, page: MappedPage) -> bool {
        // SAFETY: the line is mapped as long as the view, and only ever touched as atomics.
        let announced = unsafe { &*self.header }.is_live(self.buckets.count());
        fence(Ordering::Acquire);
        announced && page.index_offset() == self.offset
    }
}
