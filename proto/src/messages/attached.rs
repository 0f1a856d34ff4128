//! The node's description of the regions that a client may map and read in place.

use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::{Epoch, PoolId, ShardIndex};
use crate::map::Descriptor;

/// A shard that a client may read in place, under its session's lease.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct AttachedShard {
    /// The shard's index.
    pub shard: ShardIndex,
    /// The shard's epoch.
    pub epoch: Epoch,
    /// The shard's region.
    pub region: Descriptor,
    /// Whether a file descriptor was sent for the region. A shard without memory has none.
    pub has_file: bool,
    /// The region's entry, if it is on a device. The file descriptor is then the device's.
    pub entry: Option<PoolEntry>,
}

/// A region's place in the directory of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PoolEntry {
    /// The pool id in the device's superblock.
    pub pool: PoolId,
    /// The entry's number.
    pub entry: u32,
}
