//! Counts the rows that a frame would insert, and the room that a table takes on this node. Row
//! limits and byte quotas are enforced on these counts. *Room* is space in units of rows, including
//! the slots of deleted rows and string ids.

use std::collections::BTreeMap;

use mneme_memory::StringIds;
use mneme_proto::frame::PushMode;
use mneme_proto::string_ids::IdList;
use rustc_hash::FxHashMap;

use crate::shard::rows::Capacity;
use crate::tables::Table;
use crate::tables::row_limit::ShardKeys;

/// The rows of a frame that neither exist nor are about to, by shard.
#[derive(Debug, Default)]
pub(super) struct NewRows(BTreeMap<u32, Capacity>);

impl NewRows {
    /// Counts the distinct `keys` that would get a new row. `ids` has their string ids, if any.
    pub(super) fn of<'k>(
        table: &Table,
        mode: PushMode,
        keys: impl Iterator<Item = ShardKeys<'k>>,
        mut ids: IdList<'_>,
    ) -> Self {
        let mut all = BTreeMap::<u32, Capacity>::new();
        for (shard, keys) in keys {
            let mut keys: Vec<u64> = keys.iter().map(|key| key.get()).collect();
            let costs = ids.split_off_first(keys.len()).map(StringIds::cost);
            let costs: FxHashMap<u64, u64> = keys.iter().copied().zip(costs).collect();
            keys.retain(|key| table.rules.padding_key != Some(*key));
            keys.sort_unstable();
            keys.dedup();
            // A shard that is not here refuses its part anyway.
            if let Some(mutable) = table.mutable_copy(shard) {
                mutable.core().unlogged().keep_new(&mut keys, mode);
                let new = all.entry(shard).or_default();
                new.rows += keys.len() as u64;
                new.id_bytes += keys.iter().filter_map(|key| costs.get(key)).sum::<u64>();
            }
        }
        Self(all)
    }

    /// The number of new rows.
    pub(super) fn rows(&self) -> u64 {
        self.0.values().map(|new| new.rows).sum()
    }

    /// The room that the new rows take if they reuse no slots of deleted rows.
    pub(super) fn room(&self, table: &Table) -> u64 {
        in_rows(table, self.0.values().copied())
    }

    /// The room that the node's primaries take with these rows, as a quota counts it.
    pub(super) fn room_of_table(&self, table: &Table) -> u64 {
        let new = |shard: u32| self.0.get(&shard).copied().unwrap_or_default();
        let rooms = (table.primaries()).map(|(at, shard)| shard.core().capacity_with(new(at.0)));
        in_rows(table, rooms)
    }
}

/// The room that the node's primaries take, as a quota counts it.
pub(super) fn room_taken(table: &Table) -> u64 {
    NewRows::default().room_of_table(table)
}

/// Counts the rows in this node's primary shards of the table. Uncommitted inserts are included,
/// because their requests no longer hold the permits that accounted for them.
pub(super) fn count_rows(table: &Table) -> u64 {
    let shards = table.primaries();
    shards.map(|(_, shard)| shard.core().pending_rows()).sum()
}

/// Sums `rooms` into a row count, converting the bytes of string ids into rows of equal size.
pub(super) fn in_rows(table: &Table, rooms: impl IntoIterator<Item = Capacity>) -> u64 {
    let sum = |(rows, ids), room: Capacity| (rows + room.rows, ids + room.id_bytes);
    let (rows, id_bytes) = rooms.into_iter().fold((0, 0), sum);
    rows + table.spec.quota_rows_for_ids(id_bytes, false)
}
