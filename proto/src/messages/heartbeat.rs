//! The contents of a node's heartbeat and of the catalogue's answer. Of all this, only the node's
//! supported cluster versions are written to the catalogue's Raft log.

use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::{Epoch, Revision, ShardIndex, TableId};
use crate::maintenance::Versions;
use crate::moves::Activity;
use crate::tenant::TenantReport;

/// The status that a node reports in addition to its pools and its disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Vitals {
    /// The node has applied all [`Assignments`] up to this revision.
    pub assigned: Revision,
    /// The [`Roster::digest`] of the node's current roster.
    pub roster: u64,
    /// Counts for all the node's mutable tables, if it has counted since its last heartbeat.
    pub counts: Option<Vec<TableCount>>,
    /// The progress of the node's shard copies and version loads.
    pub activity: Activity,
    /// Each tenant's traffic and memory use on the node.
    pub tenants: TenantReport,
    /// The cluster versions that the process supports. The catalogue stores them once.
    pub versions: Versions,
}

/// All nodes of the cluster. Each node keeps the list on disk, so that the rebuild of a lost
/// catalogue notices an absent node even if that node shares no table with any other.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Roster {
    /// The catalogue's revision when it was sent.
    pub revision: Revision,
    /// Changes when `nodes` do.
    pub digest: u64,
    /// Names and addresses.
    pub nodes: Vec<(String, String)>,
}

/// Rows and bytes of a table's mutable shards on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct TableCount {
    /// The table.
    pub table: TableId,
    /// One of the shards that were counted.
    pub shard: ShardIndex,
    /// The id of that shard's copy. A reset changes the id, which invalidates the count.
    pub began: Epoch,
    /// Rows.
    pub rows: u64,
    /// Bytes, headers and indexes included.
    pub bytes: u64,
}

/// For each table that changed for a node, the shards that are still assigned to the node. A lease
/// renewal takes effect after the node has stopped serving all other shards of these tables (I-3).
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Assignments {
    /// Whether all of the node's tables are listed, so that it must keep no shard of any other
    /// table.
    pub complete: bool,
    /// Each table with the node's shards in ascending order. A dropped table has no shards.
    pub tables: Vec<(TableId, Vec<AssignedShard>)>,
}

/// A shard that has a copy on the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct AssignedShard {
    /// The shard.
    pub shard: ShardIndex,
    /// The shard's epoch.
    pub epoch: Epoch,
    /// The id of the copy, as in [`ShardEntry::began`](crate::map::ShardEntry).
    pub began: Epoch,
    /// Whether the copy is the shard's primary in this epoch.
    pub is_primary: bool,
}
