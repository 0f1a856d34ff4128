//! Shards whose nodes are all dead, and the three ways to continue without those nodes.
//!
//! A dead node may return with its rows, so they are given up only when something replaces them or
//! an operator says so:
//!
//! * A table that is being made or reset has no rows: its shards move at once. The same holds
//!   for a single copy of a replicated table that its node has not made.
//! * A new version is loaded onto *stand-ins*, which take the shards over when it is published. A
//!   load that fails leaves the table as it was.
//! * Removing a node gives up the rows that only it held.

use std::collections::BTreeMap;

use mneme_proto::control::{Change, TableRef};
use mneme_proto::ids::{CopyId, NodeId, ShardIndex, TableId};
use mneme_proto::map::TableState;
use mneme_proto::refusal::Refusal;

use crate::state::State;
use crate::state::command::{Move, Outcome};
use crate::state::node_registry::NodeRegistry;
use crate::state::record::{MUTABLE, ReplicaRecord, ShardRecord, TableRecord};

impl State {
    /// The shards of a table that are on dead nodes only.
    #[must_use]
    pub fn shards_on_dead_nodes(&self, table: &TableRecord) -> Vec<ShardIndex> {
        let shards = (0..).zip(&table.shards);
        let found = shards.filter(|(_, shard)| shard.is_on_dead_nodes(&self.nodes));
        found.map(|(index, _)| ShardIndex(index)).collect()
    }

    /// The shards of a table that is being created which wait for a dead node, and may leave it. A
    /// shard stays if only dead nodes have its kept rows, because they would delete those.
    #[must_use]
    pub fn shards_awaiting_dead_nodes(&self, table: &TableRecord) -> Vec<ShardIndex> {
        let is_awaited = |r: &ReplicaRecord| self.is_dead(r.node) && r.region(MUTABLE).is_none();
        let waits =
            |s: &ShardRecord| s.is_on_dead_nodes(&self.nodes) || s.members().any(is_awaited);
        let found = (0..).zip(&table.shards).filter(|(_, shard)| waits(shard));
        let found = found.map(|(index, _)| ShardIndex(index));
        Vec::from_iter(found.filter(|shard| !self.lacks_kept_rows(table, shard.0 as usize)))
    }

    /// Moves the shards of a table that is being created off dead nodes. Their leases have expired,
    /// so a shard never has two primaries (I-3).
    pub(super) fn move_shards(&mut self, id: TableId, moves: &[Move]) -> Result<Outcome, Refusal> {
        let table = self.table(&TableRef::Id(id))?;
        if table.state() == TableState::Creating {
            let shards = self.shards_awaiting_dead_nodes(table).into_iter();
            let sets = table.refilled(shards.map(|index| index.0 as usize), moves, &self.nodes);
            self.begin_sets(id, sets);
        }
        Ok(self.done())
    }

    pub(super) fn add_stand_ins(&mut self, id: TableId, moves: &[Move]) {
        let arrivals = self.tables[id].arrivals(moves, &self.nodes);
        if arrivals.is_empty() {
            return;
        }
        self.reshape(id, |table| {
            for (index, mut copy) in arrivals {
                copy.stand_in = true;
                copy.gone = true;
                let replicas = &mut table.shards[index].replicas;
                replicas.retain(|replica| !replica.stand_in);
                replicas.push(copy);
            }
        });
    }

    /// Recreates the lost shards among `moves`, empty. An operator has accepted the loss of their
    /// rows.
    pub(super) fn replace_lost(
        &mut self,
        table: &TableRef,
        moves: &[Move],
    ) -> Result<Outcome, Refusal> {
        let record = self.table(table)?;
        // A node that is only stopped may still have the rows on its disk.
        let is_removed = |r: &ReplicaRecord| self.nodes.get(r.node).is_none_or(|n| n.removed);
        let lost = (0..record.shards.len()).filter(|index| {
            let shard = &record.shards[*index];
            shard.is_lost() && shard.members().all(is_removed)
        });
        if record.takes_pushes() {
            let sets = record.refilled(lost, moves, &self.nodes);
            self.begin_sets(record.id, sets);
        }
        Ok(self.done())
    }

