//! One request of every kind about a table.

use mneme_proto::backup::SnapshotNote;
use mneme_proto::batch;
use mneme_proto::bundle::{BundleEdit, BundleName, BundleQuery};
use mneme_proto::cache::CacheRequest;
use mneme_proto::codec::encode_bytes;
use mneme_proto::control::{CatalogueRequest, NodeRegistration, NodeRequest, TableRef};
use mneme_proto::frame::{FrameKind, Missing, PushMode};
use mneme_proto::grant::Level;
use mneme_proto::ids::{
    ClusterId, Epoch, Generation, Incarnation, NodeId, Revision, SessionId, ShardIndex,
    TableGeneration, TableId,
};
use mneme_proto::lineage::{NodeCall, Position};
use mneme_proto::maintenance::{Maintenance, Versions};
use mneme_proto::map::NodeEntry;
use mneme_proto::publish::{EraseStep, Switch, VersionNote};
use mneme_proto::rdma::RdmaRequest;
use mneme_proto::records::NodeRecords;
use mneme_proto::repository::RepositoryChange;
use mneme_proto::revocation::Revocation;
use mneme_proto::schema::TableSpec;
use mneme_proto::snapshot::{PlaceRequest, SnapshotRequest};
use mneme_proto::tenant::{TenantEdit, TenantRequest};

use super::bodies::{load_body, pull_body, push_body};

const GENERATION: TableGeneration = TableGeneration(1);
const SHARD: ShardIndex = ShardIndex(0);
const NODE: NodeId = NodeId(1);
const INCARNATION: Incarnation = Incarnation(1);

/// A list with one sample of every variant: a variant without a line does not compile.
macro_rules! every {
    ($make:ident($of:ident: &$target:ty) -> $request:ty { $($variant:pat => $sample:expr,)* }) => {
        pub(super) fn $make($of: &$target) -> Vec<$request> {
            let named = |request: &$request| match request {
                $($variant => (),)*
            };
            let samples = vec![$($sample),*];
            samples.iter().for_each(named);
            let mut kinds = samples.iter();
            $(assert!(matches!(kinds.next(), Some($variant))));*;
            samples
        }
    };
}

/// A table as a request names it.
pub(super) struct Target {
    pub(super) table: TableRef,
    pub(super) id: TableId,
    pub(super) spec: TableSpec,
}

fn records() -> NodeRecords {
    NodeRecords {
        cluster: ClusterId(1),
        term: 0,
        entry: NodeEntry {
            node: NODE,
            incarnation: INCARNATION,
            name: "n1".into(),
            address: "127.0.0.1:1".into(),
            domain: String::new(),
            dead: false,
            media: vec![],
        },
        pools: vec![],
        generations_from: Generation(1),
        digest: 1,
        parts: 1,
        part: Some(0),
        tables: vec![],
        revoked: vec![],
        roster: Default::default(),
    }
}

