//! The rule that says whether a copy is good, and the checks that keep the last good copy.
//!
//! A copy is *good* for a version of a shard if its node is alive, it has that version, and, if the
//! rows are on disk, that disk works and no damage is known. Only the leader hears of disks and
//! damage, so it checks before it proposes a command.

use std::collections::BTreeSet;

use mneme_proto::control::{SealedReplica, TableCopies};
use mneme_proto::health::Sickness;
use mneme_proto::ids::{NodeId, ShardId, ShardIndex, TableGeneration};
use mneme_proto::maintenance::StopObstacle;
use mneme_proto::map::Descriptor;
use mneme_proto::refusal::Refusal;

use super::State;
use super::record::{MUTABLE, ReplicaRecord, ShardRecord, TableRecord};

/// The condition of a copy for one version of a shard, from worst to best.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Condition {
    /// Its node is away, or lacks the version.
    #[default]
    Absent,
    /// Its rows are on a disk that hangs or reports errors.
    Failing,
    /// It serves and supplies its intact blocks.
    Damaged,
    Good,
}

/// What the leader has heard of copies beside the state.
#[derive(Debug, Clone, Default)]
pub struct CopyReports {
    /// Nodes that are not declared dead, but have missed a heartbeat.
    pub(crate) silent: BTreeSet<NodeId>,
    /// Nodes whose disks hang or report errors.
    pub(crate) failing: BTreeSet<NodeId>,
    pub(crate) damaged: BTreeSet<(NodeId, ShardId, TableGeneration)>,
    /// Files that were read and checked because their set has too many copies.
    pub(crate) checked: BTreeSet<(NodeId, ShardId, TableGeneration)>,
}

/// Whether a sickness may keep a node from reading its disk. A full disk is still read.
pub(crate) const fn stops_reads(sickness: Option<Sickness>) -> bool {
    matches!(sickness, Some(Sickness::DiskHung | Sickness::DiskFailed))
}

/// Applies the rule to the copies of one table.
#[derive(Clone, Copy)]
pub(crate) struct CopyHealth<'a> {
    state: &'a State,
    reports: &'a CopyReports,
    table: &'a TableRecord,
}

impl CopyReports {
    pub(crate) const fn of<'a>(
        &'a self,
        state: &'a State,
        table: &'a TableRecord,
    ) -> CopyHealth<'a> {
        CopyHealth {
            state,
            reports: self,
            table,
        }
    }

    /// The tables in which a shard would lose its last good copy if the node `name` stopped.
    pub(crate) fn stop_obstacles(
        &self,
        state: &State,
        name: &str,
    ) -> Result<Vec<StopObstacle>, Refusal> {
        let node = state.nodes.existing(name)?.entry.node;
        let with_rows = state.tables().filter(|t| !t.loading && !t.is_cache());
        let obstacle = |table| self.of(state, table).stop_obstacle(node);
        Ok(with_rows.filter_map(obstacle).collect())
    }
}

