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
//!
//! The byte quota of the table's tenant works the same way, with a share that the catalogue raises
//! on request. The claim is made while inserts are blocked, so its count is exact. It counts room
//! instead of rows: that includes deleted rows and string ids.
//!
//! A table with eviction removes rows in the background. A frame that still finds the table full
//! evicts as many rows as it inserts.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use mneme_memory::StringIds;
use mneme_proto::frame::PushMode;
use mneme_proto::ids::TableGeneration;
use mneme_proto::refusal::Refusal;
use mneme_proto::retention::rows_to_evict;
use mneme_proto::string_ids::IdList;
use mneme_proto::table_limits::RowsMax;
use mneme_proto::tenant::{Claim, RowCount};
use rustc_hash::FxHashSet;
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use zerocopy::little_endian::U64;

use crate::clock::now_ms;
use crate::contention::lock;
use crate::limits::CLAIM_DEADLINE;
use crate::shard::rows::Capacity;
use crate::tables::new_rows::{NewRows, count_rows, in_rows, room_taken};
use crate::tables::quota::ByteQuota;
use crate::tables::{Table, eviction};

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
    /// This node's share according to the newest map. Credit is given only within it. Inserts hold
    /// the lock shared; counting holds it exclusively.
    share: RwLock<u64>,
    /// How many more rows may be admitted without counting.
    credit: AtomicU64,
    /// The byte quota of the table's tenant; `None` for a table without a node.
    quota: Option<Arc<ByteQuota>>,
    /// The quota's limit when the credit was computed. A change of the limit voids the credit.
    credit_limit: AtomicU64,
    granted: Mutex<Granted>,
    /// Whether the last count found the table near its limit, so that eviction is due.
    is_tight: AtomicBool,
    /// The room at the last tick if it exceeded the rows, or else 0.
    reviewed_room: AtomicU64,
}

/// What the catalogue has granted of the tenant's byte quota.
#[derive(Debug, Default)]
struct Granted {
    /// The most room on this node, in rows.
    rows: u64,
    /// The quota's limit at the latest count, and that count's sequence.
    limit: u64,
    sequence: u64,
    /// Until this time claims fail at once, so that pushes do not queue up behind a silent
    /// catalogue.
    silent_until_ms: u64,
}

