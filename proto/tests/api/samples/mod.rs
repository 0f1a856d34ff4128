//! One message of every kind that crosses a wire, with values that differ in every byte that
//! matters. Their encodings are the golden files; a field that moves shows there.

#![allow(dead_code, unused_imports, reason = "each test binary uses a part")]

pub mod frames;
mod lineage;
mod moves;
mod nodes;
mod recovery;
mod refusals;
mod specs;
mod tenants;

pub use nodes::{node_requests, node_responses};
pub use refusals::refusals;
use specs::specs;

use mneme_proto::codec;
use mneme_proto::control::{
    CatalogueRequest, CatalogueResponse, Change, ClusterStatus, Held, HeldShard, MemberRole,
    MemberStatus, NodeRegistration, NodeStatus, PoolReport, SealedReplica, SealedVersion,
    ShardReport, ShardStatus, TableRef, TableSummary, TableVersions,
};
use mneme_proto::grant::{Grant, Level};
use mneme_proto::ids::{
    ClusterId, Epoch, Generation, Incarnation, NodeId, RegionId, Revision, ShardId, ShardIndex,
    TableGeneration, TableId,
};
use mneme_proto::map::{
    Coherence, CostOrigin, Descriptor, Medium, NodeEntry, PathCost, PathEntry, PathKind,
    RegionState, ReplicaEntry, ReplicaRole, ShardEntry, TableMap, TableState, Tier,
};
use mneme_proto::records::{
    Fate, NodeRecords, PlannedNode, PlannedTable, RebuildPlan, RememberedTable, TableRecord,
};
use mneme_proto::refusal::Refusal;
use mneme_proto::repository::RepositoryChange;
use mneme_proto::revocation::{Revocation, Revocations};
use mneme_proto::schema::{Dtype, Initializer, Optimizer, Plane, RowSchema, TableKind, TableSpec};
use mneme_proto::table_limits::TableLimits;

fn text(s: &str) -> String {
    s.to_owned()
}

const TABLE: TableId = TableId(0x0102_0304_0506_0708);
const GENERATION: TableGeneration = TableGeneration(0x1112_1314_1516_1718);
const NODE: NodeId = NodeId(0x2122_2324_2526_2728);
const INCARNATION: Incarnation = Incarnation(0x3132_3334_3536_3738);
const REVISION: Revision = Revision(0x4142_4344_4546_4748);
const SHARD: ShardIndex = ShardIndex(0x5152_5354);
const EPOCH: Epoch = Epoch(0x6162_6364_6566_6768);

/// A spec that uses every field.
pub fn spec() -> TableSpec {
    let plane = |name: &str, dtype, width| Plane {
        name: text(name),
        dtype,
        width,
    };
    TableSpec {
        tenant: text("default"),
        shards: 32,
        optimizer: Optimizer::Adagrad {
            lr: 0.01,
            eps: 1e-10,
            acc0: 0.1,
        },
        init: Initializer::Uniform {
            low: -0.05,
            high: 0.05,
        },
        seed: u64::MAX - 1,
        default_value: 0.5,
        padding_key: Some(u64::MAX),
        engram: Some(Box::new(specs::engram())),
        limits: TableLimits {
            max_rows: Some(400_000_000),
            max_bytes: Some(1 << 40),
        },
        ..TableSpec::new(
            text("engram.v41"),
            TableKind::Dense { rows: 384_006_168 },
            RowSchema {
                planes: vec![
                    plane("codes", Dtype::U8, 256),
                    plane("scale", Dtype::F32, 2),
                ],
            },
        )
    }
}

/// A descriptor that uses every field.
pub fn descriptor() -> Descriptor {
    Descriptor {
        region: RegionId(71),
        generation: Generation(72),
        state: RegionState::Sealed,
        medium: 1,
        rows: 73,
        bytes: 74,
        digest: 0x8182_8384_8586_8788,
    }
}

