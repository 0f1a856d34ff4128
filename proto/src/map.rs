//! Maps and descriptors: what the catalogue says of a table, its shards and their regions.
//!
//! A bare (address, length, device) does not say what a row costs to reach, how it is laid out
//! or how long the address is good; a [`Descriptor`] does, with its node's [`Medium`] and its
//! table's [`Layout`](crate::layout::Layout). What many regions share is said once, and the long
//! lists are [`Packed`]: a cluster has a million shards.

use rkyv::{Archive, Deserialize, Serialize};

use crate::grant::Grant;
use crate::ids::{
    ClusterId, Epoch, Generation, Incarnation, NodeId, RegionId, Revision, TableGeneration, TableId,
};
use crate::packed::Packed;
use crate::schema::TableSpec;
use crate::table_options::TableOptions;

pub use crate::medium::{
    Coherence, CostOrigin, Medium, PathCost, PathEntry, PathKind, Tier, TierChoice,
};

/// What a table's rows are doing.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Hash,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum TableState {
    /// Its nodes are making its shards.
    Creating,
    /// Mutable and served.
    Mutable,
    /// A published generation is served and never changes (I-8).
    Sealed,
    /// Rows went with their node's memory; nothing is served until import or reset.
    Lost,
    /// Made without rows, to be loaded: nothing is served until a generation is published.
    Loading,
}

/// What to do about a table that is [`TableState::Loading`].
pub const LOADING_REMEDY: &str =
    "nothing is published yet: load it (import --seal), or make it mutable (table reset)";

impl TableState {
    /// Its word in JSON and tables.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Creating => "creating",
            Self::Mutable => "mutable",
            Self::Sealed => "sealed",
            Self::Lost => "lost",
            Self::Loading => "loading",
        }
    }
}

/// State of a region, as in its header page.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Hash,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum RegionState {
    /// Rows are being loaded; not readable.
    Loading,
    /// Readable, never changes.
    Sealed,
    /// Readable under the node's lease; changes.
    Mutable,
    /// No new reads.
    Draining,
    /// Released.
    Dead,
}

/// What the catalogue says of a region. Its memory and the paths to it are said once for all
/// regions of its node's pool, in a [`Medium`]; how its slots are laid out follows from the table:
/// [`Layout::of`](crate::layout::Layout::of).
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
pub struct Descriptor {
    /// The region.
    pub region: RegionId,
    /// Its generation (I-6).
    pub generation: Generation,
    /// Its state when reported.
    pub state: RegionState,
    /// Where it stands: index into its node's [`NodeEntry::media`].
    pub medium: u16,
    /// Rows held when reported.
    pub rows: u64,
    /// Bytes held when reported, header and index included.
    pub bytes: u64,
    /// Digest of the contents; 0 for mutable regions.
    pub digest: u64,
}

/// A storage node as a map names it.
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
pub struct NodeEntry {
    /// The node.
    pub node: NodeId,
    /// Its running process.
    pub incarnation: Incarnation,
    /// Its name.
    pub name: String,
    /// `host:port` of its QUIC endpoint.
    pub address: String,
    /// Failure domain.
    pub domain: String,
    /// Its lease ended and it did not come back: its mutable rows are out of reach until it does.
    pub dead: bool,
    /// Its pools, as readers find them.
    pub media: Vec<Medium>,
}

/// What a member of a replica set is.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Hash,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum ReplicaRole {
    /// Orders pushes and serves reads.
    Primary,
    /// Holds the log.
    Backup,
}

/// A replica of a shard.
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
pub struct ReplicaEntry {
    /// Index into [`TableMap::nodes`].
    pub node: u32,
    /// The life of the node that is a member of the set.
    pub incarnation: Incarnation,
    /// Its role.
    pub role: ReplicaRole,
    /// Its region, once reported.
    pub region: Option<Descriptor>,
    /// The contents went with an earlier incarnation's memory.
    pub lost: bool,
    /// Digest of what was published; 0 for mutable contents.
    pub digest: u64,
}

/// A shard with its replicas.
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
pub struct ShardEntry {
    /// Epoch of the replica set (I-3).
    pub epoch: Epoch,
    /// Primary first.
    pub replicas: Vec<ReplicaEntry>,
    /// The [`CopyId`](crate::ids::CopyId) of its mutable rows on the node that the map is for, else
    /// of the first replica: the epoch in which they began, unless they were copied. The same rows
    /// live on through later epochs.
    pub began: Epoch,
}

/// Everything that a client needs to reach a table's rows.
#[derive(
    Debug, Clone, PartialEq, Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct TableMap {
    /// The cluster.
    pub cluster: ClusterId,
    /// The table.
    pub table: TableId,
    /// The catalogue's revision when the map was made.
    pub revision: Revision,
    /// What the table is.
    pub spec: TableSpec,
    /// What its rows are doing.
    pub state: TableState,
    /// The published generation; 0 while mutable.
    pub generation: TableGeneration,
    /// The generation that `rollback` goes back to; 0 when there is none.
    pub previous: TableGeneration,
    /// Nodes that hold replicas.
    #[rkyv(with = Packed)]
    pub nodes: Vec<NodeEntry>,
    /// One entry per shard, in index order.
    #[rkyv(with = Packed)]
    pub shards: Vec<ShardEntry>,
    /// Who may do what, by principal; told to nodes alone, which check it.
    pub grants: Vec<Grant>,
    /// Generations that may still be published; told to nodes alone, which drop others.
    pub loads: Vec<TableGeneration>,
    /// The last generation that was allocated: a node may hear of later ones from their loaders.
    pub allocated: TableGeneration,
    /// The table's settings beside its spec.
    #[serde(default)]
    pub options: TableOptions,
}
