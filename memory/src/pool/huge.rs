//! Huge pages for memory that grew page by page.
//!
//! A reader of random rows misses the TLB once where it would miss it, and the page tables below,
//! twice. But to gather small pages into a huge one takes the system milliseconds, too long for a
//! push; so a store that grows takes small pages as it needs them, and its owner has those that are
//! full gathered in idle moments, beside readers and pushes. Whoever touches an extent while it is
//! moved waits for the copy of 2 MiB.

use std::sync::Arc;

use crate::limits::EXTENT_BYTES;
use crate::pool::span::Span;

/// Full extents that stand in small pages.
#[derive(Debug)]
pub struct SmallPages {
    span: Arc<Span>,
    from: u64,
    to: u64,
}

impl SmallPages {
    /// Bytes of them.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.to - self.from
    }

    /// Has the system make huge pages of them, unless their store is gone. Takes milliseconds; no
    /// lock of the store is held meanwhile. Where the system refuses, they stay as they are.
    pub fn gather(self) {
        self.span.gather(self.from, self.to);
    }
}

/// How far the extents of a span were given out to be gathered.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Gathered(u64);

impl Gathered {
    /// All of the span up to `bytes` is as huge as it gets.
    pub(crate) const fn up_to(bytes: u64) -> Self {
        Self(bytes)
    }

    /// The next extents of those that are populated, `most` bytes at most.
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
