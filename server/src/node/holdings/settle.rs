//! Making and dropping shards until a table is here as its map wants it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use mneme_proto::ids::{Epoch, Revision, ShardIndex, TableGeneration, TableId};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::Durability;
use tokio::task::block_in_place;

use super::verify_sealed::UnverifiedShard;
use super::{HeldTable, Holdings};
use crate::node::catalogue::NumberBlock;
use crate::node::directory::MutableRecord;
use crate::node::side_by_side::side_by_side;
use crate::sharing::Dropped;
use crate::tables::{MutableShard, SealedSet, Table};

/// Shards that could not be made or loaded, with the line that says why.
pub(super) type Failures = BTreeMap<(TableGeneration, ShardIndex), String>;

impl Holdings {
    /// Makes and drops until `held` is what `table` wants, and fills `table` with it.
    pub(super) fn settle(
        &self,
        table: &mut Table,
        held: &mut HeldTable,
        mut numbers: NumberBlock,
    ) -> Result<Failures, Refusal> {
        let mut failures = Failures::new();
        // What is made may need the memory.
        self.drop_superseded(table, held);
        if table.is_mutable() {
            self.make_mutable(table, held, &mut numbers, &mut failures);
        } else {
            self.drop_mutable(table, held);
        }
        self.settle_journals(table, held)?;
        self.load_sealed(table, held, &mut numbers, &mut failures);
        self.record_pools(table.id, held);
        Ok(failures)
    }

    /// Keeps each shard's pool for the next start. Without the record shards choose anew, so a
    /// failure stops nothing.
    pub(crate) fn record_pools(&self, table: TableId, held: &mut HeldTable) {
        let mutable = held.mutable.iter().map(|(index, shard)| {
            (
                (TableGeneration(0), *index),
                Arc::clone(shard.core().rows().pool()),
            )
        });
        let mutable: Vec<_> = mutable.collect();
        let mut shards = self.pools.recorded(&held.pools);
        // Those that are still to be recovered.
        shards
            .retain(|(generation, shard), _| generation.0 == 0 && held.outages.contains_key(shard));
        shards.extend(mutable.iter().map(|(shard, pool)| (*shard, pool)));
        for (generation, set) in &held.sealed {
            shards.extend(
                set.iter()
                    .map(|(index, shard)| ((*generation, *index), shard.pool())),
            );
        }
        let record = self.pools.record(&held.pools, &shards);
        if record != held.pools {
            match self.directory.put_pools(table, &record) {
                Ok(()) => held.pools = record,
                Err(error) => tracing::warn!(%table, %error, "its shards' pools were not recorded"),
            }
        }
    }

    fn make_mutable(
        &self,
        table: &mut Table,
        held: &mut HeldTable,
        numbers: &mut NumberBlock,
        failures: &mut Failures,
    ) {
        let (spec, rules) = (Arc::clone(&table.spec), Arc::clone(&table.rules));
        let maker = self.shard_maker(&spec, &rules).by_record(&held.pools);
        self.drop_unlogged(table.id, held);
        let no_log = self
            .log
            .failure()
            .filter(|_| spec.durability == Durability::Disk);
        for (index, place) in table.places.iter_mut().enumerate() {
            let shard = ShardIndex(index as u32);
            let kept = held
                .mutable
                .get(&shard)
                .filter(|m| place.mine && m.began == place.began);
            if let Some(kept) = kept {
                kept.enter(place.epoch);
                kept.core().unlogged().set_rules(Arc::clone(&rules));
                place.mutable = Some(Arc::clone(kept));
                continue;
            }
            // A reset, or a shard that moved away: whoever still holds the old one is told.
            if let Some(old) = held.mutable.remove(&shard) {
                self.drop_shard(table.id, old, Some(place.epoch));
            }
            let recorded = held.records.get(&shard);
            if recorded.is_some_and(|record| !place.mine || record.began != place.began) {
                self.drop_record(held, shard);
            }
            place.outage = held.outages.get(&shard).cloned();
            if !place.mine || place.lost || place.outage.is_some() {
                continue;
            }
            if let Some(error) = &no_log {
                failures.insert((TableGeneration(0), shard), error.to_string());
                continue;
            }
            match maker.mutable(shard, (place.epoch, place.began), numbers) {
                Ok(made) => {
                    let record = MutableRecord {
                        began: place.began,
                        touched: false,
                        journal: None,
                    };
                    held.records.insert(shard, record);
                    held.mutable.insert(shard, Arc::clone(&made));
                    place.mutable = Some(made);
                }
                Err(error) => {
                    failures.insert((TableGeneration(0), shard), error.to_string());
                }
            }
        }
    }

    fn drop_mutable(&self, table: &Table, held: &mut HeldTable) {
        for (shard, old) in std::mem::take(&mut held.mutable) {
            let current = table.places.get(shard.0 as usize).map(|place| place.epoch);
            self.drop_shard(table.id, old, current);
        }
        while let Some((&shard, _)) = held.records.first_key_value() {
            self.drop_record(held, shard);
        }
    }

