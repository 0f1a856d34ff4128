//! The records that nodes keep about their cluster. They suffice to rebuild the catalogue after all
//! of its disks are lost.
//!
//! A node keeps a [`TableRecord`] beside the rows of each of its tables, and sends all of them in
//! [`NodeRecords`] to a catalogue that is still empty. An *incarnation* is one run of a node's
//! process.

use mneme_macros::{Word, serializable};
use rkyv::{Archive, Deserialize, Serialize};

use crate::control::{Held, PoolReport};
use crate::grant::Grant;
use crate::heartbeat::Roster;
use crate::ids::{
    ClusterId, CopyId, Epoch, Generation, Incarnation, Revision, ShardIndex, TableGeneration,
    TableId,
};
use crate::map::{NodeEntry, ReplicaEntry, ReplicaRole, ShardEntry, TableMap, TableState};
use crate::moves::MapMoves;
use crate::packed::Packed;
use crate::recovery::CopyPosition;
use crate::revocation::Revocation;
use crate::schema::TableSpec;
use crate::table_options::TableOptions;

/// A replica in a record.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaRecord {
    /// Index into [`TableRecord::nodes`].
    pub node: u32,
    /// The incarnation of the node that holds this replica.
    pub incarnation: Incarnation,
    /// Digest of its published contents; 0 for mutable ones.
    pub digest: u64,
    /// The replica's contents were lost.
    pub lost: bool,
    /// The copy's id; 0 in records of release 0.2.0 and older.
    pub copy: CopyId,
}

/// A shard in a record.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardRecord {
    /// Epoch of the replica set.
    pub epoch: Epoch,
    /// The epoch in which the shard's mutable rows were created.
    pub began: Epoch,
    /// Primary first.
    pub replicas: Vec<ReplicaRecord>,
}

/// A table as its nodes record it: the table's map without the regions.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct TableRecord {
    /// The table.
    pub table: TableId,
    /// The catalogue's revision when this was last changed.
    pub revision: Revision,
    /// The table's specification.
    pub spec: TableSpec,
    /// The table's state.
    pub state: TableState,
    /// The published generation; 0 while mutable.
    pub generation: TableGeneration,
    /// The generation of the previous sealed version; 0 if there is none.
    pub previous: TableGeneration,
    /// Nodes that hold replicas.
    #[rkyv(with = Packed)]
    pub nodes: Vec<NodeEntry>,
    /// One per shard.
    #[rkyv(with = Packed)]
    pub shards: Vec<ShardRecord>,
    /// The clients' access levels.
    pub grants: Vec<Grant>,
    /// The table's settings beside its spec.
    pub options: TableOptions,
}

impl From<&TableMap> for TableRecord {
    fn from(map: &TableMap) -> Self {
        let shard = |shard: &ShardEntry| ShardRecord {
            epoch: shard.epoch,
            began: shard.began,
            replicas: shard
                .replicas
                .iter()
                .map(|replica| ReplicaRecord {
                    node: replica.node,
                    incarnation: replica.incarnation,
                    digest: replica.digest,
                    lost: replica.lost,
                    copy: replica.copy,
                })
                .collect(),
        };
        Self {
            table: map.table,
            revision: map.revision,
            spec: map.spec.clone(),
            state: map.state,
            generation: map.generation,
            previous: map.previous,
            nodes: map.nodes.clone(),
            shards: map.shards.iter().map(shard).collect(),
            grants: map.grants.clone(),
            options: map.options.clone(),
        }
    }
}

