//! The walk over the rows of a mutable shard, which scans, seals, digests and snapshots share.
//!
//! The cursor is a slot number and starts at 0. The caller may release the shard's lock and resume
//! at the cursor, unless the shard has moved to a new region, where rows have other slots.

use mneme_memory::{MutableWriter, Slot};
use mneme_proto::retention::Usage;

/// A row that a walk visits.
pub(crate) struct StoredRow<'a> {
    store: &'a MutableWriter,
    pub(crate) slot: u64,
    /// The key in a hashed shard, or the local row number in a dense one.
    pub(crate) local_key: u64,
    pub(crate) values: &'a [u8],
    pub(crate) state: &'a [u8],
}

impl StoredRow<'_> {
    pub(crate) fn string_id(&self) -> Option<&str> {
        self.store.ids.get(self.local_key)
    }

    pub(crate) fn usage(&self) -> Usage {
        self.store.usage(Slot::hint(self.slot))
    }
}

/// The rows from `cursor` on, in the order of their slots.
pub(super) fn rows_from(store: &MutableWriter, cursor: u64) -> impl Iterator<Item = StoredRow<'_>> {
    let mut rows = store.iter_from(cursor);
    std::iter::from_fn(move || {
        let (local_key, values, state) = rows.next()?;
        Some(StoredRow {
            store,
            slot: rows.next_slot() - 1,
            local_key,
            values,
            state,
        })
    })
}

/// Visits up to `rows_max` rows from `cursor` on. Returns the next cursor, or `None` at the end.
pub(crate) fn visit_batch(
    store: &MutableWriter,
    cursor: u64,
    rows_max: usize,
    visit: impl FnMut(StoredRow<'_>),
) -> Option<u64> {
    let mut rows = rows_from(store, cursor);
    rows.by_ref().take(rows_max).for_each(visit);
    rows.next().map(|row| row.slot)
}
