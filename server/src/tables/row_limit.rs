//! Enforces this node's share of a table's row limit (`--max-rows`, `--max-bytes`).
//!
//! A request that may insert rows spends one unit of a credit per key. Only when the credit runs
//! out are the keys looked up and the rows counted, with inserts blocked. A push far from the limit
//! thus costs one atomic update, and the limit is still exact. The sum of rows, inserts in flight
//! and credit never exceeds the node's share.
//!
//! A frame is admitted as a whole, before any of its parts changes a row (I-12). It holds its
//! permit until its parts are ordered; their new rows are counted from then on. Only primaries
//! enforce the limit, and a backup takes whatever its primary has admitted.

use std::sync::atomic::{AtomicU64, Ordering};

use mneme_proto::refusal::Refusal;
use mneme_proto::table_limits::RowsMax;
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use zerocopy::little_endian::U64;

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
    /// The maximum number of rows on this node. Inserts hold the lock shared; counting holds it
    /// exclusively.
    share: RwLock<u64>,
    /// How many more rows may be admitted without counting.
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

/// A permit to insert rows. Rows are not counted while it is held.
#[derive(Debug)]
pub enum Admission<'a> {
    /// There is no limit.
    Free,
    /// Admitted together with other requests.
    Shared(RwLockReadGuard<'a, u64>),
    /// Admitted exclusively, because the table is near its limit.
    Alone(RwLockWriteGuard<'a, u64>),
}

impl Allowance {
    /// Sets this node's share of the limit. Pushes admitted under the old share finish first.
    pub async fn set(&self, share: u64) {
        let mut held = self.share.write().await;
        if *held != share {
            *held = share;
            self.credit.store(0, Ordering::Relaxed);
        }
    }

    /// Makes the next insert count the rows, because the node may have become the primary of more.
    pub fn recount(&self) {
        self.credit.store(0, Ordering::Relaxed);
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
        // If a key that was counted as present is deleted, the deletion frees the quota for
        // inserting it again.
        if self.spend(all) || self.spend(new_keys(table, keys.clone())) {
            return Ok(Admission::Shared(shared));
        }
        drop(shared);
        let alone = self.share.write().await;
        // Count uncommitted rows too: their requests have dropped their permits.
        let cores = table.primaries().map(|(_, shard)| shard.core());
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
    let Some(max) = table.spec.rows_max() else {
        return Ok(());
    };
    let here = table.places.iter().filter(|place| place.mine).count();
    match max.share(here as u32, table.places.len() as u32) {
        share if rows > share => Err(max.refusal(&table.spec.name, rows, 0, share)),
        _ => Ok(()),
    }
}

/// This node's share of the row limit, in proportion to the shards whose primary it is.
#[must_use]
pub fn share(table: &Table, max: RowsMax) -> u64 {
    let here = table.places.iter().filter(|p| p.is_primary()).count();
    max.share(here as u32, table.places.len() as u32)
}

/// How many of the keys neither have a row nor are about to get one, each counted once.
fn new_keys<'k>(table: &Table, keys: impl Iterator<Item = ShardKeys<'k>>) -> u64 {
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
        mutable.core().unlogged().count_new(&keys)
    };
    keys.map(new).sum()
}