/// Memory of every kind, with every path to it.
fn media() -> Vec<Medium> {
    let kinds = [
        (Tier::Cxl, Coherence::SealedOnly),
        (Tier::Dram, Coherence::Host),
        (Tier::Dram, Coherence::MultiHost),
    ];
    let path = |(kind, origin)| PathEntry {
        kind,
        locator: text("[::1]:7401"),
        cost: PathCost {
            fixed_ns: 60_000,
            row_ns: 120,
            kib_ns: 900,
            setup_us: 1500,
            origin,
        },
    };
    let paths = [
        (PathKind::Quic, CostOrigin::Configured),
        (PathKind::Rdma, CostOrigin::Probed),
        (PathKind::Local, CostOrigin::Observed),
    ];
    let medium = |(tier, coherence)| Medium {
        tier,
        coherence,
        page_bytes: 4096,
        numa: -1,
        paths: paths.map(path).to_vec(),
    };
    kinds.map(medium).to_vec()
}

fn node_entry() -> NodeEntry {
    NodeEntry {
        node: NODE,
        incarnation: INCARNATION,
        name: text("n1"),
        address: text("127.0.0.1:7401"),
        domain: text("rack-a"),
        dead: true,
        media: media(),
    }
}

/// A map that uses every field.
pub fn map() -> TableMap {
    let states = [
        RegionState::Sealed,
        RegionState::Mutable,
        RegionState::Loading,
        RegionState::Draining,
        RegionState::Dead,
    ];
    let region = |state| {
        Some(Descriptor {
            state,
            ..descriptor()
        })
    };
    let replica = |lost, region| ReplicaEntry {
        node: 0,
        incarnation: INCARNATION,
        role: if lost {
            ReplicaRole::Backup
        } else {
            ReplicaRole::Primary
        },
        region,
        lost,
        digest: 10,
        copy: Default::default(),
    };
    TableMap {
        cluster: ClusterId(0x9192_9394_9596_9798),
        table: TABLE,
        revision: REVISION,
        spec: spec(),
        state: TableState::Sealed,
        generation: GENERATION,
        previous: TableGeneration(3),
        nodes: vec![node_entry()],
        shards: vec![ShardEntry {
            epoch: EPOCH,
            replicas: states
                .map(|state| replica(false, region(state)))
                .into_iter()
                .chain([replica(true, None)])
                .collect(),
            began: Epoch(51),
        }],
        grants: vec![grant()],
        loads: vec![TableGeneration(52)],
        allocated: TableGeneration(53),
        moves: Default::default(),
        options: Default::default(),
    }
}

fn archived_map() -> Vec<u8> {
    codec::encode(&map()).to_vec()
}

fn grant() -> Grant {
    Grant {
        principal: text("ann"),
        level: Level::Write,
    }
}

fn pool() -> PoolReport {
    PoolReport {
        spec: text("dram:8GiB"),
        tier: Tier::Dram,
        limit_bytes: 8 << 30,
        used_bytes: 5,
        damaged_regions: 1,
    }
}

fn summaries() -> Vec<TableSummary> {
    let states = [
        TableState::Creating,
        TableState::Mutable,
        TableState::Sealed,
        TableState::Lost,
        TableState::Loading,
    ];
    let summary = |state| TableSummary {
        table: TABLE,
        spec: spec(),
        state,
        generation: GENERATION,
        rows: 6,
        bytes: 7,
    };
    states.map(summary).to_vec()
}

fn sealed() -> SealedReplica {
    SealedReplica {
        shard: SHARD,
        node: NODE,
        incarnation: INCARNATION,
        region: descriptor(),
    }
}

fn by_name() -> TableRef {
    TableRef::Name {
        tenant: text("default"),
        name: text("emb"),
    }
}