impl Default for Allowance {
    fn default() -> Self {
        Self {
            share: RwLock::new(u64::MAX),
            credit: AtomicU64::new(0),
            quota: None,
            credit_limit: AtomicU64::new(u64::MAX),
            granted: Mutex::default(),
            is_tight: AtomicBool::new(false),
            reviewed_room: AtomicU64::new(0),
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
    /// The allowance of a table whose tenant has this quota.
    pub fn within(quota: Arc<ByteQuota>) -> Self {
        Self {
            quota: Some(quota),
            ..Self::default()
        }
    }

    /// Sets this node's share of the limit. Pushes admitted under the old share finish first.
    pub async fn set(&self, share: u64) {
        let mut held = self.share.write().await;
        if *held != share {
            *held = share;
            self.credit.store(0, Ordering::Relaxed);
        }
    }

    /// Makes the next insert count the rows, because the node may have become the primary of more
    /// shards, or the table may have been emptied.
    pub fn recount(&self) {
        lock(&self.granted).rows = 0;
        self.credit.store(0, Ordering::Relaxed);
    }

    /// Returns whether eviction has become due since the last call.
    #[inline]
    pub(crate) fn take_eviction_due(&self) -> bool {
        self.is_tight.load(Ordering::Relaxed) && self.is_tight.swap(false, Ordering::Relaxed)
    }

    /// Lets a frame of `mode` insert rows for those of its keys that have none.
    ///
    /// # Errors
    /// [`Refusal::TableLimit`] or [`Refusal::OverQuota`]; [`Refusal::Unavailable`] if the catalogue
    /// does not answer a claim, or if rows can be evicted only after their pushes are committed.
    pub async fn admit<'k, K>(
        &self,
        table: &Table,
        mode: PushMode,
        keys: K,
    ) -> Result<Admission<'_>, Refusal>
    where
        K: Iterator<Item = ShardKeys<'k>> + Clone,
    {
        self.admit_with_ids(table, mode, keys, IdList(&[])).await
    }

    /// As [`Allowance::admit`], for a frame whose keys may have string ids.
    pub(crate) async fn admit_with_ids<'k>(
        &self,
        table: &Table,
        mode: PushMode,
        keys: impl Iterator<Item = ShardKeys<'k>> + Clone,
        ids: IdList<'_>,
    ) -> Result<Admission<'_>, Refusal> {
        let max = table.spec.rows_max();
        let quota = self.limited_quota();
        if table.rules.dense.is_some() || max.is_none() && quota.is_none() {
            return Ok(Admission::Free);
        }
        let all: u64 = keys.clone().map(|(_, keys)| keys.len() as u64).sum();
        // A table's own limit counts rows only.
        let (limit, ids) = quota.map_or((u64::MAX, IdList(&[])), |(_, limit)| (limit, ids));
        let id_bytes = ids.map(StringIds::cost).sum();
        let most = all + table.spec.quota_rows_for_ids(id_bytes, false);
        let look_up = || NewRows::of(table, mode, keys.clone(), ids);
        let shared = self.share.read().await;
        // Spending credit on new keys only is safe under the shared lock: if an existing key is
        // deleted meanwhile, that frees the quota to insert it again. With admission, though, other
        // pushes can change which keys are new. With eviction, a recount is cheaper and finds room.
        let is_plain = !table.rules.filters(mode) && table.rules.retention.evict.is_none();
        if self.credit_limit.load(Ordering::Relaxed) == limit
            && (self.spend(most) || is_plain && self.spend(look_up().room(table)))
        {
            return Ok(Admission::Shared(shared));
        }
        drop(shared);
        let alone = self.share.write().await;
        let mut rows = count_rows(table);
        // The newest map may have other primaries than the table whose rows were counted.
        let share = max.map_or(u64::MAX, |max| share(table, max));
        let evicts_at = eviction::limit(table, table.primaries().count());
        let is_tight = evicts_at.is_some_and(|limit| rows_to_evict(rows + all, limit) > 0);
        self.is_tight.store(is_tight, Ordering::Relaxed);
        let all_fit = !is_plain && quota.is_none() && all <= share.saturating_sub(rows);
        let found = (!all_fit).then(look_up);
        let new = found.as_ref().map_or(all, NewRows::rows);
        self.credit.store(0, Ordering::Relaxed);
        self.credit_limit.store(limit, Ordering::Relaxed);
        let exceeded = max.filter(|_| new > share.saturating_sub(rows));
        let spare = match quota.zip(found) {
            // The claim comes before the eviction, since a refused frame must remove no row.
            Some(((quota, limit), found)) if exceeded.is_none() || evicts_at.is_some() => {
                self.claim_room(quota, limit, table, &found).await?
            }
            _ => u64::MAX,
        };
        if let Some(max) = exceeded {
            let own = keys.flat_map(|(_, keys)| keys).map(|key| key.get());
            let evicted = evict_for(table, share, rows, new, own)?;
            rows -= evicted.ok_or_else(|| max.refusal(&table.spec.name, new, rows, share))?;
        }
        let credit = spare.min(share.min(*alone).saturating_sub(rows + new));
        // Credit only half, so that a recount triggers eviction before the table is full.
        let credit = if evicts_at.is_some() {
            credit / 2
        } else {
            credit
        };
        self.credit.store(credit, Ordering::Relaxed);
        Ok(if all_fit {
            Admission::Shared(alone.downgrade())
        } else {
            Admission::Alone(alone)
        })
    }

    /// The tenant's quota with its limit, if it has one.
    pub(crate) fn limited_quota(&self) -> Option<(&ByteQuota, u64)> {
        let quota = self.quota.as_deref()?;
        Some((quota, quota.limit()?))
    }

    /// Requests quota for the `new` rows from the catalogue, unless an earlier grant covers them.
    /// Returns how many more rows the grant allows. The caller holds `share` exclusively.
    async fn claim_room(
        &self,
        quota: &ByteQuota,
        limit: u64,
        table: &Table,
        new: &NewRows,
    ) -> Result<u64, Refusal> {
        // Skip the backups: one may hold its lock for long, and this thread also answers probes.
        (table.primaries()).for_each(|(_, shard)| shard.core().has_quota = true);
        let after = new.room_of_table(table);
        let rows = room_taken(table);
        let more = after.saturating_sub(rows);
        let granted = lock(&self.granted).under(limit).rows;
        if more == 0 || after <= granted {
            return Ok(granted.saturating_sub(after));
        }
        if now_ms() < lock(&self.granted).silent_until_ms {
            let why = "the catalogue does not answer a request for more byte quota: try again";
            return Err(Refusal::unavailable(why));
        }
        // Without a primary here, every part is refused anyway.
        let Some(count) = self.numbered((quota, limit), table, rows) else {
            return Ok(0);
        };
        // At the catalogue, this count supersedes all earlier grants.
        lock(&self.granted).rows = 0;
        let claimed = quota.claim(Claim::Rows { count, more }).await;
        if claimed.as_ref().is_err_and(Refusal::is_transient) {
            lock(&self.granted).silent_until_ms = now_ms() + CLAIM_DEADLINE.as_millis() as u64;
        }
        let spare = claimed?;
        lock(&self.granted).rows = after.saturating_add(spare);
        Ok(spare)
    }

    /// Builds a report of `rows` for the catalogue, numbered so that it supersedes earlier reports.
    fn numbered(&self, quota: (&ByteQuota, u64), table: &Table, rows: u64) -> Option<RowCount> {
        let (shard, first) = table.primaries().next()?;
        let sequence = quota.0.next_sequence();
        lock(&self.granted).under(quota.1).sequence = sequence;
        Some(RowCount {
            table: table.id,
            shard,
            began: first.began,
            rows,
            sequence,
        })
    }

    /// Periodically recounts the table's room and caches it in `reviewed_room`, so that heartbeats
    /// need not lock the shards of a tenant without a quota.
    pub fn review(&self, table: &Table) {
        let has_quota = self.limited_quota().is_some();
        (table.shards()).for_each(|(_, shard)| shard.core().has_quota = has_quota);
        let room = Some(room_taken(table)).filter(|room| *room > count_rows(table));
        (self.reviewed_room).store(room.unwrap_or(0), Ordering::Relaxed);
    }

    /// The table's room, to report in a heartbeat. `None` unless the table has a quota or takes
    /// more room than its rows. Also `None` during a claim, which reports the room itself.
    pub(crate) fn quota_count(&self, table: &Table) -> Option<RowCount> {
        let grows = table.is_mutable() && table.rules.dense.is_none();
        let quota = self.quota.as_deref().filter(|_| grows)?;
        let _no_claim = self.share.try_read().ok()?;
        match (quota.limit(), self.reviewed_room.load(Ordering::Relaxed)) {
            (Some(limit), _) => self.numbered((quota, limit), table, room_taken(table)),
            (None, 0) => None,
            (None, room) => self.numbered((quota, u64::MAX), table, room),
        }
    }

    /// Reports to the catalogue the `room` that this node's primaries would need if the sealed
    /// table were rolled back to its mutable rows. Does nothing unless the tenant has a byte quota.
    ///
    /// # Errors
    /// [`Refusal::Unavailable`] if the catalogue does not answer.
    pub async fn report_replaced(&self, table: &Table, room: Capacity) -> Result<(), Refusal> {
        let first = table.own_shards().find(|(_, local)| local.is_primary());
        let (Some((quota, _)), Some((shard, local))) = (self.limited_quota(), first) else {
            return Ok(());
        };
        let count = RowCount {
            table: table.id,
            shard,
            began: local.began,
            rows: in_rows(table, [room]),
            sequence: quota.next_sequence(),
        };
        match quota.claim(Claim::Rows { count, more: 0 }).await {
            // The rollback may free a version's quota, so leave any refusal to the rollback.
            Ok(_) | Err(Refusal::OverQuota { .. }) => Ok(()),
            Err(refusal) => Err(refusal),
        }
    }

    /// Records the `spare_rows` granted in reply to a heartbeat, unless its `count` is outdated.
    pub(crate) fn allow_spare(&self, count: &RowCount, spare_rows: u64) {
        let mut granted = lock(&self.granted);
        if granted.sequence == count.sequence {
            granted.rows = count.rows.saturating_add(spare_rows);
            self.credit.store(0, Ordering::Relaxed);
        }
    }

    /// Claims the room for this node's part of a sealed version, if the tenant has a byte quota.
    ///
    /// # Errors
    /// [`Refusal::OverQuota`]; [`Refusal::Unavailable`] if the catalogue does not answer.
    pub async fn claim_version(
        &self,
        table: &Table,
        generation: TableGeneration,
        room: Capacity,
    ) -> Result<(), Refusal> {
        let Some((quota, _)) = self.limited_quota() else {
            return Ok(());
        };
        let claim = Claim::Version {
            table: table.id,
            generation,
            rows: (room.rows).saturating_add(table.spec.quota_rows_for_ids(room.id_bytes, true)),
        };
        quota.claim(claim).await.map(drop)
    }

    fn spend(&self, rows: u64) -> bool {
        let left = |credit: u64| credit.checked_sub(rows);
        self.credit
            .try_update(Ordering::Relaxed, Ordering::Relaxed, left)
            .is_ok()
    }
}

