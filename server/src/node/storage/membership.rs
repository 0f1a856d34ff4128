//! Shards whose replica set does not list this node: joiners that have ended, and copies that were
//! removed or have moved away.

use std::collections::BTreeSet;
use std::sync::Arc;

use mneme_proto::ids::{Epoch, ShardIndex, TableId};
use mneme_proto::refusal::Refusal;

use super::{HeldTable, Storage};
use crate::log::LogError;
use crate::node::directory::ReplacedFile;
use crate::node::error::internal;
use crate::sharing::Dropped;
use crate::tables::{Outage, Table};

impl Storage {
    /// Takes the copies of ended joins among the table's shards, and drops whatever the map does
    /// not want here. A removed copy that the map wants kept is closed, and waits in
    /// `held.removed` to be written to a file.
    pub(crate) fn follow_membership(&self, table: &Table, held: &mut HeldTable) {
        let place = |index: &ShardIndex| &table.places[index.0 as usize];
        held.end_joins(|index, join| place(&index).joins() && place(&index).epoch == join.epoch);
        held.mutable.append(&mut held.removed);

        let sealed = held.sealed.values().flat_map(|set| set.keys());
        let files = held.files.values().flat_map(|files| files.keys());
        let mutable = held.mutable.keys().chain(held.records.keys());
        let all = mutable
            .chain(held.replaced.keys())
            .chain(sealed)
            .chain(files);
        let foreign: BTreeSet<_> = all.filter(|index| !place(index).mine).copied().collect();
        for index in foreign {
            let kept = place(&index).kept.filter(|_| table.is_mutable());
            self.drop_foreign_mutable(table, held, index, kept);
            self.drop_foreign_sealed(table, held, index);
        }
    }

    /// Drops a shard's mutable rows, apart from those of the copy `kept` and of a joiner.
    fn drop_foreign_mutable(
        &self,
        table: &Table,
        held: &mut HeldTable,
        index: ShardIndex,
        kept: Option<Epoch>,
    ) {
        let epoch = table.places[index.0 as usize].epoch;
        let joiner = held.joins.get(&index).map(|join| join.epoch);
        match held.mutable.remove(&index) {
            Some(shard) if kept == Some(shard.began) => {
                shard.replace(epoch);
                let region = shard.reader.header().region;
                self.sharing.rdma().deregister(table.id, region);
                held.removed.insert(index, shard);
            }
            Some(shard) => self.drop_shard(table.id, shard, Some(epoch)),
            None => {}
        }
        // A journal without a shard in memory gets no checkpoint, and would pin the whole log.
        // It stays only if its rows can still be read.
        let is_intact = held.outages.get(&index).is_some_and(|outage| match outage {
            Outage::Recovering => true,
            Outage::Failed(error) => matches!(**error, LogError::Memory(_)),
        });
        let kept_journal = kept.filter(|_| is_intact || held.removed.contains_key(&index));
        let began = held.records.get(&index).map(|record| record.began);
        if began.is_some() && ![kept_journal, joiner].contains(&began) {
            self.drop_record(held, index);
        }
        let file = held.replaced.get(&index).copied();
        if let Some(file) = file.filter(|file| ![kept, joiner].contains(&Some(file.began))) {
            match self.directory.remove_replaced(table.id, &file.name(index)) {
                Ok(()) => drop(held.replaced.remove(&index)),
                Err(error) => tracing::warn!(%error, "the file of a removed copy stays"),
            }
        }
    }

    /// Drops all sealed versions of a shard. Those of a joiner are not in `held` yet.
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
        let Some(shard) = held.removed.get(&index).map(Arc::clone) else {
            return Ok(());
        };
        held.replaced.extend(file.map(|file| (index, file)));
        let mut records = held.records.clone();
        records.remove(&index);
        let written = self.directory.put_mutable(table, &records);
        // The journal must go even from a full disk, where it is in the way of all other shards.
        self.drop_record(held, index);
        held.removed.remove(&index);
        self.drop_shard(table, shard, None);
        written.map(|()| held.recorded = records).map_err(internal)
    }
}
