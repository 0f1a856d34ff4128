//! The changes that each node must act on. What happens to one node is only in the feeds of the
//! nodes that share a replica set with it, so its death or restart costs the others nothing.
//!
//! Feeds are an index over the commands that this process applied. They are not stored, and no
//! outcome depends on them. A node that asks for more than they hold reloads its tables.

use std::collections::{BTreeMap, BTreeSet};

use mneme_proto::control::Change;
use mneme_proto::heartbeat::{AssignedShard, Assignments, Roster};
use mneme_proto::ids::{NodeId, Revision, TableId};
use mneme_proto::mix64::mix64;

use crate::state::State;
use crate::state::events::{Events, Since, table_of};
use crate::state::record::ShardRecord;
use crate::state::table_registry::TableRegistry;

/// One feed for each node.
#[derive(Debug, Clone, Default)]
pub(super) struct Feeds {
    /// The revision of the snapshot that the state was loaded from. `None` until the state first
    /// advances.
    start: Option<Revision>,
    by_node: BTreeMap<NodeId, Events>,
}

/// Feeds are ignored when states are compared, because they depend on the snapshot that a member
/// started from.
impl PartialEq for Feeds {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Feeds {
    /// Called when the state advances beyond `revision`.
    pub(super) fn advance_from(&mut self, revision: Revision) {
        self.start.get_or_insert(revision);
    }

    /// Discards a node's feed because all its shards have changed, which makes the node reload.
    pub(super) fn restart(&mut self, node: NodeId, revision: Revision) {
        self.by_node.insert(node, Events::from(revision));
    }

    pub(super) fn push(&mut self, nodes: BTreeSet<NodeId>, revision: Revision, change: &Change) {
        for node in nodes {
            let feed = self.by_node.entry(node).or_default();
            feed.push(revision, change.clone());
        }
    }

    /// Tells the nodes that share a replica set with `node` that its entry in their maps changed.
    pub(super) fn notify_peers(
        &mut self,
        node: NodeId,
        revision: Revision,
        tables: &TableRegistry,
    ) {
        for table in tables.all().filter(|table| table.is_replicated()) {
            let sets = table.shards.iter().filter(|s| s.replica(node).is_some());
            let members = sets.flat_map(ShardRecord::members).map(|copy| copy.node);
            let peers = members.filter(|peer| *peer != node).collect();
            self.push(peers, revision, &Change::Table(table.id));
        }
    }
}

impl State {
    /// What changed for a node after `from`.
    #[must_use]
    pub fn since_on(&self, node: NodeId, from: Revision) -> Since {
        let start = self.feeds.start.unwrap_or(self.revision);
        if !(start..=self.revision).contains(&from) {
            return Since::Compacted;
        }
        let feed = self.feeds.by_node.get(&node);
        feed.map_or(Since::Changes(Vec::new()), |feed| feed.since(from))
    }

    /// Lists the node's shards in each table that changed for the node after revision `from` (I-3).
    #[must_use]
    pub fn assignments(&self, node: NodeId, from: Revision) -> Assignments {
        let (complete, tables): (_, BTreeSet<_>) = match self.since_on(node, from) {
            Since::Changes(changes) => (false, changes.iter().filter_map(table_of).collect()),
            Since::Compacted => {
                let all = self.tables().map(|table| table.id);
                (true, all.filter(|id| self.has_replica(*id, node)).collect())
            }
        };
        let assigned = |id| {
            let sets = self.tables.shards_on(id, node);
            let shards = sets.map(|(shard, set)| AssignedShard {
                shard,
                epoch: set.epoch,
                began: set.began(Some(node)),
                is_primary: set.is_led_by(node),
            });
            (id, shards.collect())
        };
        let tables = tables.into_iter().map(assigned).collect();
        Assignments { complete, tables }
    }

    /// Whether a replica of `table` is on `node`.
    pub(crate) fn has_replica(&self, table: TableId, node: NodeId) -> bool {
        self.tables.shards_on(table, node).next().is_some()
    }

    /// Returns the list of all nodes, or `None` if its digest equals `known`.
    #[must_use]
    pub fn roster(&self, known: u64) -> Option<Roster> {
        let nodes = || self.nodes().map(|node| &node.entry);
        // An incarnation's name and address never change, so the incarnations identify the list.
        let digest = nodes().fold(0, |digest, node| mix64(digest ^ node.incarnation.0));
        (digest != known).then(|| Roster {
            revision: self.revision,
            digest,
            nodes: nodes()
                .map(|n| (n.name.clone(), n.address.clone()))
                .collect(),
        })
    }
}
