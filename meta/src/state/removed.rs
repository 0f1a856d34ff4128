//! Mutable copies that were removed from their replica sets. Their nodes keep them on disk until
//! the sets are full and served again, so that an operator can fall back on one if all *listed*
//! copies, those still in the set, are lost.

use mneme_proto::control::{CopyRemoval, TableRef};
use mneme_proto::ids::{NodeId, ShardIndex, TableId};
use mneme_proto::moves::RemovedCopy;
use mneme_proto::refusal::Refusal;

use crate::state::State;
use crate::state::command::Outcome;
use crate::state::maintenance::Upkeep;
use crate::state::node_registry::NodeRegistry;
use crate::state::record::{ReplicaRecord, ShardRecord, TableRecord};

impl ShardRecord {
    /// Whether one of `nodes` is not dead, and has reported the mutable rows of a listed copy.
    pub(super) fn has_rows_in(&self, nodes: &NodeRegistry) -> bool {
        self.members().any(|copy| nodes.is_promotable(copy))
    }
}

impl TableRecord {
    /// Notes that a copy has left its set.
    pub(super) fn note_removed(&mut self, shard: ShardIndex, copy: &ReplicaRecord) {
        if self.takes_pushes() {
            let removed = self.changes.removed.entry(shard).or_default();
            removed.push((copy.node, copy.copy));
        }
    }

    /// Starts a new epoch of a set, without the copies on the nodes for which `leaves` is true.
    pub(super) fn remove_copies(&mut self, shard: ShardIndex, leaves: impl Fn(NodeId) -> bool) {
        let set = &mut self.shards[shard.0 as usize];
        set.epoch.0 += 1;
        let removed = set.replicas.extract_if(.., |copy| leaves(copy.node));
        for copy in Vec::from_iter(removed) {
            self.note_removed(shard, &copy);
        }
    }

    /// The nodes whose copies were removed from a set, and are kept.
    pub fn removed_from(&self, shard: ShardIndex) -> impl Iterator<Item = NodeId> {
        let removed = self.changes.removed.get(&shard).into_iter().flatten();
        removed.map(|(node, _)| *node)
    }

    /// Refuses to set `replicas` to `copies` if that would delete a removed copy of a shard with no
    /// usable listed copy. Copies on `silent` nodes, which may be dead, count as unusable.
    ///
    /// # Errors
    /// [`Refusal::TableState`].
    pub(crate) fn check_removed_stay(
        &self,
        copies: u64,
        silent: &dyn Fn(NodeId) -> bool,
        nodes: &NodeRegistry,
        upkeep: &Upkeep,
    ) -> Result<(), Refusal> {
        let is_usable = |copy: &ReplicaRecord| nodes.is_promotable(copy) && !silent(copy.node);
        let is_last = |shard: &&ShardIndex| {
            let set = &self.shards[shard.0 as usize];
            let is_forgotten = set.members().count() as u64 >= copies
                && (upkeep.forgets_removed_early() || set.has_rows_in(nodes));
            is_forgotten && !set.members().any(is_usable)
        };
        let Some(shard) = self.changes.removed.keys().find(is_last) else {
            return Ok(());
        };
        let name = self.spec.full_name();
        Err(Refusal::TableState {
            state: format!("without a live copy of shard {shard}"),
            remedy: format!(
                "fewer replicas would delete an earlier copy that may be the last: start the \
                 shard's node first, or run `mneme table recover {name}`"
            ),
            table: name,
        })
    }
}

impl State {
    /// Forgets the removed copies of a table's full sets that have a live copy again.
    pub(super) fn release_removed(&mut self, id: TableId) {
        let is_due = |table: &TableRecord| {
            let sets = table.changes.removed.keys();
            sets.map(|shard| &table.shards[shard.0 as usize])
                .any(|set| {
                    set.members().count() >= table.options.copies() as usize
                        && set.has_rows_in(&self.nodes)
                })
        };
        if !self.upkeep.forgets_removed_early() && self.table(&TableRef::Id(id)).is_ok_and(is_due) {
            self.advance();
            self.reshape(id, |_| {});
        }
    }

    /// The removed copies of a table that nodes keep. Those on dead nodes are listed only for
    /// shards without a live copy.
    #[must_use]
    pub fn removed_copies(&self, table: &TableRecord) -> Vec<RemovedCopy> {
        let mut copies = Vec::new();
        for &shard in table.changes.removed.keys() {
            let set = &table.shards[shard.0 as usize];
            let committed = set.members().map(|copy| copy.position.index).max();
            let is_served = set.has_rows_in(&self.nodes);
            let keepers = table.removed_from(shard).filter_map(|n| self.nodes.get(n));
            let keepers = keepers.filter(|node| !(node.removed || node.entry.dead && is_served));
            copies.extend(keepers.map(|node| RemovedCopy {
                shard,
                epoch: set.epoch,
                node: node.entry.clone(),
                committed: committed.unwrap_or_default(),
            }));
        }
        copies
    }

    /// Replaces each shard's replica set with the given removed copy. An operator has accepted the
    /// loss of all pushes since its removal. The copy is promoted once its node has loaded it and
    /// the last primary's lease is over (I-3).
    pub(super) fn restore_removed(
        &mut self,
        table: &TableRef,
        copies: &[CopyRemoval],
    ) -> Result<Outcome, Refusal> {
        let record = self.table(table)?;
        let restored = |wanted: &CopyRemoval| {
            let removed = record.changes.removed.get(&wanted.shard)?;
            let (node, copy) = removed.iter().find(|(node, _)| *node == wanted.node)?;
            let is_current = record.shards[wanted.shard.0 as usize].epoch == wanted.epoch;
            let entry = &self.node(*node).filter(|_| is_current)?.entry;
            let copy = ReplicaRecord::with_rows(*node, entry.incarnation, *copy);
            Some((wanted.shard.0 as usize, copy))
        };
        let restored: Option<Vec<_>> = copies.iter().map(restored).collect();
        let name = record.spec.full_name();
        let restored = restored.ok_or_else(|| Refusal::Conflict {
            what: format!("table '{name}'"),
            why: format!(
                "its copies have changed meanwhile: run `mneme table recover {name}` again"
            ),
        })?;
        let id = record.id;
        self.advance();
        self.reshape(id, |table| {
            for (index, copy) in restored {
                let shard = &mut table.shards[index];
                shard.epoch.0 += 1;
                shard.replicas = vec![copy];
                shard.vacancy.get_or_insert_default();
            }
        });
        Ok(self.done())
    }
}
