//! Staged versions: sealed versions (*generations*) on disk and in memory that wait to be published
//! or aborted.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_memory::SealedShard;
use mneme_proto::control::{NodeResponse, SealedReplica, ShardStatus};
use mneme_proto::ids::{ShardIndex, TableGeneration, TableId};
use mneme_proto::refusal::Refusal;
use tokio::sync::OwnedMutexGuard;

use super::seal::set_sealed;
use super::{Loads, conflict};
use crate::clock::now_ms;
use crate::node::error::internal;
use crate::tables::{SealedSet, Table};

impl Loads {
    /// Writes a finished generation to disk, reports it to the catalogue, and returns the replicas
    /// that `publish` needs.
    pub(super) async fn stage(
        &self,
        table: &Table,
        generation: TableGeneration,
        sealed: BTreeMap<ShardIndex, Arc<SealedShard>>,
    ) -> Result<NodeResponse, Refusal> {
        let _staging = self.lock_staging(table.id).await;
        // An abort after this check waits for that lock, and then finds the staged generation.
        if self.open.was_given_up((table.id, generation)) {
            let why = "it was aborted while it was being sealed";
            return Err(conflict(generation, why));
        }
        let unwritten = sealed.values().filter(|shard| !shard.has_file());
        let bytes = unwritten.map(|shard| self.storage.pools.describe_sealed(shard).bytes);
        self.storage.check_room(bytes.sum())?;
        let unknown = || Refusal::UnknownTable {
            table: table.spec.name.clone(),
        };
        let directory = &self.storage.directory;
        // The table's lock keeps its folder from being made again after a drop.
        let held = self.local_copies.held.lock(table.id).await;
        held.record.as_ref().ok_or_else(unknown)?;
        let path = |(shard, rows): (&ShardIndex, &Arc<SealedShard>)| {
            directory.sealed_path(table.id, generation, *shard, rows.digests().combined)
        };
        let paths: Vec<_> = block_in_place(|| sealed.iter().map(path).collect::<Result<_, _>>())
            .map_err(internal)?;
        let revision = held.revision;
        drop(held);
        let save = |(rows, path): (&Arc<SealedShard>, PathBuf)| rows.save(&path).map_err(internal);
        let saved = self.engine.in_bulk(sealed.values().zip(paths), save);
        let mut held = self.local_copies.held.lock(table.id).await;
        let saved = held.record.as_ref().ok_or_else(unknown).and(saved);
        if let Err(refusal) = saved {
            if !held.versions.sealed.contains_key(&generation) {
                self.storage.drop_sealed_files(table.id, generation);
            }
            return Err(refusal);
        }
        held.versions.staged.insert(generation);
        // If it was published without this node, a repair may have brought some shards meanwhile.
        let own = held.versions.sealed.entry(generation).or_default();
        *own = sealed.into_iter().chain(std::mem::take(own)).collect();
        block_in_place(|| self.storage.record_pools(table.id, &mut held));
        let replicas = self.replicas(&held.versions.sealed[&generation]);
        let report = |replica: &SealedReplica| {
            let status = ShardStatus::Serving(replica.region.clone());
            table.report(replica.shard, generation, status)
        };
        let reports = replicas.iter().map(report).collect();
        let reported = self.catalogue.report(reports).await;
        if held.revision != revision {
            // One of the maps that came meanwhile may have ended the load.
            drop(held);
            self.local_copies.follow_table(table.id).await;
        }
        reported?;
        Ok(NodeResponse::Sealed(replicas))
    }

    /// Waits until no version of the table is being written. Maps are followed meanwhile.
    async fn lock_staging(&self, table: TableId) -> OwnedMutexGuard<()> {
        let staging = Arc::clone(&self.local_copies.held.lock(table).await.versions.staging);
        staging.lock_owned().await
    }

    /// The replicas of an already finished generation, so that a retry gets the same answer.
    pub(super) async fn finished_replicas(
        &self,
        table: &Table,
        generation: TableGeneration,
    ) -> Option<Vec<SealedReplica>> {
        let _staging = self.lock_staging(table.id).await;
        let held = self.local_copies.held.lock(table.id).await;
        Some(self.replicas(held.versions.sealed.get(&generation)?))
    }

