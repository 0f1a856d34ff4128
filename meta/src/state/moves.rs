//! Moves: how copies join a replica set, leave it and take over as its primary. A *joiner* is the
//! new copy that a move fills. The *members* of a set are its other copies.
//!
//! A move begins with a new epoch and lasts for that epoch only. Whatever else changes the set thus
//! ends the move, and a joiner's id, which is that epoch, is never given twice. A joiner does not
//! count and is never promoted. It becomes a member when the shard's primary says that it holds
//! every committed entry (I-1), or when it has the published digest of a sealed shard (I-8).

use std::collections::{BTreeMap, BTreeSet};

use mneme_proto::control::TableRef;
use mneme_proto::ids::{
    CopyId, Epoch, Generation, Incarnation, NodeId, ShardId, ShardIndex, TableGeneration, TableId,
};
use mneme_proto::maintenance::MoveCause;
use mneme_proto::map::{NodeEntry, TableState};
use mneme_proto::moves::{FinishedMove, MapMoves, MoveEnd, MoveEntry};
use mneme_proto::refusal::Refusal;
use serde::{Deserialize, Serialize};

use crate::state::State;
use crate::state::command::Outcome;
use crate::state::maintenance::Upkeep;
use crate::state::node_registry::NodeRegistry;
use crate::state::record::{MUTABLE, ReplicaRecord, ShardRecord, TableRecord};

/// A change of one replica set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovePlan {
    /// Why the set changes.
    pub cause: MoveCause,
    /// The node that gets a new copy.
    pub joiner: Option<NodeId>,
    /// The node whose copy leaves the set.
    pub leaver: Option<NodeId>,
    /// The node that becomes the primary of mutable rows.
    pub successor: Option<NodeId>,
}

/// A move that has begun.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardMove {
    /// What it changes.
    pub plan: MovePlan,
    /// The epoch in which it is carried out.
    pub epoch: Epoch,
    /// The joiner's process.
    incarnation: Incarnation,
    /// The table's published and newest allocated version numbers when the move began. If either
    /// changes, the move cannot finish, because the joiner would lack a version.
    generations: (TableGeneration, TableGeneration),
}

/// The changes that are under way in a table's replica sets.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct SetChanges {
    /// Moves, including those whose epoch has just ended.
    pub(super) moves: BTreeMap<ShardIndex, ShardMove>,
    /// Removed mutable copies, kept while their replica set is under-replicated or not served.
    pub(super) removed: BTreeMap<ShardIndex, Vec<(NodeId, CopyId)>>,
    /// Rows in a region with a lower region generation than this must be relocated.
    pub regions_from: Generation,
}

impl TableRecord {
    /// The move of a shard in its current epoch.
    #[must_use]
    pub fn move_of(&self, shard: ShardIndex) -> Option<&ShardMove> {
        let epoch = self.replica_set(shard)?.epoch;
        let recorded = self.changes.moves.get(&shard);
        recorded.filter(|running| running.epoch == epoch)
    }

    /// All moves on record, including those whose epoch has ended without their nodes being told.
    pub fn recorded_moves(&self) -> impl Iterator<Item = (ShardIndex, &ShardMove)> {
        self.changes.moves.iter().map(|(index, m)| (*index, m))
    }

    /// The nodes that must follow the table's map: those with a member, joiner or removed copy.
    pub(super) fn followers(&self) -> BTreeSet<NodeId> {
        let mut nodes = self.nodes();
        nodes.extend(self.other_followers());
        nodes
    }

    /// Whether `node` must follow the table.
    #[must_use]
    pub fn is_followed_by(&self, node: NodeId) -> bool {
        self.is_on(node) || self.other_followers().any(|other| other == node)
    }

    fn other_followers(&self) -> impl Iterator<Item = NodeId> {
        let joiners = self.changes.moves.values().filter_map(|m| m.plan.joiner);
        let removed = self.changes.removed.values().flatten();
        joiners.chain(removed.map(|(node, _)| *node))
    }

