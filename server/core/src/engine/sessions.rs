//! Bounds the memory of the push sessions of a node, and of a tenant that has a byte quota (I-12).
//!
//! Each shard bounds its own sessions, but the tenant chooses the number of shards. Sessions do not
//! count towards the quota, since a tenant at its quota must still be able to change its rows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use mneme_host::limit;
use mneme_host::sync::lock;
use mneme_proto::ids::{SessionId, ShardIndex};
use mneme_proto::refusal::Refusal;

use super::Engine;
use crate::limits::{
    SESSION_BYTES, SESSION_IDLE_MS_MAX, SESSION_IDLE_MS_MIN, SESSIONS_EXPIRED_EVERY_MS,
    SESSIONS_EXPIRED_PART, TENANT_SESSIONS_BYTES_MIN, TENANT_SESSIONS_QUOTA_PART,
};
use crate::tables::{MutableShard, Table};

/// The memory of the sessions of a node's primaries.
#[derive(Debug, Default)]
pub(super) struct BytesByTenant(BTreeMap<String, u64>);

impl BytesByTenant {
    fn add(&mut self, tenant: &str, bytes: u64) {
        if bytes > 0 {
            *self.0.entry(tenant.to_owned()).or_default() += bytes;
        }
    }

    fn total(&self) -> u64 {
        self.0.values().sum()
    }

    /// Whether the node is above `limit`, and `tenant` above an equal share of it (I-13).
    fn exceeds(&self, tenant: &str, limit: u64) -> bool {
        let is_above_share = |own: &u64| own * self.0.len() as u64 > limit;
        self.0.get(tenant).is_some_and(is_above_share) && self.total() > limit
    }
}

impl Engine {
    /// Counts `sessions` new sessions against the node's budget, and that of the table's tenant.
    pub(super) fn admit_sessions(&self, table: &Table, sessions: usize) -> Result<(), Refusal> {
        let asked = sessions as u64 * SESSION_BYTES;
        let mut used = lock(&self.session_bytes);
        let limit = self.budget.sessions();
        if used.exceeds(&table.spec.tenant, limit.saturating_sub(asked)) {
            let what = "bytes of a node's push sessions (use fewer clients or shards, or leave \
                        more memory beside its pools)";
            return Err(Refusal::Limit {
                what: what.into(),
                asked,
                used: used.total(),
                limit,
            });
        }
        admit(table, sessions)?;
        used.add(&table.spec.tenant, asked);
        Ok(())
    }

    /// Ends sessions. No request waits for these entries, so they do not cause the removal of a
    /// silent backup.
    pub(crate) fn close_sessions(&self, table: &Table, sessions: &[(ShardIndex, SessionId)]) {
        let moment = self.moment();
        if !moment.lease_live || self.disk_fault().is_some() {
            return;
        }
        for (index, session) in sessions.iter().take(table.places.len()) {
            if let Ok(shard) = table.mutable(index.0, table.epoch_of(*index)) {
                shard.core().close_session(*session, moment.now_ms);
                shard.wake_senders();
            }
        }
    }

    /// Recounts the node's sessions. It expires the old ones now and then, and all idle ones when
    /// it is near its budget.
    pub fn review_sessions(&self, tables: &[Arc<Table>], now_ms: u64) {
        let mut used = BytesByTenant::default();
        for table in tables {
            used.add(&table.spec.tenant, session_bytes(table));
        }
        let near = self.budget.sessions() - self.budget.sessions() / SESSIONS_EXPIRED_PART as u64;
        let period = now_ms / limit!(SESSIONS_EXPIRED_EVERY_MS);
        let is_due = self.sessions_expired.swap(period, Ordering::Relaxed) != period;
        for table in tables {
            let idle_ms = if used.exceeds(&table.spec.tenant, near) {
                limit!(SESSION_IDLE_MS_MIN)
            } else if is_due {
                limit!(SESSION_IDLE_MS_MAX)
            } else {
                continue;
            };
            expire_idle(table, idle_ms, now_ms);
        }
        *lock(&self.session_bytes) = used;
    }
}

/// The memory of the sessions of a table's primaries.
fn session_bytes(table: &Table) -> u64 {
    let shards = table.primaries();
    shards.map(|(_, own)| own.core().sessions().bytes()).sum()
}

/// Ends the sessions of a table's primaries that have been idle for `idle_ms`.
fn expire_idle(table: &Table, idle_ms: u64, now_ms: u64) {
    for (_, shard) in table.primaries() {
        shard.core().expire_idle_sessions(idle_ms, now_ms);
        shard.wake_senders();
    }
}

/// The bytes of sessions that the primaries of a tenant with this quota may have on one node.
fn budget(quota_bytes: u64) -> u64 {
    (quota_bytes / TENANT_SESSIONS_QUOTA_PART).max(TENANT_SESSIONS_BYTES_MIN)
}

