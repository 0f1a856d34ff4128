//! Clients' requests to the catalogue and to nodes, and their answers, frozen at wire version 2.

use super::refusal::Refusal;
use super::tables::{ArchivedMap, TableSpec, TableSummary};
use crate::frozen::frozen;
use crate::ids::{
    ClusterId, Epoch, Generation, PoolId, RegionId, Revision, SessionId, ShardIndex,
    TableGeneration, TableId,
};
use crate::wire1::control::{
    Change, MemberStatus, PoolReport, RebuildPlan, SealedReplica, TableRef, TableVersions,
};
use crate::wire1::tables::{Descriptor, Grant, Level, NodeEntry};
use crate::{control, rdma, revocation};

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
            loading: bool,
            expected_rows: Option<u64>;
            options: Default::default(),
        },
        DropTable { table: TableRef },
        ResetTable { table: TableRef; restore_id: 0 },
        BeginLoad { table: TableRef, stand_ins: bool },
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
        Revoke(revocation: Revocation),
        Unrevoke { name: String },
        Revocations,
        ReleasePrevious { table: TableRef },
        RemoveNode { name: String },
    } else {
        Today::RestoreMutable { .. } | Today::ReleaseMutable { .. } => None,
        Today::NodeState { .. } | Today::ReportPositions { .. } => None,
        Today::RenameNode { .. } | Today::ReplaceLostShards { .. } => None,
        Today::RemoveCopies { .. } | Today::ListCopies => None,
        Today::ChangeRepository(_) | Today::ListRepositories => None,
        Today::FinishMoves { .. } | Today::NodeStops { .. } | Today::AnnounceMember { .. } => None,
        Today::Maintain(_) | Today::ListMoves { .. } | Today::Stoppable { .. } => None,
        Today::ListRemovedCopies { .. } | Today::RestoreRemovedCopies { .. } => None,
        Today::Tenant(_) | Today::Following(_) | Today::Refuses { .. } => None,
        Today::RejoinNode { .. } | Today::RememberWithLineage(_) => None,
        Today::Backup | Today::RebuildFrom { .. } | Today::Health => None,
        Today::NoteExport { .. } | Today::NoteSnapshot(_) | Today::LastSnapshot { .. } => None,
        Today::WatchTables { .. } | Today::UpdateMaps(_) => None,
        Today::PublishAll(_) | Today::NoteVersion { .. } | Today::Erase(_) => None,
        Today::EditBundle(_) | Today::ReadBundles(_) | Today::EvenPrimaries(_) => None,
        Today::DroppedErasure(_) => None,
        Today::SetReadOnly { .. } | Today::ListReadOnly => None,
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
        Alive: nodes[10],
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
        Revocations(revocations: Revocations),
    } else {
        Today::NodeState(_) | Today::Copies(_) => None,
        Today::Repositories(_) => None,
        Today::Maintenance(_) | Today::StopObstacles(_) | Today::RemovedCopies(_) => None,
        Today::Tenants(_) | Today::Claimed { .. } => None,
        Today::Followed(_) | Today::Rejoins(_) | Today::Backup(_) | Today::Health(_) => None,
        Today::ReadOnly(_) | Today::LastSnapshot(_) | Today::MapUpdates(_) => None,
        Today::Bundles(_) | Today::BundleBegun(_) | Today::DroppedErasure(_) => None,
    }

    struct ClusterStatus = control::ClusterStatus {
        cluster: ClusterId,
        revision: Revision,
        leader: u64,
        members: Vec<(u64, String)>,
        nodes: Vec<NodeStatus>,
        tables: Vec<TableSummary>,
        waiting: Vec<(String, String)>,
        member_certs_not_after_s: Vec<Option<u64>>,
    }
    struct NodeStatus = control::NodeStatus {
        entry: NodeEntry,
        alive: bool,
        silent_ms: u64,
        pools: Vec<PoolReport>,
        shards: u32,
        cert_not_after_s: Option<u64>,
        disk: Option<DiskReport>,
    }
    struct DiskReport = control::DiskReport {
        log_bytes: u64,
        checkpoint_bytes: u64,
        free_bytes: u64,
        recovering_shards: u32,
        fault: Option<String>,
        unwritable: bool,
    }

    struct Revocation = revocation::Revocation {
        name: String,
        role: Option<String>,
        issued_until_ms: u64,
    }
    struct Revocations = revocation::Revocations { changed: Revision, list: Vec<Revocation> }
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
        Persist { table: TableId },
        PoolAccess,
        PoolRenew { session: u64, applied: u64 },
        PoolAttach {
            session: u64,
            table: TableId,
            generation: TableGeneration,
            shards: Vec<ShardIndex>,
        },
        Rdma(request: RdmaRequest),
    } else {
        Today::Replaced { .. } => None,
        // Version 2 has no `RefreshTable`, but `Persist` also makes the node fetch the map.
        Today::RefreshTable { table } => Some(Self::Persist { table }),
        Today::ResolveSequence { .. } => None,
        Today::Inspect { .. } | Today::Salvage { .. } | Today::Digests { .. } => None,
        Today::RemovedRows { .. } | Today::CountIdleRows { .. } | Today::Traffic(_) => None,
        Today::Cache { .. } | Today::View { .. } | Today::Holders { .. } => None,
        Today::LeaseView { .. } | Today::RenewView { .. } | Today::CloseView { .. } => None,
        Today::TcpTicket | Today::Scrub { .. } | Today::TimeDisk { .. } => None,
        Today::CloseSessions { .. } | Today::Progress(()) | Today::CheckStateRoom { .. } => None,
        Today::LocateRows { .. } | Today::MergeRows { .. } | Today::LastUse(_) => None,
        Today::FindRows { .. } => None,
        Today::Snapshot { .. } | Today::Repository { .. } => None,
    }

    enum NodeResponse = control::NodeResponse {
        Sessions(sessions: Vec<SessionId>),
        Done,
        Sealed(replicas: Vec<SealedReplica>),
        Rows { keys: Vec<u64>, rows: Vec<u8>, next: Option<u64>, ids: Vec<u8> },
        Shards(shards: Vec<(ShardIndex, Descriptor)>),
        Refused(refusal: Refusal),
        LocalAccess { socket: String, ticket: [u8; 32] },
        LocalSession { session: [u8; 32] },
        Lease { sealed_ms: u32, mutable_ms: u32, drained: u64, detach: Vec<RegionId> },
        Attached { drained: u64, shards: Vec<AttachedShard> },
        PoolSession { session: u64 },
        Rdma(response: RdmaResponse),
    } else {
        Today::Replaced(_) => None,
        Today::Resolved { .. } => None,
        Today::Inspected(_) | Today::Salvaged(_) | Today::Digests(_) => None,
        Today::RemovedRows(_) | Today::IdleRows(_) | Today::Traffic(_) => None,
        Today::Cache(_) | Today::Holders(_) | Today::ViewLease { .. } => None,
        Today::TcpTicket { .. } | Today::Scrubbed(_) | Today::Clients(_) => None,
        Today::Snapshot(_) | Today::Repository(_) | Today::DiskTimes { .. } => None,
        Today::Progress(_) | Today::Slots(_) | Today::LastUse(_) | Today::Found(_) => None,
    }
    struct AttachedShard = control::AttachedShard {
        shard: ShardIndex,
        epoch: Epoch,
        region: Descriptor,
        has_file: bool,
        entry: Option<PoolEntry>,
    }
    struct PoolEntry = control::PoolEntry { pool: PoolId, entry: u32 }
}

