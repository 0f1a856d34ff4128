//! Fail-over: the end of a primary, the promotion of the next, and the removal of copies.
//!
//! When the primary of a replica set with several copies dies, restarts or loses its copy, the set
//! has a [`Vacancy`] until the controller promotes a copy. A promotion removes no copy: a copy that
//! has not failed leaves an under-replicated set only at its primary's request (I-1).

use std::collections::{BTreeMap, BTreeSet};

use mneme_proto::control::{Change, CopyRemoval, TableCopies, TableRef};
use mneme_proto::ids::{Epoch, Incarnation, NodeId, ShardId, ShardIndex, TableId};
use mneme_proto::map::TableState;
use mneme_proto::refusal::Refusal;
use serde::{Deserialize, Serialize};

use super::copy_health::CopyReports;
use crate::state::State;
use crate::state::command::Outcome;
use crate::state::history::History;
use crate::state::node_registry::NodeRegistry;
use crate::state::record::{ShardRecord, TableRecord, Vacancy};
use crate::state::replica_set::SetStep;

/// The controller's choice of a primary for a shard that has none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    /// The shard.
    pub shard: ShardId,
    /// The epoch of the vacancy.
    pub epoch: Epoch,
    /// The node of the copy.
    pub node: NodeId,
    /// The process that becomes the primary.
    pub incarnation: Incarnation,
}

impl ShardRecord {
    /// Handles the loss of the primary. A shard with one copy gets a new epoch and keeps its
    /// primary. With several copies, a mutable shard gets a new epoch and the `vacancy`; a sealed
    /// shard is unchanged, since all its copies serve reads.
    pub(super) fn end_primary(&mut self, takes_pushes: bool, vacancy: Vacancy) {
        if !self.has_several_copies() {
            self.epoch.0 += 1;
        } else if takes_pushes {
            self.epoch.0 += 1;
            self.vacancy = Some(vacancy);
        }
    }
}

impl State {
    /// Summarises how many live copies the table's shards have.
    #[must_use]
    pub fn copies(&self, table: &TableRecord) -> TableCopies {
        CopyReports::default().of(self, table).copies()
    }

    /// Carries out the promotions that are still valid, and skips the others.
    pub(super) fn promote(&mut self, promotions: &[Promotion]) -> Outcome {
        let mut told = BTreeMap::<TableId, BTreeSet<NodeId>>::new();
        for promotion in promotions {
            let ShardId { table, shard } = promotion.shard;
            let promoted = |t: &TableRecord| t.promoted(promotion, &self.nodes, &self.history);
            let Some(next) = self.tables.get(table).and_then(promoted) else {
                continue;
            };
            let nodes = next.replicas.iter().map(|replica| replica.node);
            told.entry(table).or_default().extend(nodes);
            self.tables[table].shards[shard.0 as usize] = next;
        }
        if !told.is_empty() {
            self.advance();
        }
        for (id, nodes) in told {
            self.tables[id].count();
            self.note_to(nodes, Change::Table(id));
        }
        self.done()
    }

    /// Removes copies from the sets that `primary` still leads in the epochs that it names.
    pub(super) fn remove_copies(
        &mut self,
        (primary, incarnation): (NodeId, Incarnation),
        table: TableId,
        copies: &[CopyRemoval],
    ) -> Result<Outcome, Refusal> {
        self.check_incarnation(primary, incarnation)?;
        let record = self.table(&TableRef::Id(table))?;
        if record.state() == TableState::Creating {
            // The controller replaces a copy that is never created, so new replica sets start full.
            let why = format!("table '{}' is still being created", record.spec.full_name());
            return Err(Refusal::unavailable(why));
        }
        let mut leaving = BTreeMap::<usize, BTreeSet<NodeId>>::new();
        for removal in copies.iter().filter(|removal| removal.node != primary) {
            let index = removal.shard.0 as usize;
            let is_valid = |shard: &ShardRecord| {
                shard.epoch == removal.epoch
                    && shard.is_led_by(primary)
                    && !shard.replicas[0].gone
                    && shard.replica(removal.node).is_some()
            };
            if record.takes_pushes() && record.shards.get(index).is_some_and(is_valid) {
                leaving.entry(index).or_default().insert(removal.node);
            }
        }
        if !leaving.is_empty() {
            self.advance();
            self.reshape(table, |record| {
                for (index, nodes) in leaving {
                    record.remove_copies(ShardIndex(index as u32), |node| nodes.contains(&node));
                }
            });
        }
        Ok(self.done())
    }
}

impl TableRecord {
    /// The replica set after a promotion, or `None` if the promotion is stale (I-3).
    fn promoted(
        &self,
        promotion: &Promotion,
        nodes: &NodeRegistry,
        history: &History,
    ) -> Option<ShardRecord> {
        let node = promotion.node;
        let incarnation = promotion.incarnation;
        let shard = self.replica_set(promotion.shard.shard)?;
        let copy = shard.replica(node)?;
        let is_due =
            self.takes_pushes() && shard.vacancy.is_some() && !history.is_disputed(shard, nodes);
        let is_current = shard.epoch == promotion.epoch && copy.incarnation == incarnation;
        if !(is_due && is_current && nodes.is_promotable(copy)) {
            return None;
        }
        shard.after(SetStep::Promote { node, incarnation }).ok()
    }
}
