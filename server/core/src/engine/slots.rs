//! Slot hints: the slots of a pull's rows, so that the client can fetch them by RDMA READ next
//! time.

use bytes::{BufMut, Bytes};
use mneme_memory::Slot;
use mneme_proto::frame::{NO_SLOT, PullView};
use mneme_proto::ids::{Epoch, TableGeneration};

use crate::tables::{Source, Table};

/// The last section of the answer to a pull with `PULL_WITH_SLOTS`. A hint may become stale at any
/// time, so the client must validate what it reads from the slot.
pub(super) fn hints(table: &Table, view: &PullView<'_>) -> Bytes {
    let mut hints = Vec::with_capacity(8 * (view.groups.len() + view.keys.len()));
    let asked = TableGeneration(view.header.generation.get());
    let mut keys = view.keys.iter();
    for group in view.groups {
        let source = table.source(asked, group.shard.get(), Epoch(group.epoch.get()));
        let source = source.ok().filter(|_| table.rules.dense.is_none());
        hints.put_u64_le(match source {
            Some(Source::Mutable(shard)) => shard.generation.0,
            Some(Source::Sealed(shard)) => shard.header().generation.0,
            None => 0,
        });
        for key in keys.by_ref().take(group.keys.get() as usize) {
            let slot = source.as_ref().and_then(|source| match source {
                Source::Mutable(shard) => shard.reader.locate(key.get()).map(Slot::number),
                Source::Sealed(shard) => shard.locate(key.get()),
            });
            hints.put_u64_le(slot.unwrap_or(NO_SLOT));
        }
    }
    hints.into()
}