impl CopyHealth<'_> {
    /// The condition of a copy for a version, or for the mutable rows.
    pub(crate) fn condition(
        self,
        id: ShardId,
        copy: &ReplicaRecord,
        version: TableGeneration,
    ) -> Condition {
        // A copy that has lost its rows still takes part in loads.
        let counts = !copy.gone || self.table.loads.contains(&version);
        let region = copy.region(version).filter(|_| counts);
        region.map_or(Condition::Absent, |region| {
            self.of_region(id, copy.node, version, region)
        })
    }

    fn of_region(
        self,
        id: ShardId,
        node: NodeId,
        version: TableGeneration,
        region: &Descriptor,
    ) -> Condition {
        if self.state.is_dead(node) || self.reports.silent.contains(&node) {
            Condition::Absent
        } else if !self.state.nodes[node].entry.has_on_disk(region) {
            Condition::Good
        } else if self.has_failing_disk(node) {
            Condition::Failing
        } else if self.reports.damaged.contains(&(node, id, version)) {
            Condition::Damaged
        } else {
            Condition::Good
        }
    }

    fn has_failing_disk(self, node: NodeId) -> bool {
        self.reports.failing.contains(&node) || stops_reads(self.state.nodes.sickness(node))
    }

    /// The condition of a copy for the rows that the table serves.
    fn served(self, id: ShardId, copy: &ReplicaRecord) -> Condition {
        self.condition(id, copy, self.table.generation)
    }

    fn best_served(self, id: ShardId, set: &ShardRecord) -> Condition {
        let conditions = set.members().map(|copy| self.served(id, copy));
        conditions.max().unwrap_or_default()
    }

    /// Counts the good copies. A mutable copy counts even while its node recovers it.
    pub(crate) fn copies(self) -> TableCopies {
        let table = self.table;
        let counts = |id, copy| match table.generation {
            MUTABLE => self.state.is_live(copy),
            _ => self.served(id, copy) == Condition::Good,
        };
        let good = table
            .replica_sets()
            .map(|(id, set)| set.members().filter(|copy| counts(id, copy)).count() as u32);
        TableCopies::count(table.id, &table.options, table.takes_pushes(), good)
    }

    /// The first shard of the served rows that has no good copy.
    pub(crate) fn unserved_shard(self) -> Option<ShardIndex> {
        let mut sets = self.table.replica_sets();
        sets.find(|(id, set)| self.best_served(*id, set) < Condition::Good)
            .map(|(id, _)| id.shard)
    }

    /// Counts the shards that have copies on live nodes, but no good one.
    pub(crate) fn damaged_shards(self) -> u32 {
        let sets = self.table.replica_sets();
        let best = sets.map(|(id, set)| self.best_served(id, set));
        best.filter(|best| matches!(best, Condition::Failing | Condition::Damaged))
            .count() as u32
    }

    fn stop_obstacle(self, node: NodeId) -> Option<StopObstacle> {
        let table = self.table;
        let mut unserved_shards = 0;
        let mut shards_below_min_replicas = 0;
        for (id, set) in table.replica_sets() {
            let stays = |copy: &&ReplicaRecord| {
                // A mutable copy must also take pushes.
                let is_unwritable =
                    table.takes_pushes() && self.state.nodes.has_sick_disk(copy.node);
                copy.node != node && self.served(id, copy) == Condition::Good && !is_unwritable
            };
            if set.replica(node).is_some_and(|copy| !copy.gone) {
                let left = set.members().filter(stays).count() as u32;
                unserved_shards += u32::from(left == 0);
                shards_below_min_replicas += u32::from(
                    table.takes_pushes() && (1..table.options.min_copies()).contains(&left),
                );
            }
        }
        (unserved_shards + shards_below_min_replicas > 0).then(|| StopObstacle {
            table: table.spec.full_name(),
            unserved_shards,
            shards_below_min_replicas,
        })
    }

    /// Refuses to publish `version` if it has no good copy of a shard that is served now. `named`
    /// has the copies in the request, which their nodes may not have reported yet.
    pub(crate) fn check_publish(
        self,
        version: TableGeneration,
        named: &[SealedReplica],
    ) -> Result<(), Refusal> {
        let table = self.table;
        // The command itself answers a repeat, and refuses a version that is unknown.
        if version != table.previous && !table.loads.contains(&version) {
            return Ok(());
        }
        let is_good = |sealed: &&SealedReplica| {
            let id = table.shard_id(sealed.shard);
            self.of_region(id, sealed.node, version, &sealed.region) == Condition::Good
        };
        let good = named.iter().filter(is_good);
        let good = BTreeSet::from_iter(good.map(|r| (r.shard, r.node, r.incarnation)));
        self.check_switch(&format!("version {version}"), |id, copy| {
            good.contains(&(id.shard, copy.node, copy.incarnation))
        })
    }

    /// Refuses a rollback to the mutable rows if no node could read those of a shard that is
    /// served.
    pub(crate) fn check_restore_mutable(self) -> Result<(), Refusal> {
        if self.table.options.replaced.is_none() {
            return Ok(());
        }
        self.check_switch("the mutable table", |id, copy| {
            self.served(id, copy) > Condition::Absent
                && !copy.lacks_mutable
                && !self.has_failing_disk(copy.node)
        })
    }

    fn check_switch(
        self,
        to: &str,
        is_good: impl Fn(ShardId, &ReplicaRecord) -> bool,
    ) -> Result<(), Refusal> {
        for (id, set) in self.table.replica_sets() {
            if self.best_served(id, set) > Condition::Absent
                && !set.replicas.iter().any(|copy| is_good(id, copy))
            {
                return Err(self.table.wrong_state(&format!(
                    "{to} has no good copy of shard {}, so nothing was changed: start or mend the \
                     node that `mneme status` names, or load a new version",
                    id.shard
                )));
            }
        }
        Ok(())
    }

    /// Refuses a load whose start would remove a shard's last good copy for its sick disk.
    pub(crate) fn check_load(self) -> Result<(), Refusal> {
        let nodes = &self.state.nodes;
        for (shard, node) in self.table.spare_sick_copies(nodes) {
            let id = self.table.shard_id(shard);
            let set = &self.table.shards[shard.0 as usize];
            let staying = set.members().filter(|copy| !nodes.has_sick_disk(copy.node));
            if staying.map(|copy| self.served(id, copy)).max() < Some(self.best_served(id, set)) {
                return Err(self.table.wrong_state(&format!(
                    "node '{}' has the last good copy of shard {shard}, and its disk takes no new \
                     version: mend what `mneme status` shows, and try again",
                    nodes[node].entry.name
                )));
            }
        }
        Ok(())
    }
}
