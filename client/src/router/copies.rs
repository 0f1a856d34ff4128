//! Chooses the copy that each shard is routed to.
//!
//! A mutable shard is routed to its primary. A sealed one, or one that is read with
//! `max_staleness`, is routed to a copy that works, on this
//! host if there is one, and else to a near one. Until distances are measured, those in the failure
//! domain of this host count as near. Among equal copies a hash decides, which spreads the shards
//! of one client and the clients of one shard, and moves no other shard when a node fails. For a
//! table that was created on few nodes the hash ignores the shard, so a client reads one copy.

use std::collections::BTreeMap;
use std::time::Duration;

use mneme_proto::ids::{Incarnation, NodeId};
use mneme_proto::map::{NodeEntry, PathKind, ReplicaEntry, ShardEntry, TableMap};
use mneme_proto::mix64::mix64;

use super::{NO_NODE, ShardRoute};
use crate::limits::DISTANCE_EQUAL_FACTOR;

/// What one client knows about the copies that it could read.
#[derive(Debug, Clone, Default)]
pub(crate) struct Preference {
    /// The boot id of the client's host.
    pub(crate) host: Option<String>,
    /// A random number that makes clients choose differently.
    pub(crate) salt: u64,
    /// The processes that reads have left, until they answer probes in time.
    pub(crate) avoided: BTreeMap<(NodeId, Incarnation), Avoided>,
    /// Whether a handle has `max_staleness`, so that mutable shards need routes to any copy too.
    pub(crate) has_staleness: bool,
    /// The round-trip times of the nodes that were measured. Rows that are read in place have 0.
    pub(crate) distances: BTreeMap<NodeId, Duration>,
}

/// Why reads avoid a node. If they avoid all copies of a shard, they prefer them in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Avoided {
    Late,
    Refusing,
    Silent,
}

impl Preference {
    fn avoids(&self, node: &NodeEntry) -> Option<Avoided> {
        self.avoided.get(&(node.node, node.incarnation)).copied()
    }

    fn is_on_host(&self, node: &NodeEntry) -> bool {
        let mut offers = node.media.iter().filter_map(|m| m.path(PathKind::Local));
        offers.any(|offer| Some(&offer.locator) == self.host.as_ref())
    }

    /// The copies from which the shard `index` is read, the best first. `domain` is that of this
    /// host.
    fn rank<'m>(
        &self,
        map: &'m TableMap,
        index: u64,
        domain: Option<&str>,
    ) -> Vec<&'m ReplicaEntry> {
        let node_of = |copy: &ReplicaEntry| &map.nodes[copy.node as usize];
        let faults = |copy: &ReplicaEntry| {
            let node = node_of(copy);
            (
                copy.lost,
                node.dead,
                self.avoids(node),
                copy.region.is_none(),
            )
        };
        let shard = &map.shards[index as usize];
        let mut copies = Vec::from_iter(&shard.replicas);
        let fewest = copies.iter().copied().map(faults).min();
        let usable = copies
            .iter()
            .copied()
            .filter(|copy| Some(faults(copy)) == fewest);
        let distance = |copy: &ReplicaEntry| self.distances.get(&node_of(copy).node).copied();
        let nearest = usable.filter_map(distance).min();
        let salt = mix64(self.salt ^ if map.options.nodes == 0 { index } else { 0 });
        copies.sort_by_key(|copy| {
            let node = node_of(copy);
            let is_far = match distance(copy).zip(nearest) {
                Some((own, nearest)) => own > nearest * DISTANCE_EQUAL_FACTOR,
                None => domain.is_some_and(|domain| domain != node.domain),
            };
            let draw = mix64(salt ^ node.node.0);
            (faults(copy), !self.is_on_host(node), is_far, draw)
        });
        copies
    }
}

/// The route of each shard. `any_copy` says whether reads need no primary.
pub(super) fn routes(map: &TableMap, preference: &Preference, any_copy: bool) -> Vec<ShardRoute> {
    let reads_any = map.options.is_replicated() && any_copy;
    let on_host = map.nodes.iter().find(|node| preference.is_on_host(node));
    let domain = on_host.map(|node| node.domain.as_str());
    let route = |(shard, index): (&ShardEntry, u64)| {
        let node_of = |copy: &ReplicaEntry| &map.nodes[copy.node as usize];
        let ranked = reads_any.then(|| preference.rank(map, index, domain));
        let mut ranked = ranked.into_iter().flatten();
        let chosen = if reads_any {
            ranked.next()
        } else if map.live_copies(shard).next().is_none() {
            // If no copy can be promoted, errors name a node that has to come back.
            shard.replicas.iter().min_by_key(|copy| copy.lost)
        } else {
            shard.primary()
        };
        let node = chosen.map_or(NO_NODE, |copy| copy.node);
        let is_spare = |copy: &ReplicaEntry| {
            copy.node != node
                && (!reads_any || preference.avoids(node_of(copy)) <= Some(Avoided::Late))
        };
        let others = ranked.filter(|copy| !copy.lost && !node_of(copy).dead);
        ShardRoute {
            node,
            epoch: shard.epoch.0,
            others: others.map(|copy| copy.node).collect(),
            has_spare: map.live_copies(shard).any(is_spare),
        }
    };
    map.shards.iter().zip(0..).map(route).collect()
}

