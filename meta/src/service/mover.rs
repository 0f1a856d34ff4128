//! The leader's task that begins and cancels moves as the [`planner`] says, and what the leader
//! remembers for the planner.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use mneme_host::limit;
use mneme_net::background::boxed;
use mneme_proto::cache::CacheGeometry;
use mneme_proto::ids::{Incarnation, NodeId, Revision, ShardId, TableGeneration, TableId};
use mneme_proto::limits::CATCH_UP_TRIES;
use mneme_proto::maintenance::{Maintenance, MoveCause};
use mneme_proto::map::TableState;
use mneme_proto::moves::Activity;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::limits::{
    FAILURE_BYTES_MAX, HAND_OVER_PAUSE, HAND_OVER_WAIT_MS, MOVE_FAILURE_PAUSE,
    MOVE_FAILURE_PAUSE_MAX, MOVE_FAILURES_KEPT, MOVES_IDLE, MOVES_INTERVAL, MOVES_INTERVAL_MIN,
    REPORTED_WITHIN,
};
use crate::planner::{self, NodeFacts, Observed, Task, TaskState};
use crate::service::leases::Leases;
use crate::service::member::{Declined, Member};
use crate::state::State;
use crate::state::command::Command;
use crate::state::record::{NodeRecord, TableRecord};

/// The reports about moves that the leader has received in its term.
#[derive(Debug, Default)]
pub(super) struct MoveReports {
    /// What each node last said that it is busy with.
    pub(super) activity: BTreeMap<NodeId, Activity>,
    /// When a move to each node last failed.
    failed_nodes: BTreeMap<NodeId, Duration>,
    /// The shards whose last moves have failed.
    failed_shards: BTreeMap<ShardId, Failures>,
    /// The newest load of each table with open loads, and when the leader first saw it.
    loads: BTreeMap<TableId, (TableGeneration, Duration)>,
    /// The process of each node that works, and `None` for a node that is dead or sick.
    processes: BTreeMap<NodeId, Option<Incarnation>>,
    /// How many node returns the leader has seen, and that count when the primaries were last even.
    returns: (u64, u64),
    /// How often each node has returned since it last had all its mutable copies.
    relapses: BTreeMap<NodeId, u32>,
    declined: BTreeMap<TableId, Declines>,
}

/// The times of a table's consecutive declined hand-overs.
#[derive(Debug, Clone, Copy)]
struct Declines {
    first: Duration,
    last: Duration,
}

impl Declines {
    /// Whether the table keeps its primaries until the other tables are even.
    fn is_final(self) -> bool {
        self.last - self.first >= Duration::from_millis(limit!(HAND_OVER_WAIT_MS))
    }
}

/// The failed moves of one shard since its last successful one.
#[derive(Debug, Default)]
struct Failures {
    count: u32,
    /// When the shard may be copied again.
    until: Duration,
    why: String,
}

impl MoveReports {
    /// Pauses moves to `node`. From its third failure on, the shard also backs off exponentially,
    /// because the source node may be at fault.
    pub(super) fn note_failure(&mut self, shard: ShardId, node: NodeId, why: &str, now: Duration) {
        self.failed_nodes.insert(node, now);
        let failures = self.failed_shards.entry(shard).or_default();
        failures.count += 1;
        let doublings = failures.count.checked_sub(3);
        let pause = doublings.map(|n| MOVE_FAILURE_PAUSE * (2 << n.min(16)));
        failures.until = now + pause.unwrap_or_default().min(MOVE_FAILURE_PAUSE_MAX);
        failures.why = why.chars().take(FAILURE_BYTES_MAX).collect();
    }

    pub(super) fn note_success(&mut self, shard: ShardId) {
        // The primaries may have been evened out without this shard, while it paused.
        self.returns.0 += u64::from(self.failed_shards.remove(&shard).is_some());
    }

    pub(super) fn note_declined(&mut self, table: TableId, now: Duration) {
        let first = self.declined.get(&table).map_or(now, |own| own.first);
        let declines = Declines { first, last: now };
        self.declined.insert(table, declines);
        if declines.is_final() {
            tracing::warn!(
                %table,
                "a table's primaries stay uneven, because scans or snapshots keep reading it"
            );
        }
    }

    /// Counts the nodes that have returned since the last call. A new leader also counts those that
    /// have yet to get their copies back.
    fn note_returns(&mut self, state: &State) {
        let process = |node: &NodeRecord| {
            let works =
                !node.entry.dead && state.node_registry().sickness(node.entry.node).is_none();
            (node.entry.node, works.then_some(node.entry.incarnation))
        };
        let before = std::mem::replace(&mut self.processes, state.nodes().map(process).collect());
        for (node, now) in &self.processes {
            if now.is_some() && before.get(node).is_some_and(|before| before != now) {
                self.returns.0 += 1;
                *self.relapses.entry(*node).or_default() += 1;
            }
        }
        if before.is_empty() || !self.relapses.is_empty() {
            let lacking = lacking_copies(state);
            self.returns.0 += u64::from(before.is_empty() && !lacking.is_empty());
            self.relapses.retain(|node, _| lacking.contains(node));
        }
    }

