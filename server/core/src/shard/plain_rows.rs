//! A simple row store on a map. Property tests compare the store of `memory` with it, and
//! simulations use it instead of that store.

use std::collections::BTreeMap;

use mneme_memory::{Slot, StringIds};
use mneme_proto::refusal::Refusal;
use mneme_proto::retention::Usage;

use super::rows::{Rows, TakeRow};
use crate::limits::check_limit;

/// Row and state of each key.
#[derive(Debug, Default)]
pub struct PlainRows {
    ids: StringIds,
    slots: BTreeMap<u64, (Vec<u8>, Vec<u8>)>,
    usages: BTreeMap<u64, Usage>,
    /// The maximum number of rows, or `None` for no limit.
    pub room: Option<u64>,
}

impl PlainRows {
    /// Row and state of a key, as f32.
    #[must_use]
    pub fn get(&self, key: u64) -> Option<(Vec<f32>, Vec<f32>)> {
        let floats = |bytes: &[u8]| {
            let (words, _) = bytes.as_chunks::<4>();
            words.iter().map(|word| f32::from_le_bytes(*word)).collect()
        };
        let (row, state) = self.slots.get(&key)?;
        Some((floats(row), floats(state)))
    }

    /// The row and state bytes of all keys.
    #[must_use]
    pub fn all(&self) -> &BTreeMap<u64, (Vec<u8>, Vec<u8>)> {
        &self.slots
    }

    /// The usages of the keys that have one.
    #[must_use]
    pub fn usages(&self) -> &BTreeMap<u64, Usage> {
        &self.usages
    }
}

impl Rows for PlainRows {
    fn ids(&self) -> &StringIds {
        &self.ids
    }

    fn ids_mut(&mut self) -> &mut StringIds {
        &mut self.ids
    }

    fn len(&self) -> u64 {
        self.slots.len() as u64
    }

    fn locate_each(&self, local_keys: &[u64], slots: &mut Vec<Option<Slot>>) {
        let slot = |local_key: &u64| self.slots.get(local_key).map(|_| Slot::hint(*local_key));
        slots.clear();
        slots.extend(local_keys.iter().map(slot));
    }

    fn prefetch(&self, _slot: Slot) {}

    fn read(&self, slot: Slot, row: &mut [u8], state: &mut [u8]) {
        let (held_row, held_state) = &self.slots[&slot.number()];
        row.copy_from_slice(held_row);
        state.copy_from_slice(held_state);
    }

    fn reserve(&mut self, rows: u64) -> Result<(), Refusal> {
        check_limit("rows", rows, self.len(), self.room.unwrap_or(u64::MAX))
    }

    fn set(&mut self, local_key: u64, _hint: Option<Slot>, row: &[u8], state: &[u8]) -> Slot {
        self.slots.insert(local_key, (row.to_vec(), state.to_vec()));
        let fits = self.room.is_none_or(|limit| self.len() <= limit);
        assert!(fits, "memory was reserved when the row was ordered");
        Slot::hint(local_key)
    }

    fn usage(&self, slot: Slot) -> Usage {
        self.usages.get(&slot.number()).copied().unwrap_or_default()
    }

    fn set_usage(&mut self, slot: Slot, usage: Usage) {
        match usage {
            Usage(0) => self.usages.remove(&slot.number()),
            usage => self.usages.insert(slot.number(), usage),
        };
    }

    fn usage_bytes(&self) -> u64 {
        (self.usages.len() * Usage::BYTES) as u64
    }

    fn each_by_usage(
        &self,
        cursor: u64,
        slots: u64,
        is_wanted: impl Fn(Usage) -> bool,
        mut give: impl FnMut(u64) -> bool,
    ) -> Option<u64> {
        let mut local_keys = self.slots.range(cursor..).map(|(local_key, _)| *local_key);
        for local_key in local_keys.by_ref().take(slots as usize) {
            if is_wanted(self.usage(Slot::hint(local_key))) && !give(local_key) {
                break;
            }
        }
        local_keys.next()
    }

    fn sample(&self, _rows: u64, _seed: u64, mut give: impl FnMut(u64, Usage)) {
        self.slots
            .keys()
            .for_each(|local_key| give(*local_key, self.usage(Slot::hint(*local_key))));
    }

    fn remove(&mut self, local_key: u64) {
        self.usages.remove(&local_key);
        self.slots.remove(&local_key);
    }

    fn each_from(&self, cursor: u64, most: usize, give: &mut TakeRow<'_>) -> Option<u64> {
        let mut rows = self.slots.range(cursor..);
        for (local_key, (row, state)) in rows.by_ref().take(most) {
            give(*local_key, row, state);
        }
        rows.next().map(|(local_key, _)| *local_key)
    }
}
