//! Clients' requests to the catalogue and to nodes, and their answers, frozen at wire version 1.
//!
//! Version 1 lacks every variant that version 2 lacks. `wire2` lists those one by one, so that the
//! compiler stops there for a new variant.

use super::refusal::Refusal;
use super::tables::{
    ArchivedMap, Descriptor, Grant, Level, NodeEntry, TableSpec, TableSummary, Tier,
};
use crate::frozen::frozen;
use crate::ids::{
    ClusterId, Epoch, Incarnation, NodeId, RegionId, Revision, SessionId, ShardIndex,
    TableGeneration, TableId,
};
use crate::{control, member, records};

frozen! {
    enum CatalogueRequest = control::CatalogueRequest {
        Hello,
        Register: nodes,
        Heartbeat: nodes,
        Report: nodes,
        TakeGenerations: nodes,
        NodeTables: nodes,
        CreateTable {
            request: u64,
            spec: TableSpec,
            loading: bool;
            expected_rows: None,
            options: Default::default(),
        },
        DropTable { table: TableRef },
        ResetTable { table: TableRef; restore_id: 0 },
        BeginLoad { table: TableRef; stand_ins: false },
        Publish {
            table: TableId,
            generation: TableGeneration,
            replicas: Vec<SealedReplica>,
        },
        ListTables,
        GetMap { table: TableRef },
        Watch { from: Revision, wait_ms: u32 },
        Status,
        Versions { table: TableRef },
        SetTable { table: TableRef, options: Vec<(String, String)> },
        Grant { table: TableRef, principal: String, level: Option<Level> },
        Grants { table: TableRef },
        Join: members,
        AddMember { member: u64 },
        RemoveMember { member: u64 },
        Members,
        Remember: nodes,
        Rebuild { dry_run: bool, sure: bool },
        Answering,
    } else {
        _ => None,
    }

    enum CatalogueResponse = control::CatalogueResponse {
        Hello {
            cluster: ClusterId,
            revision: Revision,
            leader: Option<(u64, String)>,
            members: Vec<String>,
            term: u64,
            young: bool,
        },
        Registered: nodes,
        Alive: nodes,
        Done { revision: Revision },
        Generations: nodes,
        Map(map: ArchivedMap),
        Maps: nodes,
        Load { generation: TableGeneration, map: ArchivedMap },
        Tables(tables: Vec<TableSummary>),
        Changes { revision: Revision, changes: Vec<Change> },
        Compacted { revision: Revision },
        Status(status: ClusterStatus),
        NotLeader { leader: Option<(u64, String)> },
        Refused(refusal: Refusal),
        Versions(versions: TableVersions),
        Grants(grants: Vec<Grant>),
        Members(members: Vec<MemberStatus>),
        Remembered: nodes,
        Rebuilt(plan: RebuildPlan),
    } else {
        _ => None,
    }

    enum TableRef = control::TableRef {
        Name { tenant: String, name: String },
        Id(table: TableId),
    }
    enum Change = control::Change {
        Table(table: TableId),
        Dropped(table: TableId),
        Node(node: NodeId),
    }

    struct SealedReplica = control::SealedReplica {
        shard: ShardIndex,
        node: NodeId,
        incarnation: Incarnation,
        region: Descriptor,
    }
    struct TableVersions = control::TableVersions {
        table: TableId,
        published: TableGeneration,
        previous: Option<SealedVersion>,
        staged: Vec<SealedVersion>,
    }
    struct SealedVersion = control::SealedVersion {
        generation: TableGeneration,
        replicas: Vec<SealedReplica>,
    }

    struct ClusterStatus = control::ClusterStatus {
        cluster: ClusterId,
        revision: Revision,
        leader: u64,
        members: Vec<(u64, String)>,
        nodes: Vec<NodeStatus>,
        tables: Vec<TableSummary>,
        waiting: Vec<(String, String)>;
        member_certs_not_after_s: Vec::new(),
    }
    struct NodeStatus = control::NodeStatus {
        entry: NodeEntry,
        alive: bool,
        silent_ms: u64,
        pools: Vec<PoolReport>,
        shards: u32;
        cert_not_after_s: None,
        disk: None,
    }
    struct PoolReport = control::PoolReport {
        spec: String,
        tier: Tier,
        limit_bytes: u64,
        used_bytes: u64,
        damaged_regions: u32,
    }

    struct MemberStatus = member::MemberStatus {
        member: u64,
        address: String,
        role: MemberRole,
        answers: bool,
    }
    enum MemberRole = member::MemberRole { Leader, Voter, Standby, Waiting }

    struct RebuildPlan = records::RebuildPlan {
        cluster: ClusterId,
        term: u64,
        nodes: Vec<PlannedNode>,
        tables: Vec<PlannedTable>,
        done: Option<Revision>,
    }
    struct PlannedNode = records::PlannedNode {
        name: String,
        address: String,
        answered: bool,
        lives: bool,
    }
    struct PlannedTable = records::PlannedTable {
        tenant: String,
        name: String,
        fate: Fate,
        missing: Vec<String>,
    }
    enum Fate = records::Fate { Whole, Partly, Lost, Dropped }
}

frozen! {
    enum NodeRequest = control::NodeRequest {
        OpenSessions { table: TableId, shards: Vec<(ShardIndex, Epoch)> },
        VoidSequence { table: TableId, shard: ShardIndex, session: SessionId, sequence: u64 },
        BeginLoad {
            table: TableId,
            generation: TableGeneration,
            shards: Vec<(ShardIndex, u64)>,
        },
        FinishLoad { table: TableId, generation: TableGeneration },
        AbandonLoad { table: TableId, generation: TableGeneration },
        SealShards { table: TableId, generation: TableGeneration },
        Scan {
            table: TableId,
            shard: ShardIndex,
            generation: TableGeneration,
            cursor: u64,
            rows_max: u32;
            with_state: false,
            min_count: 0, keys_only: false,
        },
        Describe { table: TableId },
        LocalAccess,
        LocalHello { ticket: [u8; 32] },
        Renew { applied: u64 },
        Attach { table: TableId, generation: TableGeneration, shards: Vec<ShardIndex> },
    } else {
        _ => None,
    }

    enum NodeResponse = control::NodeResponse {
        Sessions(sessions: Vec<SessionId>),
        Done,
        Sealed(replicas: Vec<SealedReplica>),
        Rows { keys: Vec<u64>, rows: Vec<u8>, next: Option<u64>; ids: Vec::new() },
        Shards(shards: Vec<(ShardIndex, Descriptor)>),
        Refused(refusal: Refusal),
        LocalAccess { socket: String, ticket: [u8; 32] },
        LocalSession { session: [u8; 32] },
        Lease { sealed_ms: u32, mutable_ms: u32, drained: u64, detach: Vec<RegionId> },
        Attached { drained: u64, shards: Vec<AttachedShard> },
    } else {
        _ => None,
    }
    struct AttachedShard = control::AttachedShard {
        shard: ShardIndex,
        epoch: Epoch,
        region: Descriptor,
        has_file: bool;
        entry: None,
    }
}
