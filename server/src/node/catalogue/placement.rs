//! Which shards of a table's map belong to this node, and in which role.

use std::sync::Arc;

use mneme_host::sort::SharedSort;
use mneme_proto::ids::Epoch;
use mneme_proto::map::{NodeEntry, ReplicaEntry, ShardEntry, TableMap};
use mneme_proto::moves::MoveEntry;
use mneme_proto::refusal::Refusal;

use super::Registration;
use crate::replica::Member;
use crate::tables::{LocalShard, MoveRole, Peer, ShardRole};

impl Registration {
    /// Returns the epoch of each shard in `map` and this node's role in it. Fails if the map names
    /// another process (incarnation) of this node: such a map must not create or drop shards.
    pub(crate) fn local_shards_of(&self, map: &TableMap) -> Result<Vec<LocalShard>, Refusal> {
        let ours = self.incarnation();
        let own = |at: u32| map.nodes.get(at as usize).map(|n| n.node) == Some(self.node);
        let local = |shard: &ShardEntry| {
            let replica = shard.replicas.iter().find(|r| own(r.node));
            if let Some(replica) = replica.filter(|r| r.incarnation != ours) {
                let found = replica.incarnation;
                let why = format!("a map names incarnation {found} of this node, which is {ours}");
                return Err(Refusal::unavailable(why));
            }
            Ok(LocalShard {
                epoch: shard.epoch,
                began: shard.began,
                mine: replica.is_some(),
                lost: replica.is_some_and(|r| r.lost),
                role: replica.map_or(ShardRole::Backup(None), |own| role_of(map, shard, own)),
                ..LocalShard::default()
            })
        };
        let mut places: Vec<_> = map.shards.iter().map(local).collect::<Result<_, _>>()?;
        // Ignore the moves that began before the current version was published.
        let moves = map.moves.moves.iter();
        for entry in moves.filter(|entry| entry.generation == map.generation) {
            let at = entry.shard.0 as usize;
            if let (Some(local), Some(shard)) = (places.get_mut(at), map.shards.get(at)) {
                self.assign_move_role(local, map, shard, entry);
            }
        }
        for (shard, copy) in map.moves.kept.iter().filter(|_| map.generation.0 == 0) {
            if let Some(local) = places.get_mut(shard.0 as usize) {
                local.kept = Some(Epoch(copy.0));
                let entry = &map.shards[shard.0 as usize];
                local.is_kept_alone = map.live_copies(entry).next().is_none();
            }
        }
        Ok(places)
    }

    /// Records in `local` which role this node has in the shard's move, if any.
    fn assign_move_role(
        &self,
        local: &mut LocalShard,
        map: &TableMap,
        shard: &ShardEntry,
        entry: &MoveEntry,
    ) {
        let own = (self.node, self.incarnation());
        let joiner = entry.joiner.as_ref();
        if local.mine {
            local.is_move_optional = joiner.is_none() && entry.leaver.is_none();
            local.moving = Some(Arc::new(MoveRole::Member {
                joiner: joiner.map(|node| peer(node, false)),
                hands_over: entry.hands_over,
            }));
        } else if joiner.is_some_and(|node| (node.node, node.incarnation) == own) {
            let source = |copy: &ReplicaEntry| peer(&map.nodes[copy.node as usize], false);
            let mut sources: Vec<_> = map.live_copies(shard).map(source).collect();
            // Prefer the leaving node, which may hold unique files. Rotate the rest by shard.
            let turn = entry.shard.0 as usize % sources.len().max(1);
            sources.rotate_left(turn);
            sources.shared_sort_by_key(|source| Some(source.member.node) != entry.leaver);
            local.role = backup_role(map, shard);
            local.moving = Some(Arc::new(MoveRole::Joiner { sources }));
        }
    }
}

/// The role of the copy `own` in the replica set of `shard`.
fn role_of(map: &TableMap, shard: &ShardEntry, own: &ReplicaEntry) -> ShardRole {
    // In an unreplicated table, a second replica only receives new sealed versions in place of a
    // dead node, and has no log.
    if !map.options.is_replicated() {
        return ShardRole::default();
    }
    let node_of = |replica: &ReplicaEntry| map.nodes.get(replica.node as usize);
    if shard.primary().map(|primary| primary.node) != Some(own.node) {
        return backup_role(map, shard);
    }
    let others = shard.replicas.iter().filter(|other| other.node != own.node);
    let peers = others.filter_map(|replica| Some(peer(node_of(replica)?, replica.lost)));
    ShardRole::Primary(peers.collect())
}

/// The role of a backup of `shard`, which names the primary.
fn backup_role(map: &TableMap, shard: &ShardEntry) -> ShardRole {
    let name = |copy: &ReplicaEntry| Some(map.nodes.get(copy.node as usize)?.name.clone());
    ShardRole::Backup(shard.primary().and_then(name))
}

/// The name and address by which to dial `node`. `is_gone` says that it has lost its copy.
pub(crate) fn peer(node: &NodeEntry, is_gone: bool) -> Peer {
    Peer {
        member: Member {
            node: node.node,
            is_dead: node.dead,
            is_gone,
        },
        incarnation: node.incarnation,
        name: node.name.clone(),
        address: node.address.clone(),
    }
}
