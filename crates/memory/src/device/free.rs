//! A device's unallocated extents (2 MiB units). The list is in memory only, and rebuilt at start.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Free ranges of extents. Adjacent ranges are merged.
#[derive(Debug, Default)]
pub(super) struct FreeList {
    /// Maps the start of each range to its end.
    by_start: BTreeMap<u32, u32>,
    /// The length and the start of each range.
    by_length: BTreeSet<(u32, u32)>,
}

impl FreeList {
    pub(super) fn extents(&self) -> u32 {
        self.by_length.iter().map(|(length, _)| length).sum()
    }

    pub(super) fn longest(&self) -> u32 {
        self.by_length.last().map_or(0, |(length, _)| *length)
    }

    pub(super) fn give(&mut self, Range { mut start, end }: Range<u32>) {
        if start >= end {
            return;
        }
        if let Some((&before, &until)) = self.by_start.range(..end).next_back() {
            assert!(until <= start, "an extent is freed twice");
            if until == start {
                self.remove(before);
                start = before;
            }
        }
        let end = self.remove(end).unwrap_or(end);
        self.by_start.insert(start, end);
        self.by_length.insert((end - start, start));
    }

    /// Takes `count` extents from the shortest range that is long enough, or else the longest
    /// range.
    pub(super) fn take(&mut self, count: u32) -> Option<Range<u32>> {
        let fit = self.by_length.range((count, 0)..).next();
        let &(length, start) = fit.or(self.by_length.last())?;
        let end = start + count.min(length);
        self.remove(start);
        self.give(end..start + length);
        Some(start..end)
    }

    fn remove(&mut self, start: u32) -> Option<u32> {
        let end = self.by_start.remove(&start)?;
        self.by_length.remove(&(end - start, start));
        Some(end)
    }
}
