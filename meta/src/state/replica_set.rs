//! A shard's replica set (DESIGN 8): which copies count, and how that changes.
//!
//! A set lists copies, not processes: a listed copy counts whatever its node missed, and one that
//! is not listed never does. The first copy is the primary, unless it is gone. Who asks for a
//! change names the epoch and the processes that it knows, and is refused where one of them is
//! over: of two requests at once one is granted. While every shard has one copy, only tests ask.

use mneme_proto::control::TableRef;
use mneme_proto::ids::{CopyId, Epoch, Incarnation, NodeId, ShardId};
use mneme_proto::refusal::Refusal;
use serde::{Deserialize, Serialize};

use crate::state::State;
use crate::state::command::Outcome;
use crate::state::record::{ReplicaRecord, ShardRecord, TableRecord};

/// A change of a shard's set, as who asks for it saw the set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetChange {
    /// The shard.
    pub shard: ShardId,
    /// The epoch that ends with the change.
    pub epoch: Epoch,
    /// The primary's process. It asks itself, or the catalogue's leader saw that it is over.
    pub primary: Incarnation,
    /// What the next epoch brings.
    pub step: SetStep,
}

/// What becomes of a set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetStep {
    /// A copy joins that holds all that the primary does.
    Add {
        /// Its node, which has no other copy in the set.
        node: NodeId,
        /// The process that holds it.
        incarnation: Incarnation,
        /// Its id, which the primary drew when it began to copy. 0 is nobody's.
        copy: CopyId,
    },
    /// A copy leaves; never the primary's.
    Remove {
        /// Its node.
        node: NodeId,
    },
    /// A copy becomes the primary, and all others stay. The primary's own may: then the same set
    /// stands under the next epoch, and what was asked for under the last one is void.
    Promote {
        /// Its node.
        node: NodeId,
        /// The process that is the primary from then on.
        incarnation: Incarnation,
    },
}

impl ShardRecord {
    /// A shard of a new table, with an empty copy on one node.
    pub(super) fn new(node: NodeId, incarnation: Incarnation) -> Self {
        let mut shard = Self {
            epoch: Epoch(0),
            replicas: vec![ReplicaRecord::new(node, incarnation, CopyId::default())],
        };
        shard.begin();
        shard
    }

    /// A new epoch, in which each node of the set begins an empty copy. The epoch is its id: the
    /// shard had no copy of that id before.
    pub(super) fn begin(&mut self) {
        self.epoch.0 += 1;
        let copy = CopyId(self.epoch.0);
        self.replicas.retain(|replica| !replica.stand_in);
        for replica in &mut self.replicas {
            *replica = ReplicaRecord::new(replica.node, replica.incarnation, copy);
        }
    }

    /// The set with a copy more, less or in another place, under the next epoch; or why not.
    fn after(&self, step: SetStep) -> Result<Self, &'static str> {
        let place = |node| self.replicas.iter().position(|r| r.node == node);
        let mut next = self.clone();
        next.epoch.0 += 1;
        match step {
            SetStep::Promote { node, .. } => {
                let at = place(node).ok_or("it lists no copy of that node")?;
                if self.replicas[at].gone {
                    return Err("that node has lost its copy");
                }
                next.replicas[..=at].rotate_right(1);
            }
            _ if self.primary().is_none_or(|primary| primary.gone) => {
                return Err("its primary has lost its copy");
            }
            SetStep::Add { copy, .. } if copy == CopyId::default() => {
                return Err("the copy has no id");
            }
            SetStep::Add {
                node,
                incarnation,
                copy,
            } => {
                if place(node).is_some() {
                    return Err("it lists a copy of that node already");
                }
                let joiner = ReplicaRecord::with_rows(node, incarnation, copy);
                next.replicas.push(joiner);
            }
            SetStep::Remove { node } => match place(node) {
                Some(0) => return Err("its primary cannot leave it"),
                Some(at) => drop(next.replicas.remove(at)),
                None => return Err("it lists no copy of that node"),
            },
        }
        Ok(next)
    }
}

impl State {
    /// The one way in which the members of a set change: a compare-and-swap on its epoch and on the
    /// processes that the change names.
    pub(super) fn change_set(&mut self, change: SetChange) -> Result<Outcome, Refusal> {
        let (id, index) = (change.shard, change.shard.shard.0 as usize);
        let table = self.table(&TableRef::Id(id.table))?;
        let shard = table.shards.get(index);
        let shard = shard.ok_or(Refusal::NotServed { shard: id.shard })?;
        self.check_change(table, shard, change)?;
        let next = shard.after(change.step).map_err(|why| Refusal::Conflict {
            what: format!("the set of shard {} of '{}'", id.shard, table.spec.name),
            why: why.into(),
        })?;

        self.advance();
        self.reshape(id.table, |table| table.shards[index] = next);
        Ok(self.done())
    }

    /// Nothing is over that the change names.
    fn check_change(
        &self,
        table: &TableRecord,
        shard: &ShardRecord,
        change: SetChange,
    ) -> Result<(), Refusal> {
        if shard.epoch != change.epoch {
            return Err(Refusal::WrongEpoch {
                shard: change.shard.shard,
                asked: change.epoch,
                current: shard.epoch,
            });
        }
        if let Some(primary) = shard.primary() {
            self.check_incarnation(primary.node, change.primary)?;
        }
        match change.step {
            SetStep::Add { .. } if !table.takes_pushes() => Err(Refusal::TableState {
                table: table.spec.name.clone(),
                state: table.state().word().into(),
                remedy: "only copies of mutable rows join a set".into(),
            }),
            SetStep::Add {
                node, incarnation, ..
            }
            | SetStep::Promote { node, incarnation } => {
                self.check_incarnation(node, incarnation).map(drop)
            }
            SetStep::Remove { .. } => Ok(()),
        }
    }
}
