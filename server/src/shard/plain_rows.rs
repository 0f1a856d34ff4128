//! A simple row store on a map. Property tests compare the store of `memory` with it, and
//! simulations use it instead of that store.

use std::collections::BTreeMap;

use mneme_memory::{Slot, StringIds};
use mneme_proto::refusal::Refusal;
use mneme_proto::retention::Usage;

use super::rows::{Rows, TakeRow};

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

    fn locate_each(&self, places: &[u64], slots: &mut Vec<Option<Slot>>) {
        let slot = |place: &u64| self.slots.contains_key(place).then_some(Slot::hint(*place));
        slots.clear();
        slots.extend(places.iter().map(slot));
    }

    fn prefetch(&self, _slot: Slot) {}

    fn read(&self, slot: Slot, row: &mut [u8], state: &mut [u8]) {
        let (held_row, held_state) = &self.slots[&slot.number()];
        row.copy_from_slice(held_row);
        state.copy_from_slice(held_state);
    }

    fn reserve(&mut self, rows: u64) -> Result<(), Refusal> {
        let used = self.slots.len() as u64;
        match self.room {
            Some(limit) if limit < used + rows => Err(Refusal::Limit {
                what: "rows".into(),
                asked: rows,
                used,
                limit,
            }),
            _ => Ok(()),
        }
    }

    fn set(&mut self, place: u64, _hint: Option<Slot>, row: &[u8], state: &[u8]) -> Slot {
        self.slots.insert(place, (row.to_vec(), state.to_vec()));
        let used = self.slots.len() as u64;
        assert!(
            self.room.is_none_or(|limit| used <= limit),
            "memory was reserved when the row was ordered"
        );
        Slot::hint(place)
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
        let mut places = self.slots.range(cursor..).map(|(place, _)| *place);
        for place in places.by_ref().take(slots as usize) {
            if is_wanted(self.usage(Slot::hint(place))) && !give(place) {
                break;
            }
        }
        places.next()
    }

    fn sample(&self, _rows: u64, _seed: u64, mut give: impl FnMut(u64, Usage)) {
        self.slots
            .keys()
            .for_each(|place| give(*place, self.usage(Slot::hint(*place))));
    }

    fn remove(&mut self, place: u64) {
        self.usages.remove(&place);
        self.slots.remove(&place);
    }

    fn each_from(&self, cursor: u64, most: usize, give: &mut TakeRow<'_>) -> Option<u64> {
        let mut rows = self.slots.range(cursor..);
        for (place, (row, state)) in rows.by_ref().take(most) {
            give(*place, row, state);
        }
        rows.next().map(|(place, _)| *place)
    }
}
