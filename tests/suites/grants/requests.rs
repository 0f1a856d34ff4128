//! A principal that is admin of one table sends every kind of request about another table. No
//! request reveals or changes anything of that table.

use std::time::{Duration, Instant};

use mneme_net::{
    Answer, CatalogueError, CatalogueLink, Endpoint, Identity, Link, LinkOptions, LocalLink, Role,
};
use mneme_proto::batch;
use mneme_proto::codec::{decode, encode_bytes};
use mneme_proto::control::{
    CatalogueRequest, CatalogueResponse, Change, NodeRequest, NodeResponse, TableRef,
};
use mneme_proto::frame::FrameKind;
use mneme_proto::ids::TableId;
use mneme_proto::map_update::MapUpdate;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;
use mneme_tests::rows::{Rows, hashed, sgd};
use mneme_tests::{Fleet, Trio};

use super::samples::{Target, catalogue_requests, frames};

const PATIENCE: Duration = Duration::from_secs(20);

/// Whether an answer of the catalogue holds nothing of the table.
fn tells_nothing(request: &CatalogueRequest, answer: &CatalogueResponse, of: &Target) -> bool {
    match answer {
        // A client that creates a table learns only that the name is taken.
        CatalogueResponse::Refused(Refusal::TableExists { .. }) => {
            matches!(request, CatalogueRequest::CreateTable { .. })
        }
        CatalogueResponse::Refused(refusal) => denies(refusal),
        CatalogueResponse::Hello { .. } | CatalogueResponse::DroppedErasure(0) => true,
        CatalogueResponse::MapUpdates(all) => {
            matches!(&all[..], [MapUpdate::Refused(why)] if denies(why))
        }
        CatalogueResponse::Done { .. } => matches!(request, CatalogueRequest::NoteSnapshot(_)),
        CatalogueResponse::Maintenance(status) => status.moves.is_empty(),
        CatalogueResponse::Repositories(all) => all.is_empty(),
        CatalogueResponse::Bundles(list) => list.bundles.is_empty(),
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
    fn new(trio: &Fleet) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("a runtime");
        let identity = Identity::load(&trio.path("certs/ann")).expect("a certificate");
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

    fn node(&self, trio: &Fleet, index: usize) -> Link {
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

/// I-13: an admin of table `a` can neither read nor change table `b` by any request.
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
    trio.mneme().ok("grant a ann admin");
    let before = trio.ok("table describe b");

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
    assert_eq!(trio.ok("table describe b"), before);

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
