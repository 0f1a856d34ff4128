//! What nodes remember of their cluster: enough to make its catalogue again when all of its disks
//! are lost (DESIGN 9).
//!
//! A node keeps a [`TableRecord`] beside the rows of each of its tables, and tells a catalogue that
//! knows nothing yet all of them in [`NodeRecords`].

use rkyv::{Archive, Deserialize, Serialize};

use crate::control::{Held, PoolReport};
use crate::grant::Grant;
use crate::heartbeat::Roster;
use crate::ids::{
    ClusterId, Epoch, Generation, Incarnation, Revision, ShardIndex, TableGeneration, TableId,
};
use crate::map::{NodeEntry, ReplicaEntry, ReplicaRole, ShardEntry, TableMap, TableState};
use crate::packed::Packed;
use crate::revocation::Revocation;
use crate::schema::TableSpec;
use crate::table_options::TableOptions;

/// A replica in a record.
#[derive(
    Debug,
    Clone,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct ReplicaRecord {
    /// Index into [`TableRecord::nodes`].
    pub node: u32,
    /// The life of the node that is a member of the set.
    pub incarnation: Incarnation,
    /// Digest of its published contents; 0 for mutable ones.
    pub digest: u64,
    /// Its contents were lost.
    pub lost: bool,
}

/// A shard in a record.
#[derive(
    Debug,
    Clone,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct ShardRecord {
    /// Epoch of the replica set.
    pub epoch: Epoch,
    /// The epoch in which its mutable rows began.
    pub began: Epoch,
    /// Primary first.
    pub replicas: Vec<ReplicaRecord>,
}

/// A table as its nodes remember it: its map without what a region's node knows by itself.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct TableRecord {
    /// The table.
    pub table: TableId,
    /// The catalogue's revision when this was last changed.
    pub revision: Revision,
    /// What it is.
    pub spec: TableSpec,
    /// What its rows were doing.
    pub state: TableState,
    /// The published generation; 0 while mutable.
    pub generation: TableGeneration,
    /// The generation before; 0 when there is none.
    pub previous: TableGeneration,
    /// Nodes that hold replicas.
    #[rkyv(with = Packed)]
    pub nodes: Vec<NodeEntry>,
    /// One per shard.
    #[rkyv(with = Packed)]
    pub shards: Vec<ShardRecord>,
    /// Who may do what.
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
    /// The map that it was made of, without regions.
    #[must_use]
    pub fn map(&self, cluster: ClusterId) -> TableMap {
        let replica = |at: usize, replica: &ReplicaRecord| ReplicaEntry {
            node: replica.node,
            incarnation: replica.incarnation,
            role: match at {
                0 => ReplicaRole::Primary,
                _ => ReplicaRole::Backup,
            },
            region: None,
            lost: replica.lost,
            digest: replica.digest,
        };
        let shard = |shard: &ShardRecord| ShardEntry {
            epoch: shard.epoch,
            replicas: shard
                .replicas
                .iter()
                .enumerate()
                .map(|(at, r)| replica(at, r))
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
        }
    }

    /// Whether another record says the same, whenever it was made.
    #[must_use]
    pub fn says_the_same(&self, other: &Self) -> bool {
        let mut other = other.clone();
        other.revision = self.revision;
        *self == other
    }
}

/// A table that a node remembers, and what the node has of it.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct RememberedTable {
    /// Its record.
    pub record: TableRecord,
    /// What is whole of it on the node.
    pub held: Vec<(ShardIndex, Held)>,
}

/// What a node remembers. Its tables come in parts that each fit a message.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct NodeRecords {
    /// The cluster that it belongs to.
    pub cluster: ClusterId,
    /// How often that cluster's catalogue was rebuilt.
    pub term: u64,
    /// Its id, name, address and domain, and its last life; `dead` if that one has ended.
    pub entry: NodeEntry,
    /// Its memory.
    pub pools: Vec<PoolReport>,
    /// The first region generation that may be its last life's.
    pub generations_from: Generation,
    /// Digest of all parts: another one replaces what was told before.
    pub digest: u64,
    /// How many parts there are.
    pub parts: u32,
    /// Which of them `tables` is; none only asks what is missing.
    pub part: Option<u32>,
    /// Tables with a replica on the node.
    pub tables: Vec<RememberedTable>,
    /// The certificates that were revoked.
    pub revoked: Vec<Revocation>,
    /// The nodes that there were.
    pub roster: Roster,
}

/// A node in a plan.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PlannedNode {
    /// Its name.
    pub name: String,
    /// Where it is, or was.
    pub address: String,
    /// Whether it said what it remembers; else others remember it.
    pub answered: bool,
    /// Whether the process still runs that the old catalogue knew: it has its mutable rows.
    pub lives: bool,
}

/// What becomes of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Fate {
    /// All of its rows are there.
    Whole,
    /// Rows are out of reach until nodes are back that did not answer.
    Partly,
    /// Mutable rows went with their processes.
    Lost,
    /// A node of it answered and has no record of it: it was dropped, or never made.
    Dropped,
}

impl Fate {
    /// Its word on the command line.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Whole => "whole",
            Self::Partly => "partly",
            Self::Lost => "lost",
            Self::Dropped => "dropped",
        }
    }
}

/// A table in a plan.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PlannedTable {
    /// Its tenant.
    pub tenant: String,
    /// Its name.
    pub name: String,
    /// What becomes of it.
    pub fate: Fate,
    /// Nodes that it misses.
    pub missing: Vec<String>,
}

/// What a rebuild makes of what nodes remember.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct RebuildPlan {
    /// The cluster that comes back.
    pub cluster: ClusterId,
    /// Its new term.
    pub term: u64,
    /// All nodes, by name.
    pub nodes: Vec<PlannedNode>,
    /// All tables, by tenant and name.
    pub tables: Vec<PlannedTable>,
    /// The revision at which it was done; none if this is only what would be.
    pub done: Option<Revision>,
}

impl RebuildPlan {
    /// Nodes that others remember and that have not answered.
    pub fn missing(&self) -> impl Iterator<Item = &PlannedNode> {
        self.nodes.iter().filter(|node| !node.answered)
    }
}
