//! Adds optimizer state to a store that has none. Rows do not move, so readers are not disturbed.

use std::sync::Arc;

use mneme_proto::ids::RegionId;

use super::writer::StateSlab;
use super::{MutableKind, MutableWriter};
use crate::limits::EXTENT_BYTES;
use crate::pool::region::Region;
use crate::pool::{Pool, PoolError};

/// The state of all slots of a store. It does not borrow the writer, so pushes go on while it is
/// filled.
#[derive(Debug)]
pub struct AddedState {
    pool: Arc<Pool>,
    name: String,
    state: StateSlab,
    /// The state that each row begins with.
    initial: Vec<u8>,
    slots: u64,
    filled: u64,
}

impl AddedState {
    /// The bytes that remain to be reserved in the pool.
    ///
    /// # Errors
    /// [`PoolError::TooLarge`].
    pub fn bytes_needed(&self) -> Result<u64, PoolError> {
        self.state.slab.bytes_needed(self.slots, &self.pool)
    }

    /// Reserves the state's memory in the pool. For a dense shard it is not populated yet.
    ///
    /// # Errors
    /// [`PoolError`] if the pool is full, or a system call fails.
    pub fn reserve(&mut self) -> Result<(), PoolError> {
        let slab = &self.state.slab;
        if self.slots <= slab.slots() {
            return Ok(());
        }
        let taken = self.pool.take(self.bytes_needed()?)?;
        let region = match slab.region() {
            Some(region) => Arc::clone(region),
            None => Region::create_private(&self.pool, &self.name)?,
        };
        let populated_bytes = if slab.grows() { u64::MAX } else { EXTENT_BYTES };
        slab.grow_partly(&region, self.slots, taken, populated_bytes)
    }

    /// Writes the state of the next slots. Returns false if none were left.
    ///
    /// # Errors
    /// As [`AddedState::reserve`].
    pub fn fill_next(&mut self) -> Result<bool, PoolError> {
        self.reserve()?;
        let slab = &self.state.slab;
        let bytes = self.initial.len();
        let end = self
            .slots
            .min(self.filled + EXTENT_BYTES.div_ceil(bytes as u64));
        if !slab.grows() {
            slab.populate_slots(end)?;
        }
        for slot in self.filled..end {
            // SAFETY: the slot has memory for `bytes`, and nothing else can reach the slab.
            unsafe {
                std::ptr::copy_nonoverlapping(self.initial.as_ptr(), slab.address(slot), bytes)
            };
        }
        Ok(std::mem::replace(&mut self.filled, end) < end)
    }
}

impl MutableWriter {
    /// Prepares to give each row the non-empty state `initial`. No memory is allocated yet.
    #[must_use]
    pub fn new_state(&self, region: RegionId, initial: Vec<u8>) -> AddedState {
        let fixed = (self.shared.kind != MutableKind::Hashed).then_some(self.slots);
        AddedState {
            pool: Arc::clone(&self.pool),
            name: self.shared.region_name("state of"),
            state: StateSlab::new(&self.pool, &self.header(), region, initial.len(), fixed),
            initial,
            slots: self.slots,
            filled: 0,
        }
    }

    /// Takes over what [`MutableWriter::new_state`] has prepared, and fills the remaining slots.
    ///
    /// # Errors
    /// As [`AddedState::reserve`]. The store is unchanged then.
    pub fn add_state(&mut self, mut added: AddedState) -> Result<(), PoolError> {
        added.slots = self.slots;
        while added.fill_next()? {}
        self.state = Some(added.state);
        self.publish_header();
        Ok(())
    }
}
