//! Where shards go. The leader decides it from the nodes' heartbeats and writes the result into the
//! command, so these rules may change without changing what an old log means.
//!
//! A pull costs one frame for each node that it touches, so a table gets as few nodes as its size
//! needs. They come from different failure domains, and share its shards in proportion to their
//! free memory.

use std::cmp::Ordering;
use std::collections::BTreeMap;

pub use mneme_proto::capacity::{check_tier, free_bytes};
use mneme_proto::ids::NodeId;
use mneme_proto::limits::{
    DENSE_ROW_OVERHEAD_BYTES, HASHED_ROW_OVERHEAD_BYTES, SHARDS_MAX, SHARDS_PER_NODE_DEFAULT,
};
use mneme_proto::schema::{TableKind, TableSpec};

use crate::limits::{
    NEARLY_FULL_PART, PLACED_HEADROOM, PLACED_NODE_BYTES, PLACED_SHARD_BYTES, SPREAD_SHARDS_MIN,
    UNSIZED_NODES_MAX, UNSIZED_SHARDS_MAX,
};

/// A node that may take shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Target<'a> {
    /// The node.
    pub node: NodeId,
    /// The node's failure domain.
    pub domain: &'a str,
    /// The number of shards on the node, over all tables.
    pub shards: u32,
    /// Free space in the node's pools of the table's tier.
    pub free_bytes: u64,
}

/// Chooses a node for each shard of a new table. The result is empty if `targets` is. If `spec`
/// sets a number of shards, that number is kept and spread over as many nodes as possible.
#[must_use]
pub fn place(spec: &TableSpec, expected_rows: Option<u64>, targets: &[Target<'_>]) -> Vec<NodeId> {
    let ranked = ranked(targets);
    if ranked.is_empty() {
        return Vec::new();
    }
    let (nodes, shards) = match (spec.shards, spec.kind, expected_rows) {
        (shards @ 1.., ..) => (shards as usize, shards.min(SHARDS_MAX)),
        (0, TableKind::Dense { rows }, _) | (0, _, Some(rows)) => sized(spec, rows, &ranked),
        (0, TableKind::Hashed, None) => {
            let nodes = ranked.len().min(UNSIZED_NODES_MAX);
            let shards = (nodes as u32 * SHARDS_PER_NODE_DEFAULT).min(UNSIZED_SHARDS_MAX);
            // A row limit can be raised later, so it may only increase the number of nodes and
            // shards.
            let limit = spec.rows_max().map(|max| sized(spec, max.rows, &ranked));
            (nodes, shards.next_power_of_two()).max(limit.unwrap_or_default())
        }
    };
    share_out(shards as usize, &ranked[..nodes.min(ranked.len())])
}

/// Chooses new nodes for `shards` shards whose nodes were lost and that hold about `bytes` in
/// total. The result is empty if `targets` is.
#[must_use]
pub fn place_again(shards: usize, bytes: u64, targets: &[Target<'_>]) -> Vec<NodeId> {
    let ranked = ranked(targets);
    let nodes = nodes_for(bytes, &ranked).max(shards.div_ceil(SPREAD_SHARDS_MIN as usize));
    share_out(shards, &ranked[..nodes.min(ranked.len())])
}

/// The numbers of nodes and of shards for a table of `rows` rows.
fn sized(spec: &TableSpec, rows: u64, ranked: &[Target<'_>]) -> (usize, u32) {
    let overhead = match spec.kind {
        TableKind::Hashed => HASHED_ROW_OVERHEAD_BYTES,
        TableKind::Dense { .. } => DENSE_ROW_OVERHEAD_BYTES,
    };
    let row_bytes = u64::from(spec.row_bytes()) + u64::from(spec.state_bytes()) + overhead;
    let bytes = rows.saturating_mul(row_bytes);
    let nodes = nodes_for(bytes, ranked);
    let least = if nodes == 1 { 1 } else { SPREAD_SHARDS_MIN };
    let each = bytes / nodes as u64 / PLACED_SHARD_BYTES;
    let each = each.clamp(least.into(), SHARDS_PER_NODE_DEFAULT.into()) as u32;
    let shards = (nodes as u32 * each).min(SHARDS_MAX);
    (nodes, shards.next_power_of_two())
}

/// How many of the first nodes it takes to hold `bytes` with room to spare.
fn nodes_for(bytes: u64, ranked: &[Target<'_>]) -> usize {
    let mut room = 0;
    let enough = ranked.iter().position(|target| {
        room += (target.free_bytes / PLACED_HEADROOM).min(PLACED_NODE_BYTES);
        room >= bytes
    });
    enough.map_or(ranked.len(), |last| last + 1)
}

/// Compares two nodes by their shards per free byte, if each took one more.
fn by_load((a, a_shards): (&Target<'_>, u32), (b, b_shards): (&Target<'_>, u32)) -> Ordering {
    let cross = |shards: u32, free: u64| (u128::from(shards) + 1) * u128::from(free.max(1));
    cross(a_shards, b.free_bytes).cmp(&cross(b_shards, a.free_bytes))
}

/// Sorts targets by preference: the least loaded node of each failure domain, then the second of
/// each, and so on. Nodes that are nearly full are left out.
fn ranked<'a>(targets: &[Target<'a>]) -> Vec<Target<'a>> {
    let free: u128 = targets.iter().map(|t| u128::from(t.free_bytes)).sum();
    let least = free / targets.len().max(1) as u128 / u128::from(NEARLY_FULL_PART);
    let mut targets = targets.to_vec();
    targets.retain(|target| u128::from(target.free_bytes) >= least);
    targets.sort_by(|a, b| by_load((a, a.shards), (b, b.shards)));
    let mut taken = BTreeMap::<&str, u32>::new();
    let with_round = |target: Target<'a>| {
        let round = taken.entry(target.domain).or_default();
        *round += 1;
        (*round, target)
    };
    let mut rounds: Vec<_> = targets.into_iter().map(with_round).collect();
    rounds.sort_by_key(|(round, _)| *round);
    rounds.into_iter().map(|(_, target)| target).collect()
}

