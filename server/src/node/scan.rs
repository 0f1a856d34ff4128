//! Scans: the rows of one shard, a page at a time, and the number of rows above an age.

use mneme_host::blocking::block_in_place;
use mneme_proto::control::NodeResponse;
use mneme_proto::ids::{ShardIndex, TableGeneration, TableId};
use mneme_proto::limits::CURSOR_SLOT_BITS;
use mneme_proto::mix64::mix64;
use mneme_proto::refusal::Refusal;
use mneme_proto::snapshot::RowBatch;

use super::Node;
use crate::clock::now_ms;
use crate::limits::SCAN_PAGE_BYTES;
use crate::shard::rules::TableRules;
use crate::shard::walk::{StoredRow, visit_batch};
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
                mneme_host::progress::note();
                cursor = next;
            }
            rows
        };
        let rows = block_in_place(|| table.primaries().map(|(_, shard)| count(shard)).sum());
        Ok(NodeResponse::IdleRows(rows))
    }

    #[allow(clippy::too_many_arguments, reason = "the fields of the request")]
    pub(super) async fn scan(
        &self,
        table: TableId,
        shard: ShardIndex,
        generation: TableGeneration,
        cursor: u64,
        rows_max: u32,
        with_state: bool,
        min_count: u32,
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
        let rows_max = (rows_max as usize).clamp(1, (SCAN_PAGE_BYTES / bytes).max(1));
        let moment = self.engine().moment();
        let mut page = RowBatch::default();
        page.records.reserve(rows_max * stride);
        let mut add = |local_key, row: &[u8], state: &[u8], id: Option<&str>| {
            let key = rules.key_of(shard.0, local_key);
            page.push(key, row, &state[..state_bytes], id);
        };
        let next = block_in_place(|| match table.current_source(generation, shard)? {
            Source::Mutable(mutable) => {
                moment.check_lease()?;
                scan_mutable(rules, shard, mutable, cursor, rows_max, |row| {
                    // A row without a push count has had at least the push that created it.
                    if row.usage().count().max(1) >= min_count {
                        add(row.local_key, row.values, row.state, row.string_id());
                    }
                })
            }
            Source::Sealed(sealed) => {
                let each =
                    |local_key, row: &[u8]| add(local_key, row, &[], sealed.ids().get(local_key));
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

/// Visits up to `rows_max` rows from a client's cursor on. Returns the next cursor.
fn scan_mutable(
    rules: &TableRules,
    shard: ShardIndex,
    mutable: &MutableShard,
    cursor: u64,
    rows_max: usize,
    visit: impl FnMut(StoredRow<'_>),
) -> Result<Option<u64>, Refusal> {
    // Hashed rows have other slots in another copy and after a recovery from disk, so a cursor also
    // identifies the region that it belongs to.
    let mut core = mutable.core();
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
    let next = visit_batch(core.rows(), slot, rows_max, visit);
    if rules.dense.is_none() {
        (core.unlogged()).note_scan(cursor == 0, next.is_none(), now_ms());
    }
    Ok(next.map(|next| mark | next))
}