/// Counts `sessions` new sessions of a table.
///
/// # Errors
/// [`Refusal::Limit`] if they exceed the budget of its tenant.
fn admit(table: &Table, sessions: usize) -> Result<(), Refusal> {
    let Some((quota, quota_bytes)) = table.allowance.limited_quota() else {
        return Ok(());
    };
    let asked = sessions as u64 * SESSION_BYTES;
    let limit = budget(quota_bytes);
    let more = |used: u64| Some(used + asked).filter(|sum| *sum <= limit);
    let counted = (quota.session_bytes).try_update(Ordering::Relaxed, Ordering::Relaxed, more);
    counted.map(drop).map_err(|used| Refusal::Limit {
        what: format!(
            "bytes of the push sessions of tenant '{}' on a node (use fewer clients or shards)",
            table.spec.tenant
        ),
        asked,
        used,
        limit,
    })
}

/// Recounts each tenant's session bytes, and expires idle sessions if it is near its budget. Open
/// sessions still grow by their *notes* (details of push outcomes), so shards stop storing notes
/// once the notes alone fill the budget.
pub fn review(tables: &[Arc<Table>], now_ms: u64) {
    let mut tenants = BTreeMap::<&str, Vec<&Table>>::new();
    for table in tables {
        tenants.entry(&table.spec.tenant).or_default().push(table);
    }
    let notes = |(_, shard): (_, &Arc<MutableShard>)| shard.core().sessions().notes_bytes();
    for tables in tenants.into_values() {
        let copies = || tables.iter().flat_map(|table| table.shards());
        let mut keeps_notes = true;
        if let Some((quota, quota_bytes)) = tables[0].allowance.limited_quota() {
            let used = tables.iter().copied().map(session_bytes).sum();
            let limit = budget(quota_bytes);
            quota.session_bytes.store(used, Ordering::Relaxed);
            keeps_notes = copies().map(notes).sum::<u64>() < limit;
            if used > limit - limit / SESSIONS_EXPIRED_PART as u64 {
                for table in &tables {
                    expire_idle(table, limit!(SESSION_IDLE_MS_MIN), now_ms);
                }
            }
        }
        copies().for_each(|(_, shard)| shard.core().unlogged().keep_notes(keeps_notes));
    }
}

#[cfg(test)]
mod tests {
    use mneme_proto::ids::{ShardIndex, TableId};
    use mneme_proto::schema::TableSpec;

    use super::*;
    use crate::clock::now_ms;
    use crate::limits::SESSION_IDLE_MS_MIN;
    use crate::tables::quota::ByteQuota;
    use crate::tables::row_limit::Allowance;
    use crate::testing::{EPOCH, ended, engine, spec, table};

    /// I-12, I-13.
    #[test]
    fn a_full_node_ends_the_sessions_of_its_largest_tenant_and_the_others_after_a_day() {
        let of = |id, tenant: &str| {
            table(
                id,
                TableSpec {
                    tenant: tenant.into(),
                    ..spec("t")
                },
            )
        };
        let mut engine = engine(vec![of(1, "large"), of(2, "small")]);
        engine.budget.bytes = 1 << 20;
        let tables = [1, 2].map(|id| engine.tables.get(TableId(id)).unwrap());
        let opens = |table| ended(engine.open_sessions(table, &[(ShardIndex(0), EPOCH)])).is_ok();
        assert!(!(0..1000).all(|_| opens(&tables[0])) && opens(&tables[1]));
        for (later_ms, left) in [
            (2 * SESSION_IDLE_MS_MIN, SESSION_BYTES),
            (2 * SESSION_IDLE_MS_MAX, 0),
        ] {
            (0..2).for_each(|_| engine.review_sessions(&tables, now_ms() + later_ms));
            assert_eq!(lock(&engine.session_bytes).total(), left);
        }
    }

    /// I-12: the tenant's session budget applies across its tables, although no shard is at its own
    /// limit. A tenant with no quota left still gets the minimum budget.
    #[test]
    fn the_sessions_of_a_tenant_are_bounded_over_all_its_tables() {
        let quota = Arc::new(ByteQuota::new(Some(0), Arc::default()));
        let limited = |id| Table {
            allowance: Arc::new(Allowance::within(Arc::clone(&quota))),
            ..table(
                id,
                TableSpec {
                    shards: 128,
                    ..spec("t")
                },
            )
        };
        let engine = engine(vec![limited(1), limited(2)]);
        let shards = Vec::from_iter((0..128).map(|shard| (ShardIndex(shard), EPOCH)));
        let open = |client: u64| {
            let table = engine.tables.get(TableId(1 + client % 2)).unwrap();
            ended(engine.open_sessions(&table, &shards))
        };
        let clients = TENANT_SESSIONS_BYTES_MIN / SESSION_BYTES / 128;
        (0..clients).for_each(|client| drop(open(client).unwrap()));
        review(&engine.tables.all(), now_ms());
        assert!(matches!(open(0), Err(Refusal::Limit { .. })));
        for _ in 0..2 {
            review(&engine.tables.all(), now_ms() + 2 * SESSION_IDLE_MS_MIN);
        }
        open(0).unwrap();
    }
}
