//! Caches in the catalogue. Their values may be lost at any time, so a shard is never copied and
//! never lost: it begins anew, empty, wherever it is wanted.

use mneme_proto::cache;
use mneme_proto::ids::{CopyId, NodeId};
use mneme_proto::refusal::Refusal;

use crate::state::node_registry::NodeRegistry;
use crate::state::record::{ReplicaRecord, ShardRecord, TableRecord};

impl TableRecord {
    /// Whether the table is a cache.
    #[must_use]
    pub const fn is_cache(&self) -> bool {
        self.options.cache_layout.is_some()
    }

    /// The size of each shard's file, if the table is a cache with a disk, or else 0.
    pub(crate) fn cache_file_bytes(&self) -> u64 {
        self.options.cache_disk_bytes / self.shards.len().max(1) as u64
    }

    /// Refuses `what` for a cache.
    pub(super) fn check_not_cache(&self, what: &str) -> Result<(), Refusal> {
        if self.is_cache() {
            return Err(cache::not_for_caches(what, &self.spec.full_name()));
        }
        Ok(())
    }
}

impl ShardRecord {
    /// The replica set of a cache's shard that restarts empty on `node`; `None` if that is dead.
    ///
    /// The old node serves until it gets the new map. That breaks no promise of a cache: a value's
    /// ticket names its region, and a client reads only the region that its map names (I-14).
    pub(super) fn empty_set_on(&self, node: NodeId, nodes: &NodeRegistry) -> Option<Self> {
        let incarnation = nodes.get(node).filter(|n| !n.entry.dead)?.entry.incarnation;
        let mut set = Self {
            epoch: self.epoch,
            replicas: vec![ReplicaRecord::new(node, incarnation, CopyId::default())],
            vacancy: None,
        };
        set.begin();
        Some(set)
    }
}
