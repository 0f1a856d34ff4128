//! Slots that are exposed to RDMA READs: which memory may be pinned for the network card, and how a
//! client validates a slot that it has read.
//!
//! Pinning allocates the pages of a hole, and the card keeps reading the old pages after a hole is
//! punched. So only populated slots are exposed, never an index or optimizer state, and exposed
//! slots keep their shard alive.

use std::ops::Range;

use mneme_proto::rdma::ExposedByte;

use crate::layout::header::{RegionHeader, RegionState};
use crate::layout::slot::{LIVE, slot_crc};
use crate::limits::{EXTENT_BYTES, HEADER_PAGE_BYTES, RUN_APART_BYTES};
use crate::mutable::MutableReader;
use crate::pool::PoolError;
use crate::sealed::SealedShard;
use crate::slab::Slab;

/// The slab of a shard's rows. It keeps the shard's memory alive (I-6).
#[derive(Debug, Clone)]
pub enum ExposedSlab {
    /// The slab of a sealed shard.
    Sealed(SealedShard),
    /// The slab of a mutable shard.
    Mutable(MutableReader),
}

impl ExposedSlab {
    fn slab(&self) -> &Slab {
        match self {
            Self::Sealed(shard) => shard.slab(),
            Self::Mutable(reader) => reader.slab(),
        }
    }

    /// The header of the slab's region.
    #[must_use]
    pub fn header(&self) -> RegionHeader {
        match self {
            Self::Sealed(shard) => shard.header(),
            Self::Mutable(reader) => reader.header(),
        }
    }

    /// Whether the node still serves the shard.
    #[must_use]
    pub fn is_served(&self) -> bool {
        matches!(
            self.header().state,
            RegionState::Sealed | RegionState::Mutable
        )
    }

    /// Whether the slab may be pinned: see [`crate::Pool::can_be_pinned`]. False for rows on disk.
    #[must_use]
    pub fn can_be_pinned(&self) -> bool {
        match self.slab().region() {
            Some(region) => region.pool().can_be_pinned(),
            None => !matches!(self, Self::Sealed(shard) if shard.disk().is_some()),
        }
    }

    /// The number of populated slots.
    #[must_use]
    pub fn slots(&self) -> u64 {
        self.slab().slots()
    }

    /// Returns the next contiguous slots to register for RDMA, from `first` on: up to `bytes_max`
    /// bytes, but at least one slot. `None` if none is left or the memory cannot be pinned. It
    /// first collapses small pages into huge pages, which is impossible after pinning.
    ///
    /// A network card maps a registered range with the smallest page size in it. The partial 2 MiB
    /// extents at the ends of a long run may have small pages, so their slots form separate runs.
    #[must_use]
    pub fn run(&self, first: u64, bytes_max: u64) -> Option<SlotRun> {
        let slab = self.slab();
        let stride = self.header().stride_bytes;
        let fit = first.saturating_add((bytes_max / stride).max(1));
        let slots = first..end_of_run(first..fit.min(slab.contiguous_end(first)), stride);
        while matches!(self, Self::Mutable(_))
            && let Some(pages) = slab.small_pages(u64::MAX)
        {
            pages.gather();
        }
        (!slots.is_empty() && self.can_be_pinned()).then(|| SlotRun {
            of: self.clone(),
            slots,
            stride,
        })
    }
}

/// The end of the first run in `slots`. A long range is split into up to three runs: the slots
/// before its whole 2 MiB extents, the slots within them, and the slots after them.
fn end_of_run(slots: Range<u64>, stride: u64) -> u64 {
    let [from, to] = [slots.start, slots.end].map(|slot| HEADER_PAGE_BYTES + slot * stride);
    // A range that starts at the first slot of an extent needs no separate leading run.
    let is_first = from % EXTENT_BYTES < stride || slots.start == 0;
    let whole = if is_first {
        from - from % EXTENT_BYTES
    } else {
        from.next_multiple_of(EXTENT_BYTES)
    }..to - to % EXTENT_BYTES;
    match whole.end.saturating_sub(whole.start) {
        ..RUN_APART_BYTES => slots.end,
        _ if whole.start > from => (whole.start - HEADER_PAGE_BYTES).div_ceil(stride),
        _ => (whole.end - HEADER_PAGE_BYTES) / stride,
    }
}

