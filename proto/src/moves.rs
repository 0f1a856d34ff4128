//! What nodes and the catalogue tell each other about copies that move.
//!
//! A *move* changes one shard's replica set: it may add a *joiner*, take a copy out, and hand the
//! primary's role to another copy. It begins with an epoch of its own and ends with that epoch, so
//! the epoch is also the id of the joiner's copy.

// rkyv's resolver enums repeat the fields of struct variants without their docs.
#![allow(missing_docs)]

use mneme_macros::serializable;
use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::{
    CopyId, Epoch, Generation, LogIndex, NodeId, ShardId, ShardIndex, TableGeneration, TableId,
};
use crate::map::NodeEntry;

/// The part of a table's map that only nodes are told about moves.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct MapMoves {
    /// The moves in which the node has a part, as a member of the set or as the joiner.
    pub moves: Vec<MoveEntry>,
    /// The node's removed copies that it keeps until their sets are full again.
    pub kept: Vec<(ShardIndex, CopyId)>,
    /// The table's rows must leave the regions of earlier generations: see [`is_outdated`].
    pub regions_from: Generation,
}

/// Whether a region was made before `regions_from` was set. A node that started without its
/// catalogue has drawn generations that say nothing about their age.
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
    /// The node whose copy leaves the set. A sealed joiner copies from it if it can.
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
    /// From a sealed joiner: it holds these generations with these digests, in memory and on disk.
    Copied {
        versions: Vec<(TableGeneration, u64)>,
        /// Whether it has the mutable rows that the first version replaced.
        has_mutable: bool,
    },
    /// From the primary or the joiner: the move is given up for this reason.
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
    /// The shards that are being copied, each with the thousandths that are done.
    pub copying: Vec<(ShardId, u16)>,
    /// The recent rate at which copied rows have arrived.
    pub copied_bytes_per_s: u64,
    /// The tables whose rows cannot be moved to new regions, each with the reason.
    pub problems: Vec<(TableId, String)>,
    /// The tables of which a version is being loaded or sealed.
    pub loading: Vec<TableId>,
}

/// A copy that was removed from a set that is still short.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct RemovedCopy {
    /// The shard.
    pub shard: ShardIndex,
    /// The shard's current epoch.
    pub epoch: Epoch,
    /// The node that keeps the copy.
    pub node: NodeEntry,
    /// The last entry that a listed copy is known to have committed.
    pub committed: LogIndex,
}

/// What a node has of a [`RemovedCopy`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct RemovedRows {
    /// The shard.
    pub shard: ShardIndex,
    /// The copy's rows.
    pub rows: u64,
    /// The copy's last entry.
    pub index: LogIndex,
}
