//! What operators see: the cluster's status, its metrics, and the nodes and tables that need
//! attention.

use std::collections::BTreeMap;
use std::time::Duration;

use mneme_net::EndpointStats;
use mneme_proto::control::{CatalogueResponse, ClusterStatus, NodeStatus};
use mneme_proto::health::{ClusterHealth, NodeProblem, Sickness, StagedVersion, TableNotes};
use mneme_proto::map::TableState;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;

use crate::limits::{COUNT_CURRENT_FOR, VOTER_ANSWERS_WITHIN};
use crate::metrics::Gauges;
use crate::raft::MemberId;
use crate::service::answer::Answer;
use crate::service::caller::Caller;
use crate::service::leader::LeaderView;
use crate::service::leases::Leases;
use crate::service::member::Member;
use crate::service::{access, bundles, tenants};
use crate::state::State;
use crate::state::record::{NodeRecord, TableRecord};

impl Member {
    /// The cluster's status. Every principal sees the members and the nodes, but only the tables
    /// that it may read.
    pub(super) fn status(&self, peer: &Caller) -> Answer {
        let waiting = self.rebuild_records().waiting();
        let certs = self.transport.cert_ends();
        let (leases, now) = self.leader.leases();
        let status = self.view.read(|state| {
            let node_status = |node: &NodeRecord| {
                let id = node.entry.node;
                NodeStatus {
                    entry: node.entry.clone(),
                    alive: !node.entry.dead && leases.is_alive(id, now),
                    silent_ms: leases.silent(id, now).as_millis() as u64,
                    pools: leases.pools(node).to_vec(),
                    shards: node.shards,
                    disk: leases.disk(id).cloned(),
                    cert_not_after_s: certs.nodes.get(&node.entry.name).copied(),
                }
            };
            let mut nodes: Vec<_> = state.nodes().map(node_status).collect();
            tenants::hide_others(peer, state, &mut nodes);
            let members = self.group.members();
            let cert_ends = members.iter().map(|(_, at)| certs.of_member(at));
            let is_readable = |table: &TableRecord| access::may_read(peer, table, state);
            ClusterStatus {
                cluster: state.cluster().unwrap_or_default(),
                revision: state.revision(),
                leader: self.group.leader().map_or(0, |(id, _)| id),
                member_certs_not_after_s: cert_ends.collect(),
                members,
                nodes,
                tables: leases.counts.summaries(state, is_readable),
                waiting,
            }
        });
        Ok(CatalogueResponse::Status(status))
    }

    pub(super) fn metrics_text(&self, endpoint: EndpointStats) -> String {
        let _turn = self.metrics.begin_scrape();
        let raft = self.raft.metrics().borrow_watched().clone();
        let states = [
            TableState::Creating,
            TableState::Mutable,
            TableState::Sealed,
            TableState::Lost,
            TableState::Loading,
        ];
        let (leases, now) = self.leader.leases();
        let (revision, alive, nodes, tables) = self.view.read(|state| {
            let is_alive = |node: &&NodeRecord| leases.is_alive(node.entry.node, now);
            let alive = state.nodes().filter(is_alive).count();
            let count = |wanted| state.tables().filter(|t| t.state() == wanted).count();
            let tables = states.map(|wanted| (wanted.word(), count(wanted)));
            (state.revision(), alive, state.nodes().count(), tables)
        });
        let problems = self.view.read(|state| node_problems(state, &leases, now));
        let leads = self.group.leads();
        self.metrics.set_problems(problems.iter().filter(|_| leads));
        let reports = leases.copy_reports();
        drop(leases);
        self.sample_snapshots();
        let ages = leads.then(|| self.view.read(bundles::version_ages));
        self.metrics.set_version_ages(&ages.unwrap_or_default());
        let voters = Vec::from_iter(raft.membership_config.voter_ids());
        let answers = |id: &&MemberId| self.transport.has_answered(**id, VOTER_ANSWERS_WITHIN);
        let answering = leads.then(|| voters.iter().filter(answers).count());
        self.metrics.set_voters(voters.len(), answering);
        self.metrics
            .set_unhealthy(answering.map(|_| self.member_problems().len()));
        let (under_replicated_shards, shards_without_primary) = self.view.read(|state| {
            let replicated = || state.tables().filter(|table| table.is_replicated());
            let short =
                replicated().map(|table| reports.of(state, table).copies().under_replicated_shards);
            let mutable = replicated().filter(|table| table.takes_pushes());
            (short.sum(), mutable.map(|table| table.tally.vacant).sum())
        });
        self.metrics.text(&Gauges {
            revision: revision.0,
            leads: raft.state == ServerState::Leader,
            term: raft.current_term,
            applied_index: raft.last_applied.map_or(0, |id| id.index),
            log_index: raft.last_log_index.unwrap_or(0),
            endpoint,
            nodes: (alive, nodes - alive),
            tables: tables.to_vec(),
            under_replicated_shards,
            shards_without_primary,
        })
    }
}

