//! The leader's task that begins and cancels moves as the [`planner`] says, and what the leader
//! remembers for the planner.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use mneme_proto::ids::{NodeId, Revision, TableGeneration, TableId};
use mneme_proto::maintenance::{Maintenance, MoveCause};
use mneme_proto::moves::Activity;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::limits::{
    FAILURE_BYTES_MAX, MOVE_FAILURE_PAUSE, MOVES_INTERVAL, MOVES_INTERVAL_MIN, REPORTED_WITHIN,
};
use crate::planner::{self, NodeFacts, Observed, Task, TaskState};
use crate::service::leases::Leases;
use crate::service::member::{Declined, Member};
use crate::state::State;
use crate::state::command::Command;
use crate::state::record::{NodeRecord, TableRecord};

/// What the leader has heard about moves in its term.
#[derive(Debug, Default)]
pub(super) struct MoveReports {
    /// What each node last said that it is busy with.
    pub(super) activity: BTreeMap<NodeId, Activity>,
    /// When a joiner last failed on each node, and why.
    failures: BTreeMap<NodeId, (Duration, String)>,
    /// The newest load of each table with open loads, and when the leader first saw it.
    loads: BTreeMap<TableId, (TableGeneration, Duration)>,
}

impl MoveReports {
    /// Keeps joiners off a node for a while.
    pub(super) fn note_failure(&mut self, node: NodeId, why: &str, now: Duration) {
        let why = why.chars().take(FAILURE_BYTES_MAX).collect();
        self.failures.insert(node, (now, why));
    }

    /// The tables with a load that somebody still works on, or that is staged. The load of a client
    /// that has died stays in the catalogue, and must not keep its table from moving.
    fn loading(&mut self, state: &State, now: Duration) -> BTreeSet<TableId> {
        let reported = self.activity.iter().filter(|(n, _)| !state.is_dead(**n));
        let reported: BTreeSet<_> = reported.flat_map(|(_, a)| &a.loading).copied().collect();
        let (before, mut loading) = (std::mem::take(&mut self.loads), BTreeSet::new());
        for table in state.tables().filter(|table| !table.loads.is_empty()) {
            let known = before.get(&table.id).filter(|(g, _)| *g == table.allocated);
            let since = known.map_or(now, |(_, since)| *since);
            self.loads.insert(table.id, (table.allocated, since));
            if now < since + REPORTED_WITHIN
                || reported.contains(&table.id)
                || !state.versions(table).staged.is_empty()
            {
                loading.insert(table.id);
            }
        }
        loading
    }
}

impl Leases {
    /// What the planner needs to know beside the state.
    pub fn observe(&mut self, state: &State, now: Duration) -> Observed {
        let loading = self.moves.loading(state, now);
        let facts = |node: &NodeRecord| {
            let id = node.entry.node;
            let failure = self.moves.failures.get(&id);
            let failure = failure.filter(|(at, _)| now < *at + MOVE_FAILURE_PAUSE);
            let fault = self.fault(id).or(failure.map(|(_, why)| why.as_str()));
            let facts = NodeFacts {
                silent: self.silent(id, now),
                is_responsive: self.is_responsive(id, node.entry.incarnation, now),
                pools: self.pools(node).to_vec(),
                fault: fault.map(Into::into),
            };
            (id, facts)
        };
        let bytes = |table: &TableRecord| match table.takes_pushes() {
            true => self.counts.sum(state, table).1,
            // The previous version moves with the published one.
            false => table
                .tally
                .bytes
                .saturating_mul(1 + u64::from(table.previous.0 > 0)),
        };
        Observed {
            nodes: state.nodes().map(facts).collect(),
            table_bytes: state.tables().map(|t| (t.id, bytes(t))).collect(),
            loading,
        }
    }
}

/// Spawns the task. It acts while the member leads and ends when the member is dropped.
pub(super) fn move_copies(member: Weak<Member>, woken: Arc<Notify>) {
    tokio::spawn(async move {
        // A plan without tasks stays so until the state changes.
        let mut idle_at: Option<Revision> = None;
        loop {
            sleep(MOVES_INTERVAL_MIN).await;
            let _ = timeout(MOVES_INTERVAL, woken.notified()).await;
            let Some(member) = member.upgrade() else {
                return;
            };
            let revision = member.view.revision();
            if !member.leads() || idle_at == Some(revision) {
                continue;
            }
            match member.move_once().await {
                Ok(is_idle) => idle_at = is_idle.then_some(revision),
                Err(declined) => tracing::debug!(?declined, "no move was begun"),
            }
        }
    });
}

impl Member {
    /// Observes the nodes. The leases are not locked while a plan is made, which may take long.
    pub(super) fn observe(&self) -> Observed {
        let (mut leases, now) = self.leases();
        self.view.read(|state| leases.observe(state, now))
    }

    /// Cancels and begins moves. Returns whether there is nothing to do.
    async fn move_once(&self) -> Result<bool, Declined> {
        self.linearizable().await?;
        let obsolete = self.view.read(planner::obsolete);
        if !obsolete.is_empty() {
            self.write(Command::CancelMoves(obsolete)).await?;
        }
        let observed = self.observe();
        let (mut tasks, is_rebalancing) = self.view.read(|state| {
            let rebalances = state.upkeep().is_rebalancing;
            (planner::plan(state, &observed, rebalances), rebalances)
        });
        let is_idle = tasks.is_empty() && !is_rebalancing;
        let knows_sizes = {
            let (leases, now) = self.leases();
            leases.led_for(now) >= REPORTED_WITHIN
        };
        let is_rebalance = |task: &Task| task.plan.cause == MoveCause::Rebalance;
        // A shard is left out of a plan while it moves or waits, and may be the next to go.
        let is_busy = |task: &Task| !matches!(task.state, TaskState::Waits(_));
        let is_heard = |node: &NodeFacts| node.is_responsive || node.silent > REPORTED_WITHIN;
        if !knows_sizes {
            tasks.retain(|task| !is_rebalance(task) || task.state == TaskState::Running);
        } else if is_rebalancing
            && !tasks.iter().any(is_busy)
            && observed.nodes.values().all(is_heard)
        {
            let (change, members) = (Maintenance::Rebalance { runs: false }, Vec::new());
            self.write(Command::Maintain { change, members }).await?;
            tracing::info!("the cluster is balanced");
        }
        let started = planner::startable(&tasks);
        if !started.is_empty() {
            let moves = started.len();
            self.write(Command::StartMoves(started)).await?;
            tracing::info!(moves, planned = tasks.len(), "moves of copies have begun");
            // A move that needs nothing of any node is over already.
            self.mover.notify_one();
        }
        Ok(is_idle)
    }
}