    fn replicas(&self, set: &SealedSet) -> Vec<SealedReplica> {
        let pools = &self.storage.pools;
        let replica = |(shard, sealed): (&ShardIndex, &Arc<SealedShard>)| SealedReplica {
            shard: *shard,
            node: self.catalogue.registration.node,
            incarnation: self.catalogue.registration.incarnation(),
            region: pools.describe_sealed(sealed),
        };
        set.iter().map(replica).collect()
    }

    /// Aborts a load or a seal that was not published. The catalogue is told first, so that the
    /// generation can no longer be published once its rows are dropped or pushes are accepted again
    /// (I-8).
    pub(crate) async fn abandon_load(
        &self,
        table: TableId,
        generation: TableGeneration,
    ) -> Result<NodeResponse, Refusal> {
        let key = (table, generation);
        self.open.give_up(key);
        self.catalogue.activity.set_loading(self.open.tables());
        let staging = self.lock_staging(table).await;
        let table = self.local_copies.refresh(table).await?;
        let mut held = self.local_copies.held.lock(table.id).await;
        if table.sealed.contains_key(&generation) {
            return Ok(NodeResponse::Done);
        }
        // A report on one shard suffices for the catalogue to abort the load and tell all nodes.
        let first = table.own_shards().next();
        if let Some((shard, _)) = first {
            let report = table.report(shard, generation, ShardStatus::Abandoned(()));
            self.catalogue.report(vec![report]).await?;
        }
        // A publish may have come first, or the report may have named an old epoch.
        if held.versions.staged.contains(&generation) {
            let map = self.catalogue.map_of(table.id).await?;
            let is_stale = |(shard, _): (ShardIndex, _)| {
                map.shards[shard.0 as usize].epoch != table.epoch_of(shard)
            };
            if [map.generation, map.previous].contains(&generation) {
                held.reported.clear();
                return Ok(NodeResponse::Done);
            } else if map.loads.contains(&generation) && first.is_some_and(is_stale) {
                let why = "the catalogue has not aborted the load yet";
                return Err(Refusal::unavailable(why));
            }
        }
        if held.versions.staged.remove(&generation) {
            let versions = &mut held.versions;
            block_in_place(|| self.storage.drop_version(table.id, versions, generation));
        }
        let was_sealing = self.open.end_seal(key);
        // Release the table's lock first, because a full disk may keep the log waiting.
        drop((held, staging));
        if table.is_replicated {
            // The seal may still succeed on the other replicas. Pushes may resume only once a map
            // no longer lists the seal, or the published version would miss those pushes (I-1).
            self.local_copies.refresh(table.id).await?;
        } else if was_sealing {
            let shards = table.shards().map(|(_, shard)| &**shard).collect();
            set_sealed(shards, generation, false).await?;
        }
        Ok(NodeResponse::Done)
    }

    /// Aborts the loads and seals that have been idle for too long. Those that were published
    /// meanwhile are only removed from the list.
    pub(crate) async fn forget_idle_loads(&self) {
        // Also time the seals that arrived by replication: their client may never call this node.
        let tables = self.engine.tables.all();
        for table in tables.iter().filter(|table| table.is_replicated) {
            for load in table.shards().flat_map(|(_, s)| s.core().pending_seals()) {
                self.open.time_seal((table.id, load), now_ms());
            }
        }
        for (table, generation) in self.open.idle(now_ms()) {
            let is_published = |table: Arc<Table>| table.sealed.contains_key(&generation);
            if self.engine.tables.get(table).is_some_and(is_published) {
                self.open.end_seal((table, generation));
                continue;
            }
            tracing::warn!(%table, %generation, "an idle load is aborted");
            if let Err(refusal) = self.abandon_load(table, generation).await {
                tracing::warn!(%table, %generation, %refusal, "cannot abort an idle load");
            }
        }
    }
}
