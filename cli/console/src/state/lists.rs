//! The entries of the console's lists: members, nodes, tiers, moves, tables and tenants.

use std::collections::BTreeMap;

use mneme_admin::reports::{CacheLine, Rates, VersionNotes, kind_word, state_word};
use mneme_client::{
    ClusterStatus, MaintenanceStatus, MoveCause, NodeStatus, PoolReport, Quota, TableId, TableKind,
    TableState, TableSummary, TenantStatus, Tier,
};
use mneme_proto::control::DiskReport;
use serde::Serialize;

use super::{Observation, Viewer};
use crate::limits::{MOVES_LISTED_MAX, SILENT_AFTER_MS};

/// A member of the catalogue.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) role: &'static str,
    /// Whether the member is reachable. `None` unless the viewer is an admin.
    pub(crate) answers: Option<bool>,
    pub(crate) cert_not_after_s: Option<u64>,
}

pub(super) fn members(seen: &Observation) -> Vec<Member> {
    let status = &seen.status;
    let member = |(at, (id, address)): (usize, &(u64, String))| {
        let known = seen.members.iter().find(|member| member.member == *id);
        Member {
            name: id.to_string(),
            address: address.clone(),
            role: match known {
                _ if *id == status.leader => "leader",
                Some(member) if member.role.word() != "leader" => member.role.word(),
                _ => "member",
            },
            answers: known.map(|member| member.answers),
            cert_not_after_s: status.member_certs_not_after_s.get(at).copied().flatten(),
        }
    };
    status.members.iter().enumerate().map(member).collect()
}

/// A storage node.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) incarnation: u64,
    pub(crate) address: String,
    pub(crate) domain: String,
    /// `alive`, `silent` or `dead`.
    pub(crate) state: &'static str,
    pub(crate) is_draining: bool,
    pub(crate) silent_ms: u64,
    pub(crate) shards: u32,
    pub(crate) used_bytes: u64,
    pub(crate) limit_bytes: u64,
    #[serde(skip)]
    pub(crate) pools: Vec<PoolReport>,
    pub(crate) disk: DiskReport,
    pub(crate) cert_not_after_s: Option<u64>,
    pub(crate) rates: Rates,
}

pub(super) fn nodes(seen: &Observation) -> Vec<Node> {
    let busy = seen.traffic.nodes.iter();
    let rates: BTreeMap<_, _> = busy.map(|node| (&node.name, node.rates)).collect();
    let node = |node: &NodeStatus| Node {
        name: node.entry.name.clone(),
        incarnation: node.entry.incarnation.0,
        address: node.entry.address.clone(),
        domain: node.entry.domain.clone(),
        state: match state_word(node) {
            "alive" if node.silent_ms > SILENT_AFTER_MS => "silent",
            state => state,
        },
        is_draining: seen.upkeep.draining.contains(&node.entry.name),
        silent_ms: node.silent_ms,
        shards: node.shards,
        used_bytes: node.pools.iter().map(|pool| pool.used_bytes).sum(),
        limit_bytes: node.pools.iter().map(|pool| pool.limit_bytes).sum(),
        pools: node.pools.clone(),
        disk: node.disk.clone().unwrap_or_default(),
        cert_not_after_s: node.cert_not_after_s,
        rates: rates.get(&node.entry.name).copied().unwrap_or_default(),
    };
    let mut nodes: Vec<_> = seen.status.nodes.iter().map(node).collect();
    // This puts `node-2` before `node-10`.
    nodes.sort_by(|a, b| (a.name.len(), &a.name).cmp(&(b.name.len(), &b.name)));
    nodes
}

/// The memory of one tier, on the nodes that are not dead.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct TierUse {
    pub(crate) tier: Tier,
    pub(crate) used_bytes: u64,
    pub(crate) limit_bytes: u64,
}

pub(super) fn tiers(status: &ClusterStatus) -> Vec<TierUse> {
    let live = || status.nodes.iter().filter(|node| !node.entry.dead);
    let of = |tier: Tier| {
        let pools = || live().flat_map(|n| &n.pools).filter(|p| p.tier == tier);
        TierUse {
            tier,
            used_bytes: pools().map(|pool| pool.used_bytes).sum(),
            limit_bytes: pools().map(|pool| pool.limit_bytes).sum(),
        }
    };
    let tiers = [Tier::Dram, Tier::Cxl].map(of).into_iter();
    tiers.filter(|tier| tier.limit_bytes > 0).collect()
}

