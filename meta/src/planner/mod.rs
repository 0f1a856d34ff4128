//! The planner: which copies are made again, taken out or moved, and where to. It does no I/O and
//! keeps no state. Each plan is made anew from the catalogue and from what the leader has observed,
//! so a new leader goes on where the last one stopped. A *joiner* is the new copy that a move
//! fills.
//!
//! * `needs`: what one shard needs: a repair, fewer copies, or a copy on another node, tier or
//!   failure domain.
//! * `nodes`: the load of each node, and the choice of a joiner's node.
//! * `balance`: the moves that even out memory, disks and primaries.
//! * `returns`: the copies that a returning node is about to get back.

mod balance;
mod needs;
mod nodes;
mod returns;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mneme_proto::control::PoolReport;
use mneme_proto::health::Sickness;
use mneme_proto::ids::{Epoch, NodeId, ShardId, TableGeneration, TableId};
use mneme_proto::maintenance::MoveCause;
use mneme_proto::map::TableState;
use mneme_proto::schema::Durability;

use crate::limits::{
    MOVES_PER_NODE, MOVES_SMALL_BYTES, MOVES_STARTED_MAX, PLANNED_SHARD_BYTES_MIN,
};
use crate::state::State;
use crate::state::copy_health::{Condition, CopyReports};
use crate::state::moves::{MovePlan, ShardMove};
use crate::state::record::{ReplicaRecord, ShardRecord, TableRecord};
use nodes::{Nodes, Store};
pub(crate) use returns::awaiting_copies;

/// What the leader knows of one node.
#[derive(Debug, Clone, Default)]
pub struct NodeFacts {
    /// How long it has not been heard from.
    pub silent: Duration,
    /// Whether the leader has had a recent heartbeat from the node's current process.
    pub is_responsive: bool,
    /// Its memory.
    pub pools: Vec<PoolReport>,
    /// The free space on its disk.
    pub free_disk_bytes: u64,
    /// The unclaimed room for the files of caches.
    pub free_cache_dir_bytes: u64,
    /// What is wrong with its disk.
    pub fault: Option<String>,
    /// The node's sickness and how long it has lasted, if the cluster replaces sick nodes.
    pub sickness: Option<(Sickness, Duration)>,
    /// Whether a joiner has just failed on it.
    pub has_failed_joiner: bool,
}

/// What the leader knows beside the catalogue's state.
#[derive(Debug, Clone, Default)]
pub struct Observed {
    /// The nodes.
    pub nodes: BTreeMap<NodeId, NodeFacts>,
    /// The memory of one copy of each table.
    pub table_bytes: BTreeMap<TableId, u64>,
    /// The tables with a version that is being loaded or is staged.
    pub loading: BTreeSet<TableId>,
    /// The shards that are not copied for a while because that keeps failing, with the last reason.
    pub failing: BTreeMap<ShardId, String>,
    /// What the nodes have reported of their copies.
    pub copies: CopyReports,
    /// The shards whose copying has failed `CATCH_UP_TRIES` times.
    pub retried: BTreeSet<ShardId>,
    /// The nodes that keep failing again before they have their copies back.
    pub relapsing: BTreeSet<NodeId>,
    /// Whether a node has returned since the primaries were last evened out.
    pub has_return: bool,
    /// The tables in which a primary has just declined a hand-over, for a scan or a snapshot, and
    /// whether they have done so for too long to wait for them.
    pub declined: BTreeMap<TableId, bool>,
}

/// A move that is running or is wanted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Task {
    /// The shard.
    pub shard: ShardId,
    /// The shard's epoch.
    pub epoch: Epoch,
    /// What changes.
    pub plan: MovePlan,
    /// The node that sends the rows or hands over the primary role.
    pub source: Option<NodeId>,
    /// An estimate of what is copied.
    pub bytes: u64,
    /// The shard's live copies.
    pub live: usize,
    /// Whether it runs.
    pub state: TaskState,
}