/// The problems of all nodes. Every principal may read them, so they name no table (I-13).
pub(super) fn node_problems(state: &State, leases: &Leases, now: Duration) -> Vec<NodeProblem> {
    let mut problems = Vec::new();
    let refusing = state.history().refusing().iter();
    for (name, _) in refusing.filter(|(_, r)| !r.is_taken_back) {
        let what = format!(
            "it has followed another history of the catalogue, so its tables may not be \
             served: start the catalogue over its newest --data, or rebuild it; if the node is the \
             one that is wrong, run `mneme node rejoin {name}`"
        );
        problems.push(NodeProblem::new(name, NodeProblem::REFUSES_CATALOGUE, what));
    }
    for entry in state.nodes().map(|n| &n.entry).filter(|entry| !entry.dead) {
        let node = entry.node;
        let health = leases.health_of(entry.node);
        let reported = health.and_then(|health| health.disk);
        if let Some(sickness) = reported.or(state.node_registry().sickness(node)) {
            let is_unhealthy = leases
                .sickness(state, node, now)
                .is_some_and(|s| !s.1.is_zero());
            let what = match leases.fault(node) {
                Some(fault) => fault.into(),
                None if sickness == Sickness::CutOff && is_unhealthy => {
                    "it reaches the catalogue but not other nodes, which reach each other: check \
                     its network"
                        .into()
                }
                None => "it has recovered, and will be used again if it stays healthy".into(),
            };
            problems.push(NodeProblem::new(&entry.name, sickness.word(), what));
        }
        for (cause, what) in health.iter().flat_map(|health| &health.problems) {
            problems.push(NodeProblem::new(&entry.name, cause, what.clone()));
        }
    }
    problems
}

impl LeaderView<'_> {
    /// Answers `Health`.
    pub(super) fn cluster_health(
        &self,
        peer: &Caller,
        members: BTreeMap<MemberId, String>,
    ) -> CatalogueResponse {
        let mut health = ClusterHealth::default();
        health.members = members;
        let Self { state, leases, now } = *self;
        let is_silent = |node| leases.silent(node, now) > COUNT_CURRENT_FOR;
        health.nodes = node_problems(state, leases, now);
        let readable = state.tables().filter(|t| access::may_read(peer, t, state));
        let nodes = state.node_registry();
        let domains = nodes.domains();
        let reports = leases.copy_reports();
        let notes = |table: &TableRecord| {
            let mut notes = TableNotes::default();
            notes.is_on_disk = table.options.on_disk;
            notes.is_restoring = table.options.restoring;
            notes.uncounted = leases.counts.uncounted(state, table, is_silent);
            let sets = table.shards.iter();
            notes.shards_in_one_domain =
                sets.filter(|set| nodes.shares_domain(set, domains)).count() as u32;
            notes.staged = self.staged(table);
            if table.state() == TableState::Creating {
                let nodes = table.nodes().into_iter();
                let progress = nodes.filter_map(|node| Some(leases.health_of(node)?.progress));
                notes.progress = progress.fold(0, u64::wrapping_add);
            } else if !table.takes_pushes() {
                notes.damaged_shards = reports.of(state, table).damaged_shards();
            }
            let has_any = notes != TableNotes::default();
            notes.table = table.id;
            has_any.then_some(notes)
        };
        health.tables = readable.filter_map(notes).collect();
        CatalogueResponse::Health(health)
    }

    /// A table's newest staged version. It is as old as its oldest copy.
    fn staged(&self, table: &TableRecord) -> Option<StagedVersion> {
        table.loads.first()?;
        let version = self.state.versions(table).staged.pop()?;
        let key = (table.id, version.generation);
        let nodes = version.replicas.iter().map(|copy| copy.node);
        let reports = nodes.filter_map(|node| self.leases.health_of(node));
        let times = reports.filter_map(|health| health.versions.staged_at_s.get(&key));
        let mut staged = StagedVersion::default();
        staged.generation = version.generation;
        staged.rows = version.rows();
        staged.loaded_at_s = times.min().copied();
        Some(staged)
    }
}
