//! Fills a sealed shard, from a mutable one or from the frames of a load.

use mneme_host::yielding;
use mneme_memory::{SealError, SealedBuilder};
use mneme_proto::frame::LoadView;
use mneme_proto::refusal::Refusal;
use mneme_proto::snapshot::RowBatch;
use mneme_proto::string_ids::IdList;

use crate::limits::ROWS_PER_COPY;
use crate::shard::refusal_of;
use crate::shard::walk::visit_batch;
use crate::tables::MutableShard;

/// Like [`copy_rows`] for a hashed shard, but in the order of the keys.
pub fn copy_rows_by_key(
    shard: &MutableShard,
    row_bytes: usize,
    builder: &mut SealedBuilder,
) -> Result<(), Refusal> {
    let mut all = Vec::new();
    shard.visit_rows(|_| true, |row| all.push(row.local_key));
    all.sort_unstable();
    for keys in all.chunks(ROWS_PER_COPY) {
        let mut batch = RowBatch {
            keys: keys.to_vec(),
            records: vec![0; keys.len() * row_bytes],
            ids: Vec::new(),
        };
        let mut statuses = vec![0; keys.len()];
        let read = shard
            .reader
            .read_batch(keys, &mut batch.records, &mut statuses);
        if !read.is_ok_and(|read| read.found == keys.len()) {
            let why = "it was aborted while the rows were being copied";
            return Err(Refusal::conflict("the seal", why));
        }
        shard.core().rows().ids.list(keys, &mut batch.ids);
        append(builder, &batch)?;
    }
    Ok(())
}

/// Copies the rows of a shard that accepts no more pushes into `builder`. The shard's lock is
/// released between batches, so that other requests do not wait long.
pub fn copy_rows(
    shard: &MutableShard,
    keyed: bool,
    builder: &mut SealedBuilder,
) -> Result<(), Refusal> {
    let mut cursor = Some(0);
    while let Some(from) = cursor {
        let mut batch = RowBatch::default();
        cursor = visit_batch(shard.core().rows(), from, ROWS_PER_COPY, |row| {
            batch.push(row.local_key, row.values, &[], row.string_id());
        });
        if !keyed {
            batch.keys.clear();
        }
        append(builder, &batch)?;
    }
    Ok(())
}

/// Stores the rows of a load frame. `shares_core` says that serving threads run on this core too.
pub fn put_frame(
    builder: &mut SealedBuilder,
    view: &LoadView<'_>,
    shares_core: bool,
) -> Result<(), Refusal> {
    let added = builder.ids_mut().add(view.ids);
    added.map_err(|error| refusal_of(&error))?;
    let put = || builder.put(view.header.first.get(), view.keys, view.rows);
    yielding::scope_sharing(shares_core, put).map_err(|error| seal_refused(&error))
}

/// Writes a batch after the rows that `builder` has.
fn append(builder: &mut SealedBuilder, batch: &RowBatch) -> Result<(), Refusal> {
    let added = builder.ids_mut().add(IdList(&batch.ids));
    added.map_err(|error| refusal_of(&error))?;
    let put = builder.put(builder.written_rows(), &batch.keys, &batch.records);
    put.map_err(|error| seal_refused(&error))
}

/// The refusal of a load or a seal whose shard was not built.
#[must_use]
pub fn seal_refused(error: &SealError) -> Refusal {
    match error {
        SealError::OutOfRange { .. } | SealError::Shape { .. } => {
            Refusal::malformed(error.to_string())
        }
        SealError::Disk(_) | SealError::Memory(_) => Refusal::internal(error.to_string()),
        SealError::Incomplete { .. } | SealError::DuplicateKey { .. } => {
            Refusal::conflict("the load", error.to_string())
        }
    }
}