    /// Cancels all moves. Their shards get new epochs, so primaries paused for a hand-over resume.
    pub(super) fn end_moves(&mut self) {
        for (index, ended) in std::mem::take(&mut self.changes.moves) {
            let shard = &mut self.shards[index.0 as usize];
            shard.epoch.0 += u64::from(shard.epoch == ended.epoch);
        }
    }

    /// Forgets the moves whose epochs have ended. Also forgets the removed copies of each replica
    /// set that is full again and for which `can_do_without` returns true.
    pub(super) fn forget_finished_changes(
        &mut self,
        can_do_without: impl Fn(&ShardRecord) -> bool,
    ) {
        let shards = &self.shards;
        let copies = self.options.copies() as usize;
        let moves = &mut self.changes.moves;
        moves.retain(|index, running| shards[index.0 as usize].epoch == running.epoch);
        self.changes.removed.retain(|index, removed| {
            let shard = &shards[index.0 as usize];
            removed.retain(|(node, _)| shard.replica(*node).is_none());
            let is_needed = shard.members().count() < copies || !can_do_without(shard);
            is_needed && !removed.is_empty()
        });
    }

    /// Replaces a shard's set, and notes the copies that it loses.
    fn replace_set(&mut self, index: ShardIndex, next: ShardRecord) {
        let at = index.0 as usize;
        let before = std::mem::replace(&mut self.shards[at], next);
        for copy in before.members() {
            if self.shards[at].replica(copy.node).is_none() {
                self.note_removed(index, copy);
            }
        }
        let holds = |copy: &ReplicaRecord| copy.contents.contains_key(&self.previous);
        if self.previous != MUTABLE && !self.shards[at].members().any(holds) {
            self.forget_previous();
        }
    }

    /// The replica set at the start of a move, and the move itself unless it is done at once.
    fn started(
        &self,
        shard: &ShardRecord,
        mut plan: MovePlan,
        nodes: &NodeRegistry,
        upkeep: &Upkeep,
    ) -> Option<(ShardRecord, Option<ShardMove>)> {
        if self.is_cache() {
            return Some((shard.empty_set_on(plan.joiner?, nodes)?, None));
        }
        let has_primary = shard.primary().is_some_and(|copy| nodes.is_live(copy));
        let is_settled = self.state() != TableState::Creating
            && (upkeep.moves_drop_stand_ins() || shard.replicas.iter().all(|copy| !copy.stand_in))
            && (has_primary || !self.takes_pushes());
        if !is_settled || !self.is_replicated() && plan.leaver.is_none() {
            return None;
        }
        let mut next = shard.next_epoch();
        next.replicas.retain(|copy| !copy.stand_in);
        let incarnation = match plan.joiner {
            Some(node) if nodes.is_dead(node) => return None,
            Some(node) => {
                // A node that has lost its copy gets a new one.
                next.replicas.retain(|copy| copy.node != node || !copy.gone);
                plan.leaver.take_if(|leaver| *leaver == node);
                if next.replica(node).is_some() || next.replicas.is_empty() {
                    return None;
                }
                nodes[node].entry.incarnation
            }
            None => Incarnation::default(),
        };
        if self.loading || plan.joiner.is_none() && plan.successor.is_none() {
            let copy = CopyId(next.epoch.0);
            let empty = |node| ReplicaRecord {
                loads_missed: self.allocated,
                ..ReplicaRecord::new(node, incarnation, copy)
            };
            return Some((self.moved(next, plan, plan.joiner.map(empty), nodes)?, None));
        }
        let running = ShardMove {
            plan,
            epoch: next.epoch,
            incarnation,
            generations: (self.generation, self.allocated),
        };
        Some((next, Some(running)))
    }

