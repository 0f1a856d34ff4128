//! Requests about tenants, the checks of byte quotas, and the tenants' part of heartbeats.
//!
//! Every decision that takes a part of a byte quota is made under `Member::placing`. A request that
//! changes the state holds that lock until its command is applied, so no bytes are granted twice.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mneme_net::Role;
use mneme_proto::capacity::{MemoryNeed, unmet};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, NodeStatus, TableRef};
use mneme_proto::ids::{NodeId, Revision};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{TableKind, TableSpec, TierChoice};
use mneme_proto::table_options::TableOptions;
use mneme_proto::tenant::{
    Claim, Quota, RowCount, TENANT_DEFAULT, TenantChange, TenantEdit, TenantLimits, TenantReport,
    TenantRequest, TenantShare, TenantShares, TenantStatus, TenantUsage,
};
use tokio::sync::MutexGuard;
use tokio::time::timeout;

use crate::limits::{NODE_LEASE, TENANT_CHANGE_WAIT, TENANT_USAGE_KEPT};
use crate::service::access;
use crate::service::answer::{Answer, RequestOrigin, done};
use crate::service::caller::Caller;
use crate::service::leader::LeaderView;
use crate::service::leases::Leases;
use crate::service::ledger::{self, Costs, Ledger, Process, Stored, max_bytes};
use crate::service::member::Member;
use crate::service::rates::Rates;
use crate::state::State;
use crate::state::command::{Command, Outcome};
use crate::state::record::TableRecord;

/// What the leader knows of the tenants' use.
#[derive(Debug, Default)]
pub(super) struct Quotas {
    ledger: Ledger,
    rates: Rates,
    /// The revision whose limits each node enforces.
    applied: BTreeMap<NodeId, Revision>,
    /// Recent sums with their times, so that not every heartbeat walks all shards.
    recent: BTreeMap<String, (Duration, Stored)>,
}

impl Leases {
    /// The nodes that hold a lease, sorted.
    fn live_nodes(&self, state: &State, now: Duration) -> Vec<NodeId> {
        let nodes = state.nodes().filter(|node| !node.entry.dead);
        let nodes = nodes.map(|node| node.entry.node);
        nodes.filter(|node| self.is_alive(*node, now)).collect()
    }

    fn stored(&self, state: &State, tenant: &str) -> Stored {
        self.quotas.ledger.stored(state, &self.counts, tenant)
    }

    fn recently_stored(&mut self, state: &State, tenant: &str, now: Duration) -> Stored {
        match self.quotas.recent.get(tenant) {
            Some((at, stored)) if now < *at + TENANT_USAGE_KEPT => *stored,
            _ => {
                let stored = self.stored(state, tenant);
                self.quotas.recent.insert(tenant.into(), (now, stored));
                stored
            }
        }
    }

    fn usage(&self, tenant: &str, stored: Stored, live: &[NodeId]) -> TenantUsage {
        let mut usage = TenantUsage::default();
        usage.bytes = stored.bytes;
        usage.tables = stored.tables;
        self.quotas.rates.add_usage(tenant, live, &mut usage);
        usage
    }

    /// Fails while a new leader still awaits the nodes' first reports of quota usage.
    fn check_usage_known(&self, state: &State, now: Duration) -> Result<(), Refusal> {
        let has_reported = |node: &NodeId| self.quotas.applied.contains_key(node);
        if self.led_for(now) >= NODE_LEASE || self.live_nodes(state, now).iter().all(has_reported) {
            return Ok(());
        }
        let why = "the catalogue's new leader is counting the tenants' bytes";
        Err(Refusal::unavailable(why))
    }

