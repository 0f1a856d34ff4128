//! Writing a mutable shard: the one writer, which also owns the private state.
//!
//! The writer may read rows through slices, because nobody else writes them. Readers see each row
//! change atomically (I-5).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use mneme_proto::ids::Epoch;
use mneme_proto::ids::RegionId;
use mneme_proto::retention::Usage;

use super::usage::UsageColumn;
use super::{MutableKind, MutableReader, Shared, Slot};
use crate::ids::StringIds;
use crate::index::growth::IndexWriter;
use crate::layout::header::LayoutKind;
use crate::layout::header::{LiveHeader, RegionHeader, RegionState};
use crate::layout::slot::{FREE, LIVE, slot_crc};
use crate::layout::words;
use crate::pool::region::Region;
use crate::pool::{Pool, PoolError};
use crate::slab::Slab;

/// The private slab of optimizer state.
#[derive(Debug)]
pub(super) struct StateSlab {
    pub(super) slab: Slab,
    pub(super) bytes: usize,
    pub(super) header: LiveHeader,
}

impl StateSlab {
    /// A slab without memory, for the region whose header is `rows`.
    pub(super) fn new(
        pool: &Pool,
        rows: &RegionHeader,
        region: RegionId,
        bytes: usize,
        fixed: Option<u64>,
    ) -> Self {
        let stride_bytes = words::padded(bytes) as u64;
        Self {
            slab: Slab::for_state(stride_bytes, fixed, pool),
            bytes,
            header: LiveHeader::new(RegionHeader {
                region,
                kind: LayoutKind::State,
                stride_bytes,
                index_offset: 0,
                index_bytes: 0,
                index_seed: 0,
                planes: Vec::new(),
                ..rows.clone()
            }),
        }
    }

    pub(super) fn update_header(&self, change: impl FnOnce(&mut RegionHeader)) {
        self.slab.update_header(&self.header, change);
    }
}

impl Drop for StateSlab {
    fn drop(&mut self) {
        self.update_header(|header| header.state = RegionState::Dead);
    }
}

/// The one writer of a shard. Not cloned; moved to whichever thread runs the shard.
#[derive(Debug)]
pub struct MutableWriter {
    /// The string ids of the rows. The caller must update them together with the rows.
    pub ids: StringIds,
    pub(super) pool: Arc<Pool>,
    pub(super) shared: Arc<Shared>,
    pub(super) state: Option<StateSlab>,
    pub(super) usages: UsageColumn,
    pub(super) index: IndexWriter,
    /// The number of slots that are populated in both the row slab and the state slab.
    pub(super) slots: u64,
    /// Slots that were ever written: `0..high`.
    pub(super) high: u64,
    /// The number of free slots below `high`. They form a list through their key fields.
    pub(super) free: u64,
    pub(super) free_first: Option<u64>,
    pub(super) scratch: Vec<u8>,
    /// The index offset that was last written to the header page.
    pub(super) index_named: u64,
}

impl MutableWriter {
    pub(super) fn new(
        pool: Arc<Pool>,
        shared: Arc<Shared>,
        state: Option<StateSlab>,
        index: IndexWriter,
    ) -> Self {
        let scratch = vec![0; shared.row_bytes];
        Self {
            ids: StringIds::new(&pool),
            pool,
            shared,
            state,
            usages: UsageColumn::default(),
            index,
            slots: 0,
            high: 0,
            free: 0,
            free_first: None,
            scratch,
            index_named: 0,
        }
    }

    /// A reader of this shard.
    #[must_use]
    pub fn reader(&self) -> MutableReader {
        let shared = Arc::clone(&self.shared);
        MutableReader { shared }
    }

    /// Rows in the shard.
    #[must_use]
    pub fn len(&self) -> u64 {
        match self.shared.kind {
            MutableKind::Dense { rows } => rows,
            MutableKind::Hashed => self.index.len(),
        }
    }

    /// Whether it has no row.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Bytes of a row.
    #[must_use]
    pub fn row_bytes(&self) -> usize {
        self.shared.row_bytes
    }

    /// Bytes of a row's optimizer state.
    #[must_use]
    pub fn state_bytes(&self) -> usize {
        self.state.as_ref().map_or(0, |state| state.bytes)
    }

