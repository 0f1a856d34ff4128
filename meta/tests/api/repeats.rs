//! Retried requests. Callers choose their own request numbers, so a number alone authorises
//! nothing: a true retry gets the first outcome, and any other request is checked as usual (I-13).

use std::assert_matches;
use std::sync::Arc;

use mneme_meta::{Catalogue, Member};
use mneme_net::{Principal, Role};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::grant::Level;
use mneme_proto::refusal::Refusal;

use crate::site::{Site, TestNode, begin_load, create_request, give, named};

/// One principal that numbers its requests as it likes.
struct Peer {
    member: Arc<Member>,
    principal: Principal,
}

impl Peer {
    fn new(catalogue: &Catalogue, name: &str) -> Self {
        let role = Role::Client;
        let name = name.into();
        Self {
            member: Arc::clone(catalogue.member()),
            principal: Principal { role, name },
        }
    }

    async fn ask(&self, number: u64, request: CatalogueRequest) -> CatalogueResponse {
        self.member.answer(&self.principal, number, request).await
    }

    async fn create(&self, name: &str) {
        let made = self.ask(1, create_request(1, name)).await;
        assert_matches!(made, CatalogueResponse::Map(_));
    }

    async fn done(&self, number: u64, request: CatalogueRequest) {
        let answer = self.ask(number, request).await;
        assert_matches!(answer, CatalogueResponse::Done { .. });
    }

    async fn denied(&self, number: u64, request: CatalogueRequest) {
        let answer = self.ask(number, request.clone()).await;
        let denied = matches!(
            answer,
            CatalogueResponse::Refused(
                Refusal::NotPermitted { .. } | Refusal::PermissionDenied { .. }
            )
        );
        assert!(denied, "{request:?}: {answer:?}");
    }
}

/// Reusing the number of a successful request does not get other requests past the access check.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reused_request_number_bypasses_no_check() {
    let (site, catalogue) = Site::founded().await;
    tokio::spawn(TestNode::enter(&site, &catalogue, "n1").await.run(false));
    let ann = Peer::new(&catalogue, "ann");
    let bob = Peer::new(&catalogue, "bob");
    ann.create("hers").await;
    bob.create("his").await;
    ann.done(7, give("hers", "eve", Some(Level::Read))).await;
    let table = || named("his");
    for request in [
        CatalogueRequest::GetMap { table: table() },
        CatalogueRequest::Versions { table: table() },
        CatalogueRequest::Grants { table: table() },
        CatalogueRequest::DropTable { table: table() },
        begin_load("his"),
        give("his", "ann", Some(Level::Admin)),
        CatalogueRequest::Members,
        CatalogueRequest::RemoveMember { member: 1 },
        CatalogueRequest::Rebuild {
            dry_run: true,
            sure: false,
        },
    ] {
        ann.denied(7, request).await;
    }
    // A permitted request is executed, and not mistaken for a retry of the earlier one.
    ann.done(7, give("hers", "eve", None)).await;
    let table = named("hers");
    let grants = ann.ask(7, CatalogueRequest::Grants { table });
    let CatalogueResponse::Grants(grants) = grants.await else {
        panic!("no grants");
    };
    assert!(grants.iter().all(|grant| grant.principal == "ann"));
}

/// If the first attempt removed the grant or the table, the retry is told only that it was done. A
/// retry whose answer would reveal the table's current state is refused.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_request_reveals_nothing_new() {
    let (site, catalogue) = Site::founded().await;
    tokio::spawn(TestNode::enter(&site, &catalogue, "n1").await.run(false));
    let ann = Peer::new(&catalogue, "ann");
    ann.create("t").await;
    let reset = CatalogueRequest::ResetTable {
        table: named("t"),
        restore_id: 0,
        keeps_rows: false,
    };
    let answer = ann.ask(2, reset.clone()).await;
    assert_matches!(answer, CatalogueResponse::Map(_));
    let begin = begin_load("t");
    let first = ann.ask(3, begin.clone()).await;
    assert_matches!(first, CatalogueResponse::Load { .. });
    assert_eq!(ann.ask(3, begin.clone()).await, first);
    let resign = give("t", "ann", None);
    ann.done(4, resign.clone()).await;
    ann.done(4, resign).await;
    for (number, request) in [(2, reset), (3, begin), (1, create_request(1, "t"))] {
        ann.denied(number, request).await;
    }

    let bob = Peer::new(&catalogue, "bob");
    bob.create("u").await;
    let other = bob.ask(1, create_request(1, "v")).await;
    assert_matches!(&other, CatalogueResponse::Refused(Refusal::Conflict { .. }));
    let gone = CatalogueRequest::DropTable { table: named("u") };
    bob.done(5, gone.clone()).await;
    bob.done(5, gone).await;
}
