//! Sealed versions: loading their files, and dropping the versions that the catalogue gave up.

use std::convert::Infallible;
use std::sync::Arc;

use mneme_proto::ids::{ShardIndex, TableGeneration, TableId};

use super::{Failures, HeldTable, Storage, UnverifiedShard};
use crate::node::catalogue::NumberBlock;
use crate::node::parallel::parallel_map;
use crate::sharing::Dropped;
use crate::tables::{SealedSet, Table};

impl Storage {
    /// Loads the files that are wanted in parallel, and gives `table` the rows that are read.
    pub(crate) fn load_sealed(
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
        let Ok(read) = parallel_map(unread, |(generation, shard, file, mut number)| {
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
    pub(super) fn drop_superseded(&self, table: &Table, held: &mut HeldTable) {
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

    /// Drops the shards of a sealed version. Their memory is released when no client can be reading
    /// it in place.
    pub(crate) fn drop_set(&self, table: TableId, set: SealedSet) {
        for shard in set.into_values() {
            self.sharing.retire(table, Dropped::Sealed(shard));
        }
    }
}
