//! Shard placement for commands that list only candidate nodes, as in logs of formats 1 and 2.
//! Replaying such a log must always give the same state, so this algorithm must never change.
//!
//! A table is spread over failure domains first, then over the nodes of each, so that the loss of a
//! domain takes no more of it than it must.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mneme_proto::ids::NodeId;
use mneme_proto::limits::{SHARDS_MAX, SHARDS_PER_NODE_DEFAULT};
use mneme_proto::refusal::Refusal;

use crate::state::command::Candidate;
use crate::state::node_registry::NodeRegistry;

/// A node that may take shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct NodeLoad<'a> {
    /// The node's failure domain.
    domain: &'a str,
    /// The number of shards on the node, over all tables.
    held: u32,
    /// Free space in the node's pools.
    free_bytes: u64,
}

/// A node's sort key for the next shard of its domain; the smallest wins. It compares the node's
/// shards of this table (so that every table is spread over all nodes), then its free memory, then
/// its shards of all tables.
type Claim = (u32, Reverse<u64>, u32, NodeId);

/// The default number of shards of a table: 16 per node, rounded up to a power of two.
fn shards_default(nodes: usize) -> u32 {
    let wanted = (nodes as u64).saturating_mul(u64::from(SHARDS_PER_NODE_DEFAULT));
    wanted.min(u64::from(SHARDS_MAX)).next_power_of_two() as u32
}

/// Chooses a node for each of `shards`. There must be a candidate.
fn spread(shards: u32, nodes: &BTreeMap<NodeId, NodeLoad<'_>>) -> Vec<NodeId> {
    let mut domains = BTreeMap::<&str, BTreeSet<Claim>>::new();
    for (node, load) in nodes {
        let claim = (0, Reverse(load.free_bytes), load.held, *node);
        domains.entry(load.domain).or_default().insert(claim);
    }
    // The next shard goes to the domain with the fewest shards of this table, then with the best
    // claim.
    let mut turns: BTreeSet<(u32, Claim, &str)> = domains
        .iter()
        .filter_map(|(domain, claims)| Some((0, *claims.first()?, *domain)))
        .collect();
    let mut next = || {
        let (shards, _, domain) = turns.pop_first()?;
        let claims = domains.get_mut(domain)?;
        let (mine, free, held, node) = claims.pop_first()?;
        claims.insert((mine + 1, free, held + 1, node));
        turns.insert((shards + 1, *claims.first()?, domain));
        Some(node)
    };
    (0..shards)
        .map(|_| next().expect("there is a candidate"))
        .collect()
}

/// Spreads shards over the candidates that are registered and not dead.
pub(super) fn place_evenly(
    registry: &NodeRegistry,
    shards: u32,
    candidates: &[Candidate],
) -> Result<Vec<NodeId>, Refusal> {
    let living = |candidate: &Candidate| {
        let record = registry.get(candidate.node)?;
        let load = NodeLoad {
            domain: &record.entry.domain,
            held: record.shards,
            free_bytes: candidate.free_bytes,
        };
        (!record.entry.dead).then_some((record.entry.node, load))
    };
    let nodes: BTreeMap<_, _> = candidates.iter().filter_map(living).collect();
    match (nodes.len(), shards) {
        (0, _) => Err(Refusal::NoNodes),
        (count, 0) => Ok(spread(shards_default(count), &nodes)),
        _ => Ok(spread(shards, &nodes)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(placed: &[NodeId]) -> BTreeMap<NodeId, u32> {
        let mut counts = BTreeMap::new();
        for node in placed {
            *counts.entry(*node).or_default() += 1;
        }
        counts
    }

    #[test]
    fn default_shard_counts_match_the_design() {
        assert_eq!(shards_default(1), 16);
        assert_eq!(shards_default(2), 32);
        assert_eq!(shards_default(3), 64);
        assert_eq!(shards_default(256), 4096);
        assert_eq!(shards_default(100_000), 4096);
    }

    const fn at(domain: &str, held: u32, free_bytes: u64) -> NodeLoad<'_> {
        NodeLoad {
            domain,
            held,
            free_bytes,
        }
    }

    #[test]
    fn a_table_is_spread_evenly_whatever_nodes_hold() {
        let nodes = BTreeMap::from([
            (NodeId(1), at("a", 500, 10)),
            (NodeId(2), at("a", 0, 99)),
            (NodeId(3), at("a", 7, 10)),
        ]);
        let placed = spread(64, &nodes);
        let counts = counts(&placed);
        assert!(counts.values().all(|c| (21..=22).contains(c)), "{counts:?}");
        // The remaining shard goes to the node with the most free memory.
        assert_eq!(counts[&NodeId(2)], 22);
    }

    #[test]
    fn domains_share_evenly_however_many_nodes_they_have() {
        let nodes = BTreeMap::from([
            (NodeId(1), at("a", 0, 10)),
            (NodeId(2), at("a", 0, 10)),
            (NodeId(3), at("a", 0, 10)),
            (NodeId(4), at("b", 0, 10)),
        ]);
        let counts = counts(&spread(12, &nodes));
        let each = [(1, 2), (2, 2), (3, 2), (4, 6)];
        assert_eq!(counts, each.map(|(n, c)| (NodeId(n), c)).into());
    }

    #[test]
    fn ties_go_to_free_memory_then_to_fewer_shards_then_to_the_lower_id() {
        let nodes = BTreeMap::from([
            (NodeId(1), at("a", 0, 10)),
            (NodeId(2), at("a", 3, 20)),
            (NodeId(3), at("a", 0, 20)),
            (NodeId(4), at("a", 0, 20)),
        ]);
        assert_eq!(spread(4, &nodes), [3, 4, 2, 1].map(NodeId));
    }
}
