//! Log positions: the last log entry reported for each mutable copy. A node that starts with a
//! shorter log has an outdated data directory, and does not serve those shards (I-1).
//!
//! No map shows a position, so a report of positions does not move the revision.

use std::collections::BTreeSet;

use mneme_proto::ids::{Epoch, Incarnation, NodeId};
use mneme_proto::recovery::{CopyPosition, NodeState};
use mneme_proto::refusal::Refusal;

use crate::limits::SALVAGE_ADVANCE_MIN;
use crate::state::State;
use crate::state::command::Outcome;
use crate::state::record::{ReplicaRecord, ShardRecord, TableRecord};

impl State {
    /// Records higher log positions for a node's copies. If a shard's only copy is lost and reports
    /// one, it was salvaged from damaged files and is served again. In a larger replica set, a
    /// salvaged copy becomes the only copy if all others are lost.
    pub(super) fn report_positions(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        positions: &[CopyPosition],
    ) -> Result<Outcome, Refusal> {
        self.check_incarnation(node, incarnation)?;
        let mut restored = BTreeSet::new();
        for copy in positions {
            let shard = self.tables.mutable_shard(copy.shard);
            if shard.is_some_and(|shard| shard.advance_copy(node, copy)) {
                restored.insert(copy.shard.table);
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

    /// Returns the log positions and ids by which a starting node detects an outdated directory.
    #[must_use]
    pub fn node_state(&self, node: NodeId) -> NodeState {
        let mut positions = Vec::new();
        let has_copies = |t: &&TableRecord| t.takes_pushes() || t.options.replaced.is_some();
        for table in self.tables().filter(has_copies) {
            positions.extend(table.replica_sets().filter_map(|(shard, set)| {
                let replica = set.replica(node).filter(|r| r.position.index.0 > 0)?;
                Some(CopyPosition {
                    shard,
                    began: Epoch(replica.copy.0),
                    position: replica.position,
                })
            }));
        }
        let on_node = self.tables().filter(|table| table.is_on(node));
        NodeState {
            name: self.node(node).map(|node| node.entry.name.clone()),
            revision: self.revision,
            positions,
            last_table: self.given.table,
            allocated: on_node.map(|table| (table.id, table.allocated)).collect(),
        }
    }
}

impl ShardRecord {
    /// Records the position of a node's copy. Returns whether that changed the set.
    fn advance_copy(&mut self, node: NodeId, copy: &CopyPosition) -> bool {
        let is_alone = !self.has_several_copies();
        let is_last = !self.has_copy_beside(node);
        let is_reported = |r: &&mut ReplicaRecord| r.copy.0 == copy.began.0 && !r.stand_in;
        let Some(replica) = self.replica_mut(node).filter(is_reported) else {
            return false;
        };
        let Some(advance) = copy.position.index.0.checked_sub(replica.position.index.0) else {
            return false;
        };
        replica.position = copy.position;
        if is_alone {
            let is_back = replica.gone && advance > 0;
            if is_back {
                replica.restore();
            }
            return is_back;
        }
        if advance < SALVAGE_ADVANCE_MIN || !is_last {
            return false;
        }
        if replica.gone {
            replica.restore();
        }
        // The other copies do not have the salvaged one's log, so they must never come back.
        if !self.is_led_by(node) {
            self.vacancy.get_or_insert_default();
        }
        self.replicas.retain(|replica| replica.node == node);
        self.epoch.0 += 1;
        true
    }
}

impl ReplicaRecord {
    /// Notes that the node holds the mutable rows of a copy that was gone.
    pub(super) fn restore(&mut self) {
        *self = Self {
            position: self.position,
            loads_missed: self.loads_missed,
            ..Self::with_rows(self.node, self.incarnation, self.copy)
        };
    }
}
