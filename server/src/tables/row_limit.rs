//! A table's limit of rows (`--max-rows`, `--max-bytes`): what it may still grow by on this node,
//! and the refusal of what goes over it.
//!
//! Whoever inserts is let in for as many keys as it brings, out of a credit; only where that is
//! used up are keys looked up, and rows counted while nobody inserts. So pushes far from the limit
//! pay for one addition, and the limit is exact. Always: rows + inserts under way + credit are at
//! most the node's share.
//!
//! A frame is let in as a whole, before any part of it changes a row (I-12). Its leave lasts until
//! its parts are settled, however long that takes: whoever must count waits without a thread.

use std::sync::atomic::{AtomicU64, Ordering};

use mneme_proto::refusal::Refusal;
use mneme_proto::table_limits::RowsMax;
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use zerocopy::little_endian::U64;

use crate::shard::rows::Rows;
use crate::tables::Table;

/// Keys of one shard that may be new.
pub type ShardKeys<'a> = (u32, &'a [U64]);

/// The keys of a frame by their shards. `parts` has each shard with the number of its keys, in the
/// order of `keys`.
pub fn keys_by_shard<'a>(
    parts: impl Iterator<Item = (u32, u32)> + Clone,
    keys: &'a [U64],
) -> impl Iterator<Item = ShardKeys<'a>> + Clone {
    let mut at = 0;
    parts.map(move |(shard, count)| {
        let from = at;
        at += count as usize;
        (shard, &keys[from..at])
    })
}

/// One table's allowance on this node.
#[derive(Debug)]
pub struct Allowance {
    /// Rows that may be here. Held shared while rows are inserted, alone while they are counted.
    share: RwLock<u64>,
    /// Inserts that are let in without counting.
    credit: AtomicU64,
}

impl Default for Allowance {
    fn default() -> Self {
        Self {
            share: RwLock::new(u64::MAX),
            credit: AtomicU64::new(0),
        }
    }
}

/// The leave to insert; until it is dropped nobody counts.
#[derive(Debug)]
pub enum Admission<'a> {
    /// There is no limit.
    Free,
    /// Beside others.
    Shared(RwLockReadGuard<'a, u64>),
    /// Alone, at the limit.
    Alone(RwLockWriteGuard<'a, u64>),
}

impl Allowance {
    /// Follows the table's limit. A push that was let in by the old one still ends.
    pub async fn set(&self, share: u64) {
        let mut held = self.share.write().await;
        if *held != share {
            *held = share;
            self.credit.store(0, Ordering::Relaxed);
        }
    }

    /// Lets a frame insert rows for those of its keys that have none.
    ///
    /// # Errors
    /// [`Refusal::TableLimit`]; the table stays as it is.
    pub async fn admit<'k, K>(&self, table: &Table, keys: K) -> Result<Admission<'_>, Refusal>
    where
        K: Iterator<Item = ShardKeys<'k>> + Clone,
    {
        let Some(max) = table
            .spec
            .rows_max()
            .filter(|_| table.rules.dense.is_none())
        else {
            return Ok(Admission::Free);
        };
        let all = keys.clone().map(|(_, keys)| keys.len() as u64).sum();
        let shared = self.share.read().await;
        // A key that is deleted after it was counted as there makes room for its own return.
        if self.spend(all) || self.spend(new_keys(table, keys.clone())) {
            return Ok(Admission::Shared(shared));
        }
        drop(shared);
        let alone = self.share.write().await;
        // Entries wait without a leave where their request was given up.
        let cores = table.shards().map(|(_, shard)| shard.core());
        let rows = cores.map(|c| c.rows().len() + c.rows_promised()).sum();
        self.credit
            .store(alone.saturating_sub(rows), Ordering::Relaxed);
        let new = new_keys(table, keys);
        if self.spend(new) {
            return Ok(Admission::Alone(alone));
        }
        Err(max.refusal(&table.spec.name, new, rows, *alone))
    }

    fn spend(&self, rows: u64) -> bool {
        let left = |credit: u64| credit.checked_sub(rows);
        self.credit
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, left)
            .is_ok()
    }
}

/// Checks that a sealed generation of `rows` rows on this node keeps to the table's limit.
///
/// # Errors
/// [`Refusal::TableLimit`].
pub fn check_load(table: &Table, rows: u64) -> Result<(), Refusal> {
    match table.spec.rows_max() {
        Some(max) if rows > share(table, max) => {
            Err(max.refusal(&table.spec.name, rows, 0, share(table, max)))
        }
        _ => Ok(()),
    }
}

/// Rows that may be on this node, by the shards that are here.
#[must_use]
pub fn share(table: &Table, max: RowsMax) -> u64 {
    let here = table.places.iter().filter(|place| place.mine).count();
    max.share(here as u32, table.places.len() as u32)
}

/// How many of the keys have no row, each counted once.
fn new_keys<'k>(table: &Table, keys: impl Iterator<Item = ShardKeys<'k>>) -> u64 {
    let mut slots = Vec::new();
    let new = |(shard, keys): ShardKeys<'k>| {
        let mut keys: Vec<u64> = keys.iter().map(|key| key.get()).collect();
        keys.retain(|key| table.rules.padding_key != Some(*key));
        keys.sort_unstable();
        keys.dedup();
        let place = table.places.get(shard as usize);
        // A shard that is not here refuses its part anyway.
        let Some(mutable) = place.and_then(|place| place.mutable.as_ref()) else {
            return 0;
        };
        mutable.core().rows().locate_each(&keys, &mut slots);
        slots.iter().filter(|slot| slot.is_none()).count() as u64
    };
    keys.map(new).sum()
}