impl Granted {
    /// Discards the grant if the quota's limit has changed since it was made.
    fn under(&mut self, limit: u64) -> &mut Self {
        if self.limit != limit {
            *self = Self {
                limit,
                ..Self::default()
            };
        }
        self
    }
}

/// Evicts enough of the node's `rows` rows to insert `new` more, sparing the frame's `own` keys.
/// Returns the number evicted, or `None` if the table has no eviction or the frame has more keys
/// than the node's share of the limit.
fn evict_for(
    table: &Table,
    share: u64,
    rows: u64,
    new: u64,
    own: impl Iterator<Item = u64>,
) -> Result<Option<u64>, Refusal> {
    let Some(policy) = eviction::policy(table) else {
        return Ok(None);
    };
    let own: FxHashSet<u64> = own.collect();
    if own.len() as u64 > share {
        return Ok(None);
    }
    let excess = (rows + new).saturating_sub(share).min(new);
    eviction::make_room(table, policy, excess, &own).map(|()| Some(excess))
}

/// Checks that a sealed generation of `rows` rows on this node keeps to the table's limit.
///
/// # Errors
/// [`Refusal::TableLimit`].
pub fn check_load(table: &Table, rows: u64) -> Result<(), Refusal> {
    let Some(max) = table.spec.rows_max() else {
        return Ok(());
    };
    let here = table.own_shards().count();
    match max.share(here as u32, table.places.len() as u32) {
        share if rows > share => Err(max.refusal(&table.spec.name, rows, 0, share)),
        _ => Ok(()),
    }
}

