//! The writer's loops over many rows. Each looks up the slabs' addresses and sizes once.
//!
//! A *record* is a row and then its optimizer state, each padded to a multiple of four bytes.

use std::ptr::slice_from_raw_parts_mut;

use super::{MutableKind, MutableWriter, Slot};
use crate::layout::slot::{LIVE, SLOT_HEADER_BYTES, SlotHeader, slot_crc};
use crate::layout::words;
use crate::limits::LOCATED_KEYS;
use crate::slab::Addresses;

/// The slots of a shard that have memory, for as long as its writer is borrowed.
#[derive(Clone, Copy)]
pub(super) struct Slots<'a> {
    rows: Addresses<'a>,
    /// Equal to `rows` if `state_bytes` is 0.
    state: Addresses<'a>,
    count: u64,
    row_bytes: usize,
    state_bytes: usize,
}

impl<'a> Slots<'a> {
    /// The offset of the state in a record, and the size of a record.
    const fn record(self) -> (usize, usize) {
        let state_at = self.row_bytes.next_multiple_of(4);
        (state_at, state_at + self.state_bytes.next_multiple_of(4))
    }

    #[inline(always)]
    pub(super) fn prefetch(self, slot: Slot) {
        prefetch(self.rows.of(slot.0), SLOT_HEADER_BYTES + self.row_bytes);
        prefetch(self.state.of(slot.0), self.state_bytes);
    }

    /// Panics for a slot without memory, so that a slot of another shard cannot cause an invalid
    /// memory access.
    #[inline(always)]
    pub(super) fn open(self, slot: Slot) -> OpenSlot<'a> {
        assert!(slot.0 < self.count, "a slot of another shard");
        let address = self.rows.of(slot.0);
        let state = self.state.of(slot.0);
        OpenSlot {
            // SAFETY: the slot has memory while the writer lives. The header is aligned (strides
            // are multiples of 8) and only ever touched as atomics.
            header: unsafe { &*address.cast() },
            row: slice_from_raw_parts_mut(address.wrapping_add(SLOT_HEADER_BYTES), self.row_bytes),
            state: slice_from_raw_parts_mut(state, self.state_bytes),
        }
    }

    /// Opens the slot if it has the row of `key`.
    #[inline(always)]
    pub(super) fn open_for(self, slot: Slot, key: u64) -> Option<OpenSlot<'a>> {
        let open = (slot.0 < self.count).then(|| self.open(slot))?;
        (open.header.key() == key && open.header.flags() == LIVE).then_some(open)
    }
}

/// The memory of one slot, for as long as its writer is borrowed.
#[derive(Clone, Copy)]
pub(super) struct OpenSlot<'a> {
    pub(super) header: &'a SlotHeader,
    row: *mut [u8],
    state: *mut [u8],
}

impl<'a> OpenSlot<'a> {
    /// The row and its state.
    #[inline(always)]
    pub(super) fn get(self) -> (&'a [u8], &'a [u8]) {
        // SAFETY: both have memory. Only the writer writes them, and not while it is borrowed.
        unsafe { (&*self.row, &*self.state) }
    }

    /// Stores a key's row and state.
    ///
    /// # Safety
    /// The caller has borrowed the writer mutably, and keeps no slice from [`OpenSlot::get`].
    #[inline(always)]
    pub(super) unsafe fn store(self, key: u64, row: &[u8], state: &[u8]) {
        // SAFETY: the caller's contract. Nobody else accesses the private state slab.
        unsafe {
            (*self.state).copy_from_slice(state);
            self.store_row(key, LIVE, row);
        }
    }

    /// Rewrites the header and the row; readers see the row before or after (I-5).
    ///
    /// # Safety
    /// As [`OpenSlot::store`].
    #[inline(always)]
    pub(super) unsafe fn store_row(self, key: u64, flags: u32, row: &[u8]) {
        assert!(row.len() == self.row.len(), "bytes of a row");
        self.header.write(
            key,
            flags,
            |seq| slot_crc(key, seq, flags, row),
            // SAFETY: the slot's row has memory for its padded bytes, aligned to 8; the caller is
            // its one writer.
            || unsafe { words::copy_in(self.row.cast(), row) },
        );
    }
}