    /// Records the tenants' usage in a heartbeat, and returns the node's shares of their limits.
    pub(super) fn tenant_shares(
        &mut self,
        state: &State,
        process: Process,
        report: TenantReport,
        now: Duration,
    ) -> TenantShares {
        let node = process.0;
        self.quotas.applied.insert(node, report.applied);
        self.quotas.rates.record(node, report.traffic);
        self.quotas.ledger.record(state, process, &report.counts);
        self.quotas.ledger.record_views(node, report.viewed);
        let mut shares = TenantShares {
            revision: state.revision(),
            ..TenantShares::default()
        };
        if state.tenants().next().is_none() {
            return shares;
        }
        let live = self.live_nodes(state, now);
        for (name, tenant) in state.tenants() {
            if tenant.limits == TenantLimits::default() {
                continue;
            }
            let stored = self.recently_stored(state, name, now);
            let share = |rate: usize| {
                let limit = tenant.limits.of(Quota::RATES[rate])?;
                Some(self.quotas.rates.share(name, rate, limit, node, &live))
            };
            shares.tenants.push(TenantShare {
                name: name.clone(),
                limits: tenant.limits,
                usage: self.usage(name, stored, &live),
                rates: [0, 1].map(share),
            });
        }
        if self.check_usage_known(state, now).is_ok() {
            let spare = |count: RowCount| {
                let table = state.table(&TableRef::Id(count.table)).ok()?;
                let limit = max_bytes(state, &table.spec.tenant)?;
                let stored = self.recently_stored(state, &table.spec.tenant, now);
                Some((count, stored.spare_rows(limit, table)))
            };
            shares.spare_rows = report.counts.into_iter().filter_map(spare).collect();
        }
        shares
    }

    fn claim(
        &mut self,
        state: &State,
        process: Process,
        claim: Claim,
        now: Duration,
    ) -> Result<u64, Refusal> {
        state.check_incarnation(process.0, process.1)?;
        self.check_usage_known(state, now)?;
        let ledger = &mut self.quotas.ledger;
        let counts = &self.counts;
        match claim {
            Claim::Rows { count, more } => ledger.claim_rows(state, counts, process, count, more),
            Claim::Version {
                table,
                generation,
                rows,
            } => {
                let claimed = ledger.claim_version(state, counts, process, table, generation, rows);
                claimed.map(|()| 0)
            }
        }
    }
}

/// The tenants that `peer` may see (I-13).
fn visible<'a>(peer: &'a Caller, state: &'a State) -> BTreeSet<&'a str> {
    let recorded = state.tenants().filter(|(name, tenant)| {
        peer.role != Role::Client || *name == peer.tenant_name() || tenant.has_admin(peer.grantee())
    });
    let mut names: BTreeSet<&str> = recorded.map(|(name, _)| name.as_str()).collect();
    if peer.role != Role::Client {
        names.extend(state.tables().map(|table| table.spec.tenant.as_str()));
        names.insert(TENANT_DEFAULT);
    }
    names
}

/// Reduces the nodes' usage figures to the tables that `peer` may read, so that they say nothing of
/// other tables (I-13). A cluster without created tenants shows its figures to all. Whether rows
/// fit must therefore be asked with [`TenantRequest::CheckMemory`].
pub(super) fn hide_others(peer: &Caller, state: &State, nodes: &mut [NodeStatus]) {
    let has_tenants = peer.tenant.is_some() || state.tenants().any(|(_, t)| t.is_closed);
    if peer.role != Role::Client || !has_tenants {
        return;
    }
    let mut own = BTreeMap::<NodeId, (u32, u64)>::new();
    let tables = state.tables().filter(|t| access::may_read(peer, t, state));
    for replica in tables.flat_map(TableRecord::replicas) {
        let (shards, bytes) = own.entry(replica.node).or_default();
        *shards += 1;
        let regions = replica.contents.values().filter_map(|c| c.region.as_ref());
        *bytes = regions.fold(*bytes, |sum, region| sum.saturating_add(region.bytes));
    }
    for node in nodes {
        let (shards, mut bytes) = own.get(&node.entry.node).copied().unwrap_or_default();
        node.shards = shards;
        for pool in &mut node.pools {
            pool.used_bytes = pool.used_bytes.min(bytes);
            pool.damaged_regions = 0;
            bytes -= pool.used_bytes;
        }
        if let Some(disk) = &mut node.disk {
            disk.log_bytes = 0;
            disk.checkpoint_bytes = 0;
            disk.free_bytes = 0;
            disk.recovering_shards = 0;
        }
    }
}

