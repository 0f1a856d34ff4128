//! Where shards go. The leader decides it from the nodes' heartbeats and writes the result into the
//! command, so these rules may change without changing what an old log means.
//!
//! A pull costs one frame for each node that it touches, so a table gets as few nodes as its size
//! needs. They come from different failure domains, and share its shards in proportion to their
//! free memory. The copies of a shard go to different nodes, and to different domains as far as the
//! table's nodes have any. The backups of one node's primaries are spread over the other nodes, so
//! that these share its load after a fail-over.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub use mneme_proto::capacity::{check_tier, free_bytes, too_few_nodes};
use mneme_proto::ids::NodeId;
use mneme_proto::limits::{
    DENSE_ROW_OVERHEAD_BYTES, HASHED_ROW_OVERHEAD_BYTES, SHARDS_MAX, SHARDS_PER_NODE_DEFAULT,
};
use mneme_proto::readable;
use mneme_proto::schema::{SchemaError, TableKind, TableSpec};
use mneme_proto::table_options::TableOptions;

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

/// Chooses `copies` nodes for each shard of a new table, the primary first. The result is empty if
/// there are too few `targets`. If `spec` sets a number of shards, that number is kept and spread
/// over as many nodes as possible.
#[must_use]
pub fn place(
    spec: &TableSpec,
    copies: u32,
    expected_rows: Option<u64>,
    targets: &[Target<'_>],
) -> Vec<Vec<NodeId>> {
    place_within(spec, copies, expected_rows, targets, None)
}

/// As [`place`], but spreads a given number of shards over at most `nodes_max` nodes for each copy.
fn place_within(
    spec: &TableSpec,
    copies: u32,
    expected_rows: Option<u64>,
    targets: &[Target<'_>],
    nodes_max: Option<u32>,
) -> Vec<Vec<NodeId>> {
    let copies = copies as usize;
    let ranked = ranked(&with_room(spec, copies, expected_rows, targets), copies);
    if ranked.len() < copies {
        return Vec::new();
    }
    let for_all_copies = |(nodes, shards): (usize, u32)| (nodes * copies, shards);
    let (nodes, shards) = match (spec.shards, spec.kind, expected_rows) {
        (shards @ 1.., ..) => {
            let nodes = nodes_max.map_or(shards, |most| most.min(shards));
            for_all_copies((nodes as usize, shards.min(SHARDS_MAX)))
        }
        (0, TableKind::Dense { rows }, _) | (0, _, Some(rows)) => {
            for_all_copies(sized(spec, rows, &ranked))
        }
        (0, TableKind::Hashed, None) => {
            let nodes = ranked.len().min(UNSIZED_NODES_MAX);
            let shards = (nodes as u32 * SHARDS_PER_NODE_DEFAULT).min(UNSIZED_SHARDS_MAX);
            // A row limit can be raised later, so it may only increase the number of nodes and
            // shards.
            let limit = spec.rows_max().map(|max| sized(spec, max.rows, &ranked));
            (nodes, shards.next_power_of_two()).max(for_all_copies(limit.unwrap_or_default()))
        }
    };
    let nodes = &ranked[..nodes.clamp(copies, ranked.len())];
    let primaries = share_out(shards as usize, nodes).into_iter();
    let mut sets: Vec<_> = primaries.map(|primary| vec![primary]).collect();
    add_copies(&mut sets, copies, nodes);
    sets
}

/// Chooses the nodes of each shard of a new table, the primary first. With [`TableOptions::nodes`],
/// the table has that many disjoint replica sets, among which its shards are divided.
///
/// # Errors
/// [`SchemaError`] if there are too few nodes or shards, or if the nodes lack the usual headroom
/// and the table could have more.
pub fn place_with(
    spec: &TableSpec,
    options: &TableOptions,
    expected_rows: Option<u64>,
    targets: &[Target<'_>],
) -> Result<Vec<Vec<NodeId>>, SchemaError> {
    let nodes = options.nodes as usize;
    let copies = options.copies() as usize;
    let most = targets.len() / copies;
    if nodes == 0 || most == 0 {
        let nodes_max = Some(options.nodes_max).filter(|most| *most > 0);
        let sets = place_within(spec, options.copies(), expected_rows, targets, nodes_max);
        return Ok(sets);
    }
    let refuse = |why| Err(SchemaError::new(TableOptions::NODES, why));
    if nodes > most {
        return refuse(format!(
            "{nodes} nodes per copy need {} nodes in all, and only {} can take shards: start more \
             nodes, or ask for at most {most}",
            nodes * copies,
            targets.len()
        ));
    }
    let rows = known_rows(spec, expected_rows);
    let bytes = table_bytes(spec, rows.unwrap_or(0));
    let shards = match spec.shards {
        0 => shards_for(rows.map_or(u64::MAX, |_| bytes), nodes),
        shards => shards.min(SHARDS_MAX),
    } as usize;
    if shards < nodes {
        return refuse(format!(
            "{nodes} is more than the table's shards ({shards}): ask for fewer nodes or more shards"
        ));
    }
    let mut roomy = targets.to_vec();
    roomy.sort_by_key(|target| Reverse(target.free_bytes));
    let needed = |nodes: usize| (bytes / nodes as u64).saturating_mul(PLACED_HEADROOM);
    let domains = BTreeSet::from_iter(targets.iter().map(|target| target.domain)).len();
    // The free memory of the fullest node that the table needs. Failure domains come before room.
    let least_free = |nodes: usize| {
        let mut best = with_rounds(roomy.clone());
        best.sort_by_key(|(round, _)| *round > nodes * copies.div_ceil(domains));
        let free = best[..nodes * copies].iter().map(|(_, t)| t.free_bytes);
        free.fold(u64::MAX, u64::min)
    };
    let enough = (nodes..most)
        .find(|&nodes| least_free(nodes) >= needed(nodes))
        .unwrap_or(most);
    if enough > nodes {
        return refuse(format!(
            "with {nodes}, each node needs {} free, {PLACED_HEADROOM} times its part of the table, \
             to hold later versions: ask for {enough}, or give the nodes more memory",
            readable::bytes(needed(nodes))
        ));
    }
    let least = needed(nodes).min(least_free(nodes));
    roomy.retain(|target| target.free_bytes >= least);
    let sets = disjoint_sets(ranked(&roomy, nodes * copies), nodes, copies);
    // Each set gets one shard, and the rest in proportion to the free memory of its fullest node.
    let fullest = |set: &Vec<Target<'_>>| set.iter().map(|target| target.free_bytes).min();
    let shares = Vec::from_iter((0..).zip(&sets).map(|(at, set)| Target {
        node: NodeId(at),
        free_bytes: fullest(set).unwrap_or(0),
        ..set[0]
    }));
    let rest = share_out(shards - nodes, &shares).into_iter();
    let members = |at: usize| sets[at].iter().map(|target| target.node).collect();
    Ok((0..nodes)
        .chain(rest.map(|at| at.0 as usize))
        .map(members)
        .collect())
}

/// Takes `count` replica sets from the start of `ranked`, each spread over failure domains.
fn disjoint_sets(mut ranked: Vec<Target<'_>>, count: usize, copies: usize) -> Vec<Vec<Target<'_>>> {
    ranked.truncate(count * copies);
    // Dealing the nodes of one domain in a row puts them into different sets.
    ranked.sort_by_key(|target| target.domain);
    let set = |first| ranked.iter().copied().skip(first).step_by(count).collect();
    (0..count).map(set).collect()
}

/// Fills a table's replica sets up to `copies` copies, as far as there are `targets`. The table
/// stays on its current nodes, and gains others until it spans `nodes` nodes.
pub fn refill(sets: &mut [Vec<NodeId>], copies: u32, nodes: usize, targets: &[Target<'_>]) {
    let copies = copies as usize;
    let members: BTreeSet<NodeId> = sets.iter().flatten().copied().collect();
    let is_member = |target: &Target<'_>| members.contains(&target.node);
    let (mut own, others): (Vec<_>, Vec<_>) = targets.iter().copied().partition(is_member);
    let mut others = ranked(&others, copies);
    others.sort_by_key(|other| own.iter().any(|target| target.domain == other.domain));
    others.truncate(nodes.max(copies).saturating_sub(own.len()));
    own.append(&mut others);
    add_copies(sets, copies, &own);
}

/// Adds nodes to each replica set until it has `copies`. It picks the failure domain with the
/// fewest of the set's copies, and there the node with the fewest copies per free byte. Each set
/// that a node already shares with this set's primary counts as one more copy on that node.
fn add_copies(sets: &mut [Vec<NodeId>], copies: usize, targets: &[Target<'_>]) {
    let indexes: BTreeMap<_, _> = targets.iter().map(|t| t.node).zip(0_usize..).collect();
    let mut held = vec![0_u32; targets.len()];
    for at in sets.iter().flatten().filter_map(|node| indexes.get(node)) {
        held[*at] += 1;
    }
    let mut shared = BTreeMap::<Option<NodeId>, Vec<u32>>::new();
    for set in sets {
        while set.len() < copies {
            let shared = shared.entry(set.first().copied());
            let shared = shared.or_insert_with(|| vec![0; targets.len()]);
            let members = set.iter().filter_map(|node| indexes.get(node));
            let domains: Vec<_> = members.map(|at| targets[*at].domain).collect();
            let beside = |at: usize| domains.iter().filter(|d| **d == targets[at].domain).count();
            let load = |at: usize| (&targets[at], held[at] + shared[at]);
            let order = |a: &usize, b: &usize| {
                (beside(*a).cmp(&beside(*b))).then_with(|| by_load(load(*a), load(*b)))
            };
            let free = (0..targets.len()).filter(|at| !set.contains(&targets[*at].node));
            let Some(best) = free.min_by(order) else {
                break;
            };
            held[best] += 1;
            shared[best] += 1;
            set.push(targets[best].node);
        }
    }
}

/// Chooses new nodes for `shards` shards whose nodes were lost and that hold about `bytes` in
/// total. The result is empty if `targets` is.
#[must_use]
pub fn place_again(shards: usize, bytes: u64, targets: &[Target<'_>]) -> Vec<NodeId> {
    let ranked = ranked(targets, 1);
    let nodes = nodes_for(bytes, &ranked).max(shards.div_ceil(SPREAD_SHARDS_MIN as usize));
    share_out(shards, &ranked[..nodes.min(ranked.len())])
}

/// The targets that have room for a shard, or all if too few have or the shard's size is unknown.
fn with_room<'a>(
    spec: &TableSpec,
    copies: usize,
    expected_rows: Option<u64>,
    targets: &[Target<'a>],
) -> Vec<Target<'a>> {
    let rows = known_rows(spec, expected_rows);
    let bytes = rows.and_then(|rows| table_bytes(spec, rows).checked_div(spec.shards.into()));
    let mut fit = targets.to_vec();
    fit.retain(|target| Some(target.free_bytes) >= bytes);
    if fit.len() >= copies {
        fit
    } else {
        targets.to_vec()
    }
}

const fn known_rows(spec: &TableSpec, expected_rows: Option<u64>) -> Option<u64> {
    match spec.kind {
        TableKind::Dense { rows } => Some(rows),
        TableKind::Hashed => expected_rows,
    }
}

/// An estimate of the memory of one copy of `rows` rows.
fn table_bytes(spec: &TableSpec, rows: u64) -> u64 {
    let overhead = match spec.kind {
        TableKind::Hashed => HASHED_ROW_OVERHEAD_BYTES,
        TableKind::Dense { .. } => DENSE_ROW_OVERHEAD_BYTES,
    };
    rows.saturating_mul(u64::from(spec.row_bytes()) + u64::from(spec.state_bytes()) + overhead)
}

/// The numbers of nodes and of shards for a table of `rows` rows.
fn sized(spec: &TableSpec, rows: u64, ranked: &[Target<'_>]) -> (usize, u32) {
    let bytes = table_bytes(spec, rows);
    let nodes = nodes_for(bytes, ranked);
    (nodes, shards_for(bytes, nodes))
}

/// The number of shards of a table with `bytes` on `nodes` nodes.
fn shards_for(bytes: u64, nodes: usize) -> u32 {
    let least = if nodes == 1 { 1 } else { SPREAD_SHARDS_MIN };
    let each = bytes / nodes as u64 / PLACED_SHARD_BYTES;
    let each = each.clamp(least.into(), SHARDS_PER_NODE_DEFAULT.into()) as u32;
    (nodes as u32 * each).min(SHARDS_MAX).next_power_of_two()
}

/// How many nodes, from the start of `ranked`, are needed to hold `bytes` with headroom.
fn nodes_for(bytes: u64, ranked: &[Target<'_>]) -> usize {
    let mut capacity = 0;
    let enough = ranked.iter().position(|target| {
        capacity += (target.free_bytes / PLACED_HEADROOM).min(PLACED_NODE_BYTES);
        capacity >= bytes
    });
    enough.map_or(ranked.len(), |last| last + 1)
}

/// Compares two nodes by their shards per free byte, if each took one more.
fn by_load((a, a_shards): (&Target<'_>, u32), (b, b_shards): (&Target<'_>, u32)) -> Ordering {
    let cross = |shards: u32, free: u64| (u128::from(shards) + 1) * u128::from(free.max(1));
    cross(a_shards, b.free_bytes).cmp(&cross(b_shards, a.free_bytes))
}

/// Sorts targets by preference: the least loaded node of each failure domain, then the second of
/// each, and so on. Nodes that are nearly full are left out, unless fewer than `needed` would
/// remain.
fn ranked<'a>(targets: &[Target<'a>], needed: usize) -> Vec<Target<'a>> {
    let free: u128 = targets.iter().map(|t| u128::from(t.free_bytes)).sum();
    let least = free / targets.len().max(1) as u128 / u128::from(NEARLY_FULL_PART);
    let mut targets = targets.to_vec();
    let has_room = |target: &Target<'_>| u128::from(target.free_bytes) >= least;
    if targets.iter().filter(|target| has_room(target)).count() >= needed {
        targets.retain(has_room);
    }
    targets.sort_by(|a, b| by_load((a, a.shards), (b, b.shards)));
    let mut rounds = with_rounds(targets);
    rounds.sort_by_key(|(round, _)| *round);
    rounds.into_iter().map(|(_, target)| target).collect()
}

/// Numbers the targets of each failure domain from 1.
fn with_rounds<'a>(targets: Vec<Target<'a>>) -> Vec<(usize, Target<'a>)> {
    let mut taken = BTreeMap::<&str, usize>::new();
    let with_round = |target: Target<'a>| {
        let round = taken.entry(target.domain).or_default();
        *round += 1;
        (*round, target)
    };
    targets.into_iter().map(with_round).collect()
}

/// Returns a node for each shard, in proportion to free memory. D'Hondt's method minimises the
/// largest fraction of free memory that any node has to give.
fn share_out(shards: usize, targets: &[Target<'_>]) -> Vec<NodeId> {
    // The lightest node is the last, and of equal ones the first of `targets`.
    let order = |a: &(usize, u32), b: &(usize, u32)| {
        by_load((&targets[b.0], b.1), (&targets[a.0], a.1)).then(b.0.cmp(&a.0))
    };
    let mut given = Vec::from_iter((0..targets.len()).map(|at| (at, 0)));
    given.sort_by(order);
    let mut given = VecDeque::from(given);
    let next = |_| {
        let (at, shards) = given.pop_back()?;
        let heavier = (at, shards + 1);
        let position = given.partition_point(|other| order(other, &heavier).is_lt());
        given.insert(position, heavier);
        Some(targets[at].node)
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

    /// The nodes of a table with one copy.
    fn place(spec: &TableSpec, rows: Option<u64>, targets: &[Target<'_>]) -> Vec<NodeId> {
        super::place(spec, 1, rows, targets).concat()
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
    fn node_and_shard_counts_grow_with_the_table() {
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
    fn each_copy_lies_on_the_nodes_that_were_asked_for() {
        let mut cluster = targets(&[500, 900, 500, 900, 500, 500, 10].map(|gib| gib << 30));
        for target in &mut cluster[..3] {
            target.domain = "other";
        }
        let mut engram = spec(TableKind::Dense { rows: 768_000_000 });
        let sets = |spec: &TableSpec, nodes, replicas| {
            let mut options = TableOptions::default();
            (options.nodes, options.replicas) = (nodes, replicas);
            let placed = place_with(spec, &options, None, &cluster);
            placed.map(BTreeSet::from_iter).map_err(|error| error.why)
        };
        assert_eq!(sets(&engram, 1, 2), Ok([vec![NodeId(1), NodeId(3)]].into()));
        let three = sets(&engram, 3, 2).unwrap();
        assert_eq!(three.len(), 3);
        assert!(
            three
                .iter()
                .all(|set| set[0].0 < 3 && (3..6).contains(&set[1].0))
        );
        assert_eq!(sets(&engram, 7, 1).unwrap().len(), 7, "there are no more");
        assert!(sets(&engram, 1, 3).unwrap_err().contains("ask for 2"));
        assert!(sets(&engram, 4, 2).unwrap_err().contains("at most 3"));
        engram.shards = 2;
        assert!(sets(&engram, 3, 1).unwrap_err().contains("shards (2)"));

        cluster[3].domain = "other";
        let mut options = TableOptions::default();
        (options.nodes, options.replicas) = (1, 2);
        assert!(
            place_with(&engram, &options, None, &cluster).is_err(),
            "only one domain has room"
        );
    }

    #[test]
    fn shards_are_placed_by_free_memory() {
        let hashed = spec(TableKind::Hashed);
        let placed = |free| counts(&place(&hashed, None, &targets(free)));
        assert_eq!(placed(&[100, 300]), [(0, 8), (1, 24)]);
        assert_eq!(placed(&[1, 300]), [(1, 16)]);
        assert_eq!(placed(&[0, 0]), [(0, 16), (1, 16)]);
    }

    /// Small tables are spread in proportion to free memory, even before heartbeats report their
    /// usage.
    #[test]
    fn small_tables_are_spread_by_free_memory() {
        let mut cluster = targets(&[1 << 30, 1 << 30, 2 << 30]);
        for _ in 0..400 {
            let placed = place(&spec(TableKind::Hashed), Some(10), &cluster);
            cluster[placed[0].0 as usize].shards += 1;
        }
        let held: Vec<_> = cluster.iter().map(|target| target.shards).collect();
        assert_eq!(held, [100, 100, 200]);
    }

    #[test]
    fn copies_go_to_different_nodes_and_primaries_are_spread() {
        let mut hashed = spec(TableKind::Hashed);
        hashed.shards = 64;
        let cluster = targets(&[1000, 1001, 1002, 1003]);
        for copies in [2, 3, 4] {
            let sets = super::place(&hashed, copies, None, &cluster);
            assert!(sets.iter().all(|set| counts(set).len() == copies as usize));
            let primaries: Vec<_> = sets.iter().map(|set| set[0]).collect();
            assert!(counts(&primaries).iter().all(|(_, count)| *count == 16));
            let is_even = |(_, count): &(u64, u32)| count.abs_diff(16 * copies) <= 1;
            assert!(counts(&sets.concat()).iter().all(is_even), "{sets:?}");
            // Every other node takes over a part of a node's primaries.
            let led = sets.iter().filter(|set| set[0] == NodeId(0));
            assert_eq!(counts(&led.flatten().copied().collect::<Vec<_>>()).len(), 4);
        }
        assert!(super::place(&hashed, 5, None, &cluster).is_empty());
        // A nearly full node is used if there would otherwise be too few nodes.
        assert!(!super::place(&hashed, 2, None, &targets(&[1, 300])).is_empty());
    }

    #[test]
    fn copies_go_to_different_domains() {
        let mut cluster = targets(&[1 << 40; 5]);
        cluster[4].domain = "other";
        for rows in [None, Some(10)] {
            let sets = super::place(&spec(TableKind::Hashed), 2, rows, &cluster);
            assert!(!sets.is_empty() && sets.iter().all(|set| set.contains(&NodeId(4))));
        }
    }

    #[test]
    fn short_sets_are_filled_from_few_nodes() {
        let mut sets = vec![vec![NodeId(0)], vec![], vec![NodeId(1), NodeId(0)]];
        refill(&mut sets, 3, 2, &targets(&[1 << 30; 8]));
        assert_eq!(counts(&sets.concat()), [(0, 3), (1, 3), (2, 3)]);
        assert_eq!((sets[0][0], sets[2][0]), (NodeId(0), NodeId(1)));
    }

    #[test]
    fn nodes_come_from_different_domains() {
        let mut cluster = targets(&[1 << 40; 4]);
        cluster[3].domain = "other";
        let placed = place(&spec(TableKind::Hashed), Some(100_000_000), &cluster);
        assert_eq!(counts(&placed), [(0, 16), (3, 16)]);
    }
}
