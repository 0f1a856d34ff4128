//! Log positions: how far each mutable copy is known to have come. A node that starts with less has
//! an older directory, and does not serve those shards (I-1).
//!
//! No map shows a position, so a report of positions does not move the revision.

use std::collections::BTreeSet;

use mneme_proto::ids::{Epoch, Incarnation, NodeId, ShardId, ShardIndex};
use mneme_proto::recovery::{CopyPosition, NodeState};
use mneme_proto::refusal::Refusal;

use crate::state::State;
use crate::state::command::Outcome;
use crate::state::record::{ReplicaRecord, TableRecord};

impl State {
    /// Raises the positions of a node's copies. A copy that is gone and has come further is back:
    /// its node has salvaged it.
    pub(super) fn report_positions(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        positions: &[CopyPosition],
    ) -> Result<Outcome, Refusal> {
        self.check_incarnation(node, incarnation)?;
        let mut restored = BTreeSet::new();
        for copy in positions {
            let Some(replica) = self.mutable_copy(node, copy) else {
                continue;
            };
            if replica.gone && copy.position.index > replica.position.index {
                replica.restore();
                restored.insert(copy.shard.table);
            }
            if copy.position.index >= replica.position.index {
                replica.position = copy.position;
            }
        }
        if !restored.is_empty() {
            self.advance();
        }
        for table in restored {
            self.reshape(table, |_| {});
        }
        Ok(self.done())
    }

    fn mutable_copy(&mut self, node: NodeId, copy: &CopyPosition) -> Option<&mut ReplicaRecord> {
        let table = self.tables.get_mut(&copy.shard.table);
        let table = table.filter(|table| table.takes_pushes())?;
        let shard = table.shards.get_mut(copy.shard.shard.0 as usize)?;
        let replica = shard.replica_mut(node)?;
        (replica.copy.0 == copy.began.0 && !replica.stand_in).then_some(replica)
    }

    /// What a starting node compares its data directory with.
    #[must_use]
    pub fn node_state(&self, node: NodeId) -> NodeState {
        let mut positions = Vec::new();
        let has_copies = |t: &&TableRecord| t.takes_pushes() || t.options.replaced.is_some();
        for table in self.tables().filter(has_copies) {
            let shards = (0..).zip(&table.shards);
            positions.extend(shards.filter_map(|(index, shard)| {
                let replica = shard.replica(node).filter(|r| r.position.index.0 > 0)?;
                Some(CopyPosition {
                    shard: ShardId {
                        table: table.id,
                        shard: ShardIndex(index),
                    },
                    began: Epoch(replica.copy.0),
                    position: replica.position,
                })
            }));
        }
        NodeState {
            name: self.node(node).map(|node| node.entry.name.clone()),
            revision: self.revision,
            positions,
            last_table: self.given.table,
            allocated: self
                .tables()
                .filter(|table| table.is_on(node))
                .map(|table| (table.id, table.allocated))
                .collect(),
        }
    }
}

impl ReplicaRecord {
    /// Notes that the node holds the mutable rows of a copy that was gone.
    pub(super) fn restore(&mut self) {
        *self = Self {
            position: self.position,
            ..Self::with_rows(self.node, self.incarnation, self.copy)
        };
    }
}
