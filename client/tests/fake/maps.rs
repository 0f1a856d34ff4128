//! Maps for tests. The unit tests include this file by its path.

use mneme_proto::ids::{ClusterId, Epoch, Incarnation, NodeId, Revision, TableGeneration, TableId};
use mneme_proto::map::{
    Coherence, CostOrigin, Medium, NodeEntry, PathCost, PathEntry, PathKind, ReplicaEntry,
    ReplicaRole, ShardEntry, TableMap, TableState, Tier,
};
use mneme_proto::schema::{Dtype, Optimizer, RowSchema, TableKind, TableSpec};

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

/// A pool of DRAM that is reached by these paths.
pub(crate) fn dram(paths: Vec<PathEntry>) -> Medium {
    Medium {
        tier: Tier::Dram,
        coherence: Coherence::Host,
        page_bytes: 4096,
        numa: -1,
        paths,
    }
}

pub(crate) fn path(kind: PathKind, locator: &str, fixed_ns: u32) -> PathEntry {
    PathEntry {
        kind,
        locator: locator.into(),
        cost: cost(fixed_ns),
    }
}

pub(crate) fn cost(fixed_ns: u32) -> PathCost {
    PathCost {
        fixed_ns,
        row_ns: 10,
        kib_ns: 10,
        setup_us: 100,
        origin: CostOrigin::Configured,
    }
}
