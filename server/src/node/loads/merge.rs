//! A node's part in a merge: it copies the unchanged rows of the published version into a load. The
//! node keeps nothing between two steps, so a step may be repeated.

use mneme_host::blocking::block_in_place;
use mneme_memory::SealedShard;
use mneme_proto::control::NodeResponse;
use mneme_proto::frame::LoadHeader;
use mneme_proto::ids::{ShardIndex, TableGeneration, TableId};
use mneme_proto::mix64::shard_of_key;
use mneme_proto::publish::{Change, MergeStep};
use mneme_proto::refusal::Refusal;
use mneme_proto::snapshot::RowBatch;
use zerocopy::IntoBytes;

use super::Loads;
use crate::tables::{Source, Table};

impl Loads {
    /// The slots in which a sealed version has these keys.
    pub(crate) async fn locate_rows(
        &self,
        table: TableId,
        generation: TableGeneration,
        keys: &[u64],
    ) -> Result<NodeResponse, Refusal> {
        let table = self.local_copies.table(table).await?;
        let locate = |key: &u64| {
            let shard = ShardIndex(shard_of_key(*key, table.rules.shards));
            let rows = sealed(&table, generation, shard)?;
            let slot = rows
                .disk()
                .map_or_else(|| rows.locate(*key), |disk| disk.locate(*key));
            Ok(slot.unwrap_or(u64::MAX))
        };
        block_in_place(|| keys.iter().map(locate).collect::<Result<_, _>>())
            .map(NodeResponse::Slots)
    }

    /// Copies the rows of one step into the load `generation`.
    pub(crate) async fn merge_rows(
        &self,
        table: TableId,
        generation: TableGeneration,
        step: &MergeStep,
    ) -> Result<NodeResponse, Refusal> {
        let table = self.local_copies.table(table).await?;
        step.check(&table.spec)?;
        let base = sealed(&table, step.base, step.shard)?;
        if step.first.saturating_add(step.slots.into()) > base.rows() {
            return Err(Refusal::malformed(
                "a merge names slots that its base lacks",
            ));
        }
        let mut batch = RowBatch::default();
        batch
            .records
            .reserve(step.slots as usize * base.row_bytes());
        let mut changes = step.changes(base.row_bytes());
        let add = |key, old: &[u8]| match changes.next() {
            Some(Change::Kept) => batch.push(key, old, &[], base.ids().get(key)),
            Some(Change::Replaced(new)) => batch.push(key, new, &[], base.ids().get(key)),
            Some(Change::Deleted) | None => {}
        };
        block_in_place(|| base.each_from(step.first, step.slots as usize, add))
            .map_err(|bad| table.bad_block(step.shard.0, &bad))?;
        let header = LoadHeader {
            table: table.id.0.into(),
            generation: generation.0.into(),
            first: step.to.into(),
            shard: step.shard.0.into(),
            rows: (batch.keys.len() as u32).into(),
            keyed: u8::from(base.keyed()),
            reserved: [0; 7],
        };
        let keys = if base.keyed() { &batch.keys[..] } else { &[] };
        if !batch.keys.is_empty() {
            let frame = [
                header.as_bytes(),
                keys.as_bytes(),
                &batch.records,
                &batch.ids,
            ]
            .concat();
            self.load_rows(frame.into()).await?;
        }
        Ok(NodeResponse::Done)
    }
}

fn sealed(
    table: &Table,
    generation: TableGeneration,
    shard: ShardIndex,
) -> Result<&SealedShard, Refusal> {
    match table.current_source(generation, shard)? {
        Source::Sealed(rows) => Ok(rows),
        Source::Mutable(_) => Err(Refusal::malformed(
            "the base of a merge is a sealed version",
        )),
    }
}
