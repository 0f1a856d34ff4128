//! A table's record with an index of its shards by node, so that a heartbeat visits only the shards
//! of its own node. The index is built on first use and dropped when the record may change.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock};

use mneme_host::sort::SharedSort;
use mneme_proto::ids::{NodeId, ShardIndex};
use serde::{Deserialize, Serialize};

use crate::state::compact::Shared;
use crate::state::record::TableRecord;

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct IndexedTable {
    record: Shared<TableRecord>,
    #[serde(skip)]
    by_node: OnceLock<Arc<[(NodeId, ShardIndex)]>>,
}

impl IndexedTable {
    /// The shards that have a replica on `node`, in order.
    pub(super) fn shards_on(&self, node: NodeId) -> impl Iterator<Item = ShardIndex> {
        let all = self.by_node.get_or_init(|| {
            let mut all = Vec::new();
            for (id, set) in self.replica_sets() {
                all.extend(set.replicas.iter().map(|replica| (replica.node, id.shard)));
            }
            all.shared_sort();
            all.dedup();
            all.into()
        });
        let own = all[all.partition_point(|(other, _)| *other < node)..].iter();
        own.map_while(move |(other, shard)| (*other == node).then_some(*shard))
    }

    /// The record, for a change that neither adds nor removes a replica.
    pub(super) fn contents_mut(&mut self) -> &mut TableRecord {
        &mut self.record
    }
}

impl From<TableRecord> for IndexedTable {
    fn from(record: TableRecord) -> Self {
        Self {
            record: record.into(),
            by_node: OnceLock::new(),
        }
    }
}

impl PartialEq for IndexedTable {
    fn eq(&self, other: &Self) -> bool {
        self.record == other.record
    }
}

impl Deref for IndexedTable {
    type Target = TableRecord;

    fn deref(&self) -> &TableRecord {
        &self.record
    }
}

impl DerefMut for IndexedTable {
    fn deref_mut(&mut self) -> &mut TableRecord {
        self.by_node.take();
        &mut self.record
    }
}