    fn failing(&mut self, now: Duration) -> BTreeMap<ShardId, String> {
        // Keep failures for long: copying a shard may take hours before it fails again.
        let shards = &mut self.failed_shards;
        shards.retain(|_, failures| now < failures.until + MOVE_FAILURES_KEPT);
        let paused = shards.iter().filter(|(_, failures)| now < failures.until);
        paused.map(|(shard, f)| (*shard, f.why.clone())).collect()
    }

    /// Returns the tables that must not move because a version is being loaded or is staged. A load
    /// that no node reports is soon ignored: a dead client leaves its load open in the catalogue.
    fn loading(&mut self, state: &State, now: Duration) -> BTreeSet<TableId> {
        let reported = self.activity.iter().filter(|(n, _)| !state.is_dead(**n));
        let reported: BTreeSet<_> = reported.flat_map(|(_, a)| &a.loading).copied().collect();
        let before = std::mem::take(&mut self.loads);
        let mut loading = BTreeSet::new();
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

/// The nodes with a copy of a replicated mutable table that is removed, or not served yet.
fn lacking_copies(state: &State) -> BTreeSet<NodeId> {
    let mut nodes = BTreeSet::new();
    let is_served = |t: &&TableRecord| t.takes_pushes() && t.state() != TableState::Creating;
    let replicated = state.tables().filter(|table| table.is_replicated());
    for table in replicated.filter(is_served) {
        for (id, set) in table.replica_sets() {
            let unserved = set.members().filter(|copy| !state.is_promotable(copy));
            nodes.extend(unserved.map(|copy| copy.node));
            nodes.extend(table.removed_from(id.shard));
        }
    }
    nodes
}

impl Leases {
    /// What the planner needs to know beside the state.
    pub fn observe(&mut self, state: &State, now: Duration) -> Observed {
        let loading = self.moves.loading(state, now);
        let failing = self.moves.failing(now);
        self.moves.note_returns(state);
        let is_within = |own: &Declines, pause| own.is_final() || now < own.last + pause;
        (self.moves.declined).retain(|_, own| is_within(own, 2 * HAND_OVER_PAUSE));
        let cache_dirs = self.free_cache_dirs(state);
        let facts = |node: &NodeRecord| {
            let id = node.entry.node;
            let failed_at = self.moves.failed_nodes.get(&id);
            let facts = NodeFacts {
                silent: self.silent(id, now),
                is_responsive: self.is_responsive(id, node.entry.incarnation, now),
                pools: self.pools(node).to_vec(),
                free_disk_bytes: self.disk(id).map_or(0, |disk| disk.free_bytes),
                free_cache_dir_bytes: cache_dirs.get(&id).copied().unwrap_or(0),
                fault: self.fault(id).map(Into::into),
                sickness: self.sickness(state, id, now),
                has_failed_joiner: failed_at.is_some_and(|at| now < *at + MOVE_FAILURE_PAUSE),
            };
            (id, facts)
        };
        let bytes = |table: &TableRecord| {
            if !table.takes_pushes() {
                // The previous version moves with the published one.
                let versions = 1 + u64::from(table.previous.0 > 0);
                table.tally.bytes.saturating_mul(versions)
            } else if table.is_cache() {
                // A cache has all its memory from the start, also where its node is dead.
                CacheGeometry::of(&table.spec, &table.options).map_or(0, |cache| cache.bytes())
            } else {
                self.counts.sum(state, table).1
            }
        };
        let nodes = BTreeMap::from_iter(state.nodes().map(facts));
        let mut copies = self.copy_reports();
        let silent = nodes.iter().filter(|(_, facts)| !facts.is_responsive);
        copies.silent.extend(silent.map(|(id, _)| id));
        let failed = self.moves.failed_shards.iter();
        let retried = failed.filter(|(_, failures)| failures.count >= CATCH_UP_TRIES);
        let relapses = self.moves.relapses.iter();
        let relapsing = relapses.filter(|(_, count)| **count > CATCH_UP_TRIES);
        Observed {
            relapsing: relapsing.map(|(node, _)| *node).collect(),
            retried: retried.map(|(shard, _)| *shard).collect(),
            has_return: self.moves.returns.0 > self.moves.returns.1,
            declined: (self.moves.declined.iter())
                .filter(|(_, own)| is_within(own, HAND_OVER_PAUSE))
                .map(|(table, own)| (*table, own.is_final()))
                .collect(),
            nodes,
            copies,
            table_bytes: state.tables().map(|t| (t.id, bytes(t))).collect(),
            loading,
            failing,
        }
    }
}

/// Spawns the task. It acts while the member leads and ends when the member is dropped.
pub(super) fn move_copies(member: Weak<Member>, woken: Arc<Notify>) {
    tokio::spawn(boxed(async move {
        // After an empty plan, plan only rarely until the state's revision changes.
        let mut idle: Option<(Revision, Instant)> = None;
        loop {
            sleep(MOVES_INTERVAL_MIN).await;
            let _ = timeout(MOVES_INTERVAL, woken.notified()).await;
            let Some(member) = member.upgrade() else {
                return;
            };
            let revision = member.view.revision();
            let is_idle =
                |(at, since): (_, Instant)| at == revision && since.elapsed() < MOVES_IDLE;
            if !member.group.leads() || idle.is_some_and(is_idle) {
                continue;
            }
            match member.move_once().await {
                Ok(is_idle) => idle = is_idle.then(|| (revision, Instant::now())),
                Err(declined) => tracing::debug!(?declined, "no move was begun"),
            }
        }
    }));
}

impl Member {
    /// Returns the planner's inputs: a cheap copy of the state, and the leader's observations.
    /// Planning may take long, and with a copy it holds no lock.
    pub(super) fn observe(&self) -> (State, Observed) {
        let state = self.view.read(State::placement);
        let (mut leases, now) = self.leader.leases();
        let observed = leases.observe(&state, now);
        (state, observed)
    }

    /// Cancels and begins moves. Returns whether there is nothing to do.
    async fn move_once(&self) -> Result<bool, Declined> {
        self.linearizable().await?;
        let obsolete = self.view.read(planner::obsolete);
        if !obsolete.is_empty() {
            self.write(Command::CancelMoves(obsolete)).await?;
        }
        let returns = self.leader.leases().0.moves.returns.0;
        let (mut state, mut observed) = self.observe();
        let is_rebalancing = state.upkeep().is_rebalancing;
        let mut tasks = planner::plan(&state, &observed, is_rebalancing);
        // A removal takes effect at once, so it must not count on a node that has just been killed.
        let trims = |t: &Task| t.plan.cause == MoveCause::Trim && t.state == TaskState::Ready;
        if tasks.iter().any(trims) {
            let fresh = self.leader.fresh_copy_reports().await;
            (state, observed) = self.observe();
            observed.copies.silent.extend(fresh.silent);
            tasks = planner::plan(&state, &observed, is_rebalancing);
        }
        let is_idle = tasks.is_empty() && !is_rebalancing && !observed.has_return;
        // A new leader knows the sizes of mutable shards once their nodes have sent counts.
        let knows_sizes = {
            let (leases, now) = self.leader.leases();
            let knows_all = leases.led_for(now) >= REPORTED_WITHIN;
            let is_known = |task: &Task| {
                let source = task.plan.joiner.and(task.source);
                let is_counted = source.is_none_or(|node| leases.counts.has_heard(node));
                is_counted && task.plan.cause != MoveCause::Rebalance
            };
            tasks.retain(|task| knows_all || task.state == TaskState::Running || is_known(task));
            knows_all
        };
        // Rebalancing ends only when nothing moves: plans skip a moving shard, which may need
        // another move afterwards.
        let is_busy = |task: &Task| matches!(task.state, TaskState::Running | TaskState::Ready);
        let is_settled = |node: &NodeFacts| {
            (node.is_responsive || node.silent > REPORTED_WITHIN) && !node.has_failed_joiner
        };
        let is_done = knows_sizes
            && !tasks.iter().any(is_busy)
            && observed.declined.values().all(|is_final| *is_final)
            && observed.nodes.values().all(is_settled);
        // A node that has returned may still be recovering its copies.
        let is_recovering = |table: &TableRecord| {
            let mut live = table.replicas().filter(|copy| state.is_live(copy));
            table.takes_pushes() && table.is_replicated() && !live.all(|c| state.is_promotable(c))
        };
        if observed.has_return && is_done && !state.tables().any(is_recovering) {
            self.leader.leases().0.moves.returns.1 = returns;
        }
        if is_done {
            self.leader.leases().0.moves.declined.clear();
        }
        if is_rebalancing && is_done {
            let change = Maintenance::Rebalance { runs: false };
            let members = Vec::new();
            self.write(Command::Maintain { change, members }).await?;
            tracing::info!("the cluster is balanced");
        }
        let started = planner::startable(&tasks);
        if !started.is_empty() {
            let moves = started.len();
            self.write(Command::StartMoves(started)).await?;
            tracing::info!(moves, planned = tasks.len(), "moves of copies have begun");
            // Plan again at once: a move that needs no work from any node has already finished.
            self.mover.notify_one();
        }
        Ok(is_idle)
    }
}