#[cfg(test)]
mod tests {
    use mneme_proto::ids::TableGeneration;
    use mneme_proto::map::{ReplicaRole, TableState};
    use mneme_proto::schema::TableKind;

    use super::*;
    use crate::testing::{dram, path, replicated_map, spec};

    fn sealed() -> TableMap {
        let mut map = replicated_map(spec(TableKind::Hashed, 1, 64), 3, 2);
        (map.state, map.generation) = (TableState::Sealed, TableGeneration(1));
        map
    }

    fn nodes(map: &TableMap, preference: &Preference) -> Vec<u32> {
        routes(map, preference, map.generation.0 != 0)
            .iter()
            .map(|r| r.node)
            .collect()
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
        preference.avoided = [(
            (map.nodes[0].node, map.nodes[0].incarnation),
            Avoided::Silent,
        )]
        .into();
        for (before, after) in before.into_iter().zip(nodes(&map, &preference)) {
            assert!(after != 0 && (before == 0 || after == before));
        }
        // Shard 0 is on nodes 0 and 1, shard 1 on nodes 1 and 2.
        let routes = routes(&map, &preference, true);
        assert_eq!(
            *routes[0].others,
            [0],
            "an avoided copy is still the last resort"
        );
        assert!(!routes[0].has_spare && routes[1].has_spare);
    }

    #[test]
    fn clients_of_a_table_on_few_nodes_read_one_copy_each() {
        let mut map = replicated_map(spec(TableKind::Hashed, 1, 64), 2, 2);
        (map.generation, map.options.nodes) = (TableGeneration(1), 1);
        let asked = |salt| {
            nodes(
                &map,
                &Preference {
                    salt,
                    ..Preference::default()
                },
            )
        };
        assert_eq!(
            std::collections::BTreeSet::from_iter((0..16).map(asked)),
            [vec![0; 64], vec![1; 64]].into()
        );
    }

    /// A map whose node 1 is on the client's host.
    fn beside_node_1() -> (TableMap, Preference) {
        let mut map = sealed();
        map.nodes[1].media = vec![dram(vec![path(PathKind::Local, "here", 1)])];
        let here = Preference {
            host: Some("here".into()),
            ..Preference::default()
        };
        (map, here)
    }

    fn measure(preference: &mut Preference, map: &TableMap, distances_us: [u64; 3]) {
        let ids = map.nodes.iter().map(|node| node.node);
        preference.distances = ids.zip(distances_us.map(Duration::from_micros)).collect();
    }

    #[test]
    fn a_far_copy_is_read_only_when_the_near_ones_fail() {
        let map = sealed();
        let mut preference = Preference::default();
        let spread = nodes(&map, &preference);
        measure(&mut preference, &map, [100, 130, 190]);
        assert_eq!(nodes(&map, &preference), spread);
        measure(&mut preference, &map, [100, 130, 900]);
        for (before, after) in spread.into_iter().zip(nodes(&map, &preference)) {
            assert!(after != 2 && (before == 2 || after == before));
        }
        preference.avoided = [(
            (map.nodes[1].node, map.nodes[1].incarnation),
            Avoided::Silent,
        )]
        .into();
        assert_eq!(nodes(&map, &preference)[..3], [0, 2, 0]);
    }

    #[test]
    fn the_domain_of_this_host_counts_until_distances_are_known() {
        let (mut map, mut here) = beside_node_1();
        for (node, domain) in map.nodes.iter_mut().zip(["east", "west", "west"]) {
            node.domain = domain.into();
        }
        assert!(!nodes(&map, &here).contains(&0));
        measure(&mut here, &map, [100, 0, 900]);
        assert!(!nodes(&map, &here).contains(&2));
    }

    #[test]
    fn a_sealed_copy_on_this_host_comes_first_while_it_works() {
        let (mut map, here) = beside_node_1();
        for (shard, node) in map.shards.iter().zip(nodes(&map, &here)) {
            assert_eq!(node == 1, shard.replicas.iter().any(|r| r.node == 1));
        }
        map.nodes[1].dead = true;
        assert!(!nodes(&map, &here).contains(&1));
    }

    #[test]
    fn a_bound_of_staleness_reaches_backups() {
        let map = replicated_map(spec(TableKind::Hashed, 1, 1), 3, 2);
        let process = |at: usize| (map.nodes[at].node, map.nodes[at].incarnation);
        let preference = Preference {
            avoided: [(process(0), Avoided::Silent), (process(1), Avoided::Late)].into(),
            ..Preference::default()
        };
        assert_eq!(routes(&map, &preference, true)[0].node, 1);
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
