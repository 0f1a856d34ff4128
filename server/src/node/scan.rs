//! Scans: the rows of one shard, a page at a time, and the number of rows above an age.

use mneme_host::blocking::block_in_place;
use mneme_memory::{Slot, StringIds};
use mneme_proto::control::NodeResponse;
use mneme_proto::ids::{ShardIndex, TableGeneration, TableId};
use mneme_proto::limits::CURSOR_SLOT_BITS;
use mneme_proto::mix64::mix64;
use mneme_proto::refusal::Refusal;
use mneme_proto::snapshot::RowBatch;

use super::Node;
use crate::clock::now_ms;
use crate::limits::SCAN_BYTES_MAX;
use crate::shard::rules::TableRules;
use crate::tables::{MutableShard, Source};

impl Node {
    /// Counts the rows that have been idle for `ms`. Shard locks are released between batches.
    pub(super) async fn count_idle_rows(
        &self,
        table: TableId,
        ms: u64,
    ) -> Result<NodeResponse, Refusal> {
        let table = self.local_copies.refresh(table).await?;
        table.check_in_service()?;
        let count = |shard: &MutableShard| {
            let mut rows = 0;
            let mut cursor = Some(0);
            while let Some(from) = cursor {
                let (more, next) = shard.core().unlogged().count_idle(from, ms, now_ms());
                rows += more;
                cursor = next;
            }
            rows
        };
        let rows = block_in_place(|| table.primaries().map(|(_, shard)| count(shard)).sum());
        Ok(NodeResponse::IdleRows(rows))
    }

    pub(super) async fn scan(
        &self,
        table: TableId,
        shard: ShardIndex,
        generation: TableGeneration,
        (cursor, rows_max): (u64, u32),
        (with_state, min_count): (bool, u32),
    ) -> Result<NodeResponse, Refusal> {
        let known = self
            .engine()
            .tables
            .get(table)
            .filter(|t| t.knows_generation(generation));
        let table = match known {
            Some(table) => table,
            None => self.local_copies.refresh(table).await?,
        };
        let rules = &*table.rules;
        let state_bytes = if with_state && !table.is_sealed() {
            rules.state_bytes
        } else {
            0
        };
        let stride = rules.row_bytes + state_bytes;
        let bytes = stride + size_of::<u64>() + rules.id_bytes_max();
        let rows_max = (rows_max as usize).clamp(1, (SCAN_BYTES_MAX / bytes).max(1));
        let moment = self.engine().moment();
        let mut page = RowBatch::default();
        let mut add = |place, row: &[u8], state: &[u8], ids: &StringIds| {
            let key = rules.key_of(shard.0, place);
            page.push(key, row, &state[..state_bytes], ids.get(key));
        };
        let next = block_in_place(|| match table.current_source(generation, shard)? {
            Source::Mutable(mutable) => {
                moment.check_lease()?;
                scan_mutable(rules, shard, mutable, cursor, rows_max, min_count, add)
            }
            Source::Sealed(sealed) => {
                let each = |place, row: &[u8]| add(place, row, &[], sealed.ids());
                let walked = sealed.each_from(cursor, rows_max, each);
                walked.map_err(|bad| table.bad_block(shard.0, &bad))
            }
        })?;
        // The padding row reads as zeros, as it does in a pull.
        let mut rows = page.keys.iter().zip(page.records.chunks_exact_mut(stride));
        if let Some((_, padding)) = rows.find(|(key, _)| Some(**key) == rules.padding_key) {
            padding.fill(0);
        }
        Ok(NodeResponse::Rows {
            keys: page.keys,
            rows: page.records,
            next,
            ids: page.ids,
        })
    }
}

/// Scans up to `rows_max` rows, and calls `add` for each that has had at least `min_count` pushes.
/// Returns the next cursor.
fn scan_mutable(
    rules: &TableRules,
    shard: ShardIndex,
    mutable: &MutableShard,
    cursor: u64,
    rows_max: usize,
    min_count: u32,
    mut add: impl FnMut(u64, &[u8], &[u8], &StringIds),
) -> Result<Option<u64>, Refusal> {
    // Hashed rows have other slots in another copy and after a recovery from disk, so a cursor also
    // identifies the region that it belongs to.
    let core = mutable.core();
    let mark = match rules.dense {
        Some(_) => 0,
        None => mix64(core.rows().header().generation.0) << CURSOR_SLOT_BITS,
    };
    let slot = if cursor == 0 { 0 } else { cursor ^ mark };
    if rules.dense.is_none() && slot >> CURSOR_SLOT_BITS != 0 {
        return Err(Refusal::conflict(
            format!("shard {shard}"),
            "it was reset or moved, or its node restarted, during the scan: begin again",
        ));
    }
    let mut found = core.rows().iter_from(slot);
    for _ in 0..rows_max {
        let Some((place, row, state)) = found.next() else {
            return Ok(None);
        };
        let usage = core.rows().usage(Slot::hint(found.next_slot() - 1));
        // A row without a push count has had at least the push that created it.
        if usage.count().max(1) >= min_count {
            add(place, row, state, &core.rows().ids);
        }
    }
    let next = mark | found.next_slot();
    Ok(found.next().map(|_| next))
}