/// Distributes shards by D'Hondt's method, which minimises the largest share of free memory that
/// any node has to give.
fn share_out(shards: usize, targets: &[Target<'_>]) -> Vec<NodeId> {
    let mut given: Vec<_> = targets.iter().map(|target| (target, 0)).collect();
    let next = |_| {
        let (target, shards) = given.iter_mut().min_by(|a, b| by_load(**a, **b))?;
        *shards += 1;
        Some(target.node)
    };
    (0..shards).filter_map(next).collect()
}

#[cfg(test)]
mod tests {
    use mneme_proto::schema::{Dtype, RowSchema};

    use super::*;

    fn targets(free: &[u64]) -> Vec<Target<'static>> {
        let target = |(node, free_bytes): (u64, &u64)| Target {
            node: NodeId(node),
            domain: "rack",
            shards: 0,
            free_bytes: *free_bytes,
        };
        (0..).zip(free).map(target).collect()
    }

    fn spec(kind: TableKind) -> TableSpec {
        TableSpec::new("t", kind, RowSchema::single(Dtype::U8, 264))
    }

    /// Shards by node.
    fn counts(placed: &[NodeId]) -> Vec<(u64, u32)> {
        let mut counts = BTreeMap::new();
        for node in placed {
            *counts.entry(node.0).or_default() += 1;
        }
        counts.into_iter().collect()
    }

    #[test]
    fn nodes_and_shards_follow_the_size() {
        let cluster = targets(&[1500 << 30; 200]);
        let shape = |spec: &TableSpec, rows| {
            let placed = place(spec, rows, &cluster);
            (counts(&placed).len(), placed.len())
        };
        let dense = |rows| spec(TableKind::Dense { rows });
        assert_eq!(shape(&dense(1000), None), (1, 1));
        assert_eq!(shape(&dense(10_000_000), None), (1, 16));
        assert_eq!(shape(&dense(768_000_000), None), (13, 256));
        let mut hashed = spec(TableKind::Hashed);
        assert_eq!(shape(&hashed, Some(0)), (1, 1));
        assert_eq!(shape(&hashed, Some(u64::MAX)), (200, 4096));
        assert_eq!(shape(&hashed, None), (8, 64));
        hashed.limits.max_rows = Some(20_000_000_000);
        assert_eq!(shape(&hashed, None), (200, 4096));
        hashed.shards = 32;
        assert_eq!(shape(&hashed, Some(1)), (32, 32));
        assert_eq!(place(&hashed, None, &[]), []);
    }

    #[test]
    fn shards_follow_free_memory() {
        let hashed = spec(TableKind::Hashed);
        let placed = |free| counts(&place(&hashed, None, &targets(free)));
        assert_eq!(placed(&[100, 300]), [(0, 8), (1, 24)]);
        assert_eq!(placed(&[1, 300]), [(1, 16)]);
        assert_eq!(placed(&[0, 0]), [(0, 16), (1, 16)]);
    }

    /// Heartbeats show the memory of a table only after the next one was placed.
    #[test]
    fn small_tables_take_turns() {
        let mut cluster = targets(&[1 << 30, 1 << 30, 2 << 30]);
        for _ in 0..400 {
            let placed = place(&spec(TableKind::Hashed), Some(10), &cluster);
            cluster[placed[0].0 as usize].shards += 1;
        }
        let held: Vec<_> = cluster.iter().map(|target| target.shards).collect();
        assert_eq!(held, [100, 100, 200]);
    }

    #[test]
    fn nodes_come_from_different_domains() {
        let mut cluster = targets(&[1 << 40; 4]);
        cluster[3].domain = "other";
        let placed = place(&spec(TableKind::Hashed), Some(100_000_000), &cluster);
        assert_eq!(counts(&placed), [(0, 16), (3, 16)]);
    }
}
