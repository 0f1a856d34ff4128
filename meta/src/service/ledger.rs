//! The bytes that tenants use, and the decisions on their byte quotas (I-12). There is no I/O and
//! no clock.
//!
//! Dense tables and sealed versions are counted from the catalogue's state, so their quota is freed
//! as soon as they are gone. The rows of mutable hashed tables, and versions that are being loaded,
//! are counted from what nodes report and *claim* (reserve in advance). The leader keeps that in
//! memory only.

use std::collections::{BTreeMap, BTreeSet};

use mneme_proto::control::{CatalogueRequest, TableRef};
use mneme_proto::holders::Viewed;
use mneme_proto::ids::{Incarnation, NodeId, TableGeneration, TableId};
use mneme_proto::quota::QuotaCost;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{TableKind, TableSpec};
use mneme_proto::table_options::TableOptions;
use mneme_proto::tenant::{Quota, RowCount};

use crate::limits::QUOTA_SPARE_PART;
use crate::service::counts::Counts;
use crate::state::State;
use crate::state::record::{ShardRecord, TableRecord};

/// A running node.
pub(super) type Process = (NodeId, Incarnation);

/// What nodes have reported and claimed.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    rows: BTreeMap<NodeId, BTreeMap<TableId, (Incarnation, RowCount)>>,
    loads: BTreeMap<(TableId, TableGeneration), Load>,
    /// The memory that clients' views keep alive, for each node that has views.
    viewed: BTreeMap<NodeId, Vec<Viewed>>,
}

/// A version that is being loaded.
#[derive(Debug, Default)]
struct Load {
    /// The bytes that each node has claimed for its rows.
    claimed: BTreeMap<Process, u64>,
    /// The bytes reserved for the load until all its nodes have made their claims. Concurrent loads
    /// could otherwise each get quota on one node, and all fail on another.
    kept_bytes: u64,
}

/// The quota usage of a tenant's tables.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Stored {
    pub(super) bytes: u64,
    pub(super) tables: u64,
    /// The number of (mutable hashed table, node) pairs in which the node may add rows.
    growing: u64,
}

impl Stored {
    /// The rows that one node may add to a table without a claim. All nodes and tables together get
    /// at most one part in [`QUOTA_SPARE_PART`] of the limit, which bounds the overshoot.
    pub(super) fn spare_rows(self, limit: u64, table: &TableRecord) -> u64 {
        let spare = limit
            .saturating_sub(self.bytes)
            .min(limit / QUOTA_SPARE_PART);
        spare / self.growing.max(1) / row_bytes(table)
    }
}

/// The byte quota of a tenant, if it has one.
pub(super) fn max_bytes(state: &State, tenant: &str) -> Option<u64> {
    state.tenant(tenant)?.limits.max_bytes
}

/// Refuses `asked` more bytes that do not fit the quota.
pub(super) fn check(tenant: &str, asked: u64, used: u64, limit: u64) -> Result<(), Refusal> {
    if used.saturating_add(asked) <= limit {
        return Ok(());
    }
    Err(Refusal::OverQuota {
        tenant: tenant.into(),
        quota: Quota::Bytes,
        asked,
        used,
        limit,
        retry_after_ms: None,
    })
}

/// The bytes of all copies of one mutable row.
fn row_bytes(table: &TableRecord) -> u64 {
    QuotaCost::of(&table.spec, &table.options, false, []).row_bytes
}

/// The costs of a table's mutable rows, and of each of its versions.
#[derive(Debug, Clone, Copy)]
pub(super) struct Costs {
    pub(super) mutable: QuotaCost,
    pub(super) sealed: QuotaCost,
}

impl Costs {
    /// The costs of a table with these settings on these nodes.
    pub(super) fn on(
        state: &State,
        spec: &TableSpec,
        options: &TableOptions,
        nodes: &BTreeSet<NodeId>,
    ) -> Self {
        let nodes = || nodes.iter().filter_map(|n| Some(&state.node(*n)?.entry));
        Self {
            mutable: QuotaCost::of(spec, options, false, nodes()),
            sealed: QuotaCost::of(spec, options, true, nodes()),
        }
    }

