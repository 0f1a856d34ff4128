//! Which shards of a table's map belong to this node, and in which role.

use mneme_proto::map::{ReplicaEntry, ShardEntry, TableMap};
use mneme_proto::refusal::Refusal;

use super::Registration;
use crate::replica::Member;
use crate::tables::{LocalShard, Peer, ShardRole};

impl Registration {
    /// The map's shards as seen from this incarnation of the node. A map that names another
    /// incarnation does not apply, so it must cause no shard to be created or dropped.
    pub(crate) fn places_of(&self, map: &TableMap) -> Result<Vec<LocalShard>, Refusal> {
        let ours = self.incarnation();
        let own = |node: u32| {
            map.nodes
                .get(node as usize)
                .is_some_and(|n| n.node == self.node)
        };
        let place = |shard: &ShardEntry| {
            let replica = shard.replicas.iter().find(|r| own(r.node));
            if let Some(replica) = replica.filter(|r| r.incarnation != ours) {
                let found = replica.incarnation;
                let why = format!("a map names incarnation {found} of this node, which is {ours}");
                return Err(Refusal::Unavailable { why });
            }
            Ok(LocalShard {
                epoch: shard.epoch,
                began: shard.began,
                mine: replica.is_some(),
                lost: replica.is_some_and(|r| r.lost),
                mutable: None,
                outage: None,
                is_ahead_of_map: false,
                role: replica.map_or(ShardRole::Backup(None), |own| role_of(map, shard, own)),
            })
        };
        map.shards.iter().map(place).collect()
    }
}

/// The role of the copy `own` in the set of `shard`.
fn role_of(map: &TableMap, shard: &ShardEntry, own: &ReplicaEntry) -> ShardRole {
    // Such a table lists a second replica only as a stand-in for loads, which holds no log.
    if map.options.copies() == 1 {
        return ShardRole::default();
    }
    let node_of = |replica: &ReplicaEntry| map.nodes.get(replica.node as usize);
    let primary = shard.primary();
    if primary.is_none_or(|primary| primary.node != own.node) {
        return ShardRole::Backup(primary.and_then(node_of).map(|node| node.name.clone()));
    }
    let others = shard.replicas.iter().filter(|other| other.node != own.node);
    let peers = others.filter_map(|replica| {
        let node = node_of(replica)?;
        Some(Peer {
            member: Member {
                node: node.node,
                is_dead: node.dead,
                is_gone: replica.lost,
            },
            incarnation: node.incarnation,
            name: node.name.clone(),
            address: node.address.clone(),
        })
    });
    ShardRole::Primary(peers.collect())
}
