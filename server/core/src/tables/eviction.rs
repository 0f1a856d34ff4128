//! Evicts rows from the primaries that a node has of a table. Each node keeps to its part of the
//! table's limit, and ranks its rows across all its shards.

use std::sync::Arc;

use mneme_proto::refusal::Refusal;
use mneme_proto::retention::{Eviction, rows_to_evict};
use rustc_hash::FxHashSet;

use super::{MutableShard, Table};
use crate::clock::now_ms;
use crate::limits::EVICTED_ROWS_PER_TURN;
use crate::replica::evict;
use crate::shard::work::Work;

/// The table's eviction policy; `None` if it has none or is being restored.
pub(super) fn policy(table: &Table) -> Option<Eviction> {
    let rules = &table.rules;
    rules.retention.evict.filter(|_| !rules.is_restoring)
}

/// The part of an evicting table's row limit that falls to `shards` shards. The parts of all nodes
/// add up to the table's limit.
pub(super) fn limit(table: &Table, shards: usize) -> Option<u64> {
    let all = u128::from(policy(table).and(table.spec.rows_max())?.rows);
    Some(((all * shards as u128 / table.places.len().max(1) as u128) as u64).max(1))
}

fn serving(table: &Table) -> Vec<&Arc<MutableShard>> {
    let shards = table.primaries().map(|(_, shard)| shard);
    shards.filter(|shard| shard.is_serving()).collect()
}

/// Evicts some rows if the table is near its limit. Returns whether more are to be evicted.
pub(crate) fn evict_ahead(table: &Table, work: &mut Work) -> bool {
    // A shard that takes no entries keeps its rows, and other shards evict no extra rows for it.
    let mut shards = serving(table);
    shards.retain(|shard| shard.core().may_remove(work));
    let Some((policy, limit)) = policy(table).zip(limit(table, shards.len())) else {
        return false;
    };
    let excess = rows_to_evict(shards.iter().map(|s| s.core().pending_rows()).sum(), limit);
    let lock = |at: usize| {
        // Lets a waiting push take the shard's lock between two batches of evictions.
        std::thread::yield_now();
        shards[at].core()
    };
    let wanted = (policy, excess, EVICTED_ROWS_PER_TURN);
    let evicted = evict((shards.len(), lock), wanted, &|_| false, now_ms(), work);
    if evicted > 0 {
        shards.iter().for_each(|shard| shard.wake_senders());
    }
    evicted == EVICTED_ROWS_PER_TURN
}

/// Evicts `rows` rows to make room for a request, sparing that request's `keys`.
///
/// # Errors
/// [`Refusal::Unavailable`] if too many of the other rows have uncommitted pushes, or are in shards
/// that take no entries at present.
pub(super) fn make_room(
    table: &Table,
    policy: Eviction,
    rows: u64,
    keys: &FxHashSet<u64>,
) -> Result<(), Refusal> {
    let shards = serving(table);
    let work = &mut Work::default();
    let lock = |at: usize| shards[at].core();
    let is_own = |key| keys.contains(&key);
    let wanted = (policy, rows, rows);
    let evicted = evict((shards.len(), lock), wanted, &is_own, now_ms(), work);
    shards.iter().for_each(|shard| shard.wake_senders());
    if evicted == rows {
        return Ok(());
    }
    let name = &table.spec.full_name();
    let why = format!("table '{name}' is full, and the rows that it could evict are being changed");
    Err(Refusal::unavailable(why))
}