    fn of(state: &State, table: &TableRecord) -> Self {
        Self::on(state, &table.spec, &table.options, &table.nodes())
    }
}

/// Sums the rows charged to the quota for a sealed version, over the shards reported so far.
fn version_rows(table: &TableRecord, version: TableGeneration, cost: QuotaCost) -> u64 {
    let rows = |shard: &ShardRecord| {
        let regions = shard.replicas.iter().filter_map(|r| r.region(version));
        regions
            .map(|region| cost.rows_of_shard(&table.spec, region))
            .max()
    };
    sum(table.shards.iter().filter_map(rows))
}

fn sum(numbers: impl Iterator<Item = u64>) -> u64 {
    numbers.fold(0, u64::saturating_add)
}

fn primary_nodes(table: &TableRecord) -> BTreeSet<NodeId> {
    let primaries = table.shards.iter().filter_map(|s| s.replicas.first());
    primaries.map(|primary| primary.node).collect()
}

impl Ledger {
    /// Records a heartbeat's row counts, and forgets outdated counts and loads. A table under a
    /// quota keeps its last count, because heartbeats omit a table while a claim is pending.
    pub(super) fn record(&mut self, state: &State, process: Process, counts: &[RowCount]) {
        counts.iter().for_each(|count| self.count(process, *count));
        let table = |id: &TableId| state.table(&TableRef::Id(*id)).ok();
        if let Some(rows) = self.rows.get_mut(&process.0) {
            let is_limited = |table: &TableRecord| max_bytes(state, &table.spec.tenant).is_some();
            let heard = BTreeSet::from_iter(counts.iter().map(|count| count.table));
            rows.retain(|id, _| table(id).is_some_and(|t| is_limited(t) || heard.contains(id)));
        }
        self.loads
            .retain(|(id, version), _| table(id).is_some_and(|t| t.loads.contains(version)));
    }

    /// Records what a heartbeat says of a node's views.
    pub(super) fn record_views(&mut self, node: NodeId, viewed: Vec<Viewed>) {
        self.viewed.insert(node, viewed);
        self.viewed.retain(|_, viewed| !viewed.is_empty());
    }

    /// The bytes of a tenant that only views keep in memory.
    fn viewed_bytes(&self, state: &State, tenant: &str) -> u64 {
        let extra = |viewed: &Viewed| {
            let is_kept = |t: &TableRecord| [t.generation, t.previous].contains(&viewed.generation);
            if state.table(&TableRef::Id(viewed.table)).is_ok_and(is_kept) {
                viewed.retired_bytes
            } else {
                viewed.bytes
            }
        };
        let is_live = |node: &NodeId| state.node(*node).is_some_and(|node| !node.entry.dead);
        let live = self.viewed.iter().filter(|(node, _)| is_live(node));
        let all = live.flat_map(|(_, viewed)| viewed);
        sum(all.filter(|viewed| viewed.tenant == tenant).map(extra))
    }

    fn count(&mut self, (node, incarnation): Process, count: RowCount) {
        let rows = self.rows.entry(node).or_default();
        let known = rows.entry(count.table).or_insert((incarnation, count));
        if (known.0, known.1.sequence) <= (incarnation, count.sequence) {
            *known = (incarnation, count);
        }
    }

    /// Sums the quota usage of a tenant's tables, including memory that only views keep alive.
    pub(super) fn stored(&self, state: &State, counts: &Counts, tenant: &str) -> Stored {
        let mut stored = Stored {
            bytes: self.viewed_bytes(state, tenant),
            ..Stored::default()
        };
        for table in state.tables_of(tenant) {
            stored.tables += 1;
            let bytes = self.table_bytes(state, counts, table, Costs::of(state, table));
            stored.bytes = stored.bytes.saturating_add(bytes);
            if table.takes_pushes() && table.spec.kind == TableKind::Hashed {
                stored.growing += primary_nodes(table).len() as u64;
            }
        }
        stored
    }