    /// Replaces the replica sets of these shards, and restarts them with empty copies.
    fn begin_sets(&mut self, id: TableId, sets: BTreeMap<usize, Vec<ReplicaRecord>>) {
        if sets.is_empty() {
            return;
        }
        self.advance();
        self.reshape(id, |table| {
            for (index, set) in sets {
                table.shards[index].replicas = set;
                table.shards[index].begin();
                table.changes.removed.remove(&ShardIndex(index as u32));
            }
        });
    }

    pub(super) fn remove_node(&mut self, name: &str) -> Result<Outcome, Refusal> {
        let node = self.nodes.dead_named(name)?;
        self.advance();
        let mut changed = Vec::new();
        for table in self.tables.filter_mut(|table| table.is_on(node)) {
            let is_empty = matches!(table.state(), TableState::Creating | TableState::Loading);
            // The planner makes the shards of a cache anew.
            if !is_empty && !table.is_cache() {
                table.give_up_copies_on(node);
                changed.push(table.id);
            }
        }
        for table in changed {
            self.note(Change::Table(table));
        }
        self.nodes[node].removed = true;
        self.nodes.forget_removed();
        self.history.forget_refusal(name);
        self.note(Change::Node(node));
        Ok(self.done())
    }
}

impl ShardRecord {
    fn is_on_dead_nodes(&self, nodes: &NodeRegistry) -> bool {
        self.replicas.iter().all(|r| nodes.is_dead(r.node))
    }

    /// Returns the copies to keep when a replica set is emptied. It drops copies on dead nodes, and
    /// backups on sick disks unless all disks are sick. A live primary holds a lease and stays
    /// (I-3).
    pub(crate) fn staying<'a>(
        &'a self,
        nodes: &'a NodeRegistry,
    ) -> impl Iterator<Item = &'a ReplicaRecord> {
        let live = || self.members().filter(|copy| !nodes.is_dead(copy.node));
        let are_all_sick = live().all(|copy| nodes.has_sick_disk(copy.node));
        live().filter(move |copy| {
            are_all_sick || self.is_led_by(copy.node) || !nodes.has_sick_disk(copy.node)
        })
    }
}

impl TableRecord {
    /// The replica sets of these shards, made of the `staying` copies and the nodes in `moves`.
    /// Empty sets are left out. The caller must restart the sets with empty copies.
    pub(super) fn refilled(
        &self,
        shards: impl Iterator<Item = usize>,
        moves: &[Move],
        nodes: &NodeRegistry,
    ) -> BTreeMap<usize, Vec<ReplicaRecord>> {
        let staying = |index: usize| {
            let members = self.shards[index].staying(nodes);
            (index, members.cloned().collect::<Vec<_>>())
        };
        let mut sets: BTreeMap<_, _> = shards.map(staying).collect();
        for &(index, node) in moves.iter().filter(|(_, node)| !nodes.is_dead(*node)) {
            if let Some(set) = sets.get_mut(&(index.0 as usize))
                && set.len() < self.options.copies() as usize
                && set.iter().all(|copy| copy.node != node)
            {
                let incarnation = nodes[node].entry.incarnation;
                set.push(ReplicaRecord::new(node, incarnation, CopyId::default()));
            }
        }
        sets.retain(|_, set| !set.is_empty());
        sets
    }

    /// Creates an empty replica for each move that is still valid, from dead nodes to a live one.
    /// Returns each with its shard's index.
    fn arrivals(&self, moves: &[Move], nodes: &NodeRegistry) -> Vec<(usize, ReplicaRecord)> {
        let arrival = |&(index, node): &Move| {
            let shard = self.replica_set(index)?;
            let incarnation = nodes.get(node)?.entry.incarnation;
            let copy = ReplicaRecord::new(node, incarnation, CopyId(shard.epoch.0 + 1));
            (shard.is_on_dead_nodes(nodes) && !nodes.is_dead(node))
                .then_some((index.0 as usize, copy))
        };
        moves.iter().filter_map(arrival).collect()
    }

    /// Marks the copies on a removed node as gone.
    fn give_up_copies_on(&mut self, node: NodeId) {
        let its = self.replicas_mut().filter(|replica| replica.node == node);
        its.for_each(|replica| replica.gone = true);
        let previous = self.previous;
        let is_kept = |r: &ReplicaRecord| !r.gone && r.contents.contains_key(&previous);
        let is_whole = self.shards.iter().all(|s| s.members().any(is_kept));
        if !(self.is_replicated() && is_whole) {
            self.forget_previous();
        }
        self.count();
    }
}