    /// Applies `plan` to a set. Returns `None` if the set would be left without a primary.
    fn moved(
        &self,
        mut set: ShardRecord,
        plan: MovePlan,
        joined: Option<ReplicaRecord>,
        nodes: &NodeRegistry,
    ) -> Option<ShardRecord> {
        let live = |set: &ShardRecord| set.members().filter(|c| nodes.is_live(c)).count();
        let needed = live(&set).clamp(1, self.options.copies() as usize);
        set.replicas.extend(joined);
        if let Some(node) = plan.successor {
            let is_successor = |copy: &ReplicaRecord| copy.node == node && nodes.is_live(copy);
            let at = set.replicas.iter().position(is_successor)?;
            set.replicas[..=at].rotate_right(1);
        }
        let Some(leaver) = plan.leaver else {
            return Some(set);
        };
        if self.takes_pushes() && set.is_led_by(leaver) {
            return None;
        }
        let mut smaller = set.clone();
        smaller.replicas.retain(|copy| copy.node != leaver);
        // Another copy may have failed since the move was planned.
        let keeps_enough = live(&smaller) >= needed;
        Some(if keeps_enough { smaller } else { set })
    }

    /// Whether a move can still lead to the set that was planned.
    fn can_finish(&self, running: &ShardMove, nodes: &NodeRegistry) -> bool {
        let runs = |node| {
            let record = nodes.check_incarnation(node, running.incarnation);
            record.is_ok_and(|record| !record.entry.dead)
        };
        running.generations == (self.generation, self.allocated)
            && running.plan.joiner.is_none_or(runs)
    }

    /// The replica set after a move, or `None` if the move's preconditions no longer hold.
    fn finished(
        &self,
        set: &ShardRecord,
        running: &ShardMove,
        end: &MoveEnd,
        nodes: &NodeRegistry,
    ) -> Option<ShardRecord> {
        if !self.can_finish(running, nodes) {
            return None;
        }
        let copy = CopyId(running.epoch.0);
        let incarnation = running.incarnation;
        let joined = running.plan.joiner.map(|node| {
            let mut joined = match end {
                MoveEnd::Copied {
                    versions,
                    has_mutable,
                } => {
                    let mut joined = ReplicaRecord::new(node, incarnation, copy);
                    joined.lacks_mutable = !has_mutable;
                    joined.take_versions(set, [self.generation, self.previous], versions);
                    joined
                }
                _ => ReplicaRecord::with_rows(node, incarnation, copy),
            };
            joined.loads_missed = self.allocated;
            joined
        });
        let holds = |joined: &ReplicaRecord| joined.contents.contains_key(&self.generation);
        if !joined.as_ref().is_none_or(holds) {
            return None;
        }
        self.moved(set.next_epoch(), running.plan, joined, nodes)
    }

    /// Builds the part of a table's map that lists the moves and removed copies involving `node`.
    pub(super) fn moves_on(&self, node: NodeId, nodes: &NodeRegistry) -> MapMoves {
        let entry = |index: &ShardIndex| {
            let running = self.move_of(*index)?;
            let is_member = self.shards[index.0 as usize].replica(node).is_some();
            let joiner = match running.plan.joiner {
                Some(joiner) => Some(NodeEntry {
                    incarnation: running.incarnation,
                    ..nodes.get(joiner)?.entry.clone()
                }),
                None => None,
            };
            (is_member || running.plan.joiner == Some(node)).then_some(MoveEntry {
                shard: *index,
                generation: running.generations.0,
                joiner,
                leaver: running.plan.leaver,
                hands_over: running.plan.successor.is_some(),
            })
        };
        let own = |(index, removed): (&ShardIndex, &Vec<(NodeId, CopyId)>)| {
            let (_, copy) = removed.iter().find(|(keeper, _)| *keeper == node)?;
            Some((*index, *copy))
        };
        MapMoves {
            moves: self.changes.moves.keys().filter_map(entry).collect(),
            kept: self.changes.removed.iter().filter_map(own).collect(),
            regions_from: self.changes.regions_from,
        }
    }
}

/// The sets that a command changes, by table, each with the move that begins in its new epoch.
pub(super) type Changed = BTreeMap<TableId, BTreeMap<ShardIndex, (ShardRecord, Option<ShardMove>)>>;