/// A contiguous range of populated slots.
#[derive(Debug)]
pub struct SlotRun {
    of: ExposedSlab,
    slots: Range<u64>,
    stride: u64,
}

impl SlotRun {
    /// Checks a sample of the pages against the pool's NUMA node, if the pool has one.
    ///
    /// # Errors
    /// If a page is on another node. Pinning moves pages out of a movable zone.
    pub fn check_placement(&self) -> Result<(), PoolError> {
        self.of.slab().check_placement(&self.slots)
    }

    /// The first slot after the run.
    #[must_use]
    pub const fn end(&self) -> u64 {
        self.slots.end
    }

    /// The byte offset of the run in its region.
    #[must_use]
    pub const fn offset(&self) -> u64 {
        HEADER_PAGE_BYTES + self.slots.start * self.stride
    }

    /// The length of the run in bytes.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        (self.slots.end - self.slots.start) * self.stride
    }
}

impl AsRef<[ExposedByte]> for SlotRun {
    fn as_ref(&self) -> &[ExposedByte] {
        let first = self.of.slab().address(self.slots.start);
        // SAFETY: the slots are of one segment and have memory for as long as `of` lives. Nobody
        // can read or write through this slice, and its type allows that others write.
        unsafe { std::slice::from_raw_parts(first.cast(), self.bytes() as usize) }
    }
}

/// Whether a copy of a slot holds `key`'s row and is not torn (I-5).
///
/// `head` is the bytes before the row: empty for a sealed dense row, the key for a sealed hashed
/// row, and the slot header for a mutable row. A network card copies bytes in any order, so only
/// the checksum can validate a mutable slot.
#[inline]
#[must_use]
pub fn is_row_of(key: u64, head: &[u8], row: &[u8]) -> bool {
    match head.as_chunks() {
        ([], []) => true,
        ([found], []) => u64::from_le_bytes(*found) == key,
        ([found, seq, check], []) => {
            let [found, seq, check] = [*found, *seq, *check].map(u64::from_le_bytes);
            let whole = || u64::from(slot_crc(key, seq, LIVE, row)) | u64::from(LIVE) << 32;
            found == key && seq & 1 == 0 && check == whole()
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::slot::{FREE, SLOT_HEADER_BYTES};

    fn slot(key: u64, seq: u64, flags: u32, fill: u8) -> Vec<u8> {
        let row = [fill; 100];
        let check = u64::from(slot_crc(key, seq, flags, &row)) | u64::from(flags) << 32;
        [[key, seq, check].map(u64::to_le_bytes).as_flattened(), &row].concat()
    }

    fn passes(key: u64, slot: &[u8]) -> bool {
        let (head, row) = slot.split_at(SLOT_HEADER_BYTES);
        is_row_of(key, head, row)
    }

    #[test]
    fn small_pages_at_the_ends_of_a_long_run_are_runs_of_their_own() {
        let extents = |mut slots: Range<u64>| {
            let mut runs = Vec::new();
            while !slots.is_empty() {
                let end = end_of_run(slots.clone(), 264);
                let bytes = [slots.start * 264, end * 264 - 1].map(|at| at + HEADER_PAGE_BYTES);
                runs.push(bytes.map(|at| at / EXTENT_BYTES));
                slots.start = end;
            }
            runs
        };
        assert_eq!(extents(0..100_000), [[0, 11], [11, 12]]);
        assert_eq!(extents(100_000..200_000), [[12, 13], [13, 24], [24, 25]]);
        assert_eq!(extents(100_000..120_000), [[12, 15]]);
    }

    /// I-5: only a complete copy of the key's live slot passes.
    #[test]
    fn a_slot_that_is_torn_at_any_byte_or_not_the_keys_is_rejected() {
        let (old, new) = (slot(7, 2, LIVE, 1), slot(7, 4, LIVE, 2));
        for at in 0..=old.len() {
            for (front, back) in [(&old, &new), (&new, &old)] {
                let mixed = [&front[..at], &back[at..]].concat();
                assert_eq!(passes(7, &mixed), mixed == old || mixed == new, "at {at}");
            }
        }
        assert!(!passes(8, &new));
        assert!(!passes(7, &slot(7, 3, LIVE, 1)));
        assert!(!passes(7, &slot(7, 4, FREE, 1)));
        assert!(!passes(0, &[0; 124]));
        assert!(!is_row_of(8, &7u64.to_le_bytes(), &[1]));
    }
}