/// The moves of one table that have the same cause.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Move {
    pub(crate) table: String,
    /// The table's name, as `TENANT/TABLE` if it is not in the viewer's tenant.
    pub(crate) label: String,
    pub(crate) cause: MoveCause,
    pub(crate) from: Vec<String>,
    pub(crate) to: Vec<String>,
    pub(crate) shards_left: u32,
    pub(crate) running: u32,
    pub(crate) bytes_left: u64,
    /// The total for the progress bar: the highest number of remaining shards seen for these moves.
    pub(crate) shards: u32,
    pub(crate) bytes: u64,
    pub(crate) waits_for: Option<String>,
}

/// Returns the moves to list, running ones first, and the number of moves left out.
pub(super) fn moves(
    upkeep: &MaintenanceStatus,
    before: &[Move],
    viewer: &Viewer,
) -> (Vec<Move>, usize) {
    let mut all = BTreeMap::new();
    for group in &upkeep.moves {
        let tenant = group.tenant.as_ref().unwrap_or(&viewer.tenant);
        let label = table_label(tenant, &group.table, viewer);
        let sum = all.entry((group.cause, label.clone())).or_insert(Move {
            table: group.table.clone(),
            label,
            cause: group.cause,
            from: Vec::new(),
            to: Vec::new(),
            shards_left: 0,
            running: 0,
            bytes_left: 0,
            shards: 0,
            bytes: 0,
            waits_for: None,
        });
        sum.from.extend(group.from.clone());
        sum.to.extend_from_slice(&group.to);
        sum.shards_left += group.shards;
        sum.running += group.running;
        sum.bytes_left += group.bytes_left;
        sum.waits_for = sum.waits_for.take().or_else(|| group.waits_for.clone());
    }
    let mut moves: Vec<_> = all.into_values().collect();
    moves.sort_by_key(|sum| (sum.running == 0, sum.waits_for.is_none()));
    let more = moves.len().saturating_sub(MOVES_LISTED_MAX);
    moves.truncate(MOVES_LISTED_MAX);
    for sum in &mut moves {
        let is_same = |earlier: &&Move| (earlier.cause, &earlier.label) == (sum.cause, &sum.label);
        let earlier = before.iter().find(is_same);
        sum.shards = sum.shards_left.max(earlier.map_or(0, |e| e.shards));
        sum.bytes = sum.bytes_left.max(earlier.map_or(0, |e| e.bytes));
        for nodes in [&mut sum.from, &mut sum.to] {
            nodes.sort_unstable();
            nodes.dedup();
        }
    }
    (moves, more)
}

/// A table.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Table {
    pub(crate) id: TableId,
    /// The table's name, as `TENANT/TABLE` if it is not in the viewer's tenant.
    pub(crate) label: String,
    /// `TENANT/TABLE`, for problems and their commands.
    #[serde(skip)]
    pub(crate) full_name: String,
    pub(crate) tenant: String,
    pub(crate) kind: &'static str,
    pub(crate) state: TableState,
    pub(crate) generation: u64,
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
    pub(crate) row_bytes: u32,
    pub(crate) shards: u32,
    pub(crate) replicas: u32,
    pub(crate) unavailable_shards: u32,
    pub(crate) under_replicated_shards: u32,
    pub(crate) below_min_shards: u32,
    pub(crate) shards_in_one_domain: u32,
    pub(crate) restoring: bool,
    #[serde(flatten)]
    pub(crate) versions: VersionNotes,
    /// Whether `bytes` counts files on disk instead of memory.
    pub(crate) on_disk: bool,
    /// The nodes whose current rows are not included in `rows`.
    pub(crate) uncounted: Vec<String>,
    /// Set if the table is a cache. `rows` then counts the cached values.
    pub(crate) cache: Option<CacheLine>,
    pub(crate) rates: Rates,
}

impl Table {
    /// Whether it needs attention.
    pub(crate) fn is_troubled(&self) -> bool {
        self.state == TableState::Lost
            || self.restoring
            || self.versions.damaged_shards.is_some()
            || self.unavailable_shards + self.under_replicated_shards > 0
    }
}

/// How a table is named to a viewer.
pub(crate) fn table_label(tenant: &str, name: &str, viewer: &Viewer) -> String {
    if tenant == viewer.tenant {
        name.into()
    } else {
        format!("{tenant}/{name}")
    }
}

