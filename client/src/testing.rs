//! Maps for unit tests.

use mneme_proto::codec;
use mneme_proto::ids::{ClusterId, Epoch, Incarnation, NodeId, Revision, TableGeneration, TableId};
use mneme_proto::map::{NodeEntry, ReplicaEntry, ReplicaRole, ShardEntry, TableMap, TableState};
use mneme_proto::schema::{Dtype, Optimizer, RowSchema, TableKind, TableSpec};

use crate::router::Router;

/// A table of f32 rows.
pub(crate) fn spec(kind: TableKind, dim: u32, shards: u32) -> TableSpec {
    TableSpec {
        shards,
        optimizer: Optimizer::Sgd {
            lr: 0.5,
            momentum: 0.0,
            weight_decay: 0.0,
        },
        tenant: "default".into(),
        ..TableSpec::new("t", kind, RowSchema::single(Dtype::F32, dim))
    }
}

/// A map of this table over `nodes` nodes, with shards assigned round-robin.
pub(crate) fn map(spec: TableSpec, nodes: u32) -> TableMap {
    let node = |n: u32| NodeEntry {
        node: NodeId(u64::from(n) + 1),
        incarnation: Incarnation(10 + u64::from(n)),
        name: format!("n{n}"),
        address: format!("127.0.0.1:{}", 7500 + n),
        domain: String::new(),
        dead: false,
        media: Vec::new(),
    };
    let shard = |s: u32| ShardEntry {
        epoch: Epoch(5),
        replicas: vec![ReplicaEntry {
            node: s % nodes,
            incarnation: Incarnation(10 + u64::from(s % nodes)),
            role: ReplicaRole::Primary,
            region: None,
            lost: false,
            digest: 0,
            copy: Default::default(),
        }],
        began: Epoch(1),
    };
    TableMap {
        cluster: ClusterId(1),
        table: TableId(3),
        revision: Revision(7),
        state: TableState::Mutable,
        generation: TableGeneration(0),
        previous: TableGeneration(0),
        nodes: (0..nodes).map(node).collect(),
        shards: (0..spec.shards).map(shard).collect(),
        grants: Vec::new(),
        loads: Vec::new(),
        allocated: TableGeneration(0),
        spec,
        moves: Default::default(),
        options: Default::default(),
    }
}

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
