//! The holders of views: processes that read a sealed version without a copy, and so keep it in a
//! node's memory.

use std::fmt;

use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::{TableGeneration, TableId};
use crate::readable::bytes;

/// One view, at one node.
#[derive(
    Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
#[non_exhaustive]
pub struct ViewHolder {
    /// The name of the node that has the memory.
    pub node: String,
    /// The table's name.
    pub table: String,
    /// The version that is held.
    pub generation: TableGeneration,
    /// The name in the holder's certificate.
    pub principal: String,
    /// The holder's process id, as the holder has stated it.
    pub process: u32,
    /// The memory of the shards that it holds.
    pub bytes: u64,
    /// Whether the node has given up any of these shards, so that only views keep their memory.
    pub is_retired: bool,
}

impl fmt::Display for ViewHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "process {} of '{}' on node '{}' ({} of '{}', generation {})",
            self.process,
            self.principal,
            self.node,
            bytes(self.bytes),
            self.table,
            self.generation
        )
    }
}

/// What the views at one node hold of one version, in the bytes of a tenant's quota.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Viewed {
    /// The table's tenant. It is known also after the table is dropped.
    pub tenant: String,
    /// The table.
    pub table: TableId,
    /// The version.
    pub generation: TableGeneration,
    /// All shards that are held.
    pub bytes: u64,
    /// Those of them that the node has given up.
    pub retired_bytes: u64,
}
