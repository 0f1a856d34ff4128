//! Creates single shards: an empty mutable one, or a sealed one from its file or from a region that
//! survived in a pool.

use std::path::Path;
use std::sync::Arc;

use mneme_memory::{
    LoadAs, MutableKind, MutableSpec, MutableWriter, PlaneLayout, Pool, PoolError, SealedBuilder,
    SealedFileError, SealedShard, SealedSpec, plan,
};
use mneme_proto::ids::{Epoch, ShardIndex, TableGeneration};
use mneme_proto::layout::HEADER_PAGE_BYTES;
use mneme_proto::limits::DENSE_ROWS_MAX;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;

use super::Storage;
use crate::bulk::fill;
use crate::node::catalogue::NumberBlock;
use crate::node::directory::SealedFile;
use crate::node::error::internal;
use crate::pools::{PoolChoice, PoolRecord, ShardPools};
use crate::resources::check_disk_room;
use crate::shard::rules::TableRules;
use crate::shard::{Shard, refusal_of};
use crate::tables::{MutableShard, Table};

/// The settings and pools that all shards of a table are created with.
pub(crate) struct ShardMaker<'a> {
    storage: &'a Storage,
    pub(crate) choice: PoolChoice<'a>,
    recorded: ShardPools<'a>,
    spec: &'a TableSpec,
    rules: &'a Arc<TableRules>,
}

impl Storage {
    pub(crate) fn shard_maker<'a>(&'a self, table: &'a Table) -> ShardMaker<'a> {
        ShardMaker::new(self, &table.spec, &table.rules)
    }
}

impl<'a> ShardMaker<'a> {
    pub(crate) fn new(
        storage: &'a Storage,
        spec: &'a TableSpec,
        rules: &'a Arc<TableRules>,
    ) -> Self {
        Self {
            storage,
            choice: storage.pools.choice(spec.tier),
            recorded: ShardPools::new(),
            spec,
            rules,
        }
    }

    /// Places the shards that `record` lists in their previous pools.
    pub(crate) fn by_record(mut self, record: &PoolRecord) -> Self {
        self.recorded = self.storage.pools.recorded(record);
        self
    }

    /// Creates an empty mutable shard at `epoch`, for the copy that was created in epoch `began`. A
    /// dense shard gets its rows from the table's initializer.
    pub(crate) fn mutable(
        &self,
        shard: ShardIndex,
        epoch: Epoch,
        began: Epoch,
        numbers: &mut NumberBlock,
    ) -> Result<Arc<MutableShard>, PoolError> {
        let mut writer = self.mutable_store(shard, numbers)?;
        writer.set_primary_since(epoch);
        let generation = writer.header().generation;
        let core = Shard::new(Arc::clone(self.rules), shard.0, epoch, writer);
        Ok(Arc::new(MutableShard::new(core, began, generation)))
    }

    /// Creates the store of a mutable shard. A hashed table's store takes no memory until its first
    /// row.
    pub(crate) fn mutable_store(
        &self,
        shard: ShardIndex,
        numbers: &mut NumberBlock,
    ) -> Result<MutableWriter, PoolError> {
        let rules = self.rules.of_first_rows();
        let (region, generation) = numbers.draw();
        let (state_region, _) = numbers.draw();
        let spec = MutableSpec {
            cluster: self.storage.cluster,
            shard: rules.shard_id(shard.0),
            region,
            state_region,
            generation,
            kind: match &rules.dense {
                Some(layout) => MutableKind::Dense {
                    rows: layout.rows_of_shard(shard.0),
                },
                None => MutableKind::Hashed,
            },
            row_bytes: rules.row_bytes as u32,
            state_bytes: rules.state_bytes as u32,
            seed: mneme_host::random(),
            planes: PlaneLayout::of_schema(&self.spec.schema),
        };
        let pool = self.mutable_pool(&spec)?;
        fill::new_store(pool, &spec, rules, shard, &self.storage.progress)
    }

