//! Chooses the copy that each shard is routed to.
//!
//! A mutable shard is routed to its primary. A sealed one is routed to a copy that works, on this
//! host if there is one. Among equal copies a hash decides, which spreads the shards of one client
//! and the clients of one shard, and moves no other shard when a node fails.

use mneme_proto::ids::{Incarnation, NodeId};
use mneme_proto::map::{NodeEntry, PathKind, ReplicaEntry, ShardEntry, TableMap};
use mneme_proto::mix64::mix64;

use super::{NO_NODE, ShardRoute};

/// What one client knows about the sealed copies that it could read.
#[derive(Debug, Clone, Default)]
pub(crate) struct Preference {
    /// The boot id of the client's host.
    pub(crate) host: Option<String>,
    /// A random number that makes clients choose differently.
    pub(crate) salt: u64,
    /// The processes that have failed a read and have not answered since.
    pub(crate) avoided: Vec<(NodeId, Incarnation)>,
}

impl Preference {
    fn avoids(&self, node: &NodeEntry) -> bool {
        self.avoided.contains(&(node.node, node.incarnation))
    }

    fn is_on_host(&self, node: &NodeEntry) -> bool {
        let mut offers = node.media.iter().filter_map(|m| m.path(PathKind::Local));
        offers.any(|offer| Some(&offer.locator) == self.host.as_ref())
    }
}

/// The route of each shard.
pub(super) fn routes(map: &TableMap, preference: &Preference) -> Vec<ShardRoute> {
    let reads_any = map.options.is_replicated() && map.generation.0 != 0;
    let route = |(shard, index): (&ShardEntry, u64)| {
        let node_of = |copy: &ReplicaEntry| &map.nodes[copy.node as usize];
        let chosen = match reads_any {
            true => shard.replicas.iter().min_by_key(|copy| {
                let node = node_of(copy);
                let faults = (
                    copy.lost,
                    node.dead,
                    preference.avoids(node),
                    copy.region.is_none(),
                );
                let draw = mix64(mix64(preference.salt ^ index) ^ node.node.0);
                (faults, !preference.is_on_host(node), draw)
            }),
            // If no copy can be promoted, errors name a node that has to come back.
            false if map.live_copies(shard).next().is_none() => {
                shard.replicas.iter().min_by_key(|copy| copy.lost)
            }
            false => shard.primary(),
        };
        let node = chosen.map_or(NO_NODE, |copy| copy.node);
        let is_spare = |copy: &ReplicaEntry| copy.node != node && !preference.avoids(node_of(copy));
        ShardRoute {
            node,
            epoch: shard.epoch.0,
            has_spare: map.live_copies(shard).any(is_spare),
        }
    };
    map.shards.iter().zip(0..).map(route).collect()
}

#[cfg(test)]
mod tests {
    use mneme_proto::ids::TableGeneration;
    use mneme_proto::map::{
        Coherence, CostOrigin, Medium, PathCost, PathEntry, ReplicaRole, TableState, Tier,
    };
    use mneme_proto::schema::TableKind;

    use super::*;
    use crate::testing::{replicated_map, spec};

    fn sealed() -> TableMap {
        let mut map = replicated_map(spec(TableKind::Hashed, 1, 64), 3, 2);
        (map.state, map.generation) = (TableState::Sealed, TableGeneration(1));
        map
    }

    fn nodes(map: &TableMap, preference: &Preference) -> Vec<u32> {
        routes(map, preference).iter().map(|r| r.node).collect()
    }

    #[test]
    fn sealed_shards_are_spread_and_leave_a_node_that_failed() {
        let (map, mut preference) = (sealed(), Preference::default());
        let before = nodes(&map, &preference);
        for node in 0..3 {
            assert!(before.iter().filter(|n| **n == node).count() >= 10);
        }
        let other = Preference {
            salt: 1 << 40,
            ..Preference::default()
        };
        assert_ne!(nodes(&map, &other), before);
        preference.avoided = vec![(map.nodes[0].node, map.nodes[0].incarnation)];
        for (before, after) in before.into_iter().zip(nodes(&map, &preference)) {
            assert!(after != 0 && (before == 0 || after == before));
        }
        // Shard 0 is on nodes 0 and 1, shard 1 on nodes 1 and 2.
        let routes = routes(&map, &preference);
        assert!(!routes[0].has_spare && routes[1].has_spare);
    }

    #[test]
    fn a_sealed_copy_on_this_host_comes_first_while_it_works() {
        let mut map = sealed();
        map.nodes[1].media = vec![Medium {
            tier: Tier::Dram,
            coherence: Coherence::Host,
            page_bytes: 4096,
            numa: -1,
            paths: vec![PathEntry {
                kind: PathKind::Local,
                locator: "here".into(),
                cost: PathCost {
                    fixed_ns: 1,
                    row_ns: 1,
                    kib_ns: 1,
                    setup_us: 1,
                    origin: CostOrigin::Configured,
                },
            }],
        }];
        let here = Preference {
            host: Some("here".into()),
            ..Preference::default()
        };
        for (shard, node) in map.shards.iter().zip(nodes(&map, &here)) {
            assert_eq!(node == 1, shard.replicas.iter().any(|r| r.node == 1));
        }
        map.nodes[1].dead = true;
        assert!(!nodes(&map, &here).contains(&1));
    }

    /// I-3: a backup is never asked in place of a primary.
    #[test]
    fn a_mutable_shard_waits_for_its_primary() {
        let mut map = replicated_map(spec(TableKind::Hashed, 1, 1), 3, 2);
        let first = |map: &TableMap| nodes(map, &Preference::default())[0];
        assert_eq!(first(&map), 0);
        map.shards[0].replicas[0].role = ReplicaRole::Backup;
        map.nodes[0].dead = true;
        assert_eq!(first(&map), NO_NODE);
        map.nodes[1].dead = true;
        assert_eq!(first(&map), 0, "a dead node is named, and not asked");
    }
}