    /// Loads the files that are wanted side by side, and gives `table` the rows that are read.
    pub(super) fn load_sealed(
        &self,
        table: &mut Table,
        held: &mut HeldTable,
        numbers: &mut NumberBlock,
        failures: &mut Failures,
    ) {
        let maker = self
            .shard_maker(&table.spec, &table.rules)
            .by_record(&held.pools);
        let staged: Vec<_> = held.staged.iter().copied().collect();
        let mut unread = Vec::new();
        for generation in [table.generation, table.previous].into_iter().chain(staged) {
            let files = held.files.remove(&generation).unwrap_or_default();
            let is_here = |shard: &ShardIndex| {
                table
                    .places
                    .get(shard.0 as usize)
                    .is_some_and(|place| place.mine)
            };
            for (shard, file) in files.into_iter().filter(|(shard, _)| is_here(shard)) {
                let Some(sealed) = maker.adopt(shard, &file, numbers) else {
                    unread.push((generation, shard, file, numbers.split(1)));
                    continue;
                };
                let kept = UnverifiedShard::new(table.id, generation, shard, file, &sealed);
                self.unverified.push(kept);
                held.add_sealed(generation, shard, sealed);
            }
        }
        let Ok(read) = side_by_side(unread, |(generation, shard, file, mut number)| {
            Ok::<_, Infallible>((
                generation,
                shard,
                maker.load((generation, shard), &file, &mut number),
            ))
        });
        for (generation, shard, loaded) in read {
            match loaded {
                Ok(sealed) => held.add_sealed(generation, shard, sealed),
                Err(error) => drop(failures.insert((generation, shard), error.to_string())),
            }
        }
        let read = [table.generation, table.previous];
        let readable = held
            .sealed
            .iter()
            .filter(|(generation, _)| read.contains(generation));
        table.sealed = readable
            .map(|(g, set)| (*g, Arc::new(set.clone())))
            .collect();
    }

    /// Drops sealed generations that are neither read, nor kept for a rollback, nor waiting to be
    /// published.
    fn drop_superseded(&self, table: &Table, held: &mut HeldTable) {
        let kept = [table.generation, table.previous];
        held.staged.retain(|generation| !kept.contains(generation));
        let in_memory = held.sealed.keys().chain(held.files.keys());
        let gone: Vec<_> = in_memory
            .filter(|g| !kept.contains(g) && !held.staged.contains(g))
            .copied()
            .collect();
        for generation in gone {
            if let Some(set) = held.sealed.remove(&generation) {
                self.drop_set(table.id, set);
            }
            held.files.remove(&generation);
            self.drop_sealed_files(table.id, generation);
        }
    }

    /// Removes a sealed generation's files.
    pub(crate) fn drop_sealed_files(&self, table: TableId, generation: TableGeneration) {
        if let Err(error) = self.directory.drop_sealed(table, generation) {
            tracing::warn!(%table, %generation, %error, "old sealed files could not be removed");
        }
    }

    /// The table is gone: so are its rows and records here. With the revision at which it was
    /// missed, a newer map keeps it and no older one brings it back.
    pub(crate) async fn forget(&self, table: TableId, missed: Option<Revision>) {
        let cell = self.table_cell(table);
        let mut held = cell.lock().await;
        let missed = missed.unwrap_or(held.revision);
        if held.revision <= missed {
            block_in_place(|| self.drop_held(table, &mut held));
            held.revision = missed;
        }
    }

    pub(super) fn drop_held(&self, table: TableId, held: &mut HeldTable) {
        self.engine.tables.remove(table);
        self.loads.forget_table(table);
        let mut dropped = std::mem::take(held);
        for mutable in std::mem::take(&mut dropped.mutable).into_values() {
            self.drop_shard(table, mutable, None);
        }
        for (_, journal) in dropped.journals() {
            self.log.discard(journal.id);
        }
        for set in std::mem::take(&mut dropped.sealed).into_values() {
            self.drop_set(table, set);
        }
        if self.after_rebuild.load(Ordering::Relaxed) && dropped.record.is_some() {
            match self.directory.set_aside(table) {
                Ok(path) => tracing::warn!(
                    %table, path = %path.display(),
                    "the rebuilt catalogue does not know a table: its files are kept aside"
                ),
                Err(error) => tracing::warn!(%table, %error, "a table was not kept aside"),
            }
        } else if let Err(error) = self.directory.drop_table(table) {
            tracing::warn!(%table, %error, "a dropped table's files could not be removed");
        }
    }

    /// Drops a mutable shard, which is at another epoch now or, without one, gone with its table.
    /// Clients that read its region in place are waited for.
    pub(super) fn drop_shard(
        &self,
        table: TableId,
        shard: Arc<MutableShard>,
        current: Option<Epoch>,
    ) {
        let current = current.unwrap_or_else(|| shard.core().epoch());
        shard.replace(current);
        self.sharing.retire(table, Dropped::Mutable(shard));
    }

    /// The same for shards of a sealed generation.
    pub(crate) fn drop_set(&self, table: TableId, set: SealedSet) {
        for shard in set.into_values() {
            self.sharing.retire(table, Dropped::Sealed(shard));
        }
    }
}
