//! Reads a few keys from each of many shards in three stages. Each stage runs for all keys before
//! the next begins, so that their cache misses overlap.

use crate::keys::{StagedKey, StagedRead};
use crate::mutable::{MutableReader, ReadError, status_byte};
use crate::sealed::SealedShard;

/// A shard that [`StagedReads`] reads from.
#[derive(Debug, Clone, Copy)]
pub enum StagedShard<'a> {
    /// A mutable shard.
    Mutable(&'a MutableReader),
    /// A sealed shard, whose rows must be in memory.
    Sealed(&'a SealedShard),
}

const NO_GUESS: u64 = u64::MAX;

/// The keys that have passed the first stage.
#[derive(Debug, Default)]
pub struct StagedReads<'a> {
    reads: Vec<StagedRead<StagedShard<'a>>>,
    has_hashed: bool,
}

impl<'a> StagedReads<'a> {
    /// The number of keys.
    #[must_use]
    pub const fn keys(&self) -> usize {
        self.reads.len()
    }

    /// Forgets all but the first `keys` keys.
    pub fn truncate(&mut self, keys: usize) {
        self.reads.truncate(keys);
    }

    /// Forgets all keys and shards, and keeps the allocation.
    #[must_use]
    pub fn emptied<'b>(mut self) -> StagedReads<'b> {
        self.reads.clear();
        StagedReads {
            // Collecting in place changes the lifetime in the vector's type.
            reads: self.reads.into_iter().map(|_| unreachable!()).collect(),
            has_hashed: false,
        }
    }

    /// Adds keys of one shard, and prefetches their rows if it is dense, or else their buckets.
    /// Stops at a key that is `None`, and returns false.
    #[inline(always)]
    pub fn add(
        &mut self,
        shard: StagedShard<'a>,
        keys: impl Iterator<Item = Option<StagedKey>>,
    ) -> bool {
        let first = self.reads.len();
        for of in keys {
            let Some(of) = of else { return false };
            let guess = NO_GUESS;
            self.reads.push(StagedRead { shard, of, guess });
        }
        self.has_hashed |= match shard {
            StagedShard::Mutable(reader) => reader.prefetch_staged(&self.reads[first..]),
            StagedShard::Sealed(shard) => shard.prefetch_staged(&self.reads[first..]),
        };
        true
    }

    /// Prefetches the likely slots in hashed shards, and then writes each key's status and row to
    /// `out`. Returns the number of keys without a row, whose rows in `out` stay unchanged. A wrong
    /// guess fails the check of the slot's key, which is then looked up (I-5).
    ///
    /// # Errors
    /// [`ReadError`] if a region is dead, or a dense row is out of range.
    ///
    /// # Panics
    /// If an offset is outside of `out`.
    pub fn copy(&mut self, out: &mut [u8]) -> Result<usize, ReadError> {
        if self.has_hashed {
            self.guess_slots();
        }
        let mut missing = 0;
        for read in &self.reads {
            let row = &mut out[read.of.row_at as usize..];
            let guess = Some(read.guess).filter(|slot| *slot != NO_GUESS);
            let is_found = match read.shard {
                StagedShard::Mutable(reader) => reader.read_staged(read.of.key, guess, row)?,
                StagedShard::Sealed(shard) => shard.read_staged(read.of.key, guess, row)?,
            };
            out[read.of.status_at as usize] = status_byte(is_found);
            missing += usize::from(!is_found);
        }
        Ok(missing)
    }

    fn guess_slots(&mut self) {
        for run in self
            .reads
            .chunk_by_mut(|one, next| one.shard.is(next.shard))
        {
            match run[0].shard {
                StagedShard::Mutable(reader) => reader.guess_staged(run),
                StagedShard::Sealed(shard) => shard.guess_staged(run),
            }
        }
    }
}

impl StagedShard<'_> {
    fn is(self, other: Self) -> bool {
        match (self, other) {
            (Self::Mutable(one), Self::Mutable(other)) => std::ptr::eq(one, other),
            (Self::Sealed(one), Self::Sealed(other)) => std::ptr::eq(one, other),
            _ => false,
        }
    }
}