every!(catalogue_requests(of: &Target) -> CatalogueRequest {
    CatalogueRequest::Hello => CatalogueRequest::Hello,
    CatalogueRequest::Register(_) => CatalogueRequest::Register(NodeRegistration {
        name: "n1".into(),
        address: "127.0.0.1:1".into(),
        domain: String::new(),
        pools: vec![],
        media: vec![],
        held: vec![],
        succeeds: None,
    }),
    CatalogueRequest::Heartbeat { .. } => CatalogueRequest::Heartbeat {
        node: NODE,
        incarnation: INCARNATION,
        pools: vec![],
        disk: Default::default(),
        vitals: Default::default(),
    },
    CatalogueRequest::Report { .. } => CatalogueRequest::Report {
        node: NODE,
        incarnation: INCARNATION,
        shards: vec![],
    },
    CatalogueRequest::TakeGenerations { .. } => CatalogueRequest::TakeGenerations {
        node: NODE,
        incarnation: INCARNATION,
        count: 1,
    },
    CatalogueRequest::NodeTables { .. } => CatalogueRequest::NodeTables {
        node: NODE,
        after: TableId(0),
    },
    CatalogueRequest::CreateTable { .. } => CatalogueRequest::CreateTable {
        request: 77,
        spec: of.spec.clone(),
        loading: false,
        expected_rows: None,
        options: Default::default(),
    },
    CatalogueRequest::DropTable { .. } => CatalogueRequest::DropTable { table: of.table.clone() },
    CatalogueRequest::ResetTable { .. } => CatalogueRequest::ResetTable {
        table: of.table.clone(),
        restore_id: 0, keeps_rows: false,
    },
    CatalogueRequest::BeginLoad { .. } => CatalogueRequest::BeginLoad {
        table: of.table.clone(),
        stand_ins: true,
    },
    CatalogueRequest::Publish { .. } => CatalogueRequest::Publish {
        table: of.id,
        generation: GENERATION,
        replicas: vec![],
    },
    CatalogueRequest::ListTables => CatalogueRequest::ListTables,
    CatalogueRequest::GetMap { .. } => CatalogueRequest::GetMap { table: of.table.clone() },
    CatalogueRequest::Watch { .. } => CatalogueRequest::Watch { from: Revision(0), wait_ms: 1 },
    CatalogueRequest::WatchTables { .. } => CatalogueRequest::WatchTables {
        from: Revision(0),
        wait_ms: 1,
        tables: vec![of.id],
    },
    CatalogueRequest::UpdateMaps(_) => CatalogueRequest::UpdateMaps(vec![(of.id, Revision(0))]),
    CatalogueRequest::PublishAll(_) => CatalogueRequest::PublishAll(vec![Switch {
        table: of.id,
        from: TableGeneration(0),
        to: GENERATION,
        replicas: vec![],
        erasures: vec![],
    }]),
    CatalogueRequest::NoteVersion { .. } => CatalogueRequest::NoteVersion {
        table: of.id,
        sources: vec![],
        generation: GENERATION,
        note: VersionNote::default(),
    },
    CatalogueRequest::EditBundle(_) => CatalogueRequest::EditBundle(Box::new((
        BundleName { tenant: of.spec.tenant.clone(), name: of.spec.name.clone() },
        BundleEdit::DropAll,
    ))),
    CatalogueRequest::ReadBundles(_) => CatalogueRequest::ReadBundles(BundleQuery::List.into()),
    CatalogueRequest::DroppedErasure(_) => {
        CatalogueRequest::DroppedErasure((of.spec.tenant.clone(), of.spec.name.clone()).into())
    },
    CatalogueRequest::Status => CatalogueRequest::Status,
    CatalogueRequest::Versions { .. } => CatalogueRequest::Versions { table: of.table.clone() },
    CatalogueRequest::SetTable { .. } => CatalogueRequest::SetTable {
        table: of.table.clone(),
        options: vec![("lr".into(), "0.25".into())],
    },
    CatalogueRequest::Grant { .. } => CatalogueRequest::Grant {
        table: of.table.clone(),
        principal: "ann".into(),
        level: Some(Level::Admin),
    },
    CatalogueRequest::Grants { .. } => CatalogueRequest::Grants { table: of.table.clone() },
    CatalogueRequest::Join { .. } => CatalogueRequest::Join {
        member: 2,
        disk: 1,
        address: "127.0.0.1:1".into(),
    },
    CatalogueRequest::AddMember { .. } => CatalogueRequest::AddMember { member: 2 },
    CatalogueRequest::RemoveMember { .. } => CatalogueRequest::RemoveMember { member: 1 },
    CatalogueRequest::RemoveNode { .. } => CatalogueRequest::RemoveNode { name: "n1".into() },
    CatalogueRequest::ReleasePrevious { .. } => CatalogueRequest::ReleasePrevious {
        table: of.table.clone(),
    },
    CatalogueRequest::RestoreMutable { .. } => CatalogueRequest::RestoreMutable {
        table: of.table.clone(),
    },
    CatalogueRequest::ReleaseMutable { .. } => CatalogueRequest::ReleaseMutable {
        table: of.table.clone(),
    },
    CatalogueRequest::Members => CatalogueRequest::Members,
    CatalogueRequest::Answering => CatalogueRequest::Answering,
    CatalogueRequest::Remember(_) => CatalogueRequest::Remember(records()),
    CatalogueRequest::Rebuild { .. } => CatalogueRequest::Rebuild { dry_run: false, sure: true },
    CatalogueRequest::Revoke(_) => CatalogueRequest::Revoke(Revocation {
        name: "admin".into(),
        role: None,
        issued_until_ms: 1,
    }),
    CatalogueRequest::Unrevoke { .. } => CatalogueRequest::Unrevoke { name: "admin".into() },
    CatalogueRequest::Revocations => CatalogueRequest::Revocations,
    CatalogueRequest::NodeState { .. } => CatalogueRequest::NodeState { node: NODE },
    CatalogueRequest::ReportPositions { .. } => CatalogueRequest::ReportPositions {
        node: NODE,
        incarnation: INCARNATION,
        positions: vec![],
    },
    CatalogueRequest::RenameNode { .. } => CatalogueRequest::RenameNode {
        from: "n1".into(),
        to: "n9".into(),
    },
    CatalogueRequest::ReplaceLostShards { .. } => CatalogueRequest::ReplaceLostShards {
        table: of.table.clone(),
    },
    CatalogueRequest::RemoveCopies { .. } => CatalogueRequest::RemoveCopies {
        node: NODE,
        incarnation: INCARNATION,
        table: of.id,
        copies: vec![],
    },
    CatalogueRequest::ListCopies => CatalogueRequest::ListCopies,
    CatalogueRequest::ChangeRepository(_) => CatalogueRequest::ChangeRepository(
        RepositoryChange::Add { name: "all".into(), url: "/tmp".into() },
    ),
    CatalogueRequest::ListRepositories => CatalogueRequest::ListRepositories,
    CatalogueRequest::FinishMoves { .. } => CatalogueRequest::FinishMoves {
        node: NODE,
        incarnation: INCARNATION,
        table: of.id,
        moves: vec![],
    },
    CatalogueRequest::NodeStops { .. } => CatalogueRequest::NodeStops {
        node: NODE,
        incarnation: INCARNATION,
    },
    CatalogueRequest::AnnounceMember { .. } => CatalogueRequest::AnnounceMember {
        member: 1,
        versions: Versions::new(1, 9, "9.0.0"),
    },
    CatalogueRequest::Maintain(_) => CatalogueRequest::Maintain(Maintenance::Finalize),
    CatalogueRequest::ListMoves { .. } => CatalogueRequest::ListMoves { with_rebalance: true },
    CatalogueRequest::EvenPrimaries(_) => CatalogueRequest::EvenPrimaries(true),
    CatalogueRequest::Erase(_) => {
        CatalogueRequest::Erase((of.table.clone(), EraseStep::Announce(1)).into())
    },
    CatalogueRequest::Stoppable { .. } => CatalogueRequest::Stoppable { node: "n1".into() },
    CatalogueRequest::ListRemovedCopies { .. } => CatalogueRequest::ListRemovedCopies {
        table: of.table.clone(),
    },
    CatalogueRequest::RestoreRemovedCopies { .. } => CatalogueRequest::RestoreRemovedCopies {
        table: of.table.clone(),
        copies: vec![],
    },
    CatalogueRequest::Tenant(_) => CatalogueRequest::Tenant(TenantRequest::Edit(TenantEdit::Drop {
        name: of.spec.tenant.clone(),
    })),
    CatalogueRequest::Following(_) => CatalogueRequest::Following(NodeCall {
        position: None,
        health: None,
        request: CatalogueRequest::Status.to_bytes().into(),
    }),
    CatalogueRequest::Refuses { .. } => CatalogueRequest::Refuses {
        name: "n1".into(),
        position: Position { leader: 1, revision: 1.into() },
    },
    CatalogueRequest::RejoinNode { .. } => CatalogueRequest::RejoinNode { name: "n1".into() },
    CatalogueRequest::RememberWithLineage(_) => CatalogueRequest::RememberWithLineage(
        Box::new((records(), Default::default())),
    ),
    CatalogueRequest::Backup => CatalogueRequest::Backup,
    CatalogueRequest::RebuildFrom { .. } => CatalogueRequest::RebuildFrom {
        dry_run: false,
        sure: true,
        backup: Box::default(),
    },
    CatalogueRequest::Health => CatalogueRequest::Health,
    CatalogueRequest::NoteExport { .. } => CatalogueRequest::NoteExport { table: of.table.clone() },
    CatalogueRequest::SetReadOnly { .. } => CatalogueRequest::SetReadOnly {
        repository: "backups".into(),
        read_only: true,
    },
    CatalogueRequest::ListReadOnly => CatalogueRequest::ListReadOnly,
    CatalogueRequest::NoteSnapshot(_) => CatalogueRequest::NoteSnapshot(
        SnapshotNote { age_ms: 0, tables: vec![of.id], backup: None },
    ),
    CatalogueRequest::LastSnapshot { .. } => CatalogueRequest::LastSnapshot {
        table: of.table.clone(),
    },
});

