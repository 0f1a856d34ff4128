//! The shard engine over `memory`'s mutable store.

use std::ops::Range;
use std::sync::Arc;

use mneme_memory::mutable::AddedState;
use mneme_memory::{Charge, MutableWriter, PoolError, RegionState, Slot, SmallPages, StringIds};
use mneme_proto::ids::Epoch;
use mneme_proto::mix64::mix64;
use mneme_proto::refusal::{POOL_BYTES, Refusal};
use mneme_proto::retention::Usage;
use zerocopy::IntoBytes;

use super::Shard;
use super::effects::Effects;
use super::rows::{Capacity, Rows, TakeRow};
use super::rules::TableRules;
use crate::limits::EFFECTS_AHEAD;

impl Shard<MutableWriter> {
    /// Advances a resize of the index by `steps` bounded steps. Returns false when no work is left.
    /// Readers and pushes see no change, so no log entry is needed.
    ///
    /// # Errors
    /// [`PoolError::System`]; the resize makes no progress.
    pub fn advance_index_growth(&mut self, steps: u32) -> Result<bool, PoolError> {
        self.rows.advance_growth(steps)
    }

    /// Returns up to `most` bytes of memory that are worth converting to huge pages, which the
    /// caller does after releasing the shard's lock. Each range is returned only once.
    pub fn small_pages(&mut self, most: u64) -> Option<SmallPages> {
        self.rows.small_pages(most)
    }

    /// Finishes the growth of the index and makes huge pages. Call it when no push is waiting.
    ///
    /// # Errors
    /// [`PoolError::System`].
    pub fn rest(&mut self) -> Result<(), PoolError> {
        self.rows.rest()
    }

    /// Overwrites one row of a cache table directly. No log entry is needed, because a cache has no
    /// log, no replicas and no snapshots.
    pub(crate) fn write_piece(&mut self, local_key: u64, row: &[u8]) {
        self.rows.write(Slot::hint(local_key), row, &[]);
    }

    /// The approximate size of the rows in a copy of the shard.
    pub fn copy_bytes(&self) -> u64 {
        let row = size_of::<u64>() + self.rules.row_bytes + self.rules.state_bytes;
        self.rows.len() * row as u64 + self.rows.ids.used_bytes() + self.rows.usage_bytes()
    }

    /// The rows and id bytes that the shard occupies once all entries are committed and `new` rows
    /// are added. The space of deleted rows still counts, and new rows reuse it first.
    pub(crate) fn capacity_with(&self, new: Capacity) -> Capacity {
        let pending = self.pending_capacity();
        Capacity {
            rows: (pending.rows + new.rows).max(self.rows.used_slots()),
            id_bytes: (pending.id_bytes + new.id_bytes).max(self.rows.ids.bytes()),
        }
    }

    /// Reserves memory for `rows` rows before a copy is loaded, so that the index need not grow.
    ///
    /// # Errors
    /// As [`Rows::reserve`].
    pub fn reserve(&mut self, rows: u64) -> Result<(), Refusal> {
        Rows::reserve(&mut self.rows, rows)
    }

    /// Returns whether the shard holds memory although it has no row and is about to get none.
    pub fn holds_unused_memory(&self) -> bool {
        let is_idle = self.waiting.is_empty() && self.relocation.is_none() && !self.is_captured();
        self.rows.is_empty() && is_idle && self.rows.bytes() > 0
    }

    /// Switches to `rules`, which have optimizer state where the shard had none. Snapshots, digests
    /// and a relocation end. Returns the relocation's store, to be freed outside the shard's lock.
    pub fn add_state(
        &mut self,
        rules: &Arc<TableRules>,
        added: AddedState,
    ) -> Result<Option<MutableWriter>, Refusal> {
        self.rows
            .add_state(added)
            .map_err(|error| refusal_of(&error))?;
        self.waiting
            .add_state(&rules.added_state().unwrap_or_default());
        self.captures.clear();
        self.digest = None;
        self.set_rules(Arc::clone(rules));
        Ok(self.relocation.take().and_then(|store| store.ok()))
    }

    /// Refuses a request that has begun with `rules` from before the table had its optimizer.
    pub fn check_state_of(&self, rules: &TableRules) -> Result<(), Refusal> {
        if rules.state_bytes == self.rules.state_bytes {
            return Ok(());
        }
        let why = "the table is being given its optimizer";
        Err(Refusal::unavailable(why))
    }

    /// Switches to the store `rows`, which must have the same rows, and returns the old store. The
    /// old region is marked dead, so that readers stop using it.
    ///
    /// # Panics
    /// If the stores differ in their number of rows.
    pub fn exchange_rows(&mut self, mut rows: MutableWriter) -> MutableWriter {
        assert_eq!(self.rows.len(), rows.len(), "rows would be lost");
        // Fail snapshots, digests and catch-ups: they track rows by slot, and the slots change here
        // (I-11).
        self.captures.clear();
        self.changes.clear();
        self.digest = None;
        let since = self.rows.header().primary_since;
        rows.set_served(Some(since).filter(|since| since.0 > 0));
        self.rows.set_state(RegionState::Dead);
        std::mem::replace(&mut self.rows, rows)
    }
}

impl Rows for MutableWriter {
    fn ids(&self) -> &StringIds {
        &self.ids
    }

