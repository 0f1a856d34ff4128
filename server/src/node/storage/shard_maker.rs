//! How one shard is made: a mutable one empty, a sealed one from its file or from what a pool kept.

use std::sync::Arc;

use mneme_memory::mutable::create_filled;
use mneme_memory::{
    LoadAs, MutableKind, MutableSpec, MutableWriter, PlaneLayout, Pool, PoolError, SealedBuilder,
    SealedFileError, SealedShard, SealedSpec, plan,
};
use mneme_proto::ids::{ClusterId, Epoch, ShardIndex, TableGeneration};
use mneme_proto::layout::HEADER_PAGE_BYTES;
use mneme_proto::limits::DENSE_ROWS_MAX;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;

use super::Storage;
use crate::node::catalogue::NumberBlock;
use crate::node::directory::SealedFile;
use crate::pools::{PoolChoice, PoolRecord, Pools, ShardPools};
use crate::shard::Shard;
use crate::shard::rules::TableRules;
use crate::tables::MutableShard;

/// What all shards of a table are made with.
pub(crate) struct ShardMaker<'a> {
    cluster: ClusterId,
    pools: &'a Pools,
    pub(crate) choice: PoolChoice<'a>,
    recorded: ShardPools<'a>,
    spec: &'a TableSpec,
    rules: &'a Arc<TableRules>,
}

impl Storage {
    pub(crate) fn shard_maker<'a>(
        &'a self,
        spec: &'a TableSpec,
        rules: &'a Arc<TableRules>,
    ) -> ShardMaker<'a> {
        ShardMaker {
            cluster: self.cluster,
            pools: &self.pools,
            choice: self.pools.choice(spec.tier),
            recorded: ShardPools::new(),
            spec,
            rules,
        }
    }
}

impl ShardMaker<'_> {
    /// Has shards that were here before go back to their pools.
    pub(crate) fn by_record(mut self, record: &PoolRecord) -> Self {
        self.recorded = self.pools.recorded(record);
        self
    }

    /// An empty mutable shard at an epoch, as what began in another; a dense one's rows are the
    /// initializer's.
    pub(crate) fn mutable(
        &self,
        shard: ShardIndex,
        (epoch, began): (Epoch, Epoch),
        numbers: &mut NumberBlock,
    ) -> Result<Arc<MutableShard>, PoolError> {
        let mut writer = self.mutable_store(shard, numbers)?;
        writer.set_primary_since(epoch);
        let generation = writer.header().generation;
        let core = Shard::new(Arc::clone(self.rules), shard.0, epoch, writer);
        Ok(Arc::new(MutableShard::new(core, began, generation)))
    }

    /// Creates the store of such a shard. That of a hashed table takes no memory until its first
    /// row.
    pub(crate) fn mutable_store(
        &self,
        shard: ShardIndex,
        numbers: &mut NumberBlock,
    ) -> Result<MutableWriter, PoolError> {
        let rules = self.rules;
        let (region, generation) = numbers.draw();
        let (state_region, _) = numbers.draw();
        let spec = MutableSpec {
            cluster: self.cluster,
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
            seed: rand::random(),
            planes: PlaneLayout::of_schema(&self.spec.schema),
        };
        let mut words = Vec::new();
        let fill = |local, row: &mut [u8], state: &mut [u8]| {
            let layout = rules
                .dense
                .as_ref()
                .expect("only a dense shard's rows are filled");
            rules.fresh(layout.row_of(shard.0, local), row, state, &mut words);
        };
        Ok(create_filled(self.mutable_pool(&spec)?, &spec, fill)?.0)
    }

    /// What a sealed shard of `rows` rows is made of.
    pub(crate) fn sealed_spec(
        &self,
        shard: ShardIndex,
        rows: u64,
        numbers: &mut NumberBlock,
    ) -> SealedSpec {
        let (region, generation) = numbers.draw();
        SealedSpec {
            cluster: self.cluster,
            shard: self.rules.shard_id(shard.0),
            region,
            generation,
            row_bytes: self.rules.row_bytes as u32,
            rows,
            keyed: self.rules.dense.is_none(),
            seed: rand::random(),
            planes: PlaneLayout::of_schema(&self.spec.schema),
        }
    }

    /// A sealed shard that an earlier process left in a pool, by the file that it was saved as. Its
    /// rows are not read: they must be verified.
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
        // Not from a pool that the table was in for want of its tier: it may be shared now (I-13).
        self.choice.iter().find_map(adopt).map(Arc::new)
    }

    /// A sealed shard from its file, whose bytes are checked.
    pub(crate) fn load(
        &self,
        (generation, shard): (TableGeneration, ShardIndex),
        file: &SealedFile,
        numbers: &mut NumberBlock,
    ) -> Result<Arc<SealedShard>, SealedFileError> {
        let load = self.load_as(shard, numbers);
        let parts = self.sealed_parts(SealedShard::rows_of(&file.path, &load)?);
        let choose = || {
            let recorded = self.recorded_pool((generation, shard), &parts);
            recorded.map_or_else(|| self.choice.for_parts(&parts), Ok)
        };
        let (mut pool, mut tries) = (choose()?, self.choice.count());
        loop {
            let loaded = SealedShard::load(&file.path, pool, &load);
            tries -= 1;
            // Shards that are loaded beside this one may have filled the pool.
            let next = choose()?;
            if loaded.is_ok() || tries == 0 || Arc::ptr_eq(pool, next) {
                return loaded.map(Arc::new);
            }
            pool = next;
        }
    }

    /// Takes the memory of a sealed shard.
    pub(crate) fn builder(&self, spec: &SealedSpec) -> Result<SealedBuilder, PoolError> {
        SealedBuilder::new(self.choice.for_parts(&self.sealed_parts(spec.rows))?, spec)
    }

    fn recorded_pool(
        &self,
        shard: (TableGeneration, ShardIndex),
        parts: &[u64],
    ) -> Option<&Arc<Pool>> {
        let pool = self.recorded.get(&shard).copied();
        pool.filter(|pool| self.choice.admits(pool, parts))
    }

    /// Bytes of slab and index.
    fn sealed_parts(&self, rows: u64) -> [u64; 2] {
        let keyed = self.rules.dense.is_none();
        let stride = plan::sealed_stride(self.rules.row_bytes as u32, keyed);
        // More rows are refused when their memory is asked for.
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
            cluster: self.cluster,
            shard: self.rules.shard_id(shard.0),
            region,
            generation,
            seed: rand::random(),
        }
    }

    /// Checks that a load names as many rows as a shard of an Engram table has. Versions of other
    /// dense tables may differ in size: the catalogue checks their shards together.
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

/// What a slab takes before it is rounded, whatever a loader claims of its rows.
fn slab_bytes(rows: u64, stride: u64) -> u64 {
    match rows.saturating_mul(stride) {
        0 => 0,
        bytes => bytes.saturating_add(HEADER_PAGE_BYTES),
    }
}