impl TableRecord {
    /// Converts the record back to a table map, without regions. If a shard has several replicas,
    /// all are marked as backups, because only the catalogue may choose a primary (I-3).
    #[must_use]
    pub fn map(&self, cluster: ClusterId) -> TableMap {
        let replica = |copies: usize, replica: &ReplicaRecord| ReplicaEntry {
            node: replica.node,
            incarnation: replica.incarnation,
            role: match copies {
                1 => ReplicaRole::Primary,
                _ => ReplicaRole::Backup,
            },
            region: None,
            lost: replica.lost,
            copy: replica.copy,
            digest: replica.digest,
        };
        let shard = |shard: &ShardRecord| ShardEntry {
            epoch: shard.epoch,
            replicas: shard
                .replicas
                .iter()
                .map(|r| replica(shard.replicas.len(), r))
                .collect(),
            began: shard.began,
        };
        TableMap {
            cluster,
            table: self.table,
            revision: self.revision,
            spec: self.spec.clone(),
            state: self.state,
            generation: self.generation,
            previous: self.previous,
            nodes: self.nodes.clone(),
            shards: self.shards.iter().map(shard).collect(),
            grants: self.grants.clone(),
            loads: Vec::new(),
            allocated: self.generation,
            options: self.options.clone(),
            moves: MapMoves::default(),
        }
    }

    /// Whether the two records are equal except for their revisions.
    #[must_use]
    pub fn says_the_same(&self, other: &Self) -> bool {
        let mut other = other.clone();
        other.revision = self.revision;
        *self == other
    }
}

/// A node's record of a table, and the shards of it that the node holds.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct RememberedTable {
    /// The table's record.
    pub record: TableRecord,
    /// The shard contents that are intact on the node.
    pub held: Vec<(ShardIndex, Held)>,
    /// The log positions of the mutable copies that the node has in memory.
    pub positions: Vec<CopyPosition>,
}

/// A node's records. Its tables are sent in parts, each of which fits into one message.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct NodeRecords {
    /// The node's cluster.
    pub cluster: ClusterId,
    /// How often that cluster's catalogue was rebuilt.
    pub term: u64,
    /// The node's id, name, address, domain and last incarnation. `dead` is set if that incarnation
    /// has ended.
    pub entry: NodeEntry,
    /// The node's memory pools.
    pub pools: Vec<PoolReport>,
    /// The lowest region generation that can belong to the node's last incarnation.
    pub generations_from: Generation,
    /// A digest of all parts. A different digest makes the catalogue discard the parts received
    /// earlier.
    pub digest: u64,
    /// How many parts there are.
    pub parts: u32,
    /// The index of the part in `tables`. `None` only asks which part is missing.
    pub part: Option<u32>,
    /// Tables with a replica on the node.
    pub tables: Vec<RememberedTable>,
    /// The certificates that were revoked.
    pub revoked: Vec<Revocation>,
    /// All nodes of the cluster, as last known to this node.
    pub roster: Roster,
}

/// A node in a `RebuildPlan`.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PlannedNode {
    /// The node's name.
    pub name: String,
    /// The node's last known address.
    pub address: String,
    /// Whether the node sent its records. If not, it is known only from other nodes' records.
    pub answered: bool,
    /// Whether the node's process has not restarted since the catalogue was lost, and so still has
    /// its mutable rows.
    pub lives: bool,
}

/// The outcome of a rebuild for one table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize, Word)]
pub enum Fate {
    /// All of its rows are there.
    Whole,
    /// Some rows are unavailable until the nodes that did not answer come back.
    Partly,
    /// Mutable rows were lost when their nodes' processes ended.
    Lost,
    /// One of the table's nodes answered and has no record of it: the table was dropped, or never
    /// created.
    Dropped,
}

/// A table in a `RebuildPlan`.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PlannedTable {
    /// The table's tenant.
    pub tenant: String,
    /// The table's name.
    pub name: String,
    /// The outcome for the table.
    pub fate: Fate,
    /// The table's nodes that did not answer.
    pub missing: Vec<String>,
}

/// The result of a rebuild from the nodes' records, planned or carried out.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct RebuildPlan {
    /// The cluster that comes back.
    pub cluster: ClusterId,
    /// The cluster's new term.
    pub term: u64,
    /// All nodes, by name.
    pub nodes: Vec<PlannedNode>,
    /// All tables, by tenant and name.
    pub tables: Vec<PlannedTable>,
    /// The revision of the rebuild, or `None` if it was only planned.
    pub done: Option<Revision>,
}

impl RebuildPlan {
    /// The nodes that appear in other nodes' records, but have not sent their own.
    pub fn missing(&self) -> impl Iterator<Item = &PlannedNode> {
        self.nodes.iter().filter(|node| !node.answered)
    }
}
