//! What a table counts towards its tenant's `max-bytes` (I-12).
//!
//! The figures follow from a table's settings and its number of rows, so that they can be shown
//! before the table exists. They cover all memory of its shards, except for the rounding of sizes.

use std::collections::BTreeMap;

use crate::control::SealedVersion;
use crate::layout::HEADER_PAGE_BYTES;
use crate::limits::{DENSE_ROW_OVERHEAD_BYTES, HASHED_ROW_OVERHEAD_BYTES};
use crate::map::{Descriptor, NodeEntry};
use crate::schema::{TableKind, TableSpec};
use crate::string_ids::KeyType;
use crate::table_options::TableOptions;

impl TableSpec {
    /// The bytes that one copy of a row counts towards its tenant's `max-bytes`.
    #[must_use]
    pub fn quota_row_bytes(&self, is_sealed: bool) -> u64 {
        let [row, state] = [self.row_bytes(), self.state_bytes()]
            .map(|bytes| u64::from(bytes).next_multiple_of(size_of::<u64>() as u64));
        match (self.kind, is_sealed) {
            (TableKind::Hashed, false) => row + state + HASHED_ROW_OVERHEAD_BYTES,
            (TableKind::Hashed, true) => row + HASHED_ROW_OVERHEAD_BYTES,
            (TableKind::Dense { .. }, false) => row + state + DENSE_ROW_OVERHEAD_BYTES,
            (TableKind::Dense { .. }, true) => row,
        }
    }

    /// Converts `id_bytes` of string ids to the number of rows of equal quota cost, rounded up.
    #[must_use]
    pub fn quota_rows_for_ids(&self, id_bytes: u64, is_sealed: bool) -> u64 {
        id_bytes.div_ceil(self.quota_row_bytes(is_sealed).max(1))
    }
}

/// The quota cost of a table's mutable rows, or of one sealed version, including all replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct QuotaCost {
    /// The cost of the empty table: the minimum size of each shard, the admission sketch, and a
    /// cache's room on disk.
    pub fixed_bytes: u64,
    /// The bytes of each row.
    pub row_bytes: u64,
    /// The minimum size of one copy of a shard.
    shard_bytes: u64,
}

impl QuotaCost {
    /// The cost of a table whose shards are on `nodes`. An empty shard costs a header, and a page
    /// each for rows, optimizer state and index. The page size is the largest that the nodes have
    /// in the table's tier.
    pub fn of<'a>(
        spec: &TableSpec,
        options: &TableOptions,
        is_sealed: bool,
        nodes: impl IntoIterator<Item = &'a NodeEntry>,
    ) -> Self {
        let media = nodes.into_iter().flat_map(|node| &node.media);
        let pages = media.filter(|medium| spec.tier.admits(medium.tier));
        let page = pages.fold(HEADER_PAGE_BYTES, |page, m| page.max(m.page_bytes.into()));
        let has_state = !is_sealed && spec.state_bytes() > 0;
        let parts = 1 + u64::from(has_state) + u64::from(spec.kind == TableKind::Hashed);
        let copies = u64::from(options.copies());
        let retention = &options.retention;
        let sketch = if !is_sealed && retention.filters_keys() {
            retention.effective_sketch_bytes()
        } else {
            0
        };
        let beside = sketch.saturating_add(options.cache_disk_bytes);
        let shard_bytes = HEADER_PAGE_BYTES + parts * page;
        let shards = shard_bytes * u64::from(spec.shards.max(1));
        Self {
            shard_bytes,
            fixed_bytes: shards.saturating_mul(copies).saturating_add(beside),
            row_bytes: spec.quota_row_bytes(is_sealed).max(1) * copies,
        }
    }

    /// The quota cost in bytes of a table with `rows` rows.
    #[must_use]
    pub const fn bytes(self, rows: u64) -> u64 {
        (rows.saturating_mul(self.row_bytes)).saturating_add(self.fixed_bytes)
    }

    /// Returns the number of rows that a sealed shard is charged as. With string ids, whose size
    /// only the node knows, that is at least the shard's memory use converted to rows.
    #[must_use]
    pub fn rows_of_shard(self, spec: &TableSpec, region: &Descriptor) -> u64 {
        let beyond = region.bytes.saturating_sub(self.shard_bytes);
        match spec.key_type {
            KeyType::String => region.rows.max(spec.quota_rows_for_ids(beyond, true)),
            KeyType::U64 => region.rows,
        }
    }

    /// A sealed version's quota cost in rows.
    #[must_use]
    pub fn rows_of_version(self, spec: &TableSpec, version: &SealedVersion) -> u64 {
        let copies = version.replicas.iter();
        let shards = copies.map(|copy| (copy.shard, self.rows_of_shard(spec, &copy.region)));
        BTreeMap::from_iter(shards).values().sum()
    }
}
