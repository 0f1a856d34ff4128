//! The shards of a node in memory and on disk. [`Storage`] creates, loads and drops them as a
//! table's map requires. It is synchronous and never asks the catalogue: `local_copies` brings the
//! maps and reports the results.

mod copies;
mod freeing;
mod held_table;
mod held_tables;
mod job;
mod membership;
mod mutable;
mod replaced;
mod sealed;
mod shard_maker;
mod unverified;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, OnceLock};

use mneme_host::sync::lock;
use mneme_memory::sealed::disk::SharedDisk;
use mneme_proto::ids::{ClusterId, Revision, ShardId, ShardIndex, TableGeneration, TableId};
use mneme_proto::recovery::CopyPosition;
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;

use super::directory::{DataDir, DataError};
use super::error::internal;
use crate::limits::{COPY_PIECE_BYTES, DISK_RESERVE_BYTES};
use crate::log::Log;
use crate::pools::Pools;
use crate::sharing::SharedRegions;
use crate::tables::Table;

pub(crate) use copies::{Event, Rows, State};
pub(crate) use held_table::{HeldTable, Join};
pub(crate) use held_tables::HeldTables;
pub(crate) use job::Job;
pub(crate) use sealed::{check_version, load_error};
pub(crate) use shard_maker::ShardMaker;
pub(crate) use unverified::{Unverified, UnverifiedShard};

/// Shards that could not be created or loaded, each with the reason.
pub(crate) type Failures = BTreeMap<(TableGeneration, ShardIndex), String>;

/// The memory, the data directory and the log of a node.
pub(crate) struct Storage {
    pub(super) cluster: ClusterId,
    pub(super) pools: Arc<Pools>,
    pub(super) directory: Arc<DataDir>,
    pub(super) log: Arc<Log>,
    /// Keeps the memory of dropped shards until no client can be reading it.
    pub(super) sharing: Arc<SharedRegions>,
    disk: Arc<SharedDisk>,
    pub(super) unverified: Unverified,
    freeing: freeing::Freeing,
    /// Rises while new dense shards are filled.
    pub(super) progress: AtomicU64,
    /// What the catalogue knew of the mutable copies when this process registered.
    pub(super) known_positions: OnceLock<FxHashMap<ShardId, CopyPosition>>,
    /// The catalogue's revision when this process last copied the log to the folder `aside`.
    log_is_aside: Mutex<Option<Revision>>,
}

impl Storage {
    pub(super) fn new(
        cluster: ClusterId,
        pools: Arc<Pools>,
        directory: Arc<DataDir>,
        log: Arc<Log>,
        sharing: Arc<SharedRegions>,
        disk: Arc<SharedDisk>,
    ) -> Self {
        Self {
            cluster,
            pools,
            directory,
            log,
            sharing,
            disk,
            unverified: Unverified::default(),
            freeing: Default::default(),
            progress: AtomicU64::new(0),
            known_positions: OnceLock::new(),
            log_is_aside: Mutex::default(),
        }
    }

    /// Waits until dropped regions have released their memory, unless the pools have much more
    /// than `bytes` free already.
    pub(super) async fn wait_for_memory(&self, table: &Table, bytes: u64) {
        let shards = table.own_shards().count();
        let choice = self.pools.choice(table.spec.tier);
        if bytes > 0 && !choice.has_ample_room(bytes, shards) {
            self.until_released().await;
        }
    }

    /// Checks that the disk has room for a file of `bytes`.
    pub(crate) fn check_room(&self, bytes: u64) -> Result<(), Refusal> {
        let free = self.log.figures().free_bytes;
        if bytes.saturating_add(DISK_RESERVE_BYTES + COPY_PIECE_BYTES) > free {
            let room = free.saturating_sub(DISK_RESERVE_BYTES);
            return Err(Refusal::too_large("bytes of the node's disk", bytes, room));
        }
        Ok(())
    }

    /// Waits until dropped regions have released their memory.
    pub(super) async fn until_released(&self) {
        self.sharing.until_drained().await;
        self.freeing.until_freed().await;
    }