impl Member {
    /// Answers a request whose access has been checked.
    pub(super) async fn answer_tenant_request(
        &self,
        origin: &RequestOrigin<'_>,
        request: TenantRequest,
    ) -> Answer {
        match request {
            TenantRequest::Edit(edit) => self.edit_tenant(origin, edit).await,
            TenantRequest::List => {
                let tenants = self.leader.read(|view| view.list_tenants(origin.peer));
                Ok(CatalogueResponse::Tenants(tenants))
            }
            TenantRequest::CheckRoom { tenant, bytes, .. } => {
                self.leader.read(|view| view.check_quota(&tenant, bytes))?;
                self.done_without_change()
            }
            TenantRequest::CheckMemory { tier, needs, .. } => {
                self.leader.read(|view| view.check_memory(tier, &needs))?;
                self.done_without_change()
            }
            TenantRequest::Claim {
                node,
                incarnation,
                claim,
            } => {
                let _turn = self.placing.lock().await;
                let spare_rows = self.leader.update(|state, leases, now| {
                    leases.claim(state, (node, incarnation), claim, now)
                })?;
                Ok(CatalogueResponse::Claimed { spare_rows })
            }
        }
    }

    /// Stores a change, and waits until the live nodes have it and have reported the tenant's rows.
    async fn edit_tenant(&self, origin: &RequestOrigin<'_>, edit: TenantEdit) -> Answer {
        let concerns_nodes = match &edit {
            TenantEdit::Create { change, .. } => *change != TenantChange::default(),
            TenantEdit::Set { .. } | TenantEdit::Drop { .. } => true,
        };
        let outcome = self.write(origin.once(Command::EditTenant(edit))).await?;
        self.leader.leases().0.quotas.recent.clear();
        if concerns_nodes && let Outcome::Done { revision } = outcome {
            let applied = self.leader.wait_for(|view| view.nodes_have(revision));
            let _ = timeout(TENANT_CHANGE_WAIT, applied).await;
        }
        done(outcome)
    }

    /// Refuses to lower `replicas` to `copies` if that could delete a shard's last surviving copy.
    async fn check_fewer_copies(&self, table: &TableRef, copies: u64) -> Result<(), Refusal> {
        let check = |silent: &dyn Fn(NodeId) -> bool| {
            self.view.read(|state| {
                let table = state.table(table)?;
                table.check_removed_stay(copies, silent, state.node_registry(), state.upkeep())
            })
        };
        // Heartbeats are awaited only if the answer depends on them.
        if check(&|_| true).is_ok() {
            return Ok(());
        }
        let silent = self.leader.fresh_copy_reports().await.silent;
        check(&|node| silent.contains(&node))
    }

    /// Refuses a reset, a rollback to mutable rows or a change of settings that would exceed the
    /// tenant's quota or could delete a shard's last copy. The caller must hold the returned lock
    /// until it has written the command.
    pub(super) async fn check_growth(
        &self,
        request: &CatalogueRequest,
    ) -> Result<Option<MutexGuard<'_, ()>>, Refusal> {
        use CatalogueRequest as Ask;
        let (Ask::ResetTable { table, .. }
        | Ask::RestoreMutable { table }
        | Ask::SetTable { table, .. }) = request
        else {
            return Ok(None);
        };
        if let Ask::SetTable { options, .. } = request {
            let given = options.iter().rfind(|(o, _)| o == TableOptions::REPLICAS);
            if let Some(copies) = given.and_then(|(_, copies)| copies.parse::<u32>().ok()) {
                self.check_fewer_copies(table, copies.into()).await?;
            }
            // Skip the checks for the learning rate, which a training job sets at each step.
            if options.iter().all(|(option, _)| option == "lr") {
                return Ok(None);
            }
        }
        let turn = self.placing.lock().await;
        self.leader.read(|view| {
            let LeaderView { state, leases, .. } = *view;
            let table = state.table(table)?;
            match (leases.quotas.ledger).growth(state, &leases.counts, table, request) {
                0 => Ok(()),
                more => view.check_quota(&table.spec.tenant, more),
            }
        })?;
        Ok(Some(turn))
    }
}