impl State {
    /// Begins the moves whose sets are still in the epochs that the controller saw.
    pub(super) fn start_moves(&mut self, plans: &[(ShardId, Epoch, MovePlan)]) -> Outcome {
        let mut changed = Changed::new();
        for (id, epoch, plan) in plans {
            let started = self.tables.get(id.table).and_then(|table| {
                let shard = table.replica_set(id.shard)?;
                let is_due = shard.epoch == *epoch && table.move_of(id.shard).is_none();
                table.started(is_due.then_some(shard)?, *plan, &self.nodes, &self.upkeep)
            });
            if let Some(started) = started {
                let sets = changed.entry(id.table).or_default();
                sets.insert(id.shard, started);
            }
        }
        self.change_sets(changed)
    }

    /// Whether a move can still lead to the set that was planned.
    #[must_use]
    pub fn can_finish(&self, table: &TableRecord, running: &ShardMove) -> bool {
        table.can_finish(running, &self.nodes)
    }

    /// Ends moves at the request of their primary or joiner. The epoch rises even if the replica
    /// set is unchanged, because the requesting primary waits for a new epoch.
    pub(super) fn finish_moves(
        &mut self,
        (node, incarnation): (NodeId, Incarnation),
        id: TableId,
        moves: &[FinishedMove],
    ) -> Result<Outcome, Refusal> {
        self.check_incarnation(node, incarnation)?;
        let table = self.table(&TableRef::Id(id))?;
        let mut changed = Changed::new();
        for FinishedMove { shard, epoch, end } in moves {
            let Some(running) = table.move_of(*shard).filter(|m| m.epoch == *epoch) else {
                continue;
            };
            let set = &table.shards[shard.0 as usize];
            let is_mutable = running.generations.0 == MUTABLE;
            let is_primary = is_mutable && set.is_led_by(node);
            let is_joiner = running.plan.joiner == Some(node);
            let next = match end {
                MoveEnd::Ready if is_primary => table.finished(set, running, end, &self.nodes),
                MoveEnd::Copied { .. } if is_joiner && !is_mutable => {
                    table.finished(set, running, end, &self.nodes)
                }
                MoveEnd::Failed(_) if is_primary || is_joiner => None,
                _ => continue,
            };
            let next = next.unwrap_or_else(|| set.next_epoch());
            changed.entry(id).or_default().insert(*shard, (next, None));
        }
        Ok(self.change_sets(changed))
    }

    /// Cancels moves. A move whose epoch has already ended is only forgotten.
    pub(super) fn cancel_moves(&mut self, moves: &[(ShardId, Epoch)]) -> Outcome {
        let mut changed = Changed::new();
        for (id, epoch) in moves {
            let Some(table) = self.tables.get(id.table) else {
                continue;
            };
            if table.changes.moves.get(&id.shard).map(|m| m.epoch) != Some(*epoch) {
                continue;
            }
            let sets = changed.entry(id.table).or_default();
            let set = &table.shards[id.shard.0 as usize];
            if set.epoch == *epoch {
                sets.insert(id.shard, (set.next_epoch(), None));
            }
        }
        self.change_sets(changed)
    }

    pub(super) fn change_sets(&mut self, changed: Changed) -> Outcome {
        if !changed.is_empty() {
            self.advance();
        }
        for (id, sets) in changed {
            self.reshape(id, |table| {
                for (index, (set, running)) in sets {
                    table.replace_set(index, set);
                    table.changes.moves.extend(running.map(|m| (index, m)));
                }
            });
        }
        self.done()
    }
}

impl ReplicaRecord {
    /// Records the sealed `versions` that this joiner holds. A version is accepted only if it is
    /// `wanted` and its digest matches another copy's in `set` (I-8).
    fn take_versions(
        &mut self,
        set: &ShardRecord,
        wanted: [TableGeneration; 2],
        versions: &[(TableGeneration, u64)],
    ) {
        for &(generation, digest) in versions {
            let mut known = set.members().filter_map(|r| r.contents.get(&generation));
            let is_wanted = generation != MUTABLE && wanted.contains(&generation);
            if is_wanted && known.any(|contents| contents.digest == digest) {
                self.note_unreported(generation, digest);
            }
        }
    }
}
