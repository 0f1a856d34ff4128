//! The rows of a merge: those of the published version, with the changes of one step.

use bytes::Bytes;
use mneme_memory::SealedShard;
use mneme_proto::frame::LoadHeader;
use mneme_proto::ids::{ShardIndex, TableGeneration};
use mneme_proto::mix64::shard_of_key;
use mneme_proto::publish::{Change, MergeStep};
use mneme_proto::refusal::Refusal;
use mneme_proto::snapshot::RowBatch;
use zerocopy::IntoBytes;

use super::search::slot_of;
use crate::tables::{Source, Table};

/// The slot of each key in a sealed version, or `u64::MAX` for a key that it lacks.
pub fn locate(
    table: &Table,
    generation: TableGeneration,
    keys: &[u64],
) -> Result<Vec<u64>, Refusal> {
    let locate = |key: &u64| {
        let shard = ShardIndex(shard_of_key(*key, table.rules.shards));
        Ok(slot_of(sealed(table, generation, shard)?, *key).unwrap_or(u64::MAX))
    };
    keys.iter().map(locate).collect()
}

/// Builds the frame that adds one step's rows to the load `generation`. Returns `None` if the step
/// deletes all its rows.
pub fn load_frame(
    table: &Table,
    generation: TableGeneration,
    step: &MergeStep,
) -> Result<Option<Bytes>, Refusal> {
    step.check(&table.spec)?;
    let base = sealed(table, step.base, step.shard)?;
    if step.first.saturating_add(step.slots.into()) > base.rows() {
        return Err(Refusal::malformed(
            "a merge names slots beyond the end of its base version",
        ));
    }
    let mut batch = RowBatch::default();
    let row_bytes = base.row_bytes();
    batch.records.reserve(step.slots as usize * row_bytes);
    let mut changes = step.changes(row_bytes);
    let add = |key, old: &[u8]| match changes.next() {
        Some(Change::Kept) => batch.push(key, old, &[], base.ids().get(key)),
        Some(Change::Replaced(new)) => batch.push(key, new, &[], base.ids().get(key)),
        Some(Change::Deleted) | None => {}
    };
    base.each_from(step.first, step.slots as usize, add)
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
    let parts = [
        header.as_bytes(),
        keys.as_bytes(),
        &batch.records,
        &batch.ids,
    ];
    Ok((!batch.keys.is_empty()).then(|| parts.concat().into()))
}

fn sealed(
    table: &Table,
    generation: TableGeneration,
    shard: ShardIndex,
) -> Result<&SealedShard, Refusal> {
    match table.current_source(generation, shard)? {
        Source::Sealed(rows) => Ok(rows),
        Source::Mutable(_) => Err(Refusal::malformed("a merge needs a sealed base")),
    }
}
