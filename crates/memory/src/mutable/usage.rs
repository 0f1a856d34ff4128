//! The usage column: one private word per slot, with the row's last push time and push count.
//! Tables with admission, a time to live or eviction need it.
//!
//! A shard that sets no usage has no column. The column is ordinary memory outside the pool, so
//! that eviction can be switched on for a table whose pool is full. It takes at most a quarter of
//! what the slots take.

use mneme_proto::retention::Usage;

use super::{MutableWriter, Slot};
use crate::limits::USAGES_PER_CHUNK;

/// The column, in chunks so that it grows without moving. Slots past the last chunk have usage 0.
#[derive(Debug, Default)]
pub(super) struct UsageColumn(Vec<Box<[Usage; USAGES_PER_CHUNK]>>);

impl UsageColumn {
    const fn locate(slot: u64) -> (usize, usize) {
        (
            slot as usize / USAGES_PER_CHUNK,
            slot as usize % USAGES_PER_CHUNK,
        )
    }

    #[inline]
    fn get(&self, slot: u64) -> Usage {
        let (chunk, at) = Self::locate(slot);
        self.0.get(chunk).map_or(Usage(0), |chunk| chunk[at])
    }

    #[inline]
    pub(super) fn set(&mut self, slot: u64, usage: Usage) {
        let (chunk, at) = Self::locate(slot);
        if chunk >= self.0.len() {
            if usage == Usage(0) {
                return;
            }
            self.grow(chunk + 1);
        }
        self.0[chunk][at] = usage;
    }

    #[cold]
    fn grow(&mut self, chunks: usize) {
        self.0
            .resize_with(chunks, || Box::new([Usage(0); USAGES_PER_CHUNK]));
    }
}

impl MutableWriter {
    /// The usage of a slot's row; 0 if none was set.
    #[inline]
    #[must_use]
    pub fn usage(&self, slot: Slot) -> Usage {
        self.usages.get(slot.0)
    }

    /// Sets the usage of a slot's row. Deleting the row clears it.
    ///
    /// # Panics
    /// If the slot is not this shard's.
    #[inline]
    pub fn set_usage(&mut self, slot: Slot, usage: Usage) {
        assert!(slot.0 < self.high, "a slot of another shard");
        self.usages.set(slot.0, usage);
    }

    /// The memory of the column.
    #[must_use]
    pub fn usage_bytes(&self) -> u64 {
        (self.usages.0.len() * size_of::<[Usage; USAGES_PER_CHUNK]>()) as u64
    }

    /// The number of slots that have ever held a row. They are numbered from 0.
    #[must_use]
    pub const fn used_slots(&self) -> u64 {
        self.high
    }

    /// The key of a slot's row; `None` if the slot is free.
    #[inline]
    #[must_use]
    pub fn key_in(&self, slot: Slot) -> Option<u64> {
        (slot.0 < self.high && self.shared.is_live(slot.0)).then(|| self.shared.slot(slot.0).key())
    }
}