/// The state of a [`Task`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TaskState {
    /// It has begun.
    Running,
    /// Nodes relocate or check their copies, without a command from the leader.
    Local,
    /// The move can begin once its nodes are below their limit of concurrent moves.
    Ready,
    /// It cannot begin, for this reason.
    Waits(String),
}

/// One shard, as the planner sees it.
#[derive(Clone, Copy)]
struct Shard<'a> {
    table: &'a TableRecord,
    id: ShardId,
    set: &'a ShardRecord,
    /// The size of one copy, with its previous version.
    bytes: u64,
    /// Whether a removed copy waits in its node's memory to catch up.
    is_logged: bool,
    /// Whether its attempts to catch up are used up.
    is_retried: bool,
}

impl<'a> Shard<'a> {
    /// The nodes with a copy that is listed, or was removed.
    fn nodes(self) -> impl Iterator<Item = NodeId> {
        let listed = self.set.members().map(|copy| copy.node);
        listed.chain(self.table.removed_from(self.id.shard))
    }

    /// Whether a copy of this shard counts against a node's memory or its disk.
    const fn store(&self) -> Store {
        if self.table.options.on_disk {
            Store::Disk
        } else {
            Store::Memory
        }
    }

    /// The bytes that one copy takes in its store. A previous version on disk takes no memory.
    const fn stored_bytes(&self) -> u64 {
        let options = &self.table.options;
        if options.previous_on_disk && !options.on_disk && self.table.previous.0 > 0 {
            self.bytes / 2
        } else {
            self.bytes
        }
    }

    /// Whether the shard is mutable and its primary is on `node`.
    fn is_led_by(&self, node: NodeId) -> bool {
        self.table.takes_pushes() && self.set.primary().is_some_and(|copy| copy.node == node)
    }

    /// The plan that moves the copy on `from` to the node `to`.
    fn moving(&self, cause: MoveCause, from: NodeId, to: Option<NodeId>) -> MovePlan {
        MovePlan {
            cause,
            joiner: to,
            leaver: Some(from),
            successor: to.filter(|_| self.is_led_by(from)),
        }
    }

    fn live(&self, state: &'a State) -> impl Iterator<Item = &'a ReplicaRecord> + use<'a> {
        self.set.members().filter(|copy| state.is_live(copy))
    }
}

/// The state of one plan.
struct Planner<'a> {
    state: &'a State,
    observed: &'a Observed,
    nodes: Nodes<'a>,
    /// The number of failure domains.
    domains: usize,
    tasks: Vec<Task>,
}

/// All moves that are running or wanted, the most urgent first: repairs of the shards with the
/// fewest copies come before all others. `rebalances` adds those that even out the nodes.
#[must_use]
pub fn plan(state: &State, observed: &Observed, rebalances: bool) -> Vec<Task> {
    let shards = || shards(state, observed);
    let mut planner = Planner::new(state, observed);
    let evens = observed.has_return && state.upkeep().evens_primaries();
    for shard in shards() {
        if let Some(running) = shard.table.move_of(shard.id.shard) {
            planner.add(shard, running.plan, TaskState::Running);
        }
    }
    let mut settled = Vec::new();
    for shard in shards().filter(|shard| shard.table.move_of(shard.id.shard).is_none()) {
        let before = planner.tasks.len();
        planner.plan_shard(shard);
        let is_balanced = rebalances || evens;
        if is_balanced && planner.tasks.len() == before && planner.obstacle(shard).is_none() {
            settled.push(shard);
        }
    }
    if rebalances {
        planner.balance(&settled);
    } else {
        planner.even_primaries(&settled);
    }
    planner.tasks.sort_by_key(|t| (t.plan.cause, t.live));
    planner.tasks
}