    /// The bytes of all copies and versions of a table, at these costs.
    fn table_bytes(
        &self,
        state: &State,
        counts: &Counts,
        table: &TableRecord,
        costs: Costs,
    ) -> u64 {
        let mutable = match table.spec.kind {
            _ if !table.takes_pushes() => 0,
            TableKind::Dense { rows } => costs.mutable.bytes(rows),
            TableKind::Hashed => costs.mutable.bytes(self.hashed_rows(counts, table)),
        };
        let mut versions = table.loads.clone();
        versions.extend([table.generation, table.previous]);
        versions.remove(&TableGeneration(0));
        let sealed = versions
            .into_iter()
            .map(|v| self.sealed_bytes(state, table, v, costs.sealed));
        mutable.saturating_add(sum(sealed))
    }

    /// Returns the bytes that `request` would add to the table's quota usage. A rollback uses the
    /// counts of the restored rows that the nodes made earlier, at the client's request.
    pub(super) fn growth(
        &self,
        state: &State,
        counts: &Counts,
        table: &TableRecord,
        request: &CatalogueRequest,
    ) -> u64 {
        let costs = Costs::of(state, table);
        let now = self.table_bytes(state, counts, table, costs);
        let mutable = |kind, hashed_rows| match kind {
            TableKind::Dense { rows } => costs.mutable.bytes(rows),
            TableKind::Hashed => costs.mutable.bytes(hashed_rows),
        };
        match (request, table.options.replaced) {
            (CatalogueRequest::ResetTable { .. }, _) => {
                mutable(table.spec.kind, 0).saturating_sub(now)
            }
            (CatalogueRequest::RestoreMutable { .. }, Some(replaced)) => {
                let previous = (table.previous != TableGeneration(0))
                    .then(|| self.sealed_bytes(state, table, table.previous, costs.sealed));
                mutable(replaced.kind, self.hashed_rows(counts, table))
                    .saturating_sub(previous.unwrap_or(0))
            }
            (CatalogueRequest::SetTable { options, .. }, _) => {
                let Ok(mut spec) = table.spec.with_optimizer_of(options) else {
                    return 0;
                };
                let mut settings = table.options.clone();
                // Invalid options are ignored here; applying the command refuses them.
                for (name, value) in options {
                    match name.as_str() {
                        TableOptions::TIER => {
                            settings.set_tier(&mut spec, value.parse().unwrap_or(table.tier()));
                        }
                        _ => drop(settings.set(name, value)),
                    }
                }
                if settings.validate().is_err() {
                    return 0;
                }
                let nodes = if spec.tier == table.spec.tier {
                    table.nodes()
                } else {
                    state.nodes().map(|node| node.entry.node).collect()
                };
                let costs = Costs::on(state, &spec, &settings, &nodes);
                self.table_bytes(state, counts, table, costs)
                    .saturating_sub(now)
            }
            _ => 0,
        }
    }

    fn hashed_rows(&self, counts: &Counts, table: &TableRecord) -> u64 {
        let nodes = primary_nodes(table).into_iter();
        sum(nodes.map(|node| self.rows_on(counts, table, node)))
    }

    /// Counts the table's mutable rows whose primary is on `node`. It prefers the node's last claim
    /// or heartbeat, then a count that a client has asked for, then the node's shard reports.
    fn rows_on(&self, counts: &Counts, table: &TableRecord, node: NodeId) -> u64 {
        let primaries = || table.shards.iter().map(|shard| shard.replicas.first());
        let is_current = |count: &&RowCount| {
            let primary = primaries().nth(count.shard.0 as usize).flatten();
            primary.is_some_and(|p| p.node == node && p.copy.0 == count.began.0 && !p.gone)
        };
        let claimed = self.rows.get(&node).and_then(|rows| rows.get(&table.id));
        let claimed = claimed.map(|(_, count)| count).filter(is_current);
        let counted = || counts.of(table, node).map(|count| count.rows);
        let reported = || {
            let own = primaries().flatten().filter(|primary| primary.node == node);
            sum(own.filter_map(|p| Some(p.region(TableGeneration(0))?.rows)))
        };
        let rows = claimed.map(|count| count.rows);
        rows.or_else(counted).unwrap_or_else(reported)
    }

