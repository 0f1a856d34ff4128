//! The uncommitted tail of a shard's log: how entries join it, and how they are committed.

use std::sync::OnceLock;

use bytes::Bytes;
use mneme_proto::frame::PushMode;
use mneme_proto::ids::{LogIndex, TableGeneration};
use mneme_proto::refusal::Refusal;

use super::entry::{Body, Entry, EntryId};
use super::memory_rows::reserve;
use super::rows::{Capacity, Rows};
use super::sketch::is_admitted;
use super::waiting::{PendingEffect, Waiting};
use super::work::Work;
use super::{Applied, Shard, Unfit};

impl<R: Rows> Shard<R> {
    /// The last applied entry.
    pub fn applied(&self) -> EntryId {
        let Applied { epoch, index, .. } = self.applied;
        EntryId { epoch, index }
    }

    /// The last entry of the log, committed or not.
    pub fn held(&self) -> EntryId {
        self.waiting.last().map_or(self.applied(), Entry::id)
    }

    fn bytes_per_row(&self) -> usize {
        size_of::<u64>() + self.rules.row_bytes + self.rules.state_bytes
    }

    /// How many rows, with their keys and optimizer state, fit into `bytes`; at least one.
    pub(crate) fn rows_in(&self, bytes: usize) -> usize {
        (bytes / self.bytes_per_row()).clamp(1, mneme_proto::limits::FRAME_KEYS_MAX as usize)
    }

