//! Sealed versions: loading their files, and dropping the versions that the catalogue has dropped.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;

use mneme_memory::sealed::disk::checksum_path;
use mneme_memory::{SealedFileError, SealedShard};
use mneme_proto::ids::{ClusterId, ShardId, TableGeneration, TableId};

use super::{Failures, HeldTable, Storage, UnverifiedShard};
use crate::log::LogError;
use crate::node::catalogue::NumberBlock;
use crate::parallel::parallel_map;
use crate::shard::refusal_of;
use crate::sharing::Dropped;
use crate::tables::{Outage, SealedSet, Table};

impl Storage {
    /// Loads the wanted versions, the published one first, and puts those that pulls may read into
    /// `table`. A file that cannot be loaded stays on disk, and its shard is out of service.
    ///
    /// Only damage to the published version is added to `failures`. If other failures were
    /// reported, the catalogue would drop any other version concerned, and would mark a table as
    /// lost that only lacks memory.
    pub(crate) fn load_sealed(
        &self,
        table: &mut Table,
        held: &mut HeldTable,
        numbers: &mut NumberBlock,
        failures: &mut Failures,
    ) {
        let staged: Vec<_> = held.staged.iter().copied().collect();
        for generation in [table.generation, table.previous].into_iter().chain(staged) {
            self.load_version(table, generation, held, numbers);
        }
        for (&(generation, shard), error) in &held.unloaded {
            if generation == table.generation {
                table.places[shard.0 as usize].outage = Some(Outage::Failed(Arc::clone(error)));
                if error.is_damage() {
                    failures.insert((generation, shard), error.to_string());
                }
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

    /// Loads the files of one version in parallel. Damaged ones are not tried again.
    fn load_version(
        &self,
        table: &Table,
        generation: TableGeneration,
        held: &mut HeldTable,
        numbers: &mut NumberBlock,
    ) {
        let maker = self
            .shard_maker(&table.spec, &table.rules)
            .by_record(&held.pools);
        let on_disk = table.keeps_on_disk(generation);
        let mut unread = Vec::new();
        for (shard, file) in held.files.get(&generation).cloned().unwrap_or_default() {
            let failed = held.unloaded.get(&(generation, shard));
            if !table.owns(shard) || failed.is_some_and(|error| error.is_damage()) {
                continue;
            }
            let adopted = (!on_disk).then(|| maker.adopt(shard, &file, numbers));
            let Some(sealed) = adopted.flatten() else {
                if generation == table.generation || on_disk || !held.defers_versions {
                    unread.push((shard, file, numbers.split(2)));
                }
                continue;
            };
            let kept = UnverifiedShard::new(table.id, generation, shard, file, &sealed);
            self.unverified.push(kept);
            held.add_sealed(generation, shard, sealed);
        }
        let Ok(read) = parallel_map(unread, |(shard, file, mut numbers)| {
            let mut load = |on_disk| maker.load(generation, shard, &file, on_disk, &mut numbers);
            let loaded = match load(on_disk) {
                // No memory: a shard that was served from disk before keeps being served from disk.
                Err(SealedFileError::Pool(_)) if checksum_path(&file.path).exists() => load(true),
                loaded => loaded,
            };
            Ok::<_, Infallible>((shard, loaded.map_err(|error| load_error(&file.path, error))))
        });
        let mut first_new = None;
        for (shard, loaded) in read {
            match loaded.map_err(Arc::new) {
                Ok(sealed) => held.add_sealed(generation, shard, sealed),
                Err(error) => {
                    if held
                        .unloaded
                        .insert((generation, shard), Arc::clone(&error))
                        .is_none()
                    {
                        first_new.get_or_insert((shard, Outage::Failed(error)));
                    }
                }
            }
        }
        if let Some((shard, outage)) = first_new {
            tracing::error!(%generation, "{}", table.outage_line(shard.0, &outage));
        }
    }

    /// Drops the sealed versions that the catalogue has dropped: those that are not published, not
    /// kept for a rollback, and not of an open load.
    pub(super) fn drop_superseded(&self, table: &Table, held: &mut HeldTable) {
        let kept = [table.generation, table.previous];
        held.staged.retain(|generation| !kept.contains(generation));
        let in_memory = held.sealed.keys().chain(held.files.keys());
        let gone: Vec<_> = in_memory
            .filter(|g| {
                !kept.contains(g) && !held.staged.contains(g) && !held.open_loads.contains(g)
            })
            .copied()
            .collect();
        for generation in gone {
            if let Some(set) = held.sealed.remove(&generation) {
                self.drop_set(table.id, set);
            }
            held.files.remove(&generation);
            held.unloaded.retain(|(of, _), _| *of != generation);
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

/// Converts the error of loading a sealed file, and distinguishes a lack of memory, a failing disk
/// and a damaged file.
pub(crate) fn load_error(path: &Path, error: SealedFileError) -> LogError {
    match error {
        SealedFileError::Pool(error) => LogError::Memory(refusal_of(&error)),
        SealedFileError::Io { source, .. } => LogError::file(path, source),
        damage => {
            let line = damage.to_string();
            let named = format!("{}: ", path.display());
            LogError::invalid(path, line.strip_prefix(&named).unwrap_or(&line))
        }
    }
}

/// Checks every byte of a version's file. `between` is called with the size of each piece read.
pub(crate) fn check_version(
    path: &Path,
    cluster: ClusterId,
    shard: ShardId,
    digest: u64,
    between: &dyn Fn(u64) -> Result<(), LogError>,
) -> Result<(), LogError> {
    let between = |bytes| between(bytes).map_err(std::io::Error::other);
    let found = SealedShard::check_file(path, cluster, shard, &between);
    if found.map_err(|error| load_error(path, error))? != digest {
        let why = "it holds other rows than its name says";
        return Err(LogError::invalid(path, why));
    }
    Ok(())
}