    fn ids_mut(&mut self) -> &mut StringIds {
        &mut self.ids
    }

    fn len(&self) -> u64 {
        Self::len(self)
    }

    fn locate_each(&self, local_keys: &[u64], slots: &mut Vec<Option<Slot>>) {
        self.locate_batch(local_keys, slots);
    }

    #[inline(always)]
    fn prefetch(&self, slot: Slot) {
        Self::prefetch(self, slot);
    }

    fn read(&self, slot: Slot, row: &mut [u8], state: &mut [u8]) {
        self.read_into(slot, row, state);
    }

    fn read_block(&self, effects: &mut Effects, block: Range<usize>) -> bool {
        let words = effects.words_of(block.clone());
        let records = effects.words[words].as_mut_bytes();
        self.read_records(&effects.slots[block.start..], EFFECTS_AHEAD, records)
    }

    fn overwrite(&mut self, effects: &Effects, first: usize) -> usize {
        let records = effects.records(first..effects.len());
        let slots = effects.slots.get(first..).unwrap_or_default();
        Self::overwrite(
            self,
            &effects.local_keys[first..],
            slots,
            EFFECTS_AHEAD,
            records,
        )
    }

    fn reserve(&mut self, rows: u64) -> Result<(), Refusal> {
        Self::reserve(self, rows).map_err(|error| refusal_of(&error))
    }

    #[inline]
    fn set(&mut self, local_key: u64, hint: Option<Slot>, row: &[u8], state: &[u8]) -> Slot {
        Self::set(self, local_key, hint, row, state)
            .expect("memory was reserved when it was ordered")
    }

    #[inline]
    fn usage(&self, slot: Slot) -> Usage {
        Self::usage(self, slot)
    }

    #[inline]
    fn set_usage(&mut self, slot: Slot, usage: Usage) {
        Self::set_usage(self, slot, usage);
    }

    fn usage_bytes(&self) -> u64 {
        Self::usage_bytes(self)
    }

    fn each_by_usage(
        &self,
        cursor: u64,
        slots: u64,
        is_wanted: impl Fn(Usage) -> bool,
        mut give: impl FnMut(u64) -> bool,
    ) -> Option<u64> {
        let end = self.used_slots().min(cursor.saturating_add(slots));
        for slot in (cursor..end).map(Slot::hint) {
            if is_wanted(self.usage(slot)) && self.key_in(slot).is_some_and(|key| !give(key)) {
                return Some(slot.number() + 1);
            }
        }
        (end < self.used_slots()).then_some(end)
    }

    fn sample(&self, rows: u64, seed: u64, mut give: impl FnMut(u64, Usage)) {
        // Stratified sampling: one slot from each range, so that none is drawn twice.
        let stretch = (Self::len(self) / rows.max(1)).max(1);
        for first in (0..self.used_slots()).step_by(stretch as usize) {
            let slot = Slot::hint(first + mix64(first ^ seed) % stretch);
            if let Some(key) = self.key_in(slot) {
                give(key, self.usage(slot));
            }
        }
    }

    fn is_used(&self, slot: u64) -> bool {
        self.key_in(Slot::hint(slot)).is_some()
    }

    fn charge(&self, bytes: u64) -> Result<Charge, Refusal> {
        Charge::new(self.pool(), bytes).map_err(|error| refusal_of(&error))
    }

    fn remove(&mut self, local_key: u64) {
        self.delete(local_key);
    }

    fn set_served(&mut self, since: Option<Epoch>) {
        // Clients of earlier releases ignore `primary_since` when they attach a region, but refuse
        // one that is draining. The node's own reads work in both states.
        self.set_primary_since(since.unwrap_or_default());
        self.set_state(match since {
            Some(_) => RegionState::Mutable,
            None => RegionState::Draining,
        });
    }

    fn each_from(&self, cursor: u64, most: usize, give: &mut TakeRow<'_>) -> Option<u64> {
        let mut rows = self.iter_from(cursor);
        let mut given = 0;
        for (local_key, row, state) in rows.by_ref().take(most) {
            give(local_key, row, state);
            given += 1;
        }
        (given == most).then(|| rows.next_slot())
    }
}

/// Reserves memory for more rows and for their string ids.
pub(super) fn reserve(store: &mut impl Rows, rows: u64, id_bytes: u64) -> Result<(), Refusal> {
    let reserved = store.ids_mut().reserve(id_bytes);
    reserved.map_err(|error| refusal_of(&error))?;
    store.reserve(rows)
}

/// Converts a failed allocation into the refusal that the peer receives.
#[must_use]
pub fn refusal_of(error: &PoolError) -> Refusal {
    match error {
        PoolError::Full { asked, used, limit } => Refusal::Limit {
            what: POOL_BYTES.into(),
            asked: *asked,
            used: *used,
            limit: *limit,
        },
        PoolError::TooLarge { what, asked, limit } => Refusal::too_large(*what, *asked, *limit),
        PoolError::NoRoom {
            folder,
            asked,
            free,
            limit,
        } => Refusal::Limit {
            what: format!("bytes of the file system of {}", folder.display()),
            asked: *asked,
            used: limit.saturating_sub(*free),
            limit: *limit,
        },
        other => Refusal::internal(other.to_string()),
    }
}
