//! A principal that is admin of one table sends every kind of request about another table. No
//! request reveals or changes anything of that table.

use std::time::{Duration, Instant};

use mneme_net::{
    Answer, CatalogueError, CatalogueLink, Endpoint, Identity, Link, LinkOptions, LocalLink, Role,
};
use mneme_proto::backup::SnapshotNote;
use mneme_proto::batch;
use mneme_proto::cache::CacheRequest;
use mneme_proto::codec::{decode, encode_bytes};
use mneme_proto::control::{
    CatalogueRequest, CatalogueResponse, Change, NodeRegistration, NodeRequest, NodeResponse,
    TableRef,
};
use mneme_proto::frame::{FrameKind, Missing, PushMode};
use mneme_proto::grant::Level;
use mneme_proto::ids::{
    ClusterId, Epoch, Generation, Incarnation, NodeId, Revision, SessionId, ShardIndex,
    TableGeneration, TableId,
};
use mneme_proto::lineage::{NodeCall, Position};
use mneme_proto::maintenance::{Maintenance, Versions};
use mneme_proto::map::NodeEntry;
use mneme_proto::rdma::RdmaRequest;
use mneme_proto::records::NodeRecords;
use mneme_proto::refusal::Refusal;
use mneme_proto::repository::RepositoryChange;
use mneme_proto::revocation::Revocation;
use mneme_proto::schema::TableSpec;
use mneme_proto::snapshot::{PlaceRequest, SnapshotRequest};
use mneme_proto::tenant::{TenantEdit, TenantRequest};
use mneme_tests::Trio;
use mneme_tests::rows::{Rows, hashed, sgd};

use super::bodies::{load_body, pull_body, push_body};

const PATIENCE: Duration = Duration::from_secs(20);
const GENERATION: TableGeneration = TableGeneration(1);
const SHARD: ShardIndex = ShardIndex(0);
const NODE: NodeId = NodeId(1);
const INCARNATION: Incarnation = Incarnation(1);

