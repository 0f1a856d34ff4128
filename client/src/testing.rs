//! Maps for unit tests.

#[path = "../tests/fake/maps.rs"]
mod maps;

use mneme_proto::codec;
use mneme_proto::ids::Incarnation;
use mneme_proto::map::{ReplicaEntry, ReplicaRole, TableMap};
use mneme_proto::schema::{TableKind, TableSpec};

use crate::router::Router;
pub(crate) use maps::{dram, map, path, spec};

/// Like `map`, with the backups of a shard on the nodes after its primary.
pub(crate) fn replicated_map(spec: TableSpec, nodes: u32, copies: u32) -> TableMap {
    let mut map = map(spec, nodes);
    map.options.replicas = copies;
    for shard in &mut map.shards {
        let primary = shard.replicas[0].clone();
        shard.replicas.extend((1..copies).map(|after| {
            let node = (primary.node + after) % nodes;
            ReplicaEntry {
                node,
                incarnation: Incarnation(10 + u64::from(node)),
                role: ReplicaRole::Backup,
                ..primary.clone()
            }
        }));
    }
    map
}

/// The router of the map that `map` builds for a table of this shape.
pub(crate) fn router(kind: TableKind, dim: u32, shards: u32, nodes: u32) -> Router {
    Router::new(&codec::encode(&map(spec(kind, dim, shards), nodes))).expect("a good map")
}