    /// Whether any entry waits for its commit.
    #[inline]
    pub fn has_uncommitted(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// About how many bytes of keys, rows and optimizer state the uncommitted entries write.
    pub(crate) fn uncommitted_bytes(&self) -> usize {
        let entries = self.waiting.after(self.applied.index);
        entries.map(|entry| entry.effects.len()).sum::<usize>() * self.bytes_per_row()
    }

    /// The uncommitted entry at `index`.
    pub fn uncommitted(&self, index: LogIndex) -> Option<&Entry> {
        self.waiting.entry(index.0)
    }

    /// The uncommitted entries after `index`, oldest first.
    pub fn uncommitted_after(&self, index: LogIndex) -> impl Iterator<Item = &Entry> {
        self.waiting.after(index)
    }

    /// The bytes of the uncommitted entries after `index`. The log and all backups share them.
    pub(crate) fn encoded_after(&self, index: LogIndex) -> impl Iterator<Item = Bytes> {
        self.waiting.encoded_after(index)
    }

    /// The version numbers of the seals that are in force once all entries are committed.
    pub fn pending_seals(&self) -> Vec<TableGeneration> {
        let mut seals = self.applied.seals.clone();
        for entry in self.waiting.after(self.applied.index) {
            match entry.body {
                Body::Seal(load) if !seals.contains(&load) => seals.push(load),
                Body::Reopen(load) => seals.retain(|sealed| *sealed != load),
                _ => {}
            }
        }
        seals
    }

    /// The number of rows once all entries are committed.
    pub fn pending_rows(&self) -> u64 {
        (self.rows.len() + self.waiting.promised()).saturating_sub(self.waiting.removals())
    }

    /// The rows and string ids once all entries are committed.
    pub(crate) fn pending_capacity(&self) -> Capacity {
        Capacity {
            rows: self.pending_rows(),
            id_bytes: self.rows.ids().used_bytes() + self.waiting.promised_id_bytes(),
        }
    }

    /// Reduces `local_keys` to those for which a push of `mode` would now insert a row.
    pub(crate) fn keep_new(&mut self, local_keys: &mut Vec<u64>, mode: PushMode) {
        let mut slots = self.slots_of(local_keys).into_iter();
        self.waiting.map();
        let sketch = self.upkeep.sketch.as_ref();
        local_keys.retain(|local_key| {
            let is_new = match (self.waiting.row(*local_key), slots.next().flatten()) {
                (PendingEffect::Untouched, slot) => slot.is_none(),
                (earlier, _) => earlier == PendingEffect::Removed,
            };
            is_new && (!self.rules.filters(mode) || is_admitted(&self.rules, sketch, *local_key))
        });
    }

    /// The memory that the uncommitted entries after `index` take.
    pub(crate) fn capacity_after(&self, index: LogIndex) -> Capacity {
        self.waiting.capacity_after(index)
    }

    /// Reserves `capacity` beyond what the uncommitted entries take.
    pub(crate) fn reserve_ahead(&mut self, capacity: Capacity) -> Result<(), Refusal> {
        let id_bytes = self.waiting.promised_id_bytes() + capacity.id_bytes.min(u32::MAX.into());
        let rows = self.waiting.promised() + capacity.rows;
        reserve(&mut self.rows, rows, id_bytes)
    }

    /// Appends the entry that was just ordered to the uncommitted entries.
    pub fn hold(&mut self, work: &mut Work) {
        let inserts = work.inserts;
        self.waiting.push(work.take(), inserts, OnceLock::new());
    }

    /// Like [`Shard::hold`], for an entry that will be logged or sent. Only its encoded bytes keep
    /// its rows, so that they take memory once.
    pub(crate) fn hold_encoded(&mut self, work: &mut Work) {
        let encoded = work.entry.to_bytes();
        let entry = work.take_encoded(&encoded);
        self.waiting.push(entry, work.inserts, encoded.into());
    }

    /// Appends `work.entry`, received from the shard's primary, to the uncommitted entries. Returns
    /// false for an entry that the shard holds already. An entry of another epoch replaces the
    /// uncommitted entry at its index and discards all that follow.
    ///
    /// # Errors
    /// [`Unfit`]; the entry is not appended.
    pub fn receive(&mut self, work: &mut Work) -> Result<bool, Unfit> {
        let found = work.entry.index;
        let epoch = work.entry.epoch;
        if epoch > self.epoch {
            return Err(Unfit::Epoch {
                current: self.epoch,
                found: epoch,
            });
        }
        let held = self.waiting.entry(found.0);
        if found <= self.applied.index || held.is_some_and(|held| held.epoch == epoch) {
            return Ok(false);
        }
        let expected = self.next();
        if found > expected || work.entry.body == Body::Rows {
            return Err(Unfit::Order { expected, found });
        }
        self.waiting.drop_from(found);
        self.admit(work)?;
        self.time.follow();
        self.hold(work);
        Ok(true)
    }

    /// Applies the uncommitted entries up to index `to`, which every replica must hold.
    pub fn commit(&mut self, to: LogIndex, work: &mut Work) {
        while let Some(entry) = self.waiting.pop(to) {
            self.apply(&entry);
            work.give_back(entry);
        }
    }

    /// Applies the entry that was just ordered, without holding it. No other entry may be waiting.
    pub fn apply_ordered(&mut self, work: &Work) {
        debug_assert!(self.waiting.is_empty());
        self.apply(&work.entry);
    }

    /// Replays `work.entry`, the next entry of the shard's log on disk. Commits up to `committed`
    /// or the commit point recorded in the entry, whichever is later. Entries beyond that stay
    /// uncommitted, because a later primary may have replaced them (I-4).
    ///
    /// # Errors
    /// [`Unfit`]; no row is changed.
    pub fn replay(&mut self, work: &mut Work, committed: LogIndex) -> Result<(), Unfit> {
        let expected = self.next();
        let found = work.entry.index;
        if found != expected || work.entry.body == Body::Rows {
            return Err(Unfit::Order { expected, found });
        }
        let committed = committed.max(work.entry.committed.unwrap_or(found));
        self.commit(committed, work);
        self.admit(work)?;
        if found <= committed {
            self.apply_ordered(work);
        } else {
            self.hold(work);
        }
        Ok(())
    }

    /// Discards the uncommitted entries. A copy in the replica set must never do that, because it
    /// may have confirmed them.
    pub fn drop_waiting(&mut self) {
        self.waiting = Waiting::default();
    }

    /// Whether an entry has optimizer state that this copy has not added yet.
    pub(crate) fn lacks_state_of(&self, entry: &Entry) -> bool {
        self.rules.state_bytes == 0 && entry.effects.shape().1 > 0
    }

    /// Looks an entry's rows up and reserves the memory that it takes. Rows from before the table
    /// had its optimizer get their first state.
    pub(super) fn admit(&mut self, work: &mut Work) -> Result<(), Unfit> {
        let effects = &mut work.entry.effects;
        if effects.shape() == (self.rules.row_bytes, 0)
            && let Some(state) = self.rules.added_state()
        {
            effects.add_state(&state);
        }
        let shape = (self.rules.row_bytes, self.rules.state_bytes);
        let dense = self.rules.dense.as_ref();
        let rows = dense.map(|layout| layout.rows_of_shard(self.shard));
        let is_out = |local_key: &u64| rows.is_some_and(|rows| *local_key >= rows);
        let is_set = !effects.is_empty() && !effects.removes;
        if is_set && effects.shape() != shape || effects.local_keys.iter().any(is_out) {
            return Err(Unfit::Shape(work.entry.index));
        }
        Ok(work.admit(self)?)
    }
}
