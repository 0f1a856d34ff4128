//! Table maps and region descriptors: the catalogue's description of a table and its shards.
//!
//! A bare (address, length, device) does not say what a row costs to reach, how it is laid out or
//! how long the address is valid. A [`Descriptor`] does, together with its node's [`Medium`] and
//! its table's [`Layout`](crate::layout::Layout). Because a cluster can have a million shards,
//! facts that many regions share are stored once, and long lists are [`Packed`].

use mneme_macros::{Word, serializable};

use crate::grant::Grant;
use crate::ids::{
    ClusterId, CopyId, Epoch, Generation, Incarnation, NodeId, RegionId, Revision, TableGeneration,
    TableId,
};
use crate::moves::MapMoves;
use crate::packed::Packed;
use crate::schema::TableSpec;
use crate::status::TableCopies;
use crate::table_options::TableOptions;

pub use crate::medium::{
    Coherence, CostOrigin, Medium, PathCost, PathEntry, PathKind, Tier, TierChoice,
};

/// The state of a table.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Word)]
#[serde(rename_all = "lowercase")]
pub enum TableState {
    /// The table's nodes are making its shards.
    Creating,
    /// Mutable and served.
    Mutable,
    /// A published generation is served and never changes (I-8).
    Sealed,
    /// Rows were lost with their node's memory. Nothing is served until an import or a reset.
    Lost,
    /// Made without rows, to be loaded: nothing is served until a generation is published.
    Loading,
}

/// What to do about a table that is [`TableState::Loading`].
pub const LOADING_REMEDY: &str = "nothing is published yet: publish a staged version (table \
     publish) or load one (import --seal); without one, table reset makes it mutable unless it is \
     on disk or quantized";

/// State of a region, as in its header page.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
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

/// The catalogue's description of a region. The kind of memory and the paths to it are in the
/// [`Medium`] of the node's pool. The layout of the slots follows from the table:
/// [`Layout::of`](crate::layout::Layout::of).
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Descriptor {
    /// The region.
    pub region: RegionId,
    /// The region's generation (I-6).
    pub generation: Generation,
    /// The region's state when reported.
    pub state: RegionState,
    /// The region's pool, as an index into its node's [`NodeEntry::media`].
    pub medium: u16,
    /// Rows held when reported.
    pub rows: u64,
    /// Bytes held when reported, header and index included.
    pub bytes: u64,
    /// Digest of the contents; 0 for mutable regions.
    pub digest: u64,
}

/// A storage node as a map names it.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeEntry {
    /// The node.
    pub node: NodeId,
    /// Identifies the current run of the node's process.
    pub incarnation: Incarnation,
    /// The node's name.
    pub name: String,
    /// `host:port` of its QUIC endpoint.
    pub address: String,
    /// Failure domain.
    pub domain: String,
    /// Whether the node's lease has expired. Its mutable rows are unreachable until it returns.
    pub dead: bool,
    /// One entry for each of the node's pools, and a last one for its [disk](Medium::is_disk).
    pub media: Vec<Medium>,
}

impl NodeEntry {
    /// Whether the node serves one of its regions from disk.
    #[must_use]
    pub fn has_on_disk(&self, region: &Descriptor) -> bool {
        let medium = self.media.get(usize::from(region.medium));
        medium.is_some_and(Medium::is_disk)
    }
}

/// The role of a copy in its replica set.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[serde(rename_all = "lowercase")]
pub enum ReplicaRole {
    /// Orders pushes and serves reads.
    Primary,
    /// Replicates the primary's log, and can be promoted in a fail-over.
    Backup,
}

/// A replica of a shard.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaEntry {
    /// Index into [`TableMap::nodes`].
    pub node: u32,
    /// The incarnation (run of the node's process) that holds this replica.
    pub incarnation: Incarnation,
    /// The replica's role.
    pub role: ReplicaRole,
    /// The replica's region, once reported.
    pub region: Option<Descriptor>,
    /// Whether the contents were lost with the memory of an earlier incarnation.
    pub lost: bool,
    /// Digest of what was published; 0 for mutable contents.
    pub digest: u64,
    /// The copy's id; 0 in maps of release 0.2.0 and older.
    #[serde(default)]
    pub copy: CopyId,
}

/// A shard with its replicas.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardEntry {
    /// Epoch of the replica set (I-3).
    pub epoch: Epoch,
    /// The replicas: the primary first, if there is one. For a sealed shard a live copy is first.
    pub replicas: Vec<ReplicaEntry>,
    /// The [`CopyId`] of the receiving node's mutable copy, or of the first replica if the receiver
    /// has none. For rows that were not copied from another node, it is the epoch in which they
    /// were created. Later epochs do not change it.
    pub began: Epoch,
}

impl ShardEntry {
    /// Returns the replica that orders the shard's pushes, or `None` during a fail-over, before a
    /// backup is promoted.
    #[must_use]
    pub fn primary(&self) -> Option<&ReplicaEntry> {
        let first = self.replicas.first();
        first.filter(|replica| replica.role == ReplicaRole::Primary)
    }
}

/// Everything that a client needs to reach a table's rows.
#[serializable]
#[derive(Debug, Clone, PartialEq)]
pub struct TableMap {
    /// The cluster.
    pub cluster: ClusterId,
    /// The table.
    pub table: TableId,
    /// The catalogue's revision when the map was made.
    pub revision: Revision,
    /// The table's spec.
    pub spec: TableSpec,
    /// The table's state.
    pub state: TableState,
    /// The number (generation) of the published sealed version; 0 while the table is mutable.
    pub generation: TableGeneration,
    /// The generation that `rollback` goes back to; 0 when there is none.
    pub previous: TableGeneration,
    /// Nodes that hold replicas.
    #[rkyv(with = Packed)]
    pub nodes: Vec<NodeEntry>,
    /// One entry per shard, in index order.
    #[rkyv(with = Packed)]
    pub shards: Vec<ShardEntry>,
    /// The grants of each principal. They are sent only to nodes, which enforce them.
    pub grants: Vec<Grant>,
    /// The generations that may still be published. Nodes drop all others.
    pub loads: Vec<TableGeneration>,
    /// The last generation allocated so far. A loader may name a later one that is not in this map.
    pub allocated: TableGeneration,
    /// The table's settings beside its spec.
    #[serde(default)]
    pub options: TableOptions,
    /// The moves of copies that are under way. They are sent only to nodes.
    #[serde(skip)]
    pub moves: MapMoves,
}

impl TableMap {
    /// Returns the copies of `shard` whose nodes hold them and are not dead, in the set's order.
    pub fn live_copies<'a>(
        &'a self,
        shard: &'a ShardEntry,
    ) -> impl Iterator<Item = &'a ReplicaEntry> {
        shard.replicas.iter().filter(|replica| {
            let node = self.nodes.get(replica.node as usize);
            !replica.lost && node.is_some_and(|node| !node.dead)
        })
    }

    /// Returns the state of the table's replica sets.
    #[must_use]
    pub fn copies(&self) -> TableCopies {
        let takes_pushes = self.generation.0 == 0 && self.state != TableState::Loading;
        let live = |shard| self.live_copies(shard).count() as u32;
        let live = self.shards.iter().map(live);
        TableCopies::count(self.table, &self.options, takes_pushes, live)
    }
}
