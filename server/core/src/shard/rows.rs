//! The interface between the shard engine and its row store. Nodes use the mutable store of
//! `memory`; simulations and property tests use a plain map.

use std::ops::Range;

use mneme_memory::{Charge, Slot, StringIds};
use mneme_proto::ids::Epoch;
use mneme_proto::refusal::Refusal;
use mneme_proto::retention::Usage;

use super::effects::Effects;
use crate::limits::EFFECTS_AHEAD;

/// Memory for new rows of one shard. A row's share of the index is part of it.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize,
)]
pub struct Capacity {
    /// The number of rows.
    pub rows: u64,
    /// The bytes that their string ids take.
    pub id_bytes: u64,
}

pub use self::{
    ArchivedCapacity as ArchivedRoom, Capacity as Room, CapacityResolver as RoomResolver,
};

impl Capacity {
    /// No memory.
    pub const NONE: Self = Self {
        rows: 0,
        id_bytes: 0,
    };

    /// Whether `other` fits into this.
    #[must_use]
    pub const fn covers(self, other: Self) -> bool {
        self.rows >= other.rows && self.id_bytes >= other.id_bytes
    }

    /// Applies `change` to both figures.
    #[must_use]
    pub fn map(self, change: impl Fn(u64) -> u64) -> Self {
        self.zip(self, |figure, _| change(figure))
    }

    /// Combines each figure with the same one of `other`.
    #[must_use]
    pub fn zip(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            rows: combine(self.rows, other.rows),
            id_bytes: combine(self.id_bytes, other.id_bytes),
        }
    }
}

impl std::ops::Add for Capacity {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.zip(other, u64::saturating_add)
    }
}

/// A callback that receives a local key with its row and state.
pub type TakeRow<'a> = dyn FnMut(u64, &[u8], &[u8]) + 'a;

/// Rows with their optimizer state, in slots that never move. One writer.
///
/// A *local key* is what a row is looked up by: the key in a hashed shard, or the local row number
/// in a dense shard, where every row always exists. Setting and removing are idempotent.
pub trait Rows {
    /// The string ids of the rows.
    fn ids(&self) -> &StringIds;

    /// The string ids, mutably, so that they can be changed with the rows.
    fn ids_mut(&mut self) -> &mut StringIds;

    /// The number of rows.
    fn len(&self) -> u64;

    /// Whether there is no row.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The slot of each local key, in order; `slots` is cleared first.
    fn locate_each(&self, local_keys: &[u64], slots: &mut Vec<Option<Slot>>);

    /// Asks the processor for the row and state of a slot that will be read soon.
    fn prefetch(&self, slot: Slot);

    /// Copies row and state of a slot that [`Rows::locate_each`] gave, before anything changed.
    fn read(&self, slot: Slot, row: &mut [u8], state: &mut [u8]);

    /// [`Rows::read`] for each effect in `block` that has a slot. Returns whether all have one.
    fn read_block(&self, effects: &mut Effects, block: Range<usize>) -> bool {
        for at in block.clone() {
            if let Some(Some(ahead)) = effects.slots.get(at + EFFECTS_AHEAD) {
                self.prefetch(*ahead);
            }
            if let Some(slot) = effects.slots[at] {
                let (row, state) = effects.get_mut(at);
                self.read(slot, row, state);
            }
        }
        !effects.slots[block].contains(&None)
    }

    /// Sets the rows of the effects from `first` on, as long as they are in their slots. Returns
    /// how many it has set; the caller passes the next one to [`Rows::set`].
    fn overwrite(&mut self, _effects: &Effects, _first: usize) -> usize {
        0
    }

    /// Reserves memory for `rows` new rows (I-12). The count is relative to the existing rows, so
    /// it must include earlier reservations that are not used yet.
    ///
    /// # Errors
    /// [`Refusal::Limit`] with the pool's figures; nothing has changed.
    fn reserve(&mut self, rows: u64) -> Result<(), Refusal>;

    /// Sets a local key's row and state, atomically for readers (I-5). `hint` is the slot in which
    /// the row was last found. Memory for a new row must have been reserved. Returns its slot.
    fn set(&mut self, local_key: u64, hint: Option<Slot>, row: &[u8], state: &[u8]) -> Slot;

    /// The usage (age and push count) of a slot's row; 0 if none was set.
    fn usage(&self, slot: Slot) -> Usage;

    /// Sets the usage of a slot's row. Removing the row clears it.
    fn set_usage(&mut self, slot: Slot, usage: Usage);

    /// The memory of the usages; 0 if no row has ever had one.
    fn usage_bytes(&self) -> u64;

    /// Calls `give` with the local key of each row whose usage `is_wanted`, from `cursor` on, until
    /// it returns false or `slots` slots were looked at. Cursors are those of [`Rows::each_from`].
    fn each_by_usage(
        &self,
        cursor: u64,
        slots: u64,
        is_wanted: impl Fn(Usage) -> bool,
        give: impl FnMut(u64) -> bool,
    ) -> Option<u64>;

    /// Calls `give` with the local key and usage of about `rows` rows, which `seed` picks at
    /// random, or of all rows if the store has at most that many.
    fn sample(&self, rows: u64, seed: u64, give: impl FnMut(u64, Usage));

    /// Whether a slot has a row.
    fn is_used(&self, slot: u64) -> bool {
        let mut keys = Vec::new();
        let mut slots = Vec::new();
        self.each_from(slot, 1, &mut |key, _, _| keys.push(key));
        self.locate_each(&keys, &mut slots);
        slots.iter().flatten().any(|found| found.number() == slot)
    }

    /// Counts `bytes` of ordinary memory against the store's pool.
    ///
    /// # Errors
    /// [`Refusal::Limit`] with the pool's figures.
    fn charge(&self, _bytes: u64) -> Result<Charge, Refusal> {
        Ok(Charge::default())
    }

    /// Removes the row at `local_key`, if there is one. A dense shard keeps the row.
    fn remove(&mut self, local_key: u64);

    /// Tells readers in other processes the epoch since which this copy serves the shard. `None`
    /// tells them to stop reading (I-3).
    fn set_served(&mut self, _since: Option<Epoch>) {}

    /// Calls `give` with the local key, row and state of up to `most` rows from `cursor` on, in an
    /// order that the store chooses. The first cursor is 0. Returns the next cursor, or `None` at
    /// the end. A row that changes after the cursor has passed it is not visited again.
    fn each_from(&self, cursor: u64, most: usize, give: &mut TakeRow<'_>) -> Option<u64>;
}
