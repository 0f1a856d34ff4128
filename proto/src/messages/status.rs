//! The cluster's status as the catalogue reports it.

use mneme_macros::serializable;
use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::{ClusterId, Revision, TableGeneration, TableId};
use crate::map::{NodeEntry, TableState, Tier};
use crate::schema::TableSpec;
use crate::table_options::TableOptions;

/// A pool as its node reports it.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolReport {
    /// As given on the command line.
    pub spec: String,
    /// Kind of memory.
    pub tier: Tier,
    /// The pool's capacity.
    pub limit_bytes: u64,
    /// The bytes that regions occupy.
    pub used_bytes: u64,
    /// Regions kept over a restart that were damaged, and are not served.
    pub damaged_regions: u32,
}

/// The disk on which a node stores mutable rows, as the node reports it.
#[derive(
    Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct DiskReport {
    /// The size of the write-ahead log.
    pub log_bytes: u64,
    /// The total size of the checkpoints.
    pub checkpoint_bytes: u64,
    /// Free space on the disk.
    pub free_bytes: u64,
    /// Shards that are being recovered.
    pub recovering_shards: u32,
    /// Why pushes are refused or shards are out of service, if they are.
    pub fault: Option<String>,
    /// Whether the node takes no new shards because of that fault.
    pub unwritable: bool,
}

/// A table in a list.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct TableSummary {
    /// The table's id.
    pub table: TableId,
    /// The table's specification.
    pub spec: TableSpec,
    /// The table's state.
    pub state: TableState,
    /// Published generation; 0 while mutable.
    pub generation: TableGeneration,
    /// Rows as last reported.
    pub rows: u64,
    /// Bytes as last reported.
    pub bytes: u64,
}

/// The state of a table's replica sets. A copy is live if its node is not dead and holds it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TableCopies {
    /// The table's id.
    pub table: TableId,
    /// The number of copies that each shard should have.
    pub replicas: u32,
    /// The copies that a shard needs to take pushes.
    pub min_replicas: u32,
    /// The live copies of the shard that has the fewest.
    pub live_min: u32,
    /// Shards with fewer live copies than `replicas`.
    pub under_replicated_shards: u32,
    /// Mutable shards with fewer live copies than `min_replicas`. They refuse pushes.
    pub below_min_shards: u32,
}

impl TableCopies {
    /// Sums up a table from the number of live copies of each of its shards.
    #[must_use]
    pub fn count(
        table: TableId,
        options: &TableOptions,
        takes_pushes: bool,
        live: impl IntoIterator<Item = u32>,
    ) -> Self {
        let mut sum = Self {
            table,
            replicas: options.copies(),
            min_replicas: options.min_copies(),
            live_min: options.copies(),
            ..Self::default()
        };
        for live in live {
            sum.live_min = sum.live_min.min(live);
            sum.under_replicated_shards += u32::from(live < sum.replicas);
            sum.below_min_shards += u32::from(takes_pushes && live < sum.min_replicas);
        }
        sum
    }
}

/// A node in the cluster's status.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Id, incarnation, name, address, domain.
    pub entry: NodeEntry,
    /// Whether the node's last heartbeat is recent enough for its lease to be valid.
    pub alive: bool,
    /// Milliseconds since its last heartbeat, as the leader counts.
    pub silent_ms: u64,
    /// The node's memory pools.
    pub pools: Vec<PoolReport>,
    /// Shards placed on it.
    pub shards: u32,
    /// When the node's certificate expires, in seconds since 1970, if the leader has seen it.
    pub cert_not_after_s: Option<u64>,
    /// The node's latest disk report, if the leader has received one.
    pub disk: Option<DiskReport>,
}

/// The cluster's status.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// The cluster.
    pub cluster: ClusterId,
    /// Revision of the catalogue.
    pub revision: Revision,
    /// The id of the catalogue's leader.
    pub leader: u64,
    /// The id and address of each catalogue member.
    pub members: Vec<(u64, String)>,
    /// All nodes.
    pub nodes: Vec<NodeStatus>,
    /// All tables that the principal may read.
    pub tables: Vec<TableSummary>,
    /// Nodes that wait for the catalogue to be rebuilt: names and addresses.
    pub waiting: Vec<(String, String)>,
    /// When the members' certificates expire, in seconds since 1970, in the order of `members`.
    pub member_certs_not_after_s: Vec<Option<u64>>,
}
