//! A shard's replica set: the copies that belong to it, and how that membership changes.
//!
//! A set lists copies, not processes: a listed copy is a member whatever its node has missed, and
//! an unlisted copy never is. The first copy is the primary, unless the set has a vacancy. A change
//! names the epoch and the incarnations that its sender knows, and is refused if any of them is
//! stale, so only one of two concurrent changes succeeds. `fail_over` makes such changes to many
//! sets at once.

use mneme_proto::control::TableRef;
use mneme_proto::ids::{CopyId, Epoch, Incarnation, NodeId, ShardId};
use mneme_proto::refusal::Refusal;
use serde::{Deserialize, Serialize};

use crate::state::State;
use crate::state::command::Outcome;
use crate::state::node_registry::NodeRegistry;
use crate::state::record::{ReplicaRecord, ShardRecord, TableRecord};

/// A change of a shard's replica set, conditional on the state that its sender saw.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetChange {
    /// The shard.
    pub shard: ShardId,
    /// The epoch that ends with the change.
    pub epoch: Epoch,
    /// The primary's incarnation. Either that process sends the change, or the catalogue's leader
    /// has seen it end.
    pub primary: Incarnation,
    /// The change that takes effect in the next epoch.
    pub step: SetStep,
}

/// A single change of a replica set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetStep {
    /// Adds a copy, which must hold everything that the primary holds.
    Add {
        /// The copy's node, which has no other copy in the set.
        node: NodeId,
        /// The process that holds it.
        incarnation: Incarnation,
        /// The copy's id, which the primary drew when it began to copy. 0 is not a valid id.
        copy: CopyId,
    },
    /// Removes a copy other than the primary.
    Remove {
        /// The copy's node.
        node: NodeId,
    },
    /// Makes a copy the primary and keeps all others. Promoting the current primary keeps the set
    /// but starts a new epoch, which invalidates changes requested in the old one.
    Promote {
        /// The copy's node.
        node: NodeId,
        /// The process that is the primary from then on.
        incarnation: Incarnation,
    },
}

impl ShardRecord {
    /// A shard of a new table, with an empty copy on each of these nodes. The first is the primary.
    pub(super) fn new(nodes: impl Iterator<Item = (NodeId, Incarnation)>) -> Self {
        let empty = |(node, incarnation)| ReplicaRecord::new(node, incarnation, CopyId::default());
        let mut shard = Self {
            epoch: Epoch(0),
            replicas: nodes.map(empty).collect(),
            vacancy: None,
        };
        shard.begin();
        shard
    }

    /// Starts a new epoch with an empty copy on each node of the set. The new epoch is the copies'
    /// id, which the shard has never used before.
    pub(super) fn begin(&mut self) {
        self.epoch.0 += 1;
        let copy = CopyId(self.epoch.0);
        // All copies are empty, so the first can lead unless the old primary may hold a lease.
        self.vacancy.take_if(|vacancy| vacancy.leased_to.is_none());
        self.replicas.retain(|replica| !replica.stand_in);
        for replica in &mut self.replicas {
            *replica = ReplicaRecord::new(replica.node, replica.incarnation, copy);
        }
    }

    /// The same set in the next epoch.
    pub(super) fn next_epoch(&self) -> Self {
        let mut next = self.clone();
        next.epoch.0 += 1;
        next
    }

    /// The set after `step`, in the next epoch, or the reason why the step is invalid.
    pub(super) fn after(&self, step: SetStep) -> Result<Self, &'static str> {
        let position = |node| self.replicas.iter().position(|r| r.node == node);
        let mut next = self.next_epoch();
        match step {
            SetStep::Promote { node, .. } => {
                let at = position(node).ok_or("it lists no copy of that node")?;
                if self.replicas[at].gone {
                    return Err("that node has lost its copy");
                }
                next.replicas[..=at].rotate_right(1);
                next.vacancy = None;
            }
            _ if self.primary().is_none_or(|primary| primary.gone) => {
                return Err("it has no primary that holds its copy");
            }
            SetStep::Add { copy, .. } if copy == CopyId::default() => {
                return Err("the copy has no id");
            }
            SetStep::Add {
                node,
                incarnation,
                copy,
            } => {
                if position(node).is_some() {
                    return Err("it lists a copy of that node already");
                }
                let joiner = ReplicaRecord::with_rows(node, incarnation, copy);
                next.replicas.push(joiner);
            }
            SetStep::Remove { node } => match position(node) {
                Some(0) => return Err("its primary cannot leave it"),
                Some(at) => drop(next.replicas.remove(at)),
                None => return Err("it lists no copy of that node"),
            },
        }
        Ok(next)
    }
}

impl State {
    /// Changes one set: a compare-and-swap on its epoch and on the
    /// incarnations that the change names.
    pub(super) fn change_set(&mut self, change: SetChange) -> Result<Outcome, Refusal> {
        let id = change.shard;
        let index = change.shard.shard.0 as usize;
        let table = self.table(&TableRef::Id(id.table))?;
        let shard = table.shards.get(index);
        let shard = shard.ok_or(Refusal::NotServed { shard: id.shard })?;
        table.check_change(shard, change, &self.nodes)?;
        let next = shard.after(change.step).map_err(|why| {
            let name = table.spec.full_name();
            Refusal::conflict(format!("the set of shard {} of '{name}'", id.shard), why)
        })?;

        self.advance();
        self.reshape(id.table, |table| table.shards[index] = next);
        Ok(self.done())
    }
}

impl TableRecord {
    /// Checks that the epoch and the incarnations that the change names are current.
    fn check_change(
        &self,
        shard: &ShardRecord,
        change: SetChange,
        nodes: &NodeRegistry,
    ) -> Result<(), Refusal> {
        if shard.epoch != change.epoch {
            return Err(Refusal::WrongEpoch {
                shard: change.shard.shard,
                asked: change.epoch,
                current: shard.epoch,
            });
        }
        if let Some(primary) = shard.replicas.first() {
            nodes.check_incarnation(primary.node, change.primary)?;
        }
        match change.step {
            SetStep::Add { .. } if !self.takes_pushes() => {
                Err(self.wrong_state("only copies of mutable rows join a set"))
            }
            SetStep::Add {
                node, incarnation, ..
            }
            | SetStep::Promote { node, incarnation } => {
                nodes.check_incarnation(node, incarnation).map(drop)
            }
            SetStep::Remove { .. } => Ok(()),
        }
    }
}