frozen! {
    enum RdmaRequest = rdma::RdmaRequest {
        Connect { pairs: Vec<PairAddress>, reads: Option<TableId> },
        Attach {
            session: u64,
            table: TableId,
            generation: TableGeneration,
            shards: Vec<(ShardIndex, Epoch)>,
        },
        Renew { session: u64 },
        Close { session: u64 },
    } else {
        Today::Ports | Today::Open { .. } => None,
    }
    enum RdmaResponse = rdma::RdmaResponse {
        Connected { session: u64, pairs: Vec<PairAddress> },
        Attached { shards: Vec<ShardWindows>, fault: Option<String> },
        Lease { sealed_ms: u32, mutable_ms: u32 },
        Closed,
        Unavailable { why: String; is_full: false },
    } else {
        Today::Ports(_) | Today::Testing { .. } => None,
    }
    struct PairAddress = rdma::PairAddress {
        gid: [u8; 16],
        lid: u16,
        mtu_bytes: u16,
        number: u32,
        first_packet: u32,
        reads_max: u8;
        qos: rdma::Qos::default()
    }
    struct ShardWindows = rdma::ShardWindows {
        shard: ShardIndex,
        generation: Generation,
        windows: Vec<Window>,
    }
    struct Window = rdma::Window { offset: u64, bytes: u64, address: u64, rkey: u32 }
}