/// This node's share of the row limit, in proportion to the shards whose primary it is. A shard
/// that is being created is left out, because its rows cannot be counted yet.
#[must_use]
pub fn share(table: &Table, max: RowsMax) -> u64 {
    let primaries = table.places.iter().filter(|p| p.is_primary());
    let here = primaries.filter(|p| !p.is_being_made()).count();
    max.share(here as u32, table.places.len() as u32)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::tables::ShardRole;
    use crate::testing::{ended, spec, table};

    /// In a hand-over the share shrinks before the table with fewer primaries is served.
    #[test]
    fn the_rows_of_a_table_count_against_the_share_of_that_table() {
        let mut spec = spec("t");
        spec.limits.set("max-rows", "10").unwrap();
        let table = table(1, spec);
        let admit = |count: u64| {
            let keys = Vec::from_iter((0..count).map(U64::new));
            let keys = std::iter::once((0, &keys[..]));
            ended(table.allowance.admit(&table, PushMode::Assign, keys)).is_ok()
        };
        for stored in [5, 20] {
            ended(table.allowance.set(stored));
            assert_eq!([admit(8), admit(11)], [true, false], "{stored}");
        }
    }

    #[test]
    fn a_shard_that_is_being_made_has_no_share_and_is_awaited() {
        let mut spec = spec("t");
        spec.shards = 2;
        spec.limits.set("max-rows", "1000").unwrap();
        let mut table = table(1, spec);
        table.is_replicated = true;
        let max = table.spec.rows_max().unwrap();
        (table.places[1].mutable, table.places[1].is_ahead_of_map) = (None, true);
        assert_eq!(
            (share(&table, max), table.awaited_copies()),
            (max.share(1, 2), 1)
        );
    }

    /// The serving thread that admits a push also answers the probes of the backup's primary.
    #[test]
    fn a_push_under_a_quota_does_not_wait_for_a_backup_that_applies_entries() {
        let mut spec = spec("t");
        spec.shards = 2;
        let mut table = table(1, spec);
        table.places[1].role = ShardRole::Backup(Some("n1".into()));
        let backup = table.places[1].mutable.clone().unwrap();
        let allowance = Allowance::within(Arc::new(ByteQuota::new(Some(1), Arc::default())));
        let admit = || ended(allowance.admit(&table, PushMode::Assign, std::iter::empty()));
        let (outcome, admitted) = std::sync::mpsc::channel();
        std::thread::scope(|scope| {
            let _applying = backup.core();
            scope.spawn(|| outcome.send(admit().is_ok()));
            assert_eq!(admitted.recv_timeout(Duration::from_secs(20)), Ok(true));
        });
    }
}