every!(node_requests(of: &Target) -> NodeRequest {
    NodeRequest::OpenSessions { .. } => NodeRequest::OpenSessions {
        table: of.id,
        shards: vec![(SHARD, Epoch(1))],
    },
    NodeRequest::VoidSequence { .. } => NodeRequest::VoidSequence {
        table: of.id,
        shard: SHARD,
        session: SessionId(1),
        sequence: 1,
    },
    NodeRequest::ResolveSequence { .. } => NodeRequest::ResolveSequence {
        table: of.id,
        shard: SHARD,
        epoch: Epoch(1),
        session: SessionId(1),
        sequence: 1,
    },
    NodeRequest::RefreshTable { .. } => NodeRequest::RefreshTable { table: of.id },
    NodeRequest::BeginLoad { .. } => NodeRequest::BeginLoad {
        table: of.id,
        generation: GENERATION,
        shards: vec![(SHARD, 1)],
    },
    NodeRequest::FinishLoad { .. } => NodeRequest::FinishLoad {
        table: of.id,
        generation: GENERATION,
    },
    NodeRequest::AbandonLoad { .. } => NodeRequest::AbandonLoad {
        table: of.id,
        generation: GENERATION,
    },
    NodeRequest::Persist { .. } => NodeRequest::Persist { table: of.id },
    NodeRequest::Replaced { .. } => NodeRequest::Replaced { table: of.id },
    NodeRequest::PoolAccess => NodeRequest::PoolAccess,
    NodeRequest::PoolRenew { .. } => NodeRequest::PoolRenew { session: 1, applied: 0 },
    NodeRequest::PoolAttach { .. } => NodeRequest::PoolAttach {
        session: 1,
        table: of.id,
        generation: GENERATION,
        shards: vec![0.into()],
    },
    NodeRequest::Rdma(_) => NodeRequest::Rdma(RdmaRequest::Attach {
        session: 1,
        table: of.id,
        generation: GENERATION,
        shards: vec![],
    }),
    NodeRequest::SealShards { .. } => NodeRequest::SealShards {
        table: of.id,
        generation: GENERATION,
    },
    NodeRequest::Scan { .. } => NodeRequest::Scan {
        table: of.id,
        shard: SHARD,
        generation: TableGeneration(0),
        cursor: 0,
        rows_max: 10,
        with_state: false,
        min_count: 0, keys_only: false,
    },
    NodeRequest::Describe { .. } => NodeRequest::Describe { table: of.id },
    NodeRequest::Inspect { .. } => NodeRequest::Inspect { table: of.id },
    NodeRequest::Digests { .. } => NodeRequest::Digests { table: of.id },
    NodeRequest::Salvage { .. } => NodeRequest::Salvage { table: of.id, apply: true, only: None },
    NodeRequest::TcpTicket => NodeRequest::TcpTicket,
    NodeRequest::Traffic(_) => NodeRequest::Traffic(mneme_proto::traffic::TrafficRequest::Rates),
    NodeRequest::Snapshot { .. } => NodeRequest::Snapshot {
        table: of.id,
        request: SnapshotRequest::Begin {
            lane: 1,
            generation: 0.into(),
            shards: vec![SHARD],
            with_usage: false,
            state_bytes: 0,
        },
    },
    NodeRequest::Repository { .. } => NodeRequest::Repository {
        name: "all".into(),
        request: PlaceRequest::List,
    },
    NodeRequest::RemovedRows { .. } => NodeRequest::RemovedRows { table: of.id },
    NodeRequest::Cache { .. } => NodeRequest::Cache {
        table: of.id,
        request: CacheRequest::Usage(vec![]),
    },
    NodeRequest::View { .. } => NodeRequest::View {
        table: of.id,
        generation: GENERATION,
        shards: vec![SHARD],
        process: 1,
        yields: false,
    },
    NodeRequest::LeaseView { .. } => NodeRequest::LeaseView {
        process: 1,
        yields: false,
        lease: 1,
        table: of.id,
        generation: GENERATION,
        shards: vec![SHARD],
    },
    NodeRequest::RenewView { .. } => NodeRequest::RenewView { lease: 1 },
    NodeRequest::CloseView { .. } => NodeRequest::CloseView { lease: 1 },
    NodeRequest::Holders { .. } => NodeRequest::Holders { table: Some(of.id), revoke: true },
    NodeRequest::CountIdleRows { .. } => NodeRequest::CountIdleRows { table: of.id, ms: 1 },
    NodeRequest::Scrub { .. } => NodeRequest::Scrub { table: of.id },
    NodeRequest::TimeDisk { .. } => NodeRequest::TimeDisk { table: of.id, shard: 0.into() },
    NodeRequest::CloseSessions { .. } => {
        NodeRequest::CloseSessions { table: of.id, sessions: Vec::new() }
    },
    NodeRequest::Progress(()) => NodeRequest::Progress(()),
    NodeRequest::CheckStateRoom { .. } => {
        NodeRequest::CheckStateRoom { table: of.id, state_bytes: 4 }
    },
    NodeRequest::LocateRows { .. } => {
        NodeRequest::LocateRows { table: of.id, generation: GENERATION, keys: vec![7] }
    },
    NodeRequest::MergeRows { .. } => {
        NodeRequest::MergeRows { table: of.id, generation: GENERATION, step: Box::default() }
    },
    NodeRequest::FindRows { .. } => {
        NodeRequest::FindRows { table: of.id, generation: GENERATION, keys: vec![7] }
    },
    NodeRequest::LastUse(_) => NodeRequest::LastUse(vec![of.id]),
    NodeRequest::LocalAccess => NodeRequest::LocalAccess,
    NodeRequest::LocalHello { .. } => NodeRequest::LocalHello { ticket: [7; 32] },
    NodeRequest::Renew { .. } => NodeRequest::Renew { applied: 0 },
    NodeRequest::Attach { .. } => NodeRequest::Attach {
        table: of.id,
        generation: TableGeneration(0),
        shards: vec![SHARD],
    },
});

