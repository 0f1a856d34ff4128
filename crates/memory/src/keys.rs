//! The keys of a batch read: native integers, or little-endian integers that stay in their frame,
//! so that nothing is copied between the wire and the lookup.

use zerocopy::little_endian::U64;

/// A batch of keys (hashed tables) or local rows (dense ones).
pub trait KeySource {
    /// The number of keys.
    fn count(&self) -> usize;

    /// The key at `index < count()`.
    fn key(&self, index: usize) -> u64;
}

/// What a shard prefetches for a later read. The rows of a hashed shard are found through its
/// index, so a caller with many shards prefetches all their indices first.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prefetch {
    /// The buckets of a hashed shard's keys.
    Index,
    /// The rows.
    Rows,
}

impl KeySource for [u64] {
    #[inline(always)]
    fn count(&self) -> usize {
        self.len()
    }

    #[inline(always)]
    fn key(&self, index: usize) -> u64 {
        self[index]
    }
}

impl KeySource for [U64] {
    #[inline(always)]
    fn count(&self) -> usize {
        self.len()
    }

    #[inline(always)]
    fn key(&self, index: usize) -> u64 {
        self[index].get()
    }
}

impl<const N: usize> KeySource for [u64; N] {
    #[inline(always)]
    fn count(&self) -> usize {
        N
    }

    #[inline(always)]
    fn key(&self, index: usize) -> u64 {
        self[index]
    }
}

impl KeySource for Vec<u64> {
    #[inline(always)]
    fn count(&self) -> usize {
        self.len()
    }

    #[inline(always)]
    fn key(&self, index: usize) -> u64 {
        self[index]
    }
}
