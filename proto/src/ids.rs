//! Identifiers: one newtype per thing, so that a shard index cannot be passed for a node.
//!
//! All are plain integers with stable little-endian encodings. `Generation` and `Incarnation`
//! are never reused (I-6); `Epoch`, `Revision` and `LogIndex` only grow.

use mneme_macros::serializable;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[serializable]
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                self.0.fmt(f)
            }
        }

        impl From<$inner> for $name {
            fn from(value: $inner) -> Self {
                Self(value)
            }
        }
    };
}

id! {
    /// A cluster, drawn at random when its catalogue is initialised.
    ClusterId(u64)
}
id! {
    /// A table; never reused, not even after a drop.
    TableId(u64)
}
id! {
    /// A storage node. Stable over restarts of its process; its `Incarnation` is not.
    NodeId(u64)
}
id! {
    /// One run of a node's process, from start to exit. Never reused in a cluster (I-6).
    Incarnation(u64)
}
id! {
    /// A pool on a device, drawn at random when the device is formatted.
    PoolId(u64)
}
id! {
    /// One contiguous range of a node's memory, belonging to exactly one replica.
    RegionId(u64)
}
id! {
    /// Distinguishes a region from any later one. Allocated by the catalogue, never reused (I-6).
    Generation(u64)
}
id! {
    /// The number of one sealed version of a table's contents. 0 for mutable tables.
    TableGeneration(u64)
}
id! {
    /// A counter that rises whenever a shard's replica set or its primary changes (I-3).
    Epoch(u64)
}
id! {
    /// Distinguishes a copy of a shard from all earlier and later copies on the same node. It is
    /// the epoch in which the catalogue created the copy, or a number that the primary drew when it
    /// began to copy. No copy has the id 0.
    CopyId(u64)
}
id! {
    /// The revision of the catalogue's state: one per applied command.
    Revision(u64)
}
id! {
    /// An index into one shard's log, from 1.
    LogIndex(u64)
}
id! {
    /// A push session on one shard: a random number, stored in the log entry that opened it (I-2).
    SessionId(u64)
}
id! {
    /// The number of a push within its session and shard, from 1 and without gaps (I-2).
    Sequence(u64)
}
id! {
    /// A shard's index within its table, `0..shards`.
    ShardIndex(u32)
}

/// A shard of a table: the unit of placement.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId {
    /// The table.
    pub table: TableId,
    /// The shard's index within the table.
    pub shard: ShardIndex,
}

impl std::fmt::Display for ShardId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.table, self.shard)
    }
}

impl Revision {
    /// The number of times that the catalogue had been rebuilt as of this revision.
    #[must_use]
    pub const fn term(self) -> u64 {
        self.0 >> crate::limits::TERM_NUMBERS_BITS
    }
}

impl Generation {
    /// The catalogue assigns only region generations below this. A node that loads sealed shards
    /// before it can register picks random ones from here upwards, so the two never collide (I-6).
    pub const SELF_DRAWN: Self = Self(1 << 63);
}
