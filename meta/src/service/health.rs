//! The report on nodes and tables that need an operator's attention.

use std::time::Duration;

use mneme_proto::control::CatalogueResponse;
use mneme_proto::health::{ClusterHealth, NodeProblem, Sickness, TableNotes};

use crate::limits::COUNT_CURRENT_FOR;
use crate::service::access;
use crate::service::caller::Caller;
use crate::service::leases::Leases;
use crate::service::member::Member;
use crate::state::State;
use crate::state::record::TableRecord;

impl Member {
    /// Answers `Health`.
    pub(super) fn cluster_health(&self, peer: &Caller) -> CatalogueResponse {
        let mut health = ClusterHealth::default();
        let (leases, now) = self.leases();
        let is_silent = |node| leases.silent(node, now) > COUNT_CURRENT_FOR;
        self.view.read(|state| {
            health.nodes = node_problems(state, &leases, now);
            let readable = state.tables().filter(|t| access::may_read(peer, t, state));
            let domains = state.domains();
            let notes = |table: &TableRecord| {
                let mut notes = TableNotes::default();
                notes.is_restoring = table.options.restoring;
                notes.uncounted = leases.counts.uncounted(state, table, is_silent);
                let sets = table.shards.iter();
                notes.shards_in_one_domain =
                    sets.filter(|set| state.shares_domain(set, domains)).count() as u32;
                let has_any = notes != TableNotes::default();
                notes.table = table.id;
                has_any.then_some(notes)
            };
            health.tables = readable.filter_map(notes).collect();
        });
        CatalogueResponse::Health(health)
    }
}

/// The problems of all nodes. Every principal may read them, so they name no table (I-13).
pub(super) fn node_problems(state: &State, leases: &Leases, now: Duration) -> Vec<NodeProblem> {
    let mut problems = Vec::new();
    for (name, _) in state.refusing().iter().filter(|(_, r)| !r.is_taken_back) {
        let what = format!(
            "it has followed another history of the catalogue, so its tables may not be \
             served: start the catalogue over its newest --data, or rebuild it; if the node is the \
             one that is wrong, run `mneme node rejoin {name}`"
        );
        problems.push(NodeProblem::new(name, NodeProblem::REFUSES_CATALOGUE, what));
    }
    for entry in state.nodes().map(|n| &n.entry).filter(|entry| !entry.dead) {
        let (node, health) = (entry.node, leases.health_of(entry.node));
        let reported = health.and_then(|health| health.disk);
        if let Some(sickness) = reported.or(state.sickness(node)) {
            let is_wrong = leases
                .sickness(state, node, now)
                .is_some_and(|s| !s.1.is_zero());
            let what = match leases.fault(node) {
                Some(fault) if state.has_second_version() => fault.into(),
                Some(fault) => {
                    format!("{fault}; other copies take over only after `mneme cluster finalize`")
                }
                None if sickness == Sickness::CutOff && is_wrong => {
                    "it reaches the catalogue but not other nodes, which reach each other: check \
                     its network"
                        .into()
                }
                None => "it has recovered, and is used again if it stays well".into(),
            };
            problems.push(NodeProblem::new(&entry.name, sickness.word(), what));
        }
        for (cause, what) in health.iter().flat_map(|health| &health.problems) {
            problems.push(NodeProblem::new(&entry.name, cause, what.clone()));
        }
    }
    problems
}
