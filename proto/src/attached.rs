//! What a node tells a client of regions that it may read in place.

use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::{Epoch, PoolId, ShardIndex};
use crate::map::Descriptor;

/// A shard that a client may read in place, under its session's lease.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct AttachedShard {
    /// Which.
    pub shard: ShardIndex,
    /// Its epoch.
    pub epoch: Epoch,
    /// Its region.
    pub region: Descriptor,
    /// Whether the region's file came along. A shard that holds no memory yet has none.
    pub has_file: bool,
    /// Where the region is, if it is on a device. A file that comes along is that device.
    pub entry: Option<PoolEntry>,
}

/// A region's place in the directory of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PoolEntry {
    /// The pool that is written in the device.
    pub pool: PoolId,
    /// The entry's number.
    pub entry: u32,
}
