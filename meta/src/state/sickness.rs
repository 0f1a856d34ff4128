//! Nodes that renew their leases and cannot do their work.
//!
//! A sick primary is *deposed*: its replica set is left without a primary (a *vacancy*), as if its
//! node had died. The node learns of that from its next lease renewal, which needs no disk. The
//! vacancy names its lease, so no copy is promoted before it has stopped (I-3).

use mneme_proto::health::Sickness;
use mneme_proto::ids::{Epoch, Incarnation, NodeId, ShardId, ShardIndex, TableId};
use mneme_proto::refusal::Refusal;
use serde::{Deserialize, Serialize};

use crate::state::State;
use crate::state::command::Outcome;
use crate::state::moves::Changed;
use crate::state::node_registry::NodeRegistry;
use crate::state::record::{ReplicaRecord, ShardRecord, TableRecord, Vacancy};

/// What the leader has concluded from the nodes' health.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Diagnosis {
    /// A process is sick, or has recovered.
    Node(NodeId, Incarnation, Option<Sickness>),
    /// Deposes the primaries of the replica sets that are still in these epochs.
    Depose(Vec<(ShardId, Epoch)>),
}

impl ShardRecord {
    /// Ends the epoch of a primary that may still run.
    pub(super) fn depose(&mut self) {
        if let Some(primary) = self.primary() {
            let leased_to = Some((primary.node, primary.incarnation));
            self.end_primary(true, Vacancy { leased_to });
        }
    }
}

impl State {
    pub(super) fn diagnose(&mut self, diagnosis: Diagnosis) -> Result<Outcome, Refusal> {
        match diagnosis {
            Diagnosis::Node(node, incarnation, sickness) => {
                if self.check_incarnation(node, incarnation)?.sickness != sickness {
                    self.advance();
                    self.nodes[node].sickness = sickness;
                }
                Ok(self.done())
            }
            Diagnosis::Depose(shards) => {
                let mut changed = Changed::new();
                for (id, epoch) in shards {
                    if let Some(table) = self.tables.get(id.table)
                        && let Some(set) = table.deposed(id.shard, epoch, &self.nodes)
                    {
                        let sets = changed.entry(id.table).or_default();
                        sets.insert(id.shard, (set, None));
                    }
                }
                Ok(self.change_sets(changed))
            }
        }
    }

    /// Before a new version is loaded, removes copies on sick disks from the table's replica sets.
    pub(super) fn leave_out_sick_copies(&mut self, id: TableId) {
        let leaving = self.tables[id].spare_sick_copies(&self.nodes);
        if leaving.is_empty() {
            return;
        }
        self.reshape(id, |table| {
            for (shard, node) in leaving {
                table.remove_copies(shard, |other| other == node);
            }
        });
    }
}

impl TableRecord {
    /// The set without a primary, if it is still in `epoch` and another copy can take over.
    fn deposed(
        &self,
        shard: ShardIndex,
        epoch: Epoch,
        nodes: &NodeRegistry,
    ) -> Option<ShardRecord> {
        let set = self.replica_set(shard).filter(|_| self.takes_pushes())?;
        let has_successor = set.members().skip(1).any(|copy| nodes.is_promotable(copy));
        let mut next = (set.epoch == epoch && has_successor).then(|| set.clone())?;
        next.depose();
        Some(next)
    }

    /// The copies on sick disks whose data a healthy copy holds too, by shard and node.
    pub(crate) fn spare_sick_copies(&self, nodes: &NodeRegistry) -> Vec<(ShardIndex, NodeId)> {
        let keeps_mutable = self.options.replaced.is_some();
        let mut leaving = Vec::new();
        for (id, set) in self.replica_sets() {
            let replaces = |other: &ReplicaRecord, copy: &ReplicaRecord| {
                let holds = |generation| other.region(generation).is_some();
                nodes.is_live(other)
                    && !nodes.has_sick_disk(other.node)
                    && (!keeps_mutable || copy.lacks_mutable || !other.lacks_mutable)
                    && (self.loading || holds(self.generation))
                    && (holds(self.previous) || !copy.contents.contains_key(&self.previous))
            };
            let leaves = |copy: &&ReplicaRecord| {
                nodes.has_sick_disk(copy.node)
                    && !(self.takes_pushes() && set.is_led_by(copy.node))
                    && set.members().any(|other| replaces(other, copy))
            };
            leaving.extend(set.members().filter(leaves).map(|c| (id.shard, c.node)));
        }
        leaving
    }
}