/// The shards of all tables that have been made.
fn shards<'a>(state: &'a State, observed: &'a Observed) -> impl Iterator<Item = Shard<'a>> {
    let made = state.tables().filter(|t| t.state() != TableState::Creating);
    made.flat_map(move |table| {
        let bytes = observed.table_bytes.get(&table.id).copied().unwrap_or(0);
        let bytes = (bytes / table.shards.len().max(1) as u64).max(PLANNED_SHARD_BYTES_MIN);
        let is_logged = table.takes_pushes() && table.spec.durability == Durability::Disk;
        table.replica_sets().map(move |(id, set)| Shard {
            table,
            id,
            set,
            bytes,
            is_logged,
            is_retried: observed.retried.contains(&id),
        })
    })
}

impl<'a> Planner<'a> {
    fn new(state: &'a State, observed: &'a Observed) -> Self {
        Self {
            state,
            observed,
            nodes: Nodes::new(state, observed, shards(state, observed)),
            domains: state.node_registry().domains(),
            tasks: Vec::new(),
        }
    }

    fn add(&mut self, shard: Shard<'a>, plan: MovePlan, mut state: TaskState) {
        if state == TaskState::Ready {
            state = self.risk(shard, plan).map_or(state, TaskState::Waits);
        }
        if matches!(state, TaskState::Running | TaskState::Ready) {
            self.nodes.account(shard, plan);
        }
        let source = if shard.table.takes_pushes() {
            shard.set.primary().map(|copy| copy.node)
        } else {
            plan.leaver.filter(|node| !self.state.is_dead(*node))
        };
        let is_removal = plan.joiner.is_none() && !matches!(state, TaskState::Waits(_));
        self.tasks.push(Task {
            shard: shard.id,
            epoch: shard.set.epoch,
            plan,
            source,
            bytes: if is_removal { 0 } else { shard.bytes },
            live: shard.live(self.state).count(),
            state,
        });
    }

    /// Returns a reason to postpone a move: copying keeps failing, or the primary's disk is faulty.
    fn risk(&self, shard: Shard<'a>, plan: MovePlan) -> Option<String> {
        if let Some(why) = plan.joiner.and(self.observed.failing.get(&shard.id)) {
            return Some(format!("copying the shard keeps failing: {why}"));
        }
        let primary = shard.set.primary().filter(|_| shard.table.takes_pushes())?;
        let node = self.nodes.0.get(&primary.node)?;
        // A primary stops serving if it cannot record that a backup has left.
        let drops_backup = plan.leaver.is_some_and(|leaver| leaver != primary.node);
        let hangs = matches!(node.facts.sickness, Some((Sickness::DiskHung, _)));
        let is_risky = hangs || drops_backup && plan.cause != MoveCause::Repair;
        let fault = node.facts.fault.as_ref()?;
        let name = &node.record.entry.name;
        is_risky.then(|| format!("its primary is on node '{name}': {fault}"))
    }

    fn condition(
        &self,
        shard: Shard<'a>,
        copy: &ReplicaRecord,
        version: TableGeneration,
    ) -> Condition {
        let health = self.observed.copies.of(self.state, shard.table);
        health.condition(shard.id, copy, version)
    }

    /// Why no copy of the shard can be sent at present. A copy that is not good is still tried,
    /// because the new copy checks every byte.
    fn lacks_source(&self, shard: Shard<'a>) -> Option<String> {
        let serves = |copy: &ReplicaRecord| {
            let is_loaded = shard.table.loading
                || self.condition(shard, copy, shard.table.generation) > Condition::Absent;
            is_loaded && self.state.is_live(copy) && self.nodes.is_responsive(copy.node)
        };
        let has_source = if shard.table.takes_pushes() {
            shard.set.primary().is_some_and(serves)
        } else {
            shard.set.members().any(serves)
        };
        let has_stand_in = shard.set.replicas.iter().any(|copy| copy.stand_in);
        // A move would drop the stand-in, which may have the only copy of the new version.
        let new_version = self.new_version(shard);
        if has_source && has_stand_in && new_version.is_some() {
            return new_version;
        }
        let keeps_stand_in = has_stand_in && !self.state.upkeep().moves_drop_stand_ins();
        (!has_source || keeps_stand_in).then(|| "no node serves the shard at present".into())
    }

