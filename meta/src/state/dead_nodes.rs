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
use crate::state::record::{MUTABLE, NodeRecord, ReplicaRecord, ShardRecord, TableRecord};

impl State {
    /// Whether a node is dead, or not known at all.
    #[must_use]
    pub fn is_dead(&self, node: NodeId) -> bool {
        self.node(node).is_none_or(|node| node.entry.dead)
    }

    fn is_on_dead_nodes(&self, shard: &ShardRecord) -> bool {
        shard.replicas.iter().all(|r| self.is_dead(r.node))
    }

    /// The shards of a table that are on dead nodes only.
    #[must_use]
    pub fn shards_on_dead_nodes(&self, table: &TableRecord) -> Vec<ShardIndex> {
        let shards = (0..).zip(&table.shards);
        let found = shards.filter(|(_, shard)| self.is_on_dead_nodes(shard));
        found.map(|(index, _)| ShardIndex(index)).collect()
    }

    /// The shards of a table that is being created which wait for a dead node.
    #[must_use]
    pub fn shards_awaiting_dead_nodes(&self, table: &TableRecord) -> Vec<ShardIndex> {
        let is_awaited = |r: &ReplicaRecord| self.is_dead(r.node) && r.region(MUTABLE).is_none();
        let waits = |s: &ShardRecord| self.is_on_dead_nodes(s) || s.members().any(is_awaited);
        let found = (0..).zip(&table.shards).filter(|(_, shard)| waits(shard));
        found.map(|(index, _)| ShardIndex(index)).collect()
    }

