//! Checks that the tables of a restore fit their quotas and the cluster's memory.

use std::collections::BTreeMap;
use std::time::Instant;

use mneme_client::blocking::Client;
use mneme_client::{ClientError, NodeStatus, Refusal, TableState, TableSummary};
use mneme_host::sort::SharedSort;
use mneme_proto::capacity::MemoryNeed;
use mneme_proto::schema::{KeyType, TableSpec, TierChoice};

use super::target::Target;
use crate::capacity::{self, Growth, check_cluster};
use crate::limits::HEARTBEAT_POLL_INTERVAL;
use crate::reports::rows_of;
use crate::snapshots::SnapshotError;

/// Checks that all tables together fit their quotas and the cluster's memory.
pub(super) fn check_room(
    client: &Client,
    snapshot: &str,
    targets: &[Target<'_>],
) -> Result<(), SnapshotError> {
    check_quotas(client, targets)?;
    check_memory(client, snapshot, targets)
}

/// As [`check_room`], if each version is published before the next is loaded. That frees the
/// previous version of its table, so only the largest table counts with three versions.
pub(super) fn check_room_by_turns(
    client: &Client,
    snapshot: &str,
    targets: &mut [Target<'_>],
) -> Result<(), SnapshotError> {
    let mut sealed = Vec::from_iter(targets.iter_mut());
    sealed.retain(|own| own.is_sealed && !own.replace_previous && own.existing.is_some());
    sealed.shared_sort_by_key(|target| target.copy_bytes());
    sealed.pop();
    for target in sealed {
        let table = target.existing.as_ref().expect("the others were left out");
        if let Some(previous) = table.versions()?.previous {
            let cost = capacity::quota_cost(&table.map(), true);
            let rows = cost.rows_of_version(&target.spec, &previous);
            let freed = rows.saturating_mul(cost.row_bytes);
            target.quota_bytes = target.quota_bytes.saturating_sub(freed);
            target.growth.free(&previous);
            let bytes: u64 = previous.replicas.iter().map(|copy| copy.region.bytes).sum();
            target.reused_bytes = bytes / u64::from(target.copies);
        }
    }
    check_room(client, snapshot, targets)
}

/// Checks that the quota of each tenant has room for all its tables together.
fn check_quotas(client: &Client, targets: &[Target<'_>]) -> Result<(), ClientError> {
    let mut tenants = BTreeMap::<&str, (&str, u64)>::new();
    for target in targets {
        let tenant = tenants.entry(&target.spec.tenant);
        let (_, bytes) = tenant.or_insert((&target.name, 0));
        *bytes = bytes.saturating_add(target.quota_bytes);
    }
    (tenants.into_values()).try_for_each(|(table, bytes)| client.check_quota(table, bytes))
}

/// As [`check_room`] for the new tables of a bundle's version, once the `open` ones are dropped.
pub(super) fn check_room_instead_of(
    client: &Client,
    snapshot: &str,
    targets: &[Target<'_>],
    open: &[TableSummary],
) -> Result<(), SnapshotError> {
    // The catalogue's figures are a heartbeat old.
    capacity::await_heartbeats(client)?;
    let mut freed = client.list_tables()?;
    freed.retain(|table| open.iter().any(|own| own.table == table.table));
    let (mut freed_bytes, mut freed_quota) = (0, 0);
    for listed in &freed {
        let table = client.table_by_id(listed.table)?;
        let map = table.map();
        let cost = capacity::quota_cost(&map, map.state != TableState::Mutable);
        let versions = table.versions()?;
        let others = Vec::from_iter(versions.previous.iter().chain(&versions.staged));
        let other_rows = others
            .iter()
            .map(|own| cost.rows_of_version(&map.spec, own));
        let ids = match map.spec.key_type {
            // The ids take at most the table's memory.
            KeyType::String => listed.bytes * u64::from(map.options.copies()),
            _ => 0,
        };
        freed_quota += ids + cost.bytes(rows_of(&map.spec.kind, listed.rows));
        freed_quota += other_rows.sum::<u64>() * cost.row_bytes;
        freed_bytes += listed.bytes * u64::from(map.options.copies());
        let copies = others.iter().flat_map(|own| &own.replicas);
        freed_bytes += copies.map(|copy| copy.region.bytes).sum::<u64>();
    }
    for target in targets {
        match check_new(client, snapshot, target, freed_bytes) {
            // That check does not count on freed disk space.
            Err(error) if target.spec.tier == TierChoice::Disk && error.is_lack_of_room() => {
                let short = |asked: u64, free: u64| asked.saturating_sub(free) > freed_bytes;
                match error.refusal() {
                    Some(Refusal::Limit { asked, limit, .. }) if !short(*asked, *limit) => {}
                    _ => return Err(error),
                }
            }
            checked => checked?,
        }
    }
    let Some(first) = targets.first() else {
        return Ok(());
    };
    // Only the open version's names have a grant yet.
    let name = open.first().map(|own| own.spec.full_name());
    let wanted = targets.iter().map(|own| own.quota_bytes).sum();
    match client.check_quota(name.as_ref().unwrap_or(&first.name), wanted) {
        Err(ClientError::Refused(Refusal::OverQuota {
            asked, used, limit, ..
        })) if used.saturating_sub(freed_quota).saturating_add(asked) <= limit => {}
        checked => checked?,
    }
    check_together(client, snapshot, targets, freed_bytes)
}

/// Checks that the cluster has room for a table, if that is new, once so many bytes are freed.
fn check_new(
    client: &Client,
    snapshot: &str,
    target: &Target<'_>,
    freed_bytes: u64,
) -> Result<(), SnapshotError> {
    if target.existing.is_none() {
        let what = format!("table '{}' of {snapshot}", target.stored.spec.full_name());
        let table = (target.spec.clone(), target.copies);
        let rows = target.stored.rows();
        check_cluster(client, &what, table, rows, target.is_sealed, freed_bytes)?;
    }
    Ok(())
}

/// Checks that the cluster has room for each new table, and for all tables together.
fn check_memory(
    client: &Client,
    snapshot: &str,
    targets: &[Target<'_>],
) -> Result<(), SnapshotError> {
    for target in targets {
        check_new(client, snapshot, target, 0)?;
    }
    if targets.iter().any(Target::loses_rows) {
        capacity::await_heartbeats(client)?;
    }
    check_together(client, snapshot, targets, 0)
}

fn check_together(
    client: &Client,
    snapshot: &str,
    targets: &[Target<'_>],
    freed_bytes: u64,
) -> Result<(), SnapshotError> {
    let [first, _, ..] = targets else {
        return Ok(());
    };
    let all = targets.iter().map(Target::bytes);
    let mut needs = vec![MemoryNeed {
        nodes: Vec::new(),
        bytes: all.fold(0, u64::saturating_add).saturating_sub(freed_bytes),
    }];
    let growth = targets.iter().map(|target| &target.growth);
    needs.extend(growth.fold(Growth::default(), Growth::and).needs());
    let any_tier = TableSpec {
        tier: TierChoice::Auto,
        ..first.spec.clone()
    };
    let prefix = format!("{snapshot}: ");
    let remedy = "add a node or larger pools";
    capacity::check_needs(client, &any_tier, &needs, &prefix, "its tables", remedy)?;
    Ok(())
}

/// Paces a restore's table creations: the catalogue places shards by the free bytes in the last
/// heartbeats.
#[derive(Default)]
pub(super) struct Room {
    /// The bytes that still fit on the fullest node; `None` before the first table.
    spare_bytes: Option<u64>,
}

impl Room {
    /// Counts a table of `bytes`. If some node might not take it, first waits for new heartbeats.
    pub(super) fn take(&mut self, client: &Client, bytes: u64) -> Result<(), ClientError> {
        let begun = Instant::now();
        let is_first = self.spare_bytes.is_none();
        while self.spare_bytes.is_none_or(|spare| spare < bytes) {
            let waited = begun.elapsed();
            let mut nodes = client.status()?.nodes;
            nodes.retain(|node| node.alive);
            let is_fresh = |node: &NodeStatus| u128::from(node.silent_ms) < waited.as_millis();
            if is_first || nodes.iter().all(is_fresh) {
                let pools = nodes.iter().flat_map(|node| &node.pools);
                let memory = pools.map(|pool| pool.limit_bytes.saturating_sub(pool.used_bytes));
                let disks = nodes.iter().flat_map(|node| &node.disk);
                let disks = disks.map(|disk| disk.free_bytes);
                // Half is left for keys, indexes and rounding.
                self.spare_bytes = memory.chain(disks).min().map(|free| free / 2);
                break;
            }
            std::thread::sleep(HEARTBEAT_POLL_INTERVAL);
        }
        self.spare_bytes = self.spare_bytes.map(|spare| spare.saturating_sub(bytes));
        Ok(())
    }
}
