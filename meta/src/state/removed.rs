//! Mutable copies that were removed from their sets. Their nodes keep them on disk until the sets
//! are full again, so that an operator can fall back on one if all listed copies are lost.

use mneme_proto::control::{CopyRemoval, TableRef};
use mneme_proto::ids::{NodeId, ShardIndex};
use mneme_proto::moves::RemovedCopy;
use mneme_proto::refusal::Refusal;

use crate::state::State;
use crate::state::command::Outcome;
use crate::state::record::{ReplicaRecord, TableRecord};

impl TableRecord {
    /// Notes that a copy has left its set.
    pub(super) fn note_removed(&mut self, shard: ShardIndex, copy: &ReplicaRecord) {
        if self.takes_pushes() {
            let removed = self.changes.removed.entry(shard).or_default();
            removed.push((copy.node, copy.copy));
        }
    }

    /// The nodes whose copies were removed from a set that is still short.
    pub fn removed_from(&self, shard: ShardIndex) -> impl Iterator<Item = NodeId> {
        let removed = self.changes.removed.get(&shard).into_iter().flatten();
        removed.map(|(node, _)| *node)
    }
}

impl State {
    /// The removed copies of a table that live nodes keep.
    #[must_use]
    pub fn removed_copies(&self, table: &TableRecord) -> Vec<RemovedCopy> {
        let mut copies = Vec::new();
        for &shard in table.changes.removed.keys() {
            let set = &table.shards[shard.0 as usize];
            let committed = set.members().map(|copy| copy.position.index).max();
            let live = table.removed_from(shard).filter(|n| !self.is_dead(*n));
            copies.extend(live.map(|node| RemovedCopy {
                shard,
                epoch: set.epoch,
                node: self.nodes[&node].entry.clone(),
                committed: committed.unwrap_or_default(),
            }));
        }
        copies
    }

    /// Makes removed copies the only members of their sets. An operator has accepted the loss of
    /// what was pushed after their removal. Each is promoted once its node has read it, and the
    /// last primary's lease is over (I-3).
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
        let restored = restored.ok_or_else(|| Refusal::Conflict {
            what: format!("table '{}'", record.spec.name),
            why: "its copies have changed meanwhile: run `mneme table recover` again".into(),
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