/// The tables, ordered by id.
pub(super) fn tables(seen: &Observation, viewer: &Viewer) -> Vec<Table> {
    let copies: BTreeMap<_, _> = seen.copies.iter().map(|c| (c.table, c)).collect();
    let notes: BTreeMap<_, _> = seen.health.tables.iter().map(|n| (n.table, n)).collect();
    let busy = seen.traffic.tables.iter();
    let rates: BTreeMap<_, _> = busy.map(|table| (table.id, table.rates)).collect();
    let caches: BTreeMap<_, _> = seen.traffic.caches.iter().map(|c| (c.id, c)).collect();
    let table = |summary: &TableSummary| {
        let id = summary.table;
        let spec = &summary.spec;
        let is_served = matches!(summary.state, TableState::Mutable | TableState::Sealed);
        let short = copies.get(&id).filter(|_| is_served);
        let notes = notes.get(&id).copied().cloned().unwrap_or_default();
        let cache = caches.get(&id).copied();
        Table {
            id,
            full_name: spec.full_name(),
            shards_in_one_domain: notes.shards_in_one_domain,
            restoring: notes.is_restoring,
            versions: (&notes).into(),
            on_disk: notes.is_on_disk,
            uncounted: cache.map_or(notes.uncounted, |cache| cache.unreached.clone()),
            cache: cache.cloned(),
            label: table_label(&spec.tenant, &spec.name, viewer),
            tenant: spec.tenant.clone(),
            kind: cache.map_or(kind_word(&spec.kind), |_| "cache"),
            state: summary.state,
            generation: summary.generation.0,
            rows: match spec.kind {
                TableKind::Dense { rows } => cache.map_or(rows, |cache| cache.usage.values),
                TableKind::Hashed => summary.rows,
            },
            bytes: summary.bytes,
            row_bytes: spec.row_bytes(),
            shards: spec.shards,
            replicas: copies.get(&id).map_or(1, |copies| copies.replicas),
            unavailable_shards: *seen.outages.get(&id).filter(|_| is_served).unwrap_or(&0),
            under_replicated_shards: short.map_or(0, |c| c.under_replicated_shards),
            below_min_shards: short.map_or(0, |c| c.below_min_shards),
            rates: rates.get(&id).copied().unwrap_or_default(),
        }
    };
    let mut tables: Vec<_> = seen.status.tables.iter().map(table).collect();
    tables.sort_unstable_by_key(|table| table.id);
    tables
}

/// A tenant, with totals over its tables that the viewer may read.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Tenant {
    pub(crate) name: String,
    pub(crate) tables: usize,
    pub(crate) bytes: u64,
    pub(crate) rates: Rates,
    /// `None` if the principal only has grants on some of its tables.
    pub(crate) account: Option<Account>,
}

/// A tenant's settings and its use of the cluster.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Account {
    quotas: [QuotaUse; Quota::ALL.len()],
    weight: u32,
    admins: Vec<String>,
    queued_us: u64,
    throttled: u64,
}

#[derive(Debug, Clone, Serialize)]
struct QuotaUse {
    name: &'static str,
    used: u64,
    limit: Option<u64>,
}

impl From<&TenantStatus> for Account {
    fn from(status: &TenantStatus) -> Self {
        let limits = status.limits;
        let usage = status.usage;
        Self {
            quotas: Quota::ALL.map(|quota| QuotaUse {
                name: quota.word(),
                used: usage.of(quota),
                limit: limits.of(quota),
            }),
            weight: limits.weight,
            admins: status.admins.clone(),
            queued_us: usage.queued_us,
            throttled: usage.throttled,
        }
    }
}

pub(super) fn tenants(seen: &Observation, tables: &[Table]) -> Vec<Tenant> {
    let mut all = BTreeMap::<&str, Tenant>::new();
    for table in tables {
        let tenant = all.entry(&table.tenant).or_default();
        tenant.tables += 1;
        tenant.bytes += table.bytes;
    }
    for busy in &seen.traffic.tenants {
        all.entry(&busy.name).or_default().rates = busy.rates;
    }
    for status in &seen.tenants {
        all.entry(&status.name).or_default().account = Some(status.into());
    }
    let named = |(name, tenant): (&str, Tenant)| Tenant {
        name: name.into(),
        ..tenant
    };
    all.into_iter().map(named).collect()
}
