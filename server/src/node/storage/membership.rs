//! Shards whose replica set does not list this node: new copies (*joiners*) whose move has ended,
//! and copies that were removed or have moved away.

use std::collections::BTreeSet;
use std::sync::Arc;

use mneme_memory::sealed::disk::checksum_path;
use mneme_proto::ids::{ShardIndex, TableId};
use mneme_proto::refusal::Refusal;

use super::copies::{CopyState, Wanted, steps};
use super::{HeldTable, Join, Storage};
use crate::node::directory::ReplacedFile;
use crate::node::error::internal;
use crate::sharing::Dropped;
use crate::tables::Table;

impl Storage {
    /// Adds the copies of ended moves to the table's shards, and drops whatever the map does not
    /// want here. A removed copy that the map wants kept is closed, and waits to be written to a
    /// file.
    pub(crate) fn follow_membership(&self, table: &Table, held: &mut HeldTable) {
        let local = |index: &ShardIndex| &table.places[index.0 as usize];
        let goes_on = |at, join: &Join| local(&at).joins() && local(&at).epoch == join.epoch;
        for unfinished in held.end_joins(goes_on) {
            self.drop_shard(table.id, unfinished, None);
        }

        // A recovery may list a removed copy again before it was written to its file.
        let listed = held.copies.removed().filter(|(at, _)| local(at).mine);
        for (index, rows) in Vec::from_iter(listed.map(|(at, rows)| (at, Arc::clone(rows)))) {
            held.copies.set(index, CopyState::Loaded(rows));
        }

        let sealed = held.sealed.values().flat_map(|set| set.keys());
        let files = held.files.values().flat_map(|files| files.keys());
        let mutable = held.copies.0.keys().chain(held.records.keys());
        let all = mutable
            .chain(held.replaced.keys())
            .chain(sealed)
            .chain(files);
        let foreign: BTreeSet<_> = all.filter(|index| !local(index).mine).copied().collect();
        for index in foreign {
            let kept = local(&index).kept.filter(|_| table.is_mutable());
            let joiner = held.joins.get(&index).map(|join| join.epoch);
            if held
                .joins
                .get(&index)
                .is_some_and(|join| join.kept.is_some())
            {
                continue;
            }
            if let Some(kept) = kept.filter(|kept| joiner.is_none() && held.succeeds(index, *kept))
            {
                held.records
                    .entry(index)
                    .and_modify(|record| record.began = kept);
                if let Some(rows) = held.copies.rows(index).cloned() {
                    held.copies
                        .set(index, CopyState::Loaded(rows.renamed(kept)));
                }
            }
            for step in steps(Wanted::Unlisted { kept, joiner }, self.found(held, index)) {
                self.take_step(table, held, index, step);
            }
            self.drop_foreign_sealed(table, held, index);
        }
    }

    /// Drops all sealed versions of a shard. A joiner's versions are not in `held` yet.
    fn drop_foreign_sealed(&self, table: &Table, held: &mut HeldTable, index: ShardIndex) {
        let mut paths = Vec::new();
        for (generation, set) in &mut held.sealed {
            if let Some(shard) = set.remove(&index) {
                let digest = shard.digests().combined;
                paths.push(
                    self.directory
                        .sealed_file(table.id, *generation, index, digest),
                );
                self.sharing.retire(table.id, Dropped::Sealed(shard));
            }
        }
        let unloaded = held.files.values_mut().filter_map(|set| set.remove(&index));
        paths.extend(unloaded.map(|file| file.path));
        held.unloaded.retain(|(_, shard), _| *shard != index);
        for path in paths {
            // Only a shard that was on disk has this file.
            let _ = std::fs::remove_file(checksum_path(&path));
            if let Err(error) = std::fs::remove_file(&path) {
                tracing::warn!(path = %path.display(), %error, "the file of a moved shard stays");
            }
        }
    }

    /// Frees the memory and the journal of a removed copy. `file` has its rows, if it had any and
    /// they could be written.
    pub(crate) fn finish_removed(
        &self,
        table: TableId,
        held: &mut HeldTable,
        index: ShardIndex,
        file: Option<ReplacedFile>,
    ) -> Result<(), Refusal> {
        let Some(CopyState::Removed(shard)) = held.copies.0.get(&index) else {
            return Ok(());
        };
        let shard = Arc::clone(shard);
        held.replaced.extend(file.map(|file| (index, file)));
        let mut records = held.records.clone();
        records.remove(&index);
        let written = self.directory.put_mutable(table, &records);
        // Drop the copy's log records even on a full disk, where they block all other shards.
        self.drop_record(held, index);
        self.drop_shard(table, shard, None);
        written.map(|()| held.recorded = records).map_err(internal)
    }
}
