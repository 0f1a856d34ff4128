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

/// One key to read, and the offsets of its row and its status in the caller's buffer.
#[derive(Debug, Clone, Copy)]
pub struct StagedKey {
    /// The key, or the local row of a dense shard.
    pub key: u64,
    /// The offset of the row.
    pub row_at: u32,
    /// The offset of the status.
    pub status_at: u32,
}

/// The read of one key.
#[derive(Debug)]
pub(crate) struct StagedRead<S> {
    pub(crate) shard: S,
    pub(crate) of: StagedKey,
    /// The slot that the shard's own index has suggested, or `u64::MAX`.
    pub(crate) guess: u64,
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
