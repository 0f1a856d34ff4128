//! What travels in a heartbeat and in its answer. None of it goes through the catalogue's log.

use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::{Epoch, Revision, ShardIndex, TableId};

/// What a node says of itself, beside its pools and its disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Vitals {
    /// The node has applied all [`Assignments`] up to this revision.
    pub assigned: Revision,
    /// The [`Roster::digest`] of the roster that it has.
    pub roster: u64,
    /// Of all its mutable tables, if it has counted since its last heartbeat.
    pub counts: Option<Vec<TableCount>>,
}

/// All nodes of the cluster. Each node keeps it on disk, so that the rebuild of a lost catalogue
/// also misses a node that shares no table with another.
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
    /// The id of that shard's copy. After a reset it has another, and the count is void.
    pub began: Epoch,
    /// Rows.
    pub rows: u64,
    /// Bytes, headers and indexes included.
    pub bytes: u64,
}

/// The shards that a node keeps, of the tables that changed for it. A lease renewal takes effect
/// after the node has stopped serving all other shards of these tables (I-3).
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Assignments {
    /// Whether all tables of the node are listed: it keeps nothing of any other.
    pub complete: bool,
    /// Each table with the node's shards in ascending order; with none if it was dropped.
    pub tables: Vec<(TableId, Vec<AssignedShard>)>,
}

/// A shard that has a copy on the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct AssignedShard {
    /// The shard.
    pub shard: ShardIndex,
    /// Its epoch.
    pub epoch: Epoch,
    /// The id of the copy, as in [`ShardEntry::began`](crate::map::ShardEntry).
    pub began: Epoch,
}
