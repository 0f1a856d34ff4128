//! Sealed versions: loading their files, and dropping the versions that the catalogue has dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use mneme_memory::sealed::disk::checksum_path;
use mneme_memory::{SealedFileError, SealedShard};
use mneme_proto::ids::{ClusterId, ShardId, ShardIndex, TableGeneration, TableId};

use super::{Failures, HeldTable, Storage, UnverifiedShard};
use crate::log::LogError;
use crate::node::catalogue::NumberBlock;
use crate::node::directory::SealedFile;
use crate::parallel::parallel_map;
use crate::shard::refusal_of;
use crate::sharing::Dropped;
use crate::tables::{Outage, SealedSet, Table};

/// The sealed versions of one table on this node.
#[derive(Debug, Default)]
pub(crate) struct Versions {
    /// Sealed files found at start that are not in memory yet.
    pub(crate) files: BTreeMap<TableGeneration, BTreeMap<ShardIndex, SealedFile>>,
    /// Why some of `files` could not be loaded.
    pub(crate) unloaded: BTreeMap<(TableGeneration, ShardIndex), Arc<LogError>>,
    /// Loads that may still be published, as the newest map lists them.
    pub(crate) open_loads: Vec<TableGeneration>,
    /// Those of `open_loads` that other nodes have completed, so that this one should have them
    /// too.
    pub(crate) staged_elsewhere: Vec<TableGeneration>,
    /// Sealed generations in memory, published or not.
    pub(crate) sealed: BTreeMap<TableGeneration, SealedSet>,
    /// Sealed generations that wait to be published.
    pub(crate) staged: BTreeSet<TableGeneration>,
    /// Locked while the files of a version are written, and before the table.
    pub(crate) staging: Arc<tokio::sync::Mutex<()>>,
    /// Whether only the published version is read, because the node has just started.
    pub(crate) defers_versions: bool,
}

impl Versions {
    /// Marks as staged each of the open `loads` for which this node has all its `shards`, in files
    /// left by an earlier process or in memory.
    pub(crate) fn find_staged(&mut self, loads: &[TableGeneration], shards: usize) {
        self.open_loads = loads.to_vec();
        for load in loads {
            let files = self.files.get(load).map_or(0, BTreeMap::len);
            // A rollback to the mutable table turns the published version into a staged one.
            let loaded = self.sealed.get(load).map_or(0, BTreeMap::len);
            self.staged
                .extend((files + loaded == shards.max(1)).then_some(load));
        }
    }

    /// The files of a version that are not in memory.
    pub(crate) fn unread(&self, version: TableGeneration) -> BTreeMap<ShardIndex, SealedFile> {
        self.files.get(&version).cloned().unwrap_or_default()
    }

    /// The version, shard and digest of all that is in files, and then of all that is in memory.
    pub(crate) fn shards(&self) -> impl Iterator<Item = (TableGeneration, ShardIndex, u64)> {
        let files = self.files.iter();
        let files = files.flat_map(|(of, set)| set.iter().map(|(at, f)| (*of, *at, f.digest)));
        files.chain(self.sealed.iter().flat_map(|(of, set)| {
            (set.iter()).map(|(at, rows)| (*of, *at, rows.digests().combined))
        }))
    }

    /// Puts a sealed shard beside the others of its generation.
    pub(crate) fn add(
        &mut self,
        generation: TableGeneration,
        shard: ShardIndex,
        sealed: Arc<SealedShard>,
    ) {
        self.unloaded.remove(&(generation, shard));
        self.files.entry(generation).or_default().remove(&shard);
        self.sealed
            .entry(generation)
            .or_default()
            .insert(shard, sealed);
    }
}

