//! Loads a sealed version (a *generation*) from a client's rows. The node reserves the memory,
//! accepts rows in any order, and seals the version when it is complete.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mneme_host::blocking::block_in_place;
use mneme_host::{limit, yielding};
use mneme_memory::{SealedBuilder, plan};
use mneme_net::Principal;
use mneme_proto::batch;
use mneme_proto::control::NodeResponse;
use mneme_proto::frame::{FrameKind, LoadHeader, LoadView};
use mneme_proto::ids::{ShardIndex, TableGeneration, TableId};
use mneme_proto::refusal::Refusal;

use super::{FINISHED, Loads, conflict, seal_refused};
use crate::bulk::seal::put_frame;
use crate::engine::load_of;
use crate::limits::WRITTEN_EARLY_BYTES_MIN;
use crate::node::open_loads::OpenLoad;
use crate::resources::{check_disk_room, check_files};
use crate::shard::rows::Capacity;
use crate::tables::Table;
use crate::tables::row_limit::check_load;

impl Loads {
    /// Begins a load and reserves the memory for all its shards, or for none.
    pub(crate) async fn begin_load(
        &self,
        loader: &Principal,
        table: TableId,
        generation: TableGeneration,
        shards: Vec<(ShardIndex, u64)>,
    ) -> Result<NodeResponse, Refusal> {
        self.catalogue.check_allocates()?;
        // The node may just have been chosen to stand in for a dead one, and the table's tier or
        // version may just have changed.
        self.local_copies.refresh(table).await?;
        self.relocator.move_versions_to_disk(table).await;
        let table = self.local_copies.table(table).await?;
        let _promised =
            self.check_resources(shards.len() * (1 + usize::from(table.rules.on_disk)))?;
        self.check_load(&table, generation).await?;
        if self.finished_replicas(&table, generation).await.is_some() {
            return Err(conflict(generation, FINISHED));
        }
        let permit = (self.open).permit((table.id, generation), loader, &table.spec.tenant)?;
        let maker = self.storage.shard_maker(&table);
        for (shard, rows) in &shards {
            if !table.owns(*shard) {
                return Err(Refusal::NotServed { shard: *shard });
            }
            maker.check_rows(*shard, *rows)?;
        }
        let rows: u64 = shards.iter().map(|(_, rows)| *rows).sum();
        check_load(&table, rows)?;
        let capacity = Capacity { rows, id_bytes: 0 };
        (table.allowance.claim_version(&table, generation, capacity)).await?;
        let bytes = rows.saturating_mul(table.rules.row_bytes as u64);
        self.storage.wait_for_memory(&table, bytes).await;
        let mut numbers = self.catalogue.numbers(shards.len() as u64).await?;
        let spec = |(shard, rows)| (shard, maker.sealed_spec(shard, rows, &mut numbers));
        let specs = shards.iter().copied().map(spec);
        let folder = self
            .folder_for_early_files(&table, shards.len(), rows)
            .await;
        let build = |(shard, spec)| {
            // Populating and writing beside the arriving frames would hold up pulls on this core.
            let builder = yielding::scope(|| {
                if yielding::shares_core() {
                    maker.builder(&spec)
                } else {
                    maker.builder_for_load(&spec, folder.as_deref())
                }
            });
            builder.map(|builder| (shard, Mutex::new(Some(builder))))
        };
        // Some pools clear all pages now, which takes long, so shards are built in parallel. With
        // several pools or on disk they are built serially, because each depends on the space left.
        let shards = match maker.choice.count() {
            1 if !table.rules.on_disk => self.engine.in_bulk(specs, build),
            _ => block_in_place(|| specs.map(build).collect()),
        }?;
        let shards = shards.into_iter().collect();
        let load = OpenLoad::new(table.rules.row_bytes as u32, shards, permit);
        *load.claimed.lock().await = capacity;
        self.open.insert((table.id, generation), load);
        if self.engine.tables.get(table.id).is_none() {
            // The table was dropped during the allocation, so the load will never be finished.
            self.open.forget_table(table.id);
            let table = table.spec.name.clone();
            return Err(Refusal::UnknownTable { table });
        }
        Ok(NodeResponse::Done)
    }

    /// The folder in which a load writes its files while its rows arrive, if the node has the room
    /// and the descriptors for that. Otherwise the load writes them, or is refused, at its end.
    async fn folder_for_early_files(
        &self,
        table: &Table,
        shards: usize,
        rows: u64,
    ) -> Option<PathBuf> {
        let directory = &self.storage.directory;
        let bytes = plan::disk_bytes(rows, table.spec.row_bytes(), table.rules.dense.is_none());
        if bytes < shards as u64 * limit!(WRITTEN_EARLY_BYTES_MIN) {
            return None;
        }
        check_files(2 * shards as u64).ok()?;
        check_disk_room(directory.root(), bytes).ok()?;
        self.storage.check_room(bytes).ok()?;
        // The table's lock keeps its folder from being made again after a drop.
        let held = self.local_copies.held.lock(table.id).await;
        held.record.as_ref()?;
        block_in_place(|| directory.joining_folder(table.id)).ok()
    }

