//! The shard assignments in lease renewals. They take away shards that were moved to another node
//! while this one was considered dead (I-3).

use std::collections::BTreeMap;

use mneme_proto::heartbeat::{AssignedShard, Assignments};
use mneme_proto::ids::{Epoch, Revision, ShardId, TableId};

/// The assignments from lease renewals, which may be newer than the maps that the node has applied.
#[derive(Debug, Default)]
pub(super) struct Assigned {
    /// All assignments up to this revision are known.
    pub(super) revision: Revision,
    /// The revision of the last complete list of assignments.
    complete: Revision,
    tables: BTreeMap<TableId, (Revision, Vec<AssignedShard>)>,
    /// The revision of the map by which each table is served.
    pub(super) served: BTreeMap<TableId, Revision>,
}

impl Assigned {
    pub(super) fn hear(&mut self, revision: Revision, assignments: Assignments) {
        self.revision = revision;
        if assignments.complete {
            self.complete = revision;
            self.tables.clear();
        }
        for (table, kept) in assignments.tables {
            self.tables.insert(table, (revision, kept));
        }
    }

    /// Whether the copy of `shard` that was created in epoch `began` still belongs to the node.
    pub(super) fn keeps(&self, shard: ShardId, began: Epoch) -> bool {
        let (revision, kept) = match self.tables.get(&shard.table) {
            Some((revision, kept)) => (*revision, kept.as_slice()),
            None => (self.complete, &[][..]),
        };
        self.served.get(&shard.table) >= Some(&revision)
            || kept
                .iter()
                .any(|k| (k.shard, k.began) == (shard.shard, began))
    }
}