    /// The bytes of a version, or those that are claimed for it while it is loaded.
    fn sealed_bytes(
        &self,
        state: &State,
        table: &TableRecord,
        version: TableGeneration,
        cost: QuotaCost,
    ) -> u64 {
        let reported = version_rows(table, version, cost);
        let runs = |(node, incarnation): &Process| {
            let record = state.check_incarnation(*node, *incarnation);
            record.is_ok_and(|record| !record.entry.dead)
        };
        let load = self.loads.get(&(table.id, version));
        let load = load.filter(|l| table.loads.contains(&version) && l.claimed.keys().any(runs));
        let claimed = load.map(|load| sum(load.claimed.values().copied()).max(load.kept_bytes));
        match claimed {
            Some(claimed) => (cost.bytes(reported)).max(claimed.saturating_add(cost.fixed_bytes)),
            // A load takes no memory before its first claim.
            None if reported == 0 && table.loads.contains(&version) => 0,
            None => cost.bytes(reported),
        }
    }

    /// Reserves quota for `more` rows. Returns how many further rows the node may add unclaimed.
    pub(super) fn claim_rows(
        &mut self,
        state: &State,
        counts: &Counts,
        process: Process,
        mut count: RowCount,
        more: u64,
    ) -> Result<u64, Refusal> {
        let table = state.table(&TableRef::Id(count.table))?;
        let tenant = &table.spec.tenant;
        let Some(limit) = max_bytes(state, tenant) else {
            return Ok(0);
        };
        self.count(process, count);
        let mut stored = self.stored(state, counts, tenant);
        let asked = more.saturating_mul(row_bytes(table));
        check(tenant, asked, stored.bytes, limit)?;
        count.rows = count.rows.saturating_add(more);
        self.count(process, count);
        stored.bytes += asked;
        Ok(stored.spare_rows(limit, table))
    }

    /// Reserves quota for the `rows` rows that one node holds of a version being loaded.
    pub(super) fn claim_version(
        &mut self,
        state: &State,
        counts: &Counts,
        process: Process,
        id: TableId,
        version: TableGeneration,
        rows: u64,
    ) -> Result<(), Refusal> {
        let table = state.table(&TableRef::Id(id))?;
        let tenant = &table.spec.tenant;
        let Some(limit) = max_bytes(state, tenant) else {
            return Ok(());
        };
        let all = self.stored(state, counts, tenant).bytes;
        let cost = Costs::of(state, table).sealed;
        let others = all.saturating_sub(self.sealed_bytes(state, table, version, cost));
        let own = rows.saturating_mul(table.spec.quota_row_bytes(true));
        let mut load = self.loads.remove(&(id, version)).unwrap_or_default();
        if load.claimed.is_empty() {
            let here = table.replicas().filter(|r| r.node == process.0).count();
            let whole = (own / here.max(1) as u64).saturating_mul(table.tally.replicas.into());
            let free = limit.saturating_sub(others);
            load.kept_bytes = whole.min(free.saturating_sub(cost.fixed_bytes));
        }
        load.claimed.insert(process, own);
        // A refused load is abandoned, so on an error its claims are not put back into the ledger.
        let asked = sum(load.claimed.values().copied().chain([cost.fixed_bytes]));
        check(tenant, asked, others, limit)?;
        let live = table.nodes().into_iter().filter(|n| !state.is_dead(*n));
        if load.claimed.len() >= live.count() {
            load.kept_bytes = 0;
        }
        self.loads.insert((id, version), load);
        Ok(())
    }
}
