//! Reads the rows of one shard, a page at a time.

use mneme_proto::control::NodeResponse;
use mneme_proto::ids::{ShardIndex, TableGeneration};
use mneme_proto::limits::CURSOR_SLOT_BITS;
use mneme_proto::mix64::mix64;
use mneme_proto::refusal::Refusal;
use mneme_proto::snapshot::RowBatch;

use crate::clock::{Moment, now_ms};
use crate::limits::SCAN_PAGE_BYTES;
use crate::shard::rules::TableRules;
use crate::shard::walk::{StoredRow, visit_batch};
use crate::tables::{MutableShard, Source, Table};

/// The page that a client asks for.
pub struct Page {
    /// The shard to read.
    pub shard: ShardIndex,
    /// The sealed version, or 0 for mutable rows.
    pub generation: TableGeneration,
    /// Where the last page ended, or 0.
    pub cursor: u64,
    /// The most rows to visit.
    pub rows_max: u32,
    /// Whether each row is followed by its optimizer's state.
    pub with_state: bool,
    /// Mutable rows with fewer pushes are left out.
    pub min_count: u32,
}

impl Page {
    /// Reads the page, and returns it with the next cursor.
    pub fn read(self, table: &Table, moment: Moment) -> Result<NodeResponse, Refusal> {
        table.check_restored()?;
        let Self { shard, cursor, .. } = self;
        let rules = &*table.rules;
        let state_bytes = if self.with_state && !table.is_sealed() {
            rules.state_bytes
        } else {
            0
        };
        let stride = rules.row_bytes + state_bytes;
        let bytes = stride + size_of::<u64>() + rules.id_bytes_max();
        let rows_max = (self.rows_max as usize).clamp(1, (SCAN_PAGE_BYTES / bytes).max(1));
        let mut page = RowBatch::default();
        page.records.reserve(rows_max * stride);
        let mut add = |local_key, row: &[u8], state: &[u8], id: Option<&str>| {
            let key = rules.key_of(shard.0, local_key);
            page.push(key, row, &state[..state_bytes], id);
        };
        let next = match table.current_source(self.generation, shard)? {
            Source::Mutable(mutable) => {
                moment.check_lease()?;
                scan_mutable(rules, shard, mutable, cursor, rows_max, |row| {
                    // A row without a push count has had at least the push that created it.
                    if row.usage().count().max(1) >= self.min_count {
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
        }?;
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
        let why = "it was reset or moved, or its node restarted, during the scan: begin again";
        return Err(Refusal::conflict(format!("shard {shard}"), why));
    }
    let next = visit_batch(core.rows(), slot, rows_max, visit);
    if rules.dense.is_none() {
        (core.unlogged()).note_scan(cursor == 0, next.is_none(), now_ms());
    }
    Ok(next.map(|next| mark | next))
}
