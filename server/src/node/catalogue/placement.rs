//! Which shards of a table's map belong to this node.

use mneme_proto::map::{ShardEntry, TableMap};
use mneme_proto::refusal::Refusal;

use super::Registration;
use crate::tables::LocalShard;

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
            })
        };
        map.shards.iter().map(place).collect()
    }
}
