//! How one shard is made: a mutable one empty, a sealed one from its file or from what a pool kept.

use std::sync::Arc;

use mneme_memory::mutable::create_filled;
use mneme_memory::{
    LoadAs, MutableKind, MutableSpec, PlaneLayout, PoolError, SealedFileError, SealedShard,
    SealedSpec,
};
use mneme_proto::ids::{ClusterId, Epoch, ShardIndex};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;

use super::Holdings;
use crate::node::catalogue::NumberBlock;
use crate::node::directory::SealedFile;
use crate::pools::Pools;
use crate::shard::Shard;
use crate::shard::rules::TableRules;
use crate::tables::MutableShard;

/// What all shards of a table are made with.
pub(crate) struct ShardMaker<'a> {
    cluster: ClusterId,
    pools: &'a Pools,
    spec: &'a TableSpec,
    rules: &'a Arc<TableRules>,
}

impl Holdings {
    pub(crate) fn shard_maker<'a>(
        &'a self,
        spec: &'a TableSpec,
        rules: &'a Arc<TableRules>,
    ) -> ShardMaker<'a> {
        ShardMaker {
            cluster: self.registration.cluster,
            pools: &self.pools,
            spec,
            rules,
        }
    }
}

impl ShardMaker<'_> {
    /// An empty mutable shard at an epoch, as what began in another; a dense one's rows are the
    /// initializer's.
    pub(crate) fn mutable(
        &self,
        shard: ShardIndex,
        (epoch, began): (Epoch, Epoch),
        numbers: &mut NumberBlock,
    ) -> Result<Arc<MutableShard>, PoolError> {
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
        let (mut writer, _) = create_filled(self.pools.roomiest(), &spec, fill)?;
        writer.set_primary_since(epoch);
        let core = Shard::new(Arc::clone(rules), shard.0, epoch, writer);
        Ok(Arc::new(MutableShard::new(core, began, generation)))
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

    /// A sealed shard that an earlier life left in a pool, by the file that it was saved as. Its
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
        self.pools.iter().find_map(adopt).map(Arc::new)
    }

    /// A sealed shard from its file, whose bytes are checked.
    pub(crate) fn load(
        &self,
        shard: ShardIndex,
        file: &SealedFile,
        numbers: &mut NumberBlock,
    ) -> Result<Arc<SealedShard>, SealedFileError> {
        let load = self.load_as(shard, numbers);
        let (mut pool, mut tries) = (self.pools.roomiest(), self.pools.media().len());
        loop {
            let loaded = SealedShard::load(&file.path, pool, &load);
            tries -= 1;
            // Shards that are loaded beside this one may have filled the pool.
            if loaded.is_ok() || tries == 0 || Arc::ptr_eq(pool, self.pools.roomiest()) {
                return loaded.map(Arc::new);
            }
            pool = self.pools.roomiest();
        }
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