/// [`words::prefetch`], but without a loop or a branch on the alignment if four lines suffice.
#[inline(always)]
fn prefetch(address: *const u8, bytes: usize) {
    if bytes > 3 * 64 {
        return prefetch_wide(address, bytes);
    }
    let step = bytes / 3;
    for offset in [0, step, 2 * step, bytes.saturating_sub(1)] {
        words::prefetch_line(address.wrapping_add(offset));
    }
}

#[inline(never)]
fn prefetch_wide(address: *const u8, bytes: usize) {
    words::prefetch(address, bytes);
}

impl MutableWriter {
    #[inline(always)]
    pub(super) fn all_slots(&self) -> Slots<'_> {
        let rows = &self.shared.rows;
        let state = self.state.as_ref().map_or(rows, |state| &state.slab);
        Slots {
            rows: rows.addresses(self.slots),
            state: state.addresses(self.slots),
            count: self.slots,
            row_bytes: self.shared.row_bytes,
            state_bytes: self.state_bytes(),
        }
    }

    /// [`MutableWriter::locate`] for a batch, with prefetching of buckets and slot headers. `slots`
    /// is cleared and receives one result per key, in order.
    pub fn locate_batch(&self, keys: &[u64], slots: &mut Vec<Option<Slot>>) {
        slots.clear();
        if let MutableKind::Dense { rows } = self.shared.kind {
            return slots.extend(keys.iter().map(|key| (*key < rows).then_some(Slot(*key))));
        }
        slots.resize(keys.len(), None);
        let Some(table) = self.index.table() else {
            return;
        };
        let rows = self.shared.rows.addresses(self.slots);
        for (keys, slots) in (keys.chunks(LOCATED_KEYS)).zip(slots.chunks_mut(LOCATED_KEYS)) {
            for key in keys {
                table.prefetch(&table.candidates(*key));
            }
            for (key, slot) in keys.iter().zip(&mut *slots) {
                let guess = table.guess(&table.candidates(*key));
                *slot = (guess.inspect(|slot| words::prefetch_line(rows.of(*slot)))).map(Slot);
            }
            for (key, slot) in keys.iter().zip(slots) {
                if !slot.is_some_and(|slot| self.is_key(slot.0, *key)) {
                    *slot = self.locate(*key);
                }
            }
        }
    }

    /// Fills each record from its slot, unless that is `None`, and returns whether none is. It
    /// prefetches `ahead` slots further, also beyond the last record.
    ///
    /// # Panics
    /// If a slot is not this shard's.
    pub fn read_records(&self, slots: &[Option<Slot>], ahead: usize, records: &mut [u8]) -> bool {
        let all = self.all_slots();
        let (state_at, record_bytes) = all.record();
        let mut is_complete = true;
        let mut ahead = slots.get(ahead..).unwrap_or_default().iter();
        for (record, slot) in records.chunks_exact_mut(record_bytes).zip(slots) {
            if let Some(Some(ahead)) = ahead.next() {
                all.prefetch(*ahead);
            }
            let Some(slot) = *slot else {
                is_complete = false;
                continue;
            };
            let (row, state) = all.open(slot).get();
            record[..row.len()].copy_from_slice(row);
            record[state_at..][..state.len()].copy_from_slice(state);
        }
        is_complete
    }

    /// Stores each record in its slot, up to the first slot that does not have its key's row.
    /// Returns how many it has stored. Each row changes atomically for readers (I-5). It prefetches
    /// `ahead` slots further.
    ///
    /// # Panics
    /// Unless there is one record for each key.
    pub fn overwrite(
        &mut self,
        keys: &[u64],
        slots: &[Option<Slot>],
        ahead: usize,
        records: &[u8],
    ) -> usize {
        let all = self.all_slots();
        let (state_at, record_bytes) = all.record();
        assert!(records.len() == keys.len() * record_bytes, "bytes of rows");
        let count = keys.len().min(slots.len());
        for at in 0..count {
            if let Some(Some(ahead)) = slots[..count].get(at + ahead) {
                all.prefetch(*ahead);
            }
            let key = keys[at];
            let Some(slot) = slots[at].and_then(|slot| all.open_for(slot, key)) else {
                return at;
            };
            let record = &records[at * record_bytes..][..record_bytes];
            let row = &record[..all.row_bytes];
            let state = &record[state_at..][..all.state_bytes];
            // SAFETY: `self` is borrowed mutably, so `records` is no part of its slabs.
            unsafe { slot.store(key, row, state) };
        }
        count
    }
}