    /// The specification of a sealed shard with `rows` rows.
    pub(crate) fn sealed_spec(
        &self,
        shard: ShardIndex,
        rows: u64,
        numbers: &mut NumberBlock,
    ) -> SealedSpec {
        let (region, generation) = numbers.draw();
        SealedSpec {
            cluster: self.storage.cluster,
            shard: self.rules.shard_id(shard.0),
            region,
            generation,
            row_bytes: self.rules.row_bytes as u32,
            rows,
            keyed: self.rules.dense.is_none(),
            seed: mneme_host::random(),
            planes: PlaneLayout::of_schema(&self.spec.schema),
        }
    }

    /// Adopts the region that an earlier process left in a pool for the shard saved as `file`. The
    /// rows are not read here, so they must be verified later.
    pub(crate) fn adopt(
        &self,
        shard: ShardIndex,
        file: &SealedFile,
        numbers: &mut NumberBlock,
    ) -> Option<Arc<SealedShard>> {
        let load = self.load_as(shard, numbers);
        let adopt = |pool| match SealedShard::adopt(&file.path, pool, &load) {
            Ok(adopted) => adopted,
            Err(error) => {
                tracing::warn!(%error, "a kept region cannot be used");
                None
            }
        };
        // Search only the pools that the table may use now. A fallback pool, used while the table's
        // tier was missing, may since have become shared (I-13).
        self.choice.iter().find_map(adopt).map(Arc::new)
    }

    /// Loads a sealed shard from its file and checks the file's bytes, or opens it `on_disk`.
    pub(crate) fn load(
        &self,
        generation: TableGeneration,
        shard: ShardIndex,
        file: &SealedFile,
        on_disk: bool,
        numbers: &mut NumberBlock,
    ) -> Result<Arc<SealedShard>, SealedFileError> {
        let load = self.load_as(shard, numbers);
        let rows = SealedShard::rows_of(&file.path, &load)?;
        if on_disk {
            let pool = self.index_pool(rows)?;
            let opened = SealedShard::open_on_disk(&file.path, pool, &load, &self.storage.disk);
            return opened.map(Arc::new);
        }
        let parts = self.sealed_parts(rows);
        let choose = || {
            let recorded = self.recorded_pool((generation, shard), &parts);
            recorded.map_or_else(|| self.choice.for_parts(&parts), Ok)
        };
        let mut pool = choose()?;
        let mut tries = self.choice.count();
        loop {
            let loaded = SealedShard::load(&file.path, pool, &load);
            tries -= 1;
            // Shards that load concurrently may have filled the pool.
            let next = choose()?;
            if loaded.is_ok() || tries == 0 || Arc::ptr_eq(pool, next) {
                return loaded.map(Arc::new);
            }
            pool = next;
        }
    }

    /// As [`Self::builder`], for rows that arrive over time. Its memory is only reserved. With
    /// a `folder`, it writes its file there as the rows arrive.
    pub(crate) fn builder_for_load(
        &self,
        spec: &SealedSpec,
        folder: Option<&Path>,
    ) -> Result<SealedBuilder, Refusal> {
        if self.rules.on_disk {
            return self.builder(spec);
        }
        let pool = self.choice.for_parts(&self.sealed_parts(spec.rows));
        let mut builder = pool
            .and_then(|pool| SealedBuilder::reserving(pool, spec))
            .map_err(|error| refusal_of(&error))?;
        if let Some(folder) = folder {
            builder.write_early(&folder.join(spec.region.to_string()), &self.storage.disk);
        }
        Ok(builder)
    }