/// Every request to the catalogue.
pub fn catalogue_requests() -> Vec<CatalogueRequest> {
    let (table, shard) = (TABLE, SHARD);
    let shard = ShardId { table, shard };
    let report = |status| ShardReport {
        shard,
        epoch: EPOCH,
        generation: GENERATION,
        status,
    };
    let held = |held| HeldShard { shard, held };
    let rows = || Held::Rows { began: EPOCH };
    let whole = Held::Sealed {
        generation: GENERATION,
        digest: 9,
    };
    [
        CatalogueRequest::Hello,
        CatalogueRequest::Register(NodeRegistration {
            name: text("n1"),
            address: text("127.0.0.1:7401"),
            domain: text("rack-a"),
            pools: vec![pool()],
            media: media(),
            held: vec![held(whole), held(Held::Untouched), held(rows())],
            succeeds: Some(INCARNATION),
        }),
        CatalogueRequest::Heartbeat {
            node: NODE,
            incarnation: INCARNATION,
            pools: vec![pool()],
            disk: Default::default(),
            vitals: Default::default(),
        },
        CatalogueRequest::Report {
            node: NODE,
            incarnation: INCARNATION,
            shards: vec![
                report(ShardStatus::Serving(descriptor())),
                report(ShardStatus::Failed(text("no room"))),
            ],
        },
        CatalogueRequest::TakeGenerations {
            node: NODE,
            incarnation: INCARNATION,
            count: 1024,
        },
        CatalogueRequest::NodeTables {
            node: NODE,
            after: TableId(0),
        },
        CatalogueRequest::CreateTable {
            request: 11,
            spec: spec(),
            loading: true,
            expected_rows: None,
            options: Default::default(),
        },
        CatalogueRequest::DropTable { table: by_name() },
        CatalogueRequest::ResetTable {
            restore_id: 0,
            keeps_rows: false,
            table: TableRef::Id(TABLE),
        },
        CatalogueRequest::BeginLoad {
            table: by_name(),
            stand_ins: false,
        },
        CatalogueRequest::Publish {
            table: TABLE,
            generation: GENERATION,
            replicas: vec![sealed()],
        },
        CatalogueRequest::ListTables,
        CatalogueRequest::GetMap { table: by_name() },
        CatalogueRequest::Watch {
            from: REVISION,
            wait_ms: 10_000,
        },
        CatalogueRequest::Status,
        CatalogueRequest::Versions { table: by_name() },
        CatalogueRequest::SetTable {
            table: by_name(),
            options: vec![("lr".into(), "0.5".into())],
        },
        CatalogueRequest::Grant {
            table: by_name(),
            principal: text("ann"),
            level: Some(Level::Admin),
        },
        CatalogueRequest::Grants { table: by_name() },
        CatalogueRequest::Join {
            member: 2,
            disk: 28,
            address: text("127.0.0.1:7401"),
        },
        CatalogueRequest::AddMember { member: 2 },
        CatalogueRequest::RemoveMember { member: 2 },
        CatalogueRequest::Members,
        CatalogueRequest::Remember(records(vec![(SHARD, rows())])),
        CatalogueRequest::Rebuild {
            dry_run: true,
            sure: false,
        },
        CatalogueRequest::Answering,
        CatalogueRequest::Revoke(revocation()),
        CatalogueRequest::Unrevoke { name: text("ann") },
        CatalogueRequest::Revocations,
        CatalogueRequest::ReleasePrevious { table: by_name() },
        CatalogueRequest::RemoveNode { name: text("n1") },
        CatalogueRequest::RestoreMutable { table: by_name() },
        CatalogueRequest::ReleaseMutable { table: by_name() },
        CatalogueRequest::NodeState { node: NODE },
    ]
    .into_iter()
    .chain(requests_about_copies())
    .chain(moves::requests().into_iter().chain(tenants::requests()))
    .chain(lineage::requests())
    .collect()
}

fn requests_about_copies() -> Vec<CatalogueRequest> {
    vec![
        recovery::report_positions(),
        recovery::rename_node(),
        CatalogueRequest::ReplaceLostShards { table: by_name() },
        recovery::remove_copies(),
        CatalogueRequest::ListCopies,
        CatalogueRequest::ChangeRepository(RepositoryChange::Remove { name: text("b") }),
        CatalogueRequest::ListRepositories,
    ]
}

/// Tables that together use every choice of a spec.
pub fn create_tables() -> Vec<CatalogueRequest> {
    let create = |spec| CatalogueRequest::CreateTable {
        request: 11,
        spec,
        loading: false,
        expected_rows: None,
        options: Default::default(),
    };
    specs().into_iter().map(create).collect()
}

fn revocation() -> Revocation {
    Revocation {
        name: text("ann"),
        role: Some(text("client")),
        issued_until_ms: 63,
    }
}

/// What a node remembers of one table.
fn records(held: Vec<(ShardIndex, Held)>) -> NodeRecords {
    NodeRecords {
        cluster: ClusterId(12),
        term: 54,
        entry: node_entry(),
        pools: vec![pool()],
        generations_from: Generation(55),
        digest: 56,
        parts: 57,
        part: Some(58),
        tables: vec![RememberedTable {
            record: TableRecord::from(&map()),
            held,
            positions: recovery::positions(),
        }],
        revoked: vec![revocation()],
        roster: Default::default(),
    }
}

