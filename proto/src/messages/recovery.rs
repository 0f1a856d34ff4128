//! What the catalogue knows of a node's disk, and what a node says of shards that it cannot serve.

use mneme_macros::serializable;
use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::{Epoch, LogIndex, Revision, ShardId, ShardIndex, TableGeneration, TableId};
use crate::map::Descriptor;
use crate::retention::RetentionReport;

/// The position of a copy in its mutable shard's log.
#[serializable]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogPosition {
    /// The copy's last committed entry. With durability `disk` that entry is fsynced.
    pub index: LogIndex,
    /// The id of the copy's journal (its records in the write-ahead log); 0 if it is in memory
    /// only.
    pub journal: u64,
}

/// The position of one copy on a node.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyPosition {
    /// The shard.
    pub shard: ShardId,
    /// The id of the copy, as in [`ShardEntry::began`](crate::map::ShardEntry).
    pub began: Epoch,
    /// The copy's log position.
    pub position: LogPosition,
}

/// The contents of a mutable copy, for comparison with the other copies of its shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct CopyDigest {
    /// The shard.
    pub shard: ShardIndex,
    /// The copy's log position when it was read.
    pub position: LogPosition,
    /// The number of rows in the copy.
    pub rows: u64,
    /// A digest of keys, rows, optimizer state, usages and string ids, whatever their order.
    /// `None` if the copy changed while it was read.
    pub digest: Option<u64>,
}

/// The catalogue's record of a node, against which the starting node checks its data directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct NodeState {
    /// The node's name; none if the catalogue does not know the node.
    pub name: Option<String>,
    /// The catalogue's revision.
    pub revision: Revision,
    /// The last reported position of each of the node's mutable copies that has one.
    pub positions: Vec<CopyPosition>,
    /// The id of the newest table that was ever created.
    pub last_table: TableId,
    /// The newest generation that was ever allocated, for each table on the node.
    pub allocated: Vec<(TableId, TableGeneration)>,
}

/// A table's shards on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Inspection {
    /// The shards that are served, with their regions.
    pub served: Vec<(ShardIndex, Descriptor)>,
    /// The shards that are on its disk and not served.
    pub out_of_service: Vec<ShardOutage>,
    /// Whether all rows of the served shards are on disk.
    pub is_on_disk: bool,
    /// The admission, expiry and eviction statistics of the served shards.
    pub retention: RetentionReport,
}

/// A shard that its node does not serve.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ShardOutage {
    /// The shard.
    pub shard: ShardIndex,
    /// The reason and the remedy.
    pub why: String,
    /// Whether the node is still reading it after a start.
    pub is_recovering: bool,
}

/// What salvaging a shard keeps and loses.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Salvaged {
    /// The shard.
    pub shard: ShardIndex,
    /// Why it was not served.
    pub why: String,
    /// The number of rows in the shard after salvaging.
    pub rows: u64,
    /// Whether any of the shard's files could be read. If not, the shard starts as after a reset.
    pub has_files: bool,
    /// Log entries that are known to be lost, if they can be counted.
    pub entries_lost: Option<u64>,
    /// Whether rows of its checkpoint are lost.
    pub checkpoint_damaged: bool,
}
