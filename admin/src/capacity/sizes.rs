//! The memory that a table takes, and the memory that a cluster has free.

use mneme_memory::plan::{disk_bytes, disk_index_bytes, mutable_bytes_on, sealed_bytes_on};
use mneme_proto::capacity;
use mneme_proto::control::{ClusterStatus, NodeStatus};
use mneme_proto::map::NodeEntry;
use mneme_proto::schema::{SchemaError, TableKind, TableSpec, TierChoice};

/// The bytes that all shards of a table with `rows` rows take. `spec.shards` must be the actual
/// number of shards, not 0. Hashed keys are assumed to spread evenly. Of a table on disk only the
/// index is in memory.
#[must_use]
pub fn table_bytes(spec: &TableSpec, rows: u64, sealed: bool, page_bytes: u64) -> u64 {
    let hashed = spec.kind == TableKind::Hashed;
    let layout = spec.dense_layout();
    let shards = u64::from(spec.shards);
    let row_bytes = spec.row_bytes();
    let shard_bytes = |shard| {
        let rows = match layout {
            Some(layout) => layout.rows_of_shard(shard),
            None => rows / shards + u64::from(u64::from(shard) < rows % shards),
        };
        if spec.tier == TierChoice::Disk {
            disk_index_bytes(rows, hashed)
        } else if sealed {
            sealed_bytes_on(page_bytes, rows, row_bytes, hashed)
        } else {
            mutable_bytes_on(page_bytes, rows, row_bytes, spec.state_bytes(), hashed)
        }
    };
    (0..spec.shards)
        .map(shard_bytes)
        .fold(0, u64::saturating_add)
}

/// About the disk space that one copy of a sealed table with `rows` rows takes.
#[must_use]
pub fn disk_table_bytes(spec: &TableSpec, rows: u64) -> u64 {
    disk_bytes(rows, spec.row_bytes(), spec.kind == TableKind::Hashed)
}

/// The smallest page size among these nodes' pools of a tier. A device allocates whole extents.
pub fn page_bytes<'a>(nodes: impl IntoIterator<Item = &'a NodeEntry>, tier: TierChoice) -> u64 {
    let media = nodes.into_iter().flat_map(|node| &node.media);
    let pages = media
        .filter(|medium| tier.admits(medium.tier))
        .map(|medium| medium.page_bytes);
    pages.min().unwrap_or(0).max(1).into()
}

/// Refuses a tier that no live node offers.
///
/// # Errors
/// [`SchemaError`] with the remedy.
pub fn check_tier(cluster: &ClusterStatus, tier: TierChoice) -> Result<(), SchemaError> {
    let alive = cluster.nodes.iter().filter(|node| node.alive);
    capacity::check_tier(tier, alive.map(|node| &node.pools[..]))
}

/// Whether the catalogue would place new shards of this tier on a node.
pub(super) fn takes_shards(node: &NodeStatus, tier: TierChoice) -> bool {
    let is_writable = !node.disk.as_ref().is_some_and(|disk| disk.unwritable);
    node.alive && is_writable && capacity::free_bytes(&node.pools, tier).is_some()
}

/// Checks that enough live nodes offer `tier` to hold `copies` replicas. One copy always passes.
///
/// # Errors
/// [`SchemaError`] with the remedy.
pub fn check_copies(
    cluster: &ClusterStatus,
    tier: TierChoice,
    copies: u32,
) -> Result<(), SchemaError> {
    let takers = cluster.nodes.iter().filter(|node| takes_shards(node, tier));
    let nodes = takers.count();
    if copies > 1 && nodes < copies as usize {
        return Err(capacity::too_few_nodes(copies, nodes));
    }
    Ok(())
}

/// Sums the free bytes of a tier's pools over all live nodes.
#[must_use]
pub fn free_bytes(cluster: &ClusterStatus, tier: TierChoice) -> u64 {
    let alive = cluster.nodes.iter().filter(|node| node.alive);
    alive
        .filter_map(|node| capacity::free_bytes(&node.pools, tier))
        .fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use mneme_proto::schema::{Dtype, RowSchema};

    use super::*;

    fn spec(kind: TableKind) -> TableSpec {
        TableSpec {
            shards: 32,
            tenant: "default".into(),
            ..TableSpec::new("t", kind, RowSchema::single(Dtype::U8, 264))
        }
    }

    /// A large table of large rows takes at most a tenth more memory than its bare rows.
    #[test]
    fn large_tables_take_little_more_than_their_rows() {
        let rows = 10_000_000;
        let dense = spec(TableKind::Dense { rows });
        let bare = rows * 264;
        let sealed = table_bytes(&dense, rows, true, 4096);
        assert!(sealed >= bare && sealed < bare + bare / 10, "{sealed}");
        let hashed = spec(TableKind::Hashed);
        let mutable = table_bytes(&hashed, rows, false, 4096);
        assert!(mutable >= bare && mutable < bare + rows * 50, "{mutable}");
        assert_eq!(table_bytes(&hashed, 0, false, 4096), 0);
    }
}