    /// Allocates the memory or the disk space of a new sealed shard.
    pub(crate) fn builder(&self, spec: &SealedSpec) -> Result<SealedBuilder, Refusal> {
        let full = |error| refusal_of(&error);
        if !self.rules.on_disk {
            let pool = self.choice.for_parts(&self.sealed_parts(spec.rows));
            return SealedBuilder::new(pool.map_err(full)?, spec).map_err(full);
        }
        let directory = &self.storage.directory;
        let bytes = plan::disk_bytes(spec.rows, spec.row_bytes, spec.keyed);
        check_disk_room(directory.root(), bytes)?;
        let folder = directory.joining_folder(spec.shard.table);
        let path = folder.map_err(internal)?.join(spec.region.to_string());
        let pool = self.index_pool(spec.rows).map_err(full)?;
        SealedBuilder::on_disk(pool, spec, &path, &self.storage.disk).map_err(|error| match error {
            SealedFileError::Pool(error) => full(error),
            other => internal(other),
        })
    }

    /// The pool that is charged for the index of a shard on disk.
    fn index_pool(&self, rows: u64) -> Result<&Arc<Pool>, PoolError> {
        let bytes = plan::disk_index_bytes(rows, self.rules.dense.is_none());
        self.choice.for_parts(&[bytes])
    }

    fn recorded_pool(
        &self,
        shard: (TableGeneration, ShardIndex),
        parts: &[u64],
    ) -> Option<&Arc<Pool>> {
        let pool = self.recorded.get(&shard).copied();
        pool.filter(|pool| self.choice.admits(pool, parts))
    }

    /// Returns the sizes in bytes of the slab and the index of a sealed shard with `rows` rows.
    fn sealed_parts(&self, rows: u64) -> [u64; 2] {
        let keyed = self.rules.dense.is_none();
        let stride = plan::sealed_stride(self.rules.row_bytes as u32, keyed);
        // A larger row count is refused when the memory is allocated.
        let index = keyed.then(|| plan::sealed_index_bytes(rows.min(DENSE_ROWS_MAX)));
        [slab_bytes(rows, stride), index.unwrap_or(0)]
    }

    fn mutable_pool(&self, spec: &MutableSpec) -> Result<&Arc<Pool>, PoolError> {
        let recorded =
            |parts: &[u64]| self.recorded_pool((TableGeneration(0), spec.shard.shard), parts);
        let MutableKind::Dense { rows } = spec.kind else {
            return recorded(&[]).map_or_else(|| self.choice.for_growth(), Ok);
        };
        let strides = [
            plan::mutable_stride(spec.row_bytes),
            u64::from(spec.state_bytes).next_multiple_of(8),
        ];
        let parts = strides.map(|stride| slab_bytes(rows, stride));
        recorded(&parts).map_or_else(|| self.choice.for_parts(&parts), Ok)
    }

    fn load_as(&self, shard: ShardIndex, numbers: &mut NumberBlock) -> LoadAs {
        let (region, generation) = numbers.draw();
        LoadAs {
            cluster: self.storage.cluster,
            shard: self.rules.shard_id(shard.0),
            region,
            generation,
            seed: mneme_host::random(),
        }
    }

    /// For an Engram table, checks that `rows` equals the shard's fixed row count. Other dense
    /// tables may change size between versions, so the catalogue checks their shards together.
    pub(crate) fn check_rows(&self, shard: ShardIndex, rows: u64) -> Result<(), Refusal> {
        let Some(layout) = self.rules.dense.filter(|_| self.spec.engram.is_some()) else {
            return Ok(());
        };
        let wanted = layout.rows_of_shard(shard.0);
        if rows == wanted {
            return Ok(());
        }
        Err(Refusal::Shape {
            what: format!("the load of shard {shard}"),
            found: format!("{rows} rows"),
            wanted: format!("{wanted} rows"),
        })
    }
}

/// A slab's size before rounding. It saturates, because a loader may claim any number of rows.
fn slab_bytes(rows: u64, stride: u64) -> u64 {
    match rows.saturating_mul(stride) {
        0 => 0,
        bytes => bytes.saturating_add(HEADER_PAGE_BYTES),
    }
}