impl Storage {
    /// Loads the wanted versions, the published one first. A file that cannot be loaded stays on
    /// disk, and its shard is out of service.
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
        let staged: Vec<_> = held.versions.staged.iter().copied().collect();
        for generation in [table.generation, table.previous].into_iter().chain(staged) {
            self.load_version(table, generation, held, numbers);
        }
        for (&(generation, shard), error) in &held.versions.unloaded {
            if generation == table.generation {
                table.places[shard.0 as usize].outage = Some(Outage::Failed(Arc::clone(error)));
                if error.is_damage() {
                    failures.insert((generation, shard), error.to_string());
                }
            }
        }
    }

    /// Loads the files of one version in parallel. Damaged ones are not tried again.
    fn load_version(
        &self,
        table: &Table,
        generation: TableGeneration,
        held: &mut HeldTable,
        numbers: &mut NumberBlock,
    ) {
        let maker = self.shard_maker(table).by_record(&held.pools);
        let on_disk = table.keeps_on_disk(generation);
        let mut unread = Vec::new();
        let versions = &mut held.versions;
        for (shard, file) in versions.unread(generation) {
            let failed = versions.unloaded.get(&(generation, shard));
            if !table.owns(shard) || failed.is_some_and(|error| error.is_damage()) {
                continue;
            }
            let adopted = (!on_disk).then(|| maker.adopt(shard, &file, numbers));
            let Some(sealed) = adopted.flatten() else {
                if generation == table.generation || on_disk || !versions.defers_versions {
                    unread.push((shard, file, numbers.split(2)));
                }
                continue;
            };
            let kept = UnverifiedShard::new(table.id, generation, shard, file, &sealed);
            self.unverified.push(kept);
            versions.add(generation, shard, sealed);
        }
        let Ok(read) = parallel_map(unread, |(shard, file, mut numbers)| {
            let mut load = |on_disk| maker.load(generation, shard, &file, on_disk, &mut numbers);
            let loaded = match load(on_disk) {
                // No memory: a shard that was served from disk before keeps being served from disk.
                Err(SealedFileError::Pool(_)) if checksum_path(&file.path).exists() => load(true),
                loaded => loaded,
            };
            Ok::<_, !>((shard, loaded.map_err(|error| load_error(&file.path, error))))
        });
        let mut first_new = None;
        for (shard, loaded) in read {
            match loaded.map_err(Arc::new) {
                Ok(sealed) => versions.add(generation, shard, sealed),
                Err(error) => {
                    let key = (generation, shard);
                    if versions.unloaded.insert(key, Arc::clone(&error)).is_none() {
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
    pub(crate) fn drop_superseded(&self, table: &Table, versions: &mut Versions) {
        let kept = [table.generation, table.previous];
        versions.staged.retain(|staged| !kept.contains(staged));
        let stays = |g| kept.contains(g) || versions.open_loads.contains(g);
        let held = versions.sealed.keys().chain(versions.files.keys());
        let gone = held.filter(|g| !stays(g) && !versions.staged.contains(g));
        for generation in Vec::from_iter(gone.copied()) {
            self.drop_version(table.id, versions, generation);
        }
    }

    /// Drops a version from memory, and deletes its files.
    pub(crate) fn drop_version(&self, id: TableId, from: &mut Versions, version: TableGeneration) {
        self.drop_set(id, from.sealed.remove(&version).unwrap_or_default());
        from.files.remove(&version);
        from.unloaded.retain(|(of, _), _| *of != version);
        self.drop_sealed_files(id, version);
    }

    /// Removes a sealed generation's files.
    pub(crate) fn drop_sealed_files(&self, table: TableId, generation: TableGeneration) {
        if let Err(error) = self.directory.drop_sealed(table, generation) {
            tracing::warn!(%table, %generation, %error, "old sealed files could not be removed");
        }
    }

    /// Drops the shards of a sealed version. Their memory is released when no client can be reading
    /// it in place.
    pub(super) fn drop_set(&self, table: TableId, set: SealedSet) {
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
        let why = "its digest differs from its name";
        return Err(LogError::invalid(path, why));
    }
    Ok(())
}