    /// Returns the copies to keep when a replica set is emptied. It drops copies on dead nodes, and
    /// backups on sick disks unless all disks are sick. A live primary holds a lease and stays
    /// (I-3).
    pub(crate) fn staying<'a>(
        &'a self,
        set: &'a ShardRecord,
    ) -> impl Iterator<Item = &'a ReplicaRecord> {
        let live = || set.members().filter(|copy| !self.is_dead(copy.node));
        let are_all_sick = live().all(|copy| self.has_sick_disk(copy.node));
        live().filter(move |copy| {
            are_all_sick || set.is_led_by(copy.node) || !self.has_sick_disk(copy.node)
        })
    }

    /// The replica sets of these shards, made of the `staying` copies and the nodes in `moves`.
    /// Empty sets are left out. The caller must restart the sets with empty copies.
    pub(super) fn refilled(
        &self,
        table: &TableRecord,
        shards: impl Iterator<Item = usize>,
        moves: &[Move],
    ) -> BTreeMap<usize, Vec<ReplicaRecord>> {
        let staying = |index: usize| {
            let members = self.staying(&table.shards[index]);
            (index, members.cloned().collect::<Vec<_>>())
        };
        let mut sets: BTreeMap<_, _> = shards.map(staying).collect();
        for &(index, node) in moves.iter().filter(|(_, node)| !self.is_dead(*node)) {
            if let Some(set) = sets.get_mut(&(index.0 as usize))
                && set.len() < table.options.copies() as usize
                && set.iter().all(|copy| copy.node != node)
            {
                let incarnation = self.nodes[&node].entry.incarnation;
                set.push(ReplicaRecord::new(node, incarnation, CopyId::default()));
            }
        }
        sets.retain(|_, set| !set.is_empty());
        sets
    }

    #[doc(hidden)]
    pub fn stranded(&self, table: &TableRecord) -> Vec<ShardIndex> {
        self.shards_on_dead_nodes(table)
    }

    /// Creates an empty replica for each move that is still valid, from dead nodes to a live one.
    /// Returns each with its shard's index.
    fn arrivals(&self, table: TableId, moves: &[Move]) -> Vec<(usize, ReplicaRecord)> {
        let arrival = |&(index, node): &Move| {
            let shard = self.tables.get(&table)?.shards.get(index.0 as usize)?;
            let incarnation = self.node(node)?.entry.incarnation;
            let copy = ReplicaRecord::new(node, incarnation, CopyId(shard.epoch.0 + 1));
            (self.is_on_dead_nodes(shard) && !self.is_dead(node))
                .then_some((index.0 as usize, copy))
        };
        moves.iter().filter_map(arrival).collect()
    }

    /// Moves the shards of a table that is being created off dead nodes. Their leases have expired,
    /// so a shard never has two primaries (I-3).
    pub(super) fn move_shards(&mut self, id: TableId, moves: &[Move]) -> Result<Outcome, Refusal> {
        let table = self.table(&TableRef::Id(id))?;
        if table.state() == TableState::Creating {
            let shards = self.shards_awaiting_dead_nodes(table).into_iter();
            let sets = self.refilled(table, shards.map(|index| index.0 as usize), moves);
            self.begin_sets(id, sets);
        }
        Ok(self.done())
    }

    pub(super) fn add_stand_ins(&mut self, id: TableId, moves: &[Move]) {
        let arrivals = self.arrivals(id, moves);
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
        let is_removed = |r: &ReplicaRecord| self.nodes.get(&r.node).is_none_or(|n| n.removed);
        let lost = (0..record.shards.len()).filter(|index| {
            let shard = &record.shards[*index];
            shard.is_lost() && shard.members().all(is_removed)
        });
        if record.takes_pushes() {
            let sets = self.refilled(record, lost, moves);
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

    /// The node of this name, which must be dead.
    pub(super) fn dead_node_named(&self, name: &str) -> Result<NodeId, Refusal> {
        let found = self.existing_node(name)?;
        if !found.entry.dead {
            return Err(Refusal::schema(
                format!("node '{name}'"),
                "it is not dead: stop it, and wait until `mneme node list` shows that",
            ));
        }
        Ok(found.entry.node)
    }

    pub(super) fn remove_node(&mut self, name: &str) -> Result<Outcome, Refusal> {
        let node = self.dead_node_named(name)?;
        self.advance();
        let mut changed = Vec::new();
        for table in self.tables.values_mut().filter(|table| table.is_on(node)) {
            let is_empty = matches!(table.state(), TableState::Creating | TableState::Loading);
            // The planner makes the shards of a cache anew.
            if !is_empty && !table.is_cache() {
                let its = table.replicas_mut().filter(|replica| replica.node == node);
                its.for_each(|replica| replica.gone = true);
                let previous = table.previous;
                let is_kept = |r: &ReplicaRecord| !r.gone && r.contents.contains_key(&previous);
                let is_whole = table.shards.iter().all(|s| s.members().any(is_kept));
                if !(table.is_replicated() && is_whole) {
                    table.forget_previous();
                }
                table.count();
                changed.push(table.id);
            }
        }
        for table in changed {
            self.note(Change::Table(table));
        }
        self.nodes.entry(node).and_modify(|n| n.removed = true);
        self.forget_removed();
        self.note(Change::Node(node));
        Ok(self.done())
    }

    /// Drops the records of removed nodes that no map names.
    pub(super) fn forget_removed(&mut self) {
        self.nodes
            .retain(|_, node| !node.removed || node.shards > 0);
    }

    /// Applies a change that may add or remove replicas of a table, and updates the nodes' shard
    /// counts. Notifies every node that needs the table's map before or after the change.
    pub(super) fn reshape(&mut self, id: TableId, change: impl FnOnce(&mut TableRecord)) {
        let forgets_early = self.forgets_removed_early();
        let table = self.tables.get_mut(&id).expect("its caller found it");
        let count = |records: &mut BTreeMap<NodeId, NodeRecord>, table: &TableRecord, by| {
            for replica in table.replicas() {
                let node = records.entry(replica.node);
                node.and_modify(|node| node.shards = node.shards.saturating_add_signed(by));
            }
        };
        let mut nodes = table.followers();
        count(&mut self.nodes, table, -1);
        change(table);
        if table.loads.is_empty() {
            let sets = table.shards.iter_mut().map(|shard| &mut shard.replicas);
            sets.for_each(|set| set.retain(|replica| !replica.stand_in));
        }
        table.forget_finished_changes(|set| forgets_early || set.has_rows_in(&self.nodes));
        table.count();
        count(&mut self.nodes, table, 1);
        nodes.append(&mut table.followers());
        self.note_to(nodes, Change::Table(id));
        self.forget_removed();
    }
}
