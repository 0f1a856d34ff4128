//! Huge pages for memory that grew page by page.
//!
//! Random reads of rows miss the TLB, and with huge pages each miss is cheaper. But the kernel
//! needs milliseconds to collapse small pages into a huge one, which is too long for a push. So a
//! growing store takes small pages as it needs them, and its owner collapses full extents when it
//! is idle, concurrently with readers and pushes. A thread that accesses an extent while it is
//! being collapsed waits for the copy of 2 MiB.

use std::sync::Arc;

use crate::limits::EXTENT_BYTES;
use crate::pool::span::Span;

/// Fully populated extents that still use small pages.
#[derive(Debug)]
pub struct SmallPages {
    span: Arc<Span>,
    from: u64,
    to: u64,
}

impl SmallPages {
    /// The size of the extents in bytes.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.to - self.from
    }

    /// Asks the kernel to collapse the extents into huge pages, unless their store was dropped.
    /// This takes milliseconds and holds no lock of the store. If the kernel refuses, nothing
    /// changes.
    pub fn gather(self) {
        self.span.gather(self.from, self.to);
    }
}

/// The offset in a span up to which extents were handed out to be collapsed into huge pages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct CollapseCursor(u64);

impl CollapseCursor {
    /// Records that the first `bytes` bytes of the span need no collapsing.
    pub(crate) const fn up_to(bytes: u64) -> Self {
        Self(bytes)
    }

    /// Returns up to `most` bytes of the next extents within the span's first `populated` bytes.
    pub(crate) fn next(
        &mut self,
        span: &Arc<Span>,
        populated: u64,
        most: u64,
    ) -> Option<SmallPages> {
        let from = self.0.next_multiple_of(EXTENT_BYTES);
        let to = populated.min(from.saturating_add(most));
        let to = to - to % EXTENT_BYTES;
        if from >= to || !span.has_small_pages() {
            return None;
        }
        self.0 = to;
        let span = Arc::clone(span);
        Some(SmallPages { span, from, to })
    }
}