    /// Records each shard's pool for the next start. Without the record, shards choose their pools
    /// again, so a failed write is only logged.
    pub(crate) fn record_pools(&self, table: TableId, held: &mut HeldTable) {
        let mutable = held.copies.loaded().map(|(index, shard)| {
            let pool = Arc::clone(shard.core().rows().pool());
            ((TableGeneration(0), index), pool)
        });
        let mutable: Vec<_> = mutable.collect();
        let mut shards = self.pools.recorded(&held.pools);
        // Shards that are on disk but not in memory keep the pools that they had.
        shards.retain(|(generation, shard), _| match generation.0 {
            0 => held.copies.state(*shard).outage().is_some(),
            _ => held
                .versions
                .files
                .get(generation)
                .is_some_and(|files| files.contains_key(shard)),
        });
        shards.extend(mutable.iter().map(|(shard, pool)| (*shard, pool)));
        for (generation, set) in &held.versions.sealed {
            let in_memory = set.iter().filter(|(_, shard)| shard.disk().is_none());
            shards.extend(in_memory.map(|(index, shard)| ((*generation, *index), shard.pool())));
        }
        let record = self.pools.record(&held.pools, &shards);
        if record != held.pools {
            match self.directory.put_pools(table, &record) {
                Ok(()) => held.pools = record,
                Err(error) => tracing::warn!(%table, %error, "cannot record the shards' pools"),
            }
        }
    }

    /// Drops all shards of a table and deletes its files. If `kept_in` is set (to the revision that
    /// dropped the table), the files are moved to the folder `aside` instead.
    pub(super) fn drop_table(
        &self,
        table: TableId,
        mut held: HeldTable,
        kept_in: Option<Revision>,
    ) {
        self.end_moves(table, &mut held, |_, _| true);
        let has_run = held.copies.loaded().next().is_some();
        for shard in Vec::from_iter(held.copies.states().map(|(shard, _)| shard)) {
            self.change(table, &mut held, shard, Event::Dropped);
        }
        for set in std::mem::take(&mut held.versions.sealed).into_values() {
            self.drop_set(table, set);
        }
        if let Some(revision) = kept_in.filter(|_| self.directory.has_table(table)) {
            let copied = self.copy_log_aside(&held, has_run, revision);
            match copied.and_then(|()| self.directory.set_aside(table)) {
                Ok(path) => tracing::warn!(
                    %table, path = %path.display(),
                    "the catalogue may have forgotten a table: its files were moved to `aside`"
                ),
                // The table's journals keep their files, and the next start tries again.
                Err(error) => {
                    return tracing::warn!(
                        %table, %error,
                        "cannot move a table to `aside`"
                    );
                }
            }
        } else if let Err(error) = self.directory.drop_table(table) {
            tracing::warn!(%table, %error, "a dropped table's files could not be removed");
        }
        for (_, journal) in held.copies.journals() {
            self.log.discard(journal.id);
        }
    }

    /// Copies a table's files to `aside`, only once even if the map of `revision` is applied again.
    ///
    /// # Errors
    /// [`Refusal::Internal`]; the map must then not be followed.
    pub(super) fn copy_aside(
        &self,
        table: TableId,
        held: &mut HeldTable,
        revision: Revision,
    ) -> Result<(), Refusal> {
        if held.aside_after != Some(held.revision) {
            let has_run = held.copies.loaded().next().is_some();
            self.copy_log_aside(held, has_run, revision)
                .map_err(internal)?;
            let path = self.directory.copy_table_aside(table).map_err(internal)?;
            held.aside_after = Some(held.revision);
            let path = path.display();
            tracing::warn!(
                %table, %path,
                "the catalogue drops rows that may be the last good copy: they were saved in \
                 `aside`"
            );
        }
        Ok(())
    }

    /// Backs up the log to the folder `aside` if the table has shards in it. An earlier backup is
    /// reused, unless the table has applied a map since or may have taken pushes (`has_run`).
    fn copy_log_aside(
        &self,
        held: &HeldTable,
        has_run: bool,
        revision: Revision,
    ) -> Result<(), DataError> {
        let mut copied = lock(&self.log_is_aside);
        let is_old = has_run || copied.is_none_or(|copied| copied <= held.revision);
        if is_old && held.copies.journals().next().is_some() {
            self.directory.copy_log_aside()?;
            *copied = Some(revision);
        }
        Ok(())
    }
}
