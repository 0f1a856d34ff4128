//! What a lease renewal takes from a node: shards that moved to another while it was dead (I-3).

use std::collections::BTreeMap;

use mneme_proto::heartbeat::{AssignedShard, Assignments};
use mneme_proto::ids::{Epoch, Revision, ShardId, TableId};

/// What renewals have said, ahead of the maps that are followed.
#[derive(Debug, Default)]
pub(super) struct Assigned {
    /// All assignments up to here are known.
    pub(super) revision: Revision,
    /// When the node had no tables but those that were listed.
    complete: Revision,
    tables: BTreeMap<TableId, (Revision, Vec<AssignedShard>)>,
    /// The map that each table is served by.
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

    /// Whether mutable rows that began in this epoch are still the node's.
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
