//! Where slab and index of an attached region are mapped, and how the mappings follow its growth.
//!
//! Readers take no lock: they load one pointer to a [`View`] that never changes. What a region has
//! outgrown stays mapped until it is detached. It reads as zeros then or, on a device, as
//! whatever stands there next: an index entry is a hint, so that misleads no read (I-5).

use std::sync::atomic::{AtomicPtr, Ordering, fence};
use std::sync::{Arc, Mutex, PoisonError};

use rustix::mm::Advice;

use super::source::Source;
use super::{AttachError, system};
use crate::layout::buckets::{BUCKET_BYTES, Buckets, TableHeader};
use crate::layout::header::{LayoutKind, MappedPage, RegionHeader, RegionState, Standing};
use crate::limits::{
    ATTACHED_POPULATE_BYTES, ATTACHED_RESERVE_BYTES, ATTACHED_RESERVE_FACTOR, EXTENT_BYTES,
    HEADER_PAGE_BYTES, INDEX_FILE_OFFSET,
};
use crate::system::cache;
use crate::system::mapping::Mapping;

/// All views that a region had.
#[derive(Debug)]
pub(super) struct Views {
    /// The newest; owned by `grown`, which drops none.
    current: AtomicPtr<View>,
    page: MappedPage,
    /// What the page said when the region was attached.
    pub(super) standing: Standing,
    grown: Mutex<Grown>,
}

/// What growth keeps; readers come here only to go on with it.
#[derive(Debug, Default)]
struct Grown {
    /// Of a region that may grow, or whose header page it has mapped.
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
    /// Up to which offset of the region it was made readable.
    backed: u64,
}

/// Slab and index at one time.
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

// SAFETY: addresses of mappings that live as long as `Views`; what stands there is only read, as
// atomics or by `words`.
unsafe impl Send for View {}
// SAFETY: as above.
unsafe impl Sync for View {}
// SAFETY: the page is a part of the mappings in `grown`, which are dropped with it.
unsafe impl Send for Views {}
// SAFETY: as above; `current` is atomic, `grown` locked.
unsafe impl Sync for Views {}

impl Views {
    /// Maps what `header` names.
    pub(super) fn open(source: Source, header: &RegionHeader) -> Result<Self, AttachError> {
        let mut grown = Grown::default();
        let view = grown.map(&source, header)?;
        let slab = grown.slab.first().expect("a view has a slab");
        let (page, kept) = match &source {
            // One descriptor less where nothing can grow: a process may have few.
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
            standing: Standing::of(header),
            grown: Mutex::new(grown),
        })
    }

    /// Drops slab and index of a sealed region from this host's caches.
    pub(super) fn flush(&self) {
        let grown = self.grown.lock().unwrap_or_else(PoisonError::into_inner);
        for part in grown.slab.iter().chain(&grown.index) {
            // SAFETY: what does not grow is readable from its part's start.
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
        // SAFETY: views are kept in `grown` until `self` goes.
        unsafe { &*self.current.load(Ordering::Acquire) }
    }

    /// Follows the region where it has outgrown `seen`; false when there is nothing newer to see.
    #[cold]
    pub(super) fn renew(&self, seen: &View) -> bool {
        let index_offset = seen.index.as_ref().map_or(0, |index| index.offset);
        if self.page.index_offset() == index_offset && self.page.slots() <= seen.slots {
            return false;
        }
        let mut grown = self.grown.lock().unwrap_or_else(PoisonError::into_inner);
        if !std::ptr::eq(self.current(), seen) {
            return true;
        }
        let Some(source) = grown.source.take() else {
            return false;
        };
        // A region that is gone, or cannot be mapped, is left to the node.
        let view = source.header().and_then(|header| {
            match Standing::of(&header).answers_for(&self.standing) {
                true => grown.map(&source, &header),
                false => Err(AttachError::State(RegionState::Dead)),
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

impl Grown {
    /// Makes a view of what `header` names, with new mappings only where the old do not reach.
    fn map(&mut self, source: &Source, header: &RegionHeader) -> Result<Arc<View>, AttachError> {
        let length = source.length().map_err(system("reading"))?;
        let grows = header.kind == LayoutKind::MutableHashed;
        let stride = header.stride_bytes;
        let slab_bytes = header
            .slots
            .checked_mul(stride)
            .and_then(|bytes| bytes.checked_add(HEADER_PAGE_BYTES))
            .filter(|bytes| *bytes <= INDEX_FILE_OFFSET);
        let slab_bytes = slab_bytes.unwrap_or(u64::MAX);
        let slab = reach(&mut self.slab, source, 0, slab_bytes, length, grows, "slab")?;
        let first_slot = slab.map.base().wrapping_add(HEADER_PAGE_BYTES as usize);
        let slots = if grows && matches!(source, Source::File(_)) {
            // An index entry names a slot only when it has memory, so all that is mapped will do.
            (slab.bytes - HEADER_PAGE_BYTES) / stride
        } else {
            header.slots
        };
        let hashed = matches!(
            header.kind,
            LayoutKind::SealedHashed | LayoutKind::MutableHashed
        );
        let index = if hashed {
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
        let (offset, bytes) = (header.index_offset, header.index_bytes);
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
        let part = reach(
            &mut self.index,
            source,
            offset,
            bytes,
            length,
            grows,
            "index",
        )?;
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

    /// Maps the pages behind the first view, as far as that is a matter of milliseconds. Only what
    /// has memory: a page of a hole would be made.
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

/// The part that reaches from `offset` over `bytes` bytes, mapped now if none does: never over the
/// file's end, behind which a read ends the process.
fn reach<'a>(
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
    // Offsets only grow: what lies below `backed` is readable, or was skipped for good.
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
    /// Whether the index is one still: asked after a key was not found, since memory that was given
    /// back reads as an empty index or, on a device, as another shard's (I-6).
    #[inline(always)]
    pub(super) fn is_live(&self, page: MappedPage) -> bool {
        // SAFETY: the line is mapped as long as the view, and only ever touched as atomics.
        let announced = unsafe { &*self.header }.is_live(self.buckets.count());
        fence(Ordering::Acquire);
        announced && page.index_offset() == self.offset
    }
}