/// A list with one sample of every variant: a variant without a line does not compile.
macro_rules! every {
    ($make:ident($of:ident: &$target:ty) -> $request:ty { $($variant:pat => $sample:expr,)* }) => {
        fn $make($of: &$target) -> Vec<$request> {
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
struct Target {
    table: TableRef,
    id: TableId,
    spec: TableSpec,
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
    CatalogueRequest::ResetTable { .. } => CatalogueRequest::ResetTable { table: of.table.clone() },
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
        min_count: 0,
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
    },
    NodeRequest::Holders { .. } => NodeRequest::Holders { table: Some(of.id), revoke: true },
    NodeRequest::CountIdleRows { .. } => NodeRequest::CountIdleRows { table: of.id, ms: 1 },
    NodeRequest::Scrub { .. } => NodeRequest::Scrub { table: of.id },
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
fn frames(of: &Target) -> Vec<(FrameKind, Vec<u8>)> {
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

/// Whether an answer of the catalogue holds nothing of the table.
fn tells_nothing(request: &CatalogueRequest, answer: &CatalogueResponse, of: &Target) -> bool {
    match answer {
        // A client that creates a table learns only that the name is taken.
        CatalogueResponse::Refused(Refusal::TableExists { .. }) => {
            matches!(request, CatalogueRequest::CreateTable { .. })
        }
        CatalogueResponse::Refused(refusal) => denies(refusal),
        CatalogueResponse::Hello { .. } => true,
        CatalogueResponse::Done { .. } => matches!(request, CatalogueRequest::NoteSnapshot(_)),
        CatalogueResponse::Maintenance(status) => status.moves.is_empty(),
        CatalogueResponse::Repositories(all) => all.is_empty(),
        CatalogueResponse::ReadOnly(all) => all.is_empty(),
        CatalogueResponse::Tables(tables) => tables.iter().all(|t| t.table != of.id),
        CatalogueResponse::Copies(tables) => tables.iter().all(|t| t.table != of.id),
        CatalogueResponse::Health(health) => health.tables.iter().all(|t| t.table != of.id),
        CatalogueResponse::Status(status) => status.tables.iter().all(|t| t.table != of.id),
        CatalogueResponse::Changes { changes, .. } => changes
            .iter()
            .all(|c| !matches!(c, Change::Table(id) | Change::Dropped(id) if *id == of.id)),
        _ => false,
    }
}

fn denies(refusal: &Refusal) -> bool {
    matches!(
        refusal,
        Refusal::NotPermitted { has: None, .. } | Refusal::PermissionDenied { .. }
    )
}

/// The client `ann`'s raw links, which bypass the client library.
struct Ann {
    runtime: tokio::runtime::Runtime,
    endpoint: Endpoint,
    catalogue: CatalogueLink,
}

impl Ann {
    fn new(trio: &Trio) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("a runtime");
        let identity = Identity::load(&trio.folder().join("certs/ann")).expect("a certificate");
        let _inside = runtime.enter();
        let endpoint = Endpoint::dialer(identity, LinkOptions::default()).expect("a socket");
        let seeds = vec![trio.catalogue().parse().expect("an address")];
        let catalogue = CatalogueLink::new(endpoint.clone(), seeds);
        drop(_inside);
        Self {
            runtime,
            endpoint,
            catalogue,
        }
    }

    fn ask(&self, request: CatalogueRequest) -> CatalogueResponse {
        let asked = self.catalogue.ask(request, Instant::now() + PATIENCE);
        match self.runtime.block_on(asked) {
            Ok(answer) => answer,
            Err(CatalogueError::Refused(refusal)) => CatalogueResponse::Refused(refusal),
            Err(error) => panic!("{error}"),
        }
    }

    fn node(&self, trio: &Trio, index: usize) -> Link {
        let addr = trio.address(index).parse().expect("an address");
        let deadline = Instant::now() + PATIENCE;
        let link = self.endpoint.connect(addr, Role::Node, deadline);
        self.runtime.block_on(link).expect("a node")
    }

    /// The node's socket on this host, with a ticket that the link brings.
    fn local(&self, node: &Link) -> LocalLink {
        let ask = vec![encode_bytes(&NodeRequest::LocalAccess)];
        let deadline = Instant::now() + PATIENCE;
        let asked = node.call(FrameKind::Control, 1, ask, deadline);
        let answer = self.runtime.block_on(asked).expect("an answer");
        let answer = decode(&answer.body.into_contiguous()).expect("an answer");
        let NodeResponse::LocalAccess { socket, ticket } = answer else {
            panic!("{answer:?}");
        };
        let link = LocalLink::connect(&socket, ticket, deadline);
        self.runtime.block_on(link).expect("a local link")
    }

    /// The refusal of a frame, if it is refused as a whole.
    fn refusal(&self, node: &Link, kind: FrameKind, body: Vec<u8>) -> Option<Refusal> {
        let call = node.call(kind, 1, vec![body.into()], Instant::now() + PATIENCE);
        refusal_in(self.runtime.block_on(call).expect("an answer"))
    }

    /// Like `refusal`, through the local socket. The response must not carry a file descriptor.
    fn refusal_here(&self, node: &LocalLink, kind: FrameKind, body: Vec<u8>) -> Option<Refusal> {
        let body = vec![body.into()];
        let call = node.call_with_files(kind, 1, body, Instant::now() + PATIENCE);
        let (answer, files) = self.runtime.block_on(call).expect("an answer");
        assert!(files.is_empty(), "{kind:?} brings a file");
        refusal_in(answer)
    }
}

fn refusal_in(answer: Answer) -> Option<Refusal> {
    let body = answer.body.into_contiguous();
    let (kind, body) = match answer.kind {
        FrameKind::Batch => batch::parse(&body).expect("a batch")[0].expect("an answer"),
        kind => (kind, &body[..]),
    };
    (kind == FrameKind::Refused).then(|| decode(body).expect("a refusal"))
}

fn targets(spec: &TableSpec, id: TableId) -> [Target; 2] {
    let name = TableRef::Name {
        tenant: spec.tenant.clone(),
        name: spec.name.clone(),
    };
    [name, TableRef::Id(id)].map(|table| Target {
        table,
        id,
        spec: spec.clone(),
    })
}

/// I-13: with all there is on `a`, no request reaches anything of `b`.
#[test]
fn a_grant_on_one_table_reaches_nothing_of_another() {
    let trio = Trio::start();
    let client = trio.client();
    let a = Rows::create(&client, hashed("a", 4, sgd(1.0)));
    let b = Rows::create(&client, hashed("b", 4, sgd(1.0)));
    let keys: Vec<u64> = (0..100).collect();
    a.assign(&keys, &[1.0; 400]);
    b.assign(&keys, &[2.0; 400]);
    let _config = trio.principal("ann");
    trio.mneme().ok(&["grant", "a", "ann", "admin"]);
    let before = trio.mneme().json(&["table", "describe", "b"]);

    let ann = Ann::new(&trio);
    let links = [0, 1].map(|index| ann.node(&trio, index));
    let sockets = [0, 1].map(|index| ann.local(&links[index]));
    for of in targets(&b.table.spec(), b.table.id()) {
        for request in catalogue_requests(&of) {
            let answer = ann.ask(request.clone());
            assert!(
                tells_nothing(&request, &answer, &of),
                "{request:?}: {answer:?}"
            );
        }
        for (node, socket) in links.iter().zip(&sockets) {
            for (kind, body) in frames(&of) {
                let refusal = ann.refusal(node, kind, body.clone());
                let here = ann.refusal_here(socket, kind, body.clone());
                assert_eq!(here, refusal, "{kind:?} {body:?}");
                let refusal = refusal.unwrap_or_else(|| panic!("{kind:?} {body:?} is answered"));
                let asks = !matches!(
                    kind,
                    FrameKind::Pulled | FrameKind::Pushed | FrameKind::Refused | FrameKind::Member
                );
                assert!(!asks || denies(&refusal), "{kind:?} {body:?}: {refusal}");
                assert!(!refusal.to_string().contains("'b'"), "{refusal}");
            }
        }
    }
    assert_eq!(b.pull(&keys), [2.0; 400]);
    assert_eq!(trio.mneme().json(&["table", "describe", "b"]), before);

    // As a control, the same requests succeed for the table that is granted.
    let of = &targets(&a.table.spec(), a.table.id())[1];
    for request in [
        CatalogueRequest::GetMap {
            table: of.table.clone(),
        },
        CatalogueRequest::Grants {
            table: of.table.clone(),
        },
    ] {
        let answer = ann.ask(request.clone());
        assert!(
            !tells_nothing(&request, &answer, of),
            "{request:?}: {answer:?}"
        );
    }
    let describe = encode_bytes(&NodeRequest::Describe { table: of.id }).to_vec();
    assert_eq!(ann.refusal(&links[0], FrameKind::Control, describe), None);
}