    /// The bytes that the shard has taken from its pool: rows, state, index and string ids.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let state = self.state.as_ref().map_or(0, |state| state.slab.bytes());
        self.shared.rows.bytes() + state + self.index.bytes() + self.ids.bytes()
    }

    /// The pool that the shard takes its memory from.
    #[must_use]
    pub const fn pool(&self) -> &Arc<Pool> {
        &self.pool
    }

    /// The region of rows and index, once it has memory. The state's region is never exposed.
    #[must_use]
    pub fn region(&self) -> Option<&Arc<Region>> {
        self.shared.rows.region()
    }

    /// The header of the region of rows.
    #[must_use]
    pub fn header(&self) -> RegionHeader {
        self.shared.header.get()
    }

    /// Sets the state in the headers of both regions. Readers of a dead region get `Gone`.
    pub fn set_state(&mut self, state: RegionState) {
        self.shared.update_header(|header| header.state = state);
        if let Some(slab) = &self.state {
            slab.update_header(|header| header.state = state);
        }
    }

    /// Records in the header the epoch in which this replica became primary; 0 if it is not
    /// primary.
    pub fn set_primary_since(&mut self, epoch: Epoch) {
        self.shared
            .update_header(|header| header.primary_since = epoch);
    }

    /// The slot of the key's row.
    #[must_use]
    pub fn locate(&self, key: u64) -> Option<Slot> {
        match self.shared.kind {
            MutableKind::Dense { rows } => (key < rows).then_some(Slot(key)),
            MutableKind::Hashed => {
                let mut check = |slot| self.is_key(slot, key).then_some(Slot(slot));
                self.shared.index.find(self.index.table()?, key, &mut check)
            }
        }
    }

    /// Whether a slot that has memory holds the row of `key`.
    #[inline(always)]
    pub(super) fn is_key(&self, slot: u64, key: u64) -> bool {
        let header = self.shared.slot(slot);
        header.key() == key && header.flags() == LIVE
    }

    /// Prefetches a slot's row and state.
    #[inline]
    pub fn prefetch(&self, slot: Slot) {
        self.all_slots().prefetch(slot);
    }

    /// A slot's row.
    #[inline]
    #[must_use]
    pub fn row(&self, slot: Slot) -> &[u8] {
        self.all_slots().open(slot).get().0
    }

    /// Whether a slot's key and row match their stored checksum, or `None` if `slot` is past the
    /// last used slot. Optimizer state has no checksum.
    #[must_use]
    pub fn is_intact(&self, slot: u64) -> Option<bool> {
        (slot < self.high).then(|| {
            let header = self.shared.slot(slot);
            let row = self.row(Slot(slot));
            header.crc() == slot_crc(header.key(), header.seq(), header.flags(), row)
        })
    }

    /// A slot's optimizer state; empty when there is none.
    #[inline]
    #[must_use]
    pub fn state(&self, slot: Slot) -> &[u8] {
        self.all_slots().open(slot).get().1
    }

    /// Copies a slot's row and state out.
    ///
    /// # Panics
    /// If a buffer has the wrong size.
    pub fn read_into(&self, slot: Slot, row: &mut [u8], state: &mut [u8]) {
        row.copy_from_slice(self.row(slot));
        state.copy_from_slice(self.state(slot));
    }

    /// Overwrites a slot's row and state; readers see the row before or after.
    ///
    /// # Panics
    /// If the slot holds no row, or a buffer has the wrong size.
    #[inline]
    pub fn write(&mut self, slot: Slot, row: &[u8], state: &[u8]) {
        let header = self.all_slots().open(slot).header;
        assert!(header.flags() == LIVE, "a slot that holds no row");
        self.store(slot.0, header.key(), row, state);
    }

    /// Lets `change` modify a copy of the row, which is then stored, and the state in place.
    ///
    /// # Panics
    /// If the slot holds no row.
    #[inline]
    pub fn update(&mut self, slot: Slot, change: impl FnOnce(&mut [u8], &mut [u8])) {
        let mut row = std::mem::take(&mut self.scratch);
        row.copy_from_slice(self.row(slot));
        let header = self.shared.slot(slot.0);
        assert!(header.flags() == LIVE, "a slot that holds no row");
        let key = header.key();
        match &self.state {
            Some(state) => {
                let address = state.slab.address(slot.0);
                // SAFETY: the slot has memory (checked by `row`) in the state slab too, which is
                // private to this writer; `&mut self` makes this the only borrow.
                let state = unsafe { std::slice::from_raw_parts_mut(address, state.bytes) };
                change(&mut row, state);
            }
            None => change(&mut row, &mut []),
        }
        self.store_row(slot.0, key, LIVE, &row);
        self.scratch = row;
    }

    pub(super) fn store(&mut self, slot: u64, key: u64, row: &[u8], state: &[u8]) {
        // SAFETY: `self` is borrowed mutably, so the buffers are no part of its slabs.
        unsafe { self.all_slots().open(Slot(slot)).store(key, row, state) };
    }

    fn store_row(&mut self, slot: u64, key: u64, flags: u32, row: &[u8]) {
        // SAFETY: as in `store`.
        unsafe { self.all_slots().open(Slot(slot)).store_row(key, flags, row) };
    }

    /// Inserts or overwrites a key's row and state. The call is idempotent. `hint` is the slot in
    /// which the key was last located; a wrong or absent hint costs a lookup.
    ///
    /// # Errors
    /// As [`MutableWriter::insert`].
    ///
    /// # Panics
    /// As [`MutableWriter::insert`].
    #[inline]
    pub fn set(
        &mut self,
        key: u64,
        hint: Option<Slot>,
        row: &[u8],
        state: &[u8],
    ) -> Result<Slot, PoolError> {
        if let Some(slot) = hint
            && slot.0 < self.slots
            && self.is_key(slot.0, key)
        {
            self.store(slot.0, key, row, state);
            return Ok(slot);
        }
        self.insert(key, row, state)
    }

    /// Inserts a key's row and state into a new slot, or overwrites the existing row. Uses memory
    /// that [`MutableWriter::reserve`] took, or else allocates it.
    ///
    /// # Errors
    /// [`PoolError`] if the allocation fails; nothing has changed then. An insert that a `reserve`
    /// covers never fails.
    ///
    /// # Panics
    /// If the shard is dense and has no such row, or a buffer has the wrong size.
    pub fn insert(&mut self, key: u64, row: &[u8], state: &[u8]) -> Result<Slot, PoolError> {
        if let Some(slot) = self.locate(key) {
            self.write(slot, row, state);
            return Ok(slot);
        }
        assert!(
            self.shared.kind == MutableKind::Hashed,
            "a dense shard has all its rows"
        );
        self.reserve(1)?;
        let slot = match self.free_first {
            Some(slot) => {
                let next = self.shared.slot(slot).key();
                self.free_first = next.checked_sub(1);
                self.free -= 1;
                slot
            }
            None => {
                self.high += 1;
                self.high - 1
            }
        };
        // The row first, so that whoever finds the key finds the row.
        self.store(slot, key, row, state);
        let shared = &self.shared;
        self.index.insert(key, slot, &**shared);
        self.shared.len.store(self.index.len(), Ordering::Release);
        self.follow_index();
        Ok(Slot(slot))
    }

    /// Deletes a key's row. Its slot is marked free and zeroed before this returns. Returns false
    /// if the key has no row, and always for a dense shard.
    pub fn delete(&mut self, key: u64) -> bool {
        if self.shared.kind != MutableKind::Hashed {
            return false;
        }
        let Some(Slot(slot)) = self.locate(key) else {
            return false;
        };
        let shared = &self.shared;
        self.index.remove(key, slot, &**shared);
        let next = self.free_first.map_or(0, |slot| slot + 1);
        let mut zeros = std::mem::take(&mut self.scratch);
        zeros.fill(0);
        self.store_row(slot, next, FREE, &zeros);
        self.scratch = zeros;
        if let Some(state) = &self.state {
            // SAFETY: as in `update`.
            unsafe { std::ptr::write_bytes(state.slab.address(slot), 0, state.bytes) };
        }
        self.usages.set(slot, Usage(0));
        self.free_first = Some(slot);
        self.free += 1;
        self.shared.len.store(self.index.len(), Ordering::Release);
        true
    }

    /// All rows in the order of their slots.
    #[must_use]
    pub fn iter(&self) -> Rows<'_> {
        self.iter_from(0)
    }

    /// The rows from slot number `slot` on. With [`Rows::next_slot`], a long scan can release the
    /// writer and resume later.
    #[must_use]
    pub const fn iter_from(&self, slot: u64) -> Rows<'_> {
        Rows {
            writer: self,
            next: slot,
        }
    }
}

impl<'a> IntoIterator for &'a MutableWriter {
    type Item = (u64, &'a [u8], &'a [u8]);
    type IntoIter = Rows<'a>;

    fn into_iter(self) -> Rows<'a> {
        self.iter()
    }
}

/// Key, row and state of each row of a shard; see [`MutableWriter::iter`].
#[derive(Debug)]
pub struct Rows<'a> {
    writer: &'a MutableWriter,
    next: u64,
}

impl Rows<'_> {
    /// The slot number at which the iteration continues.
    #[must_use]
    pub const fn next_slot(&self) -> u64 {
        self.next
    }
}

impl<'a> Iterator for Rows<'a> {
    type Item = (u64, &'a [u8], &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        while self.next < self.writer.high {
            let slot = self.next;
            self.next += 1;
            if self.writer.shared.is_live(slot) {
                let key = self.writer.shared.slot(slot).key();
                let (row, state) = self.writer.all_slots().open(Slot(slot)).get();
                return Some((key, row, state));
            }
        }
        None
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (0, Some(self.writer.high.saturating_sub(self.next) as usize))
    }
}
