//! The index of a hashed shard on disk: the slot of each key, sorted by the keys' hashes.
//!
//! The index of a shard in memory has only fingerprints, and compares the key in the slot. This one
//! is exact, so a pull knows all its blocks before it reads any, and a missing key costs no read.

use std::sync::Arc;

use mneme_proto::mix64::mix64;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes};

use crate::layout::plan;
use crate::limits::KEYS_PER_RANGE;
use crate::pool::charge::Charge;
use crate::pool::{Pool, PoolError};
use crate::sealed::SealError;

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct Entry {
    key: U64,
    slot: U32,
}

pub(super) const ENTRY_BYTES: u64 = size_of::<Entry>() as u64;

#[derive(Debug)]
pub(super) struct KeyIndex {
    entries: Vec<Entry>,
    /// The position of the first entry in each equal-sized hash range, then the number of entries.
    starts: Vec<u32>,
    _charge: Charge,
}

/// The collision-free hash by which entries are sorted. It mixes twice, because the upper bits of
/// `mix64(key)` select the shard and so are the same for all keys in this index.
const fn hash(key: u64) -> u64 {
    mix64(mix64(key))
}

impl KeyIndex {
    /// An empty index with memory for `rows` keys (I-12).
    pub(super) fn new(pool: &Arc<Pool>, rows: u64) -> Result<Self, PoolError> {
        if rows > u32::MAX.into() {
            let what = "rows of one hashed shard on disk";
            return Err(PoolError::too_large(what, rows, u32::MAX.into()));
        }
        Ok(Self {
            _charge: Charge::new(pool, plan::disk_index_bytes(rows, true))?,
            entries: Vec::with_capacity(rows as usize),
            starts: Vec::new(),
        })
    }

    /// Records the key of `slot`, and discards entries of later slots. Slots must be set in order.
    pub(super) fn set(&mut self, slot: u64, key: u64) {
        self.entries.truncate(slot as usize);
        self.entries.push(Entry {
            key: key.into(),
            slot: (slot as u32).into(),
        });
    }

    /// The entries as the checksum file has them.
    pub(super) fn bytes(&self) -> &[u8] {
        self.entries.as_bytes()
    }

    /// Resizes the index to `rows` entries, and returns their bytes to fill from the checksum file.
    pub(super) fn bytes_mut(&mut self, rows: u64) -> &mut [u8] {
        self.entries.resize(rows as usize, Entry::new_zeroed());
        self.entries.as_mut_bytes()
    }

    /// Makes the index ready for lookups. Entries that are sorted already take one pass.
    pub(super) fn finish(&mut self) -> Result<(), SealError> {
        self.entries.sort_unstable_by_key(|e| hash(e.key.get()));
        let mut pairs = self.entries.windows(2);
        if let Some([a, b]) = pairs.find(|pair| pair[0].key == pair[1].key) {
            return Err(SealError::DuplicateKey {
                key: a.key.get(),
                first: a.slot.min(b.slot).get().into(),
                second: a.slot.max(b.slot).get().into(),
            });
        }
        let mut starts = Vec::with_capacity(self.ranges() + 1);
        for (at, entry) in self.entries.iter().enumerate() {
            starts.resize(self.range_of(entry.key.get()) + 1, at as u32);
        }
        starts.resize(self.ranges() + 1, self.entries.len() as u32);
        self.starts = starts;
        Ok(())
    }

    const fn ranges(&self) -> usize {
        self.entries.len() / KEYS_PER_RANGE + 1
    }

    const fn range_of(&self, key: u64) -> usize {
        ((hash(key) as u128 * self.ranges() as u128) >> u64::BITS) as usize
    }

    pub(super) fn find(&self, key: u64) -> Option<u64> {
        let range = self.range_of(key);
        let entries = &self.entries[self.starts[range] as usize..self.starts[range + 1] as usize];
        let at = entries.binary_search_by_key(&hash(key), |entry| hash(entry.key.get()));
        Some(entries[at.ok()?].slot.get().into())
    }
}
