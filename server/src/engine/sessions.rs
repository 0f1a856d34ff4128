//! Bounds the memory of the push sessions of a tenant that has a byte quota (I-12).
//!
//! Each shard bounds its own sessions, but the tenant chooses the number of shards. Sessions do not
//! count towards the quota, since a tenant at its quota must still be able to change its rows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use mneme_proto::refusal::Refusal;

use crate::limits::{
    SESSION_BYTES, SESSIONS_EXPIRED_PART, TENANT_SESSIONS_BYTES_MIN, TENANT_SESSIONS_QUOTA_PART,
};
use crate::tables::{MutableShard, Table};

/// The bytes of sessions that the primaries of a tenant with this quota may have on one node.
fn budget(quota_bytes: u64) -> u64 {
    (quota_bytes / TENANT_SESSIONS_QUOTA_PART).max(TENANT_SESSIONS_BYTES_MIN)
}

/// Counts `sessions` new sessions of a table.
///
/// # Errors
/// [`Refusal::Limit`] if they exceed the budget of its tenant.
pub(super) fn admit(table: &Table, sessions: usize) -> Result<(), Refusal> {
    let Some((quota, quota_bytes)) = table.allowance.limited_quota() else {
        return Ok(());
    };
    let asked = sessions as u64 * SESSION_BYTES;
    let limit = budget(quota_bytes);
    let more = |used: u64| Some(used + asked).filter(|sum| *sum <= limit);
    let counted = (quota.session_bytes).fetch_update(Ordering::Relaxed, Ordering::Relaxed, more);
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
pub(crate) fn review(tables: &[Arc<Table>], now_ms: u64) {
    let mut tenants = BTreeMap::<&str, Vec<&Table>>::new();
    for table in tables {
        tenants.entry(&table.spec.tenant).or_default().push(table);
    }
    let bytes = |(_, shard): (_, &Arc<MutableShard>)| shard.core().sessions().bytes();
    let notes = |(_, shard): (_, &Arc<MutableShard>)| shard.core().sessions().notes_bytes();
    for tables in tenants.into_values() {
        let copies = || tables.iter().flat_map(|table| table.shards());
        let primaries = || tables.iter().flat_map(|table| table.primaries());
        let mut keeps_notes = true;
        if let Some((quota, quota_bytes)) = tables[0].allowance.limited_quota() {
            let used = primaries().map(bytes).sum();
            let limit = budget(quota_bytes);
            quota.session_bytes.store(used, Ordering::Relaxed);
            keeps_notes = copies().map(notes).sum::<u64>() < limit;
            if used > limit - limit / SESSIONS_EXPIRED_PART as u64 {
                for (_, shard) in primaries() {
                    shard.core().expire_idle_sessions(now_ms);
                    shard.wake_senders();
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