    /// Checks that there are enough files and mappings for `shards` shards, and that the disk is
    /// not full.
    pub(super) fn check_resources(&self, shards: usize) -> Result<Arc<u64>, Refusal> {
        let checked = self.local_copies.check_resources(shards as u64);
        checked.map_err(|why| Refusal::Unavailable {
            why: format!("node '{}': {why}", self.catalogue.registration.name),
        })
    }

    /// Checks that `generation` is unpublished and that this node's catalogue lists it as an open
    /// load. A client may have got the number from an outdated catalogue. The current catalogue
    /// would later give it to another load, and then publish the wrong rows (I-8).
    pub(super) async fn check_load(
        &self,
        table: &Table,
        generation: TableGeneration,
    ) -> Result<(), Refusal> {
        if generation.0 == 0 || table.sealed.contains_key(&generation) {
            let why = "this version is already published: begin a new load";
            return Err(conflict(generation, why));
        }
        if !(self.catalogue.map_of(table.id).await?.loads).contains(&generation) {
            let why = "the node's catalogue does not list it as an open load: load again";
            return Err(conflict(generation, why));
        }
        Ok(())
    }

    /// Puts the rows of a load frame where they belong.
    ///
    /// # Errors
    /// [`Refusal::Malformed`], [`Refusal::Shape`], or [`Refusal::Conflict`] if the load is unknown.
    /// After an error, none of the rows of the shard concerned has been stored.
    pub(crate) async fn load_rows(&self, body: Bytes) -> Result<(), Refusal> {
        let shares_core = self.engine.shares_core();
        let Some(several) = LoadHeader::several(&body) else {
            return self.load_shard(&body, shares_core).await;
        };
        for item in batch::parse(several).map_err(malformed)? {
            let own = match item {
                // The caller's grant was checked for the outer header (I-13).
                Some((FrameKind::Load, own)) if load_of(own) == load_of(&body) => own,
                _ => return Err(malformed("a load frame holds rows of one load only")),
            };
            self.load_shard(own, shares_core).await?;
        }
        Ok(())
    }

    async fn load_shard(&self, body: &[u8], shares_core: bool) -> Result<(), Refusal> {
        let key = load_of(body)?;
        let load = self.open.get(key)?;
        let view = LoadView::parse(body, load.row_bytes()).map_err(malformed)?;
        let shard = ShardIndex(view.header.shard.get());
        let table = self.local_copies.table(key.0).await?;
        table.rules.check_ids(!view.ids.0.is_empty())?;
        let of_shard = load.claimed_id_bytes.get(&shard);
        let mut of_shard = of_shard.ok_or(Refusal::NotServed { shard })?.lock().await;
        if !view.ids.0.is_empty() {
            let with_frame = |builder: &mut SealedBuilder| {
                let stored = builder.ids_mut();
                Ok(stored.used_bytes() + stored.cost_of_adding(view.ids))
            };
            let needed: u64 = block_in_place(|| load.fill(shard, with_frame))?;
            let mut claimed = load.claimed.lock().await;
            let id_bytes = claimed.id_bytes - *of_shard + needed;
            let capacity = Capacity {
                id_bytes,
                ..*claimed
            };
            let granted = table.allowance.claim_version(&table, key.1, capacity).await;
            if let Err(refusal @ Refusal::OverQuota { .. }) = &granted {
                // The catalogue no longer counts this load.
                block_in_place(|| self.open.refuse(key, refusal.clone()));
            }
            *claimed = granted.map(|()| capacity)?;
            *of_shard = needed;
        }
        block_in_place(|| load.fill(shard, |builder| put_frame(builder, &view, shares_core)))
    }

    /// Checks, seals and persists a load.
    pub(crate) async fn finish_load(
        &self,
        table: TableId,
        generation: TableGeneration,
    ) -> Result<NodeResponse, Refusal> {
        let table = self.local_copies.table(table).await?;
        let key = (table.id, generation);
        if let Some(again) = self.finished_replicas(&table, generation).await {
            return Ok(NodeResponse::Sealed(again));
        }
        // Check before closing the load, so that a load with missing rows can continue.
        let complete = self.open.get(key)?.check_complete();
        complete.map_err(|error| seal_refused(&error))?;
        let (load, _finishing) = self.open.finish(key)?;
        let finish = |(shard, builder): (ShardIndex, SealedBuilder)| {
            let sealed = builder.finish().map_err(|error| seal_refused(&error))?;
            Ok::<_, Refusal>((shard, Arc::new(sealed)))
        };
        let sealed = self.engine.in_bulk(load.take_shards(), finish)?;
        let sealed = sealed.into_iter().collect();
        self.stage(&table, generation, sealed).await
    }
}

fn malformed(error: impl ToString) -> Refusal {
    Refusal::malformed(error.to_string())
}