impl LeaderView<'_> {
    fn nodes_have(&self, revision: Revision) -> bool {
        let Self { state, leases, now } = *self;
        // This runs at every heartbeat, so it stops at the first node that lags.
        state.nodes().map(|node| &node.entry).all(|entry| {
            leases.quotas.applied.get(&entry.node) >= Some(&revision)
                || entry.dead
                || !leases.is_alive(entry.node, now)
        })
    }

    fn list_tenants(&self, peer: &Caller) -> Vec<TenantStatus> {
        let Self { state, leases, now } = *self;
        let live = leases.live_nodes(state, now);
        let status = |name: &str| {
            let record = state.tenant(name).cloned().unwrap_or_default();
            let mut status = TenantStatus::default();
            status.name = name.into();
            status.is_open = !record.is_closed;
            status.admins = record.admins;
            status.limits = record.limits;
            status.usage = leases.usage(name, leases.stored(state, name), &live);
            status
        };
        visible(peer, state).into_iter().map(status).collect()
    }

    /// Refuses `bytes` more that do not fit the tenant's quota.
    fn check_quota(&self, tenant: &str, bytes: u64) -> Result<(), Refusal> {
        let Self { state, leases, now } = *self;
        let Some(limit) = max_bytes(state, tenant) else {
            return Ok(());
        };
        leases.check_usage_known(state, now)?;
        ledger::check(tenant, bytes, leases.stored(state, tenant).bytes, limit)
    }

    /// Refuses `needs` if the live nodes lack the memory, without revealing their free bytes
    /// (I-13).
    fn check_memory(&self, tier: TierChoice, needs: &[MemoryNeed]) -> Result<(), Refusal> {
        let Self { state, leases, now } = *self;
        let free = |node| Some((node, leases.free_bytes(state.node(node)?, tier)?));
        let live = leases.live_nodes(state, now).into_iter();
        let Some((need, _)) = unmet(needs, &live.filter_map(free).collect()) else {
            return Ok(());
        };
        let only = need.nodes.first().filter(|_| need.nodes.len() == 1);
        Err(Refusal::Limit {
            what: match only.and_then(|node| state.node(*node)) {
                Some(node) => format!("memory on node '{}'", node.entry.name),
                None => "memory".into(),
            },
            asked: need.bytes,
            used: 0,
            limit: 0,
        })
    }

    /// Refuses a new table that exceeds its tenant's quota. `placed` has the nodes of all its
    /// copies. A hashed table needs room for a row. The caller holds `placing`.
    pub(super) fn check_creation(
        &self,
        spec: &TableSpec,
        options: &TableOptions,
        loading: bool,
        placed: &[NodeId],
    ) -> Result<(), Refusal> {
        // The request is a retry, or it is refused because the name is taken.
        if self.state.is_name_taken(spec) {
            return Ok(());
        }
        let mut spec = spec.clone();
        let nodes = placed.iter().copied().collect();
        spec.shards = (spec.shards).max(placed.len() as u32 / options.copies());
        let costs = Costs::on(self.state, &spec, options, &nodes);
        let bytes = match spec.kind {
            _ if loading => costs.sealed.bytes(1),
            TableKind::Dense { rows } => costs.mutable.bytes(rows),
            TableKind::Hashed => costs.mutable.bytes(1),
        };
        self.check_quota(&spec.tenant, bytes)
    }
}