fn members() -> Vec<MemberStatus> {
    let roles = [
        MemberRole::Leader,
        MemberRole::Voter,
        MemberRole::Standby,
        MemberRole::Waiting,
    ];
    let member = |role| MemberStatus {
        member: 2,
        address: text("127.0.0.1:7401"),
        role,
        answers: true,
    };
    roles.map(member).to_vec()
}

fn plan() -> RebuildPlan {
    RebuildPlan {
        cluster: ClusterId(12),
        term: 59,
        nodes: vec![PlannedNode {
            name: text("n1"),
            address: text("127.0.0.1:7401"),
            answered: true,
            lives: false,
        }],
        tables: [Fate::Whole, Fate::Partly, Fate::Lost, Fate::Dropped]
            .map(|fate| PlannedTable {
                tenant: text("default"),
                name: text("emb"),
                fate,
                missing: vec![text("n2")],
            })
            .to_vec(),
        done: Some(REVISION),
    }
}

fn status() -> ClusterStatus {
    ClusterStatus {
        cluster: ClusterId(12),
        revision: REVISION,
        leader: 1,
        members: vec![(1, text("127.0.0.1:7400"))],
        nodes: vec![NodeStatus {
            entry: node_entry(),
            alive: true,
            silent_ms: 13,
            pools: vec![pool()],
            shards: 14,
            cert_not_after_s: Some(64),
            disk: Some(Default::default()),
        }],
        tables: summaries(),
        waiting: vec![(text("n2"), text("127.0.0.1:7402"))],
        member_certs_not_after_s: vec![Some(65)],
    }
}

/// Every answer of the catalogue.
pub fn catalogue_responses() -> Vec<CatalogueResponse> {
    let cluster = ClusterId(12);
    let leader = || Some((1, text("127.0.0.1:7400")));
    [
        CatalogueResponse::Hello {
            cluster,
            revision: REVISION,
            leader: leader(),
            members: vec![text("127.0.0.1:7400")],
            term: 60,
            young: true,
        },
        CatalogueResponse::Registered {
            cluster,
            node: NODE,
            incarnation: INCARNATION,
            first_generation: Generation(15),
            generations: 1024,
            revision: REVISION,
            term: 60,
        },
        CatalogueResponse::Alive {
            revision: REVISION,
            term: 60,
            revoked: REVISION,
            assignments: Default::default(),
            members: vec![],
            roster: None,
            version: 1,
            settings: Default::default(),
            tenants: Default::default(),
        },
        CatalogueResponse::Done { revision: REVISION },
        CatalogueResponse::Generations {
            first: Generation(16),
            count: 17,
        },
        CatalogueResponse::Map(archived_map()),
        CatalogueResponse::Maps {
            revision: REVISION,
            maps: vec![vec![4], vec![5, 6]],
        },
        CatalogueResponse::Load {
            generation: GENERATION,
            map: archived_map(),
        },
        CatalogueResponse::Tables(summaries()),
        CatalogueResponse::Changes {
            revision: REVISION,
            changes: vec![
                Change::Table(TABLE),
                Change::Dropped(TABLE),
                Change::Node(NODE),
            ],
        },
        CatalogueResponse::Compacted { revision: REVISION },
        CatalogueResponse::Status(status()),
        CatalogueResponse::NotLeader { leader: leader() },
        CatalogueResponse::Refused(Refusal::NoNodes),
        CatalogueResponse::Versions(TableVersions {
            table: TABLE,
            published: GENERATION,
            previous: None,
            staged: vec![SealedVersion {
                generation: GENERATION,
                replicas: vec![sealed()],
            }],
        }),
        CatalogueResponse::Grants(vec![grant()]),
        CatalogueResponse::Members(members()),
        CatalogueResponse::Remembered { missing: Some(62) },
        CatalogueResponse::Rebuilt(plan()),
        CatalogueResponse::Revocations(Revocations {
            changed: REVISION,
            list: vec![revocation()],
        }),
        recovery::node_state(),
        CatalogueResponse::Copies(vec![map().copies()]),
        CatalogueResponse::Repositories(Vec::new()),
    ]
    .into_iter()
    .chain(moves::responses().into_iter().chain(tenants::responses()))
    .chain(lineage::responses())
    .collect()
}
