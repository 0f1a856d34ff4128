//! Scans: the rows of one shard, a page at a time, and the number of rows above an age.

use mneme_host::blocking::block_in_place;
use mneme_memory::{SealedShard, Slot};
use mneme_proto::control::NodeResponse;
use mneme_proto::ids::{ShardIndex, TableGeneration, TableId};
use mneme_proto::limits::CURSOR_SLOT_BITS;
use mneme_proto::mix64::mix64;
use mneme_proto::refusal::Refusal;

use super::Node;
use crate::clock::now_ms;
use crate::limits::SCAN_BYTES_MAX;
use crate::shard::rules::TableRules;
use crate::tables::{MutableShard, Source};

/// The keys and rows of one scan step, and the cursor of the next step.
#[derive(Default)]
struct Page {
    keys: Vec<u64>,
    rows: Vec<u8>,
    next: Option<u64>,
    ids: Vec<u8>,
}

impl Page {
    /// Takes the next `rows_max` items of `found`. Each has the next slot, the key, and the row
    /// with its state unless it is left out.
    fn fill<'a>(
        found: impl Iterator<Item = (u64, u64, Option<[&'a [u8]; 2]>)>,
        rows_max: usize,
    ) -> Self {
        let mut page = Self::default();
        let mut cursor = 0;
        for (at, (next, key, row)) in found.enumerate() {
            if at == rows_max {
                page.next = Some(cursor);
                break;
            }
            cursor = next;
            page.keys.extend(row.map(|_| key));
            row.iter()
                .flatten()
                .for_each(|part| page.rows.extend_from_slice(part));
        }
        page
    }
}

impl Node {
    /// Answers `NodeRequest::CountIdleRows`. A shard is locked for a piece at a time.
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
        let mut page = match table.current_source(generation, shard)? {
            Source::Mutable(mutable) => {
                moment.check_lease()?;
                block_in_place(|| {
                    scan_mutable(
                        rules,
                        shard,
                        mutable,
                        cursor,
                        rows_max,
                        state_bytes,
                        min_count,
                    )
                })?
            }
            Source::Sealed(sealed) => scan_sealed(rules, shard, sealed, cursor, rows_max),
        };
        // The padding row reads as zeros, as it does in a pull.
        let mut rows = page.keys.iter().zip(page.rows.chunks_exact_mut(stride));
        if let Some((_, padding)) = rows.find(|(key, _)| Some(**key) == rules.padding_key) {
            padding.fill(0);
        }
        Ok(NodeResponse::Rows {
            keys: page.keys,
            rows: page.rows,
            next: page.next,
            ids: page.ids,
        })
    }
}

fn scan_mutable(
    rules: &TableRules,
    shard: ShardIndex,
    mutable: &MutableShard,
    cursor: u64,
    rows_max: usize,
    state_bytes: usize,
    min_count: u32,
) -> Result<Page, Refusal> {
    // Hashed rows have other slots in another copy and after a recovery from disk, so a cursor also
    // identifies the region that it belongs to.
    let core = mutable.core();
    let mark = match rules.dense {
        Some(_) => 0,
        None => mix64(core.rows().header().generation.0) << CURSOR_SLOT_BITS,
    };
    let slot = if cursor == 0 { 0 } else { cursor ^ mark };
    if rules.dense.is_none() && slot >> CURSOR_SLOT_BITS != 0 {
        return Err(Refusal::Conflict {
            what: format!("shard {shard}"),
            why: "it was reset or moved, or its node restarted, during the scan: begin again"
                .into(),
        });
    }
    let mut found = core.rows().iter_from(slot);
    let next = std::iter::from_fn(|| {
        let (place, row, state) = found.next()?;
        // A row without a usage has had at least the push that made it.
        let count = core
            .rows()
            .usage(Slot::hint(found.next_slot() - 1))
            .count()
            .max(1);
        let row = (count >= min_count).then(|| [row, &state[..state_bytes]]);
        Some((mark | found.next_slot(), rules.key_of(shard.0, place), row))
    });
    let mut page = Page::fill(next, rows_max);
    core.rows().ids.list(&page.keys, &mut page.ids);
    Ok(page)
}

fn scan_sealed(
    rules: &TableRules,
    shard: ShardIndex,
    sealed: &SealedShard,
    cursor: u64,
    rows_max: usize,
) -> Page {
    let found = sealed.iter_from(cursor).zip(cursor + 1..);
    let found =
        found.map(|((place, row), next)| (next, rules.key_of(shard.0, place), Some([row, &[]])));
    let mut page = Page::fill(found, rows_max);
    sealed.ids().list(&page.keys, &mut page.ids);
    page
}