    /// The reason to wait, if the shard's table has a version that is being loaded or is staged.
    fn new_version(&self, shard: Shard<'a>) -> Option<String> {
        self.observed.loading.contains(&shard.table.id).then(|| {
            let name = shard.table.spec.full_name();
            format!(
                "a version is being loaded or is staged: publish it, or run `mneme table release \
                 {name} --staged`"
            )
        })
    }

    /// Why no copy of the shard can leave its node at present.
    fn obstacle(&self, shard: Shard<'a>) -> Option<String> {
        // A move would leave behind the rows that are kept for a rollback.
        let import = shard.table.options.kept.as_ref().map(|_| {
            let name = shard.table.spec.full_name();
            format!(
                "an import is replacing its rows: finish it, or run `mneme table rollback {name}`"
            )
        });
        let obstacle = import.or_else(|| self.new_version(shard));
        obstacle.or_else(|| self.lacks_source(shard))
    }
}

/// The tasks to begin: those that are ready and within their nodes' limits of concurrent moves.
#[must_use]
pub fn startable(tasks: &[Task]) -> Vec<(ShardId, Epoch, MovePlan)> {
    let mut busy = BTreeMap::<NodeId, (usize, u64)>::new();
    let running = tasks.iter().filter(|t| t.state == TaskState::Running);
    let ready = tasks.iter().filter(|t| t.state == TaskState::Ready);
    let mut started = Vec::new();
    for task in running.chain(ready) {
        let nodes = || task.source.into_iter().chain(task.plan.joiner);
        let has_time = |node| {
            let (moves, bytes) = busy.get(&node).copied().unwrap_or_default();
            let is_small = bytes + task.bytes <= MOVES_SMALL_BYTES;
            moves < *MOVES_PER_NODE.start() || moves < *MOVES_PER_NODE.end() && is_small
        };
        if task.state == TaskState::Ready {
            if !nodes().all(has_time) || started.len() == MOVES_STARTED_MAX {
                continue;
            }
            started.push((task.shard, task.epoch, task.plan));
        }
        for node in nodes() {
            let (moves, bytes) = busy.entry(node).or_default();
            *moves += 1;
            *bytes += task.bytes;
        }
    }
    started
}

/// The moves to cancel, because they cannot finish or are no longer wanted.
#[must_use]
pub fn obsolete(state: &State) -> Vec<(ShardId, Epoch)> {
    let mut found = Vec::new();
    for table in state.tables() {
        for (shard, recorded) in table.recorded_moves() {
            let set = &table.shards[shard.0 as usize];
            let is_current = set.epoch == recorded.epoch && state.can_finish(table, recorded);
            if !(is_current && is_wanted(state, table, set, recorded)) {
                let table = table.id;
                found.push((ShardId { table, shard }, recorded.epoch));
            }
        }
    }
    found
}

fn is_wanted(state: &State, table: &TableRecord, set: &ShardRecord, running: &ShardMove) -> bool {
    let is_draining = |node: Option<NodeId>| {
        let record = node.and_then(|node| state.node(node));
        record.is_some_and(|record| record.is_draining)
    };
    let live = set.members().filter(|copy| state.is_live(copy)).count();
    let nodes = state.node_registry();
    let is_sick = |node: Option<NodeId>| node.is_some_and(|node| nodes.sickness(node).is_some());
    let has_cause = match running.plan.cause {
        MoveCause::Repair => live < table.options.copies() as usize || is_sick(running.plan.leaver),
        MoveCause::Drain => is_draining(running.plan.leaver),
        MoveCause::Rebalance if running.plan.joiner.is_some() => {
            state.upkeep().is_rebalancing || nodes.shares_domain(set, nodes.domains())
        }
        _ => true,
    };
    has_cause && !is_draining(running.plan.joiner) && !is_sick(running.plan.joiner)
}
