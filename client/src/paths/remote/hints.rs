//! Slot hints: the slot in which each row of a hashed table was when a node last returned it. A
//! hint may be stale, so the result of every READ is verified.

use std::sync::atomic::{AtomicUsize, Ordering};

use dashmap::DashMap;
use mneme_proto::frame::NO_SLOT;
use mneme_proto::ids::Generation;
use rustc_hash::FxBuildHasher;

/// The bits of a hint that hold the slot number. The others hold the low bits of the region's
/// generation.
const SLOT_BITS: u32 = 48;

/// A bounded cache with a young and an old half. New hints go into the young half, and so do hits
/// in the old half. When the young half is full, the old one is cleared and they swap roles.
#[derive(Debug)]
pub(crate) struct SlotHints {
    halves: [DashMap<u64, u64, FxBuildHasher>; 2],
    half_max: usize,
    /// The total number of insertions so far, which determines the young half.
    added: AtomicUsize,
}

impl SlotHints {
    pub(super) fn new(hints_max: usize) -> Self {
        Self {
            halves: Default::default(),
            half_max: (hints_max / 2).max(1),
            added: AtomicUsize::new(0),
        }
    }

    /// The index of the young half after `added` insertions.
    fn young(&self, added: usize) -> usize {
        added / self.half_max % 2
    }

    /// The slot of a key in the region of this generation.
    pub(crate) fn get(&self, key: u64, generation: Generation) -> Option<u64> {
        let young = self.young(self.added.load(Ordering::Relaxed));
        let lookup = |half: usize| self.halves[half].get(&key).map(|hint| *hint);
        let hint =
            lookup(young).or_else(|| lookup(1 - young).inspect(|hint| self.add(key, *hint)))?;
        let slot = hint ^ generation.0 << SLOT_BITS;
        (slot >> SLOT_BITS == 0).then_some(slot)
    }

    /// Records the slot that a node reported for `key`. `NO_SLOT` removes the hint.
    pub(crate) fn set(&self, key: u64, generation: Generation, slot: u64) {
        if slot != NO_SLOT {
            return self.add(key, slot | generation.0 << SLOT_BITS);
        }
        for half in &self.halves {
            half.remove(&key);
        }
    }

    fn add(&self, key: u64, hint: u64) {
        let young = self.young(self.added.load(Ordering::Relaxed));
        if self.halves[young].insert(key, hint).is_none() {
            let added = self.added.fetch_add(1, Ordering::Relaxed) + 1;
            if added.is_multiple_of(self.half_max) {
                self.halves[self.young(added)].clear();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_are_bounded_and_those_in_use_stay() {
        let (hints, generation) = (SlotHints::new(100), Generation(7));
        for key in 0..1000 {
            hints.set(key, generation, key + 5);
            assert_eq!(hints.get(0, generation), Some(5));
            assert!(hints.halves.iter().map(DashMap::len).sum::<usize>() <= 100);
        }
        assert_eq!(hints.get(1, generation), None);
        assert_eq!(hints.get(0, Generation(8)), None);
        hints.set(0, generation, NO_SLOT);
        assert_eq!(hints.get(0, generation), None);
    }
}
