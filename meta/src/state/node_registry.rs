//! The records of all nodes, and what follows from them alone: which nodes and copies are live.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut};

use mneme_proto::control::NodeRegistration;
use mneme_proto::health::Sickness;
use mneme_proto::ids::{Incarnation, NodeId};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::validate_name;
use serde::{Deserialize, Serialize};

use crate::limits::NODES_MAX;
use crate::state::over_limit;
use crate::state::record::{MUTABLE, NodeRecord, ReplicaRecord, ShardRecord, TableRecord};

/// The refusal of a request about the node `name`.
pub(super) fn refused(name: &str, why: impl Into<String>) -> Refusal {
    Refusal::schema(format!("node '{name}'"), why)
}

/// The nodes by id. A removed node keeps its record and its name while it has replicas.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct NodeRegistry(BTreeMap<NodeId, NodeRecord>);

impl NodeRegistry {
    pub(super) fn new(nodes: Vec<NodeRecord>) -> Self {
        Self(nodes.into_iter().map(|n| (n.entry.node, n)).collect())
    }

    /// The nodes that are not removed.
    pub(super) fn all(&self) -> impl Iterator<Item = &NodeRecord> {
        self.0.values().filter(|node| !node.removed)
    }

    /// A node, even a removed one.
    pub(super) fn get(&self, node: NodeId) -> Option<&NodeRecord> {
        self.0.get(&node)
    }

    /// The node of this name.
    pub(super) fn named(&self, name: &str) -> Option<&NodeRecord> {
        self.all().find(|node| node.entry.name == name)
    }

    /// The node of this name, or a refusal that says where the names are listed.
    pub(super) fn existing(&self, name: &str) -> Result<&NodeRecord, Refusal> {
        let unknown = || refused(name, "there is none: see `mneme node list`");
        self.named(name).ok_or_else(unknown)
    }

    /// The node of this name, which must be dead.
    pub(super) fn dead_named(&self, name: &str) -> Result<NodeId, Refusal> {
        let found = self.existing(name)?;
        if !found.entry.dead {
            let why = "it is not dead: stop it, and wait until `mneme node list` shows that";
            return Err(refused(name, why));
        }
        Ok(found.entry.node)
    }

    /// Checks that `incarnation` is the node's running one.
    pub(super) fn check_incarnation(
        &self,
        node: NodeId,
        incarnation: Incarnation,
    ) -> Result<&NodeRecord, Refusal> {
        let node = match self.get(node) {
            Some(record) if record.entry.incarnation == incarnation && !record.removed => {
                return Ok(record);
            }
            Some(record) => record.entry.name.clone(),
            None => format!("#{node}"),
        };
        Err(Refusal::StaleIncarnation { node })
    }

    /// Whether a node is dead, or not known at all.
    pub(super) fn is_dead(&self, node: NodeId) -> bool {
        self.get(node).is_none_or(|node| node.entry.dead)
    }

    /// Whether a copy is held by a node that is not dead.
    pub(super) fn is_live(&self, copy: &ReplicaRecord) -> bool {
        !copy.gone && !self.is_dead(copy.node)
    }

    /// Whether a copy may become the primary as far as the state knows: its node is not dead, and
    /// the running process has recovered the copy and reported its region.
    pub(super) fn is_promotable(&self, copy: &ReplicaRecord) -> bool {
        self.is_live(copy) && copy.region(MUTABLE).is_some()
    }

    /// What is wrong with a node that runs.
    pub(crate) fn sickness(&self, node: NodeId) -> Option<Sickness> {
        self.get(node)?.sickness
    }

    /// Whether a node's disk hangs, is full or has failed, or has only just recovered.
    pub(crate) fn has_sick_disk(&self, node: NodeId) -> bool {
        self.sickness(node).is_some_and(|s| s != Sickness::CutOff)
    }

    /// Counts the failure domains of all nodes that are not draining, including dead nodes.
    pub(crate) fn domains(&self) -> usize {
        let nodes = self.all().filter(|node| !node.is_draining);
        BTreeSet::from_iter(nodes.map(|node| &node.entry.domain)).len()
    }

    /// Whether a replica set spans fewer failure domains than the cluster's `domains` would allow.
    pub(crate) fn shares_domain(&self, set: &ShardRecord, domains: usize) -> bool {
        let copies = || set.members().filter(|copy| !copy.gone);
        let domain = |copy: &ReplicaRecord| Some(&self.get(copy.node)?.entry.domain);
        let possible = copies().count().min(domains);
        possible > 1 && BTreeSet::from_iter(copies().map(domain)).len() < possible
    }

    /// Checks that a process may register, and returns its node's id if the name is known.
    pub(super) fn admit(&self, node: &NodeRegistration) -> Result<Option<NodeId>, Refusal> {
        let mut entries = self.0.values().map(|record| &record.entry);
        match entries.find(|entry| entry.name == node.name) {
            Some(last) if last.dead || node.succeeds == Some(last.incarnation) => {
                Ok(Some(last.node))
            }
            Some(last) => Err(Refusal::NodeRuns {
                node: node.name.clone(),
                address: last.address.clone(),
            }),
            None if self.0.len() == NODES_MAX => Err(over_limit("nodes", 1, NODES_MAX, NODES_MAX)),
            None => Ok(None),
        }
    }

    /// Records a node's new process, which inherits the node's replicas and its drain.
    pub(super) fn register(&mut self, mut record: NodeRecord) {
        if let Some(last) = self.get(record.entry.node) {
            record.shards = last.shards;
            record.is_draining = last.is_draining;
        }
        self.0.insert(record.entry.node, record);
    }

    /// Renames a dead node. Its data directory adopts the new name when the node is started with a
    /// certificate of that name.
    pub(super) fn rename(&mut self, from: &str, to: String) -> Result<NodeId, Refusal> {
        let node = self.dead_named(from)?;
        validate_name("node", &to)?;
        if self.0.values().any(|other| other.entry.name == to) {
            return Err(refused(&to, "the name is taken: choose another"));
        }
        self[node].entry.name = to;
        Ok(node)
    }

    /// Drains exactly the nodes of these names.
    pub(super) fn set_draining(&mut self, names: &[String]) {
        for node in self.0.values_mut() {
            node.is_draining = names.contains(&node.entry.name);
        }
    }

    /// Adds `by` to a node's count of shards for each of its replicas of `table`.
    pub(super) fn count_replicas(&mut self, table: &TableRecord, by: i32) {
        for replica in table.replicas() {
            let node = self.0.entry(replica.node);
            node.and_modify(|node| node.shards = node.shards.saturating_add_signed(by));
        }
    }

    /// Drops the records of removed nodes that no map names.
    pub(super) fn forget_removed(&mut self) {
        self.0.retain(|_, node| !node.removed || node.shards > 0);
    }
}

impl Index<NodeId> for NodeRegistry {
    type Output = NodeRecord;

    fn index(&self, node: NodeId) -> &NodeRecord {
        self.get(node).expect("the caller has found the node")
    }
}

impl IndexMut<NodeId> for NodeRegistry {
    fn index_mut(&mut self, node: NodeId) -> &mut NodeRecord {
        self.0
            .get_mut(&node)
            .expect("the caller has found the node")
    }
}