/// Every kind of frame to a node. A kind without an arm does not compile.
pub(super) fn frames(of: &Target) -> Vec<(FrameKind, Vec<u8>)> {
    let kinds = [
        FrameKind::Pull,
        FrameKind::Pulled,
        FrameKind::Push,
        FrameKind::Pushed,
        FrameKind::Load,
        FrameKind::Control,
        FrameKind::Refused,
        FrameKind::Member,
        FrameKind::Batch,
        FrameKind::Fill,
    ];
    let bodies = |kind: FrameKind| match kind {
        FrameKind::Pull => [Missing::Default, Missing::Error, Missing::Init]
            .map(|missing| pull_body(of.id, missing))
            .to_vec(),
        FrameKind::Push => [PushMode::Assign, PushMode::Gradient, PushMode::Delete]
            .map(|mode| push_body(of.id, mode))
            .to_vec(),
        FrameKind::Load => vec![load_body(of.id)],
        FrameKind::Fill => vec![[of.id.0.to_le_bytes(), [0; 8]].concat()],
        FrameKind::Batch => [
            (FrameKind::Pull, pull_body(of.id, Missing::Default)),
            (FrameKind::Push, push_body(of.id, PushMode::Assign)),
        ]
        .map(|(kind, body)| batch::encode(vec![Some((kind, vec![body.into()]))]).concat())
        .to_vec(),
        // Skip requests that concern no table, because every client may make them.
        FrameKind::Control => {
            let requests = node_requests(of).into_iter();
            let about_it = requests.filter(|request| request.needs().is_some());
            about_it.map(|r| encode_bytes(&r).to_vec()).collect()
        }
        // Responses and messages between catalogue members. A node accepts none of them.
        FrameKind::Pulled | FrameKind::Pushed | FrameKind::Refused | FrameKind::Member => {
            vec![vec![0; 64]]
        }
    };
    let all = kinds.into_iter();
    all.flat_map(|kind| bodies(kind).into_iter().map(move |body| (kind, body)))
        .collect()
}
