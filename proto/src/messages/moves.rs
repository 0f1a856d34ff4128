//! The messages between nodes and the catalogue about moving copies of shards.
//!
//! A *move* changes one shard's replica set: it may add a new copy (the *joiner*), remove a copy,
//! and make another copy the primary. A move starts a new epoch of the shard and lasts only for
//! that epoch, so the epoch also serves as the id of the joiner's copy.

// rkyv's resolver enums repeat the fields of struct variants without their docs.
#![allow(missing_docs)]

use mneme_macros::serializable;
use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::{
    CopyId, Epoch, Generation, LogIndex, NodeId, ShardId, ShardIndex, TableGeneration, TableId,
};
use crate::map::NodeEntry;

/// The part of a table's map that describes moves. It is sent only to nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct MapMoves {
    /// The moves that involve the node, because it has a copy in the replica set or is the joiner.
    pub moves: Vec<MoveEntry>,
    /// The node's removed copies, which it keeps until their replica sets have all copies again.
    pub kept: Vec<(ShardIndex, CopyId)>,
    /// Rows in regions with a generation below this must move to new regions: see [`is_outdated`].
    pub regions_from: Generation,
}

/// Whether a region must be replaced because its generation is older than `regions_from` (0: no
/// cut-off). Random generations from a start without the catalogue have no age, and count as older.
#[must_use]
pub fn is_outdated(region: Generation, regions_from: Generation) -> bool {
    regions_from.0 > 0 && !(regions_from..Generation::SELF_DRAWN).contains(&region)
}

/// A move in the shard's current epoch.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct MoveEntry {
    /// The shard.
    pub shard: ShardIndex,
    /// The table's published generation when the move began; 0 for mutable rows.
    pub generation: TableGeneration,
    /// The process that gets a new copy.
    pub joiner: Option<NodeEntry>,
    /// The node whose copy leaves the replica set. A sealed shard is copied from it if possible.
    pub leaver: Option<NodeId>,
    /// Whether another copy becomes the primary.
    pub hands_over: bool,
}

/// How a move has ended at a node.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MoveEnd {
    /// From the primary: the joiner holds every committed entry, and no entry is committed without
    /// it. If the primary hands over, it has stopped serving.
    Ready,
    /// From the joiner of a sealed shard: it holds these versions, in memory and on disk, with
    /// these digests.
    Copied {
        versions: Vec<(TableGeneration, u64)>,
        /// Whether the joiner also has the mutable rows that the first sealed version replaced.
        has_mutable: bool,
    },
    /// From the primary or the joiner: the move is aborted for this reason.
    Failed(String),
}

/// A node's request to end a move.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FinishedMove {
    /// The shard.
    pub shard: ShardIndex,
    /// The move's epoch.
    pub epoch: Epoch,
    /// How it has ended.
    pub end: MoveEnd,
}

/// What a node is busy with, as each heartbeat reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Activity {
    /// The shards that are being copied, each with its progress in thousandths.
    pub copying: Vec<(ShardId, u16)>,
    /// The recent rate at which copied rows have arrived.
    pub copied_bytes_per_s: u64,
    /// The tables whose rows cannot be moved to new regions, each with the reason.
    pub problems: Vec<(TableId, String)>,
    /// The tables of which a version is being loaded or sealed.
    pub loading: Vec<TableId>,
}

/// A copy that was removed from a replica set which still has too few copies.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct RemovedCopy {
    /// The shard.
    pub shard: ShardIndex,
    /// The shard's current epoch.
    pub epoch: Epoch,
    /// The node that keeps the copy.
    pub node: NodeEntry,
    /// The last log entry that a copy still in the replica set is known to have committed.
    pub committed: LogIndex,
}

/// The row count and log position of a [`RemovedCopy`], as its node reports them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct RemovedRows {
    /// The shard.
    pub shard: ShardIndex,
    /// The number of rows in the copy.
    pub rows: u64,
    /// The copy's last log entry.
    pub index: LogIndex,
}
