//! Grants: what the state machine keeps of them, and what principals are answered by them (I-13).

use std::assert_matches;

use mneme_meta::limits::GRANTS_MAX;
use mneme_meta::state::command::{Command, Outcome};
use mneme_meta::state::events::Since;
use mneme_net::Role;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, Change};
use mneme_proto::grant::{Grant, Level};
use mneme_proto::refusal::Refusal;

use crate::fixture::{Cluster, drop_command, refusal_of, spec, table_of};
use crate::site::{Caller, Site, TestNode, create_request, get_map, give, named};

fn grant(principal: &str, level: Level) -> Grant {
    Grant {
        principal: principal.into(),
        level,
    }
}

#[test]
fn a_grant_is_given_replaced_and_taken_away() {
    let (mut cluster, mut nodes, table) = Cluster::with_table(["n1"]);
    let other = cluster.served_table(spec("other"), &mut nodes);
    let before = cluster.state.revision();
    for (level, kept) in [
        (Some(Level::Read), vec![grant("ann", Level::Read)]),
        (Some(Level::Admin), vec![grant("ann", Level::Admin)]),
        (None, vec![]),
    ] {
        let revision = cluster.state.revision();
        cluster.grant(table, "ann", level);
        assert_eq!(cluster.record(table).grants(), kept);
        assert_eq!(cluster.state.revision().0, revision.0 + 1);
        // Repeating the grant changes nothing.
        cluster.grant(table, "ann", level);
        assert_eq!(cluster.state.revision().0, revision.0 + 1);
    }
    assert_eq!(
        cluster.state.since(before),
        Since::Changes(vec![Change::Table(table); 3])
    );
    assert_eq!(cluster.record(other).grants(), vec![]);
    let before = cluster.state.clone();
    let refused = refusal_of(cluster.grant(table, "no spaces", Some(Level::Read)));
    assert!(refused.to_string().starts_with("principal: "), "{refused}");
    assert_eq!(cluster.state, before);
}

#[test]
fn grants_are_bounded_and_go_with_their_table() {
    let (mut cluster, mut nodes, table) = Cluster::with_table(["n1"]);
    for n in 0..GRANTS_MAX {
        let granted = cluster.grant(table, &format!("c{n}"), Some(Level::Read));
        assert_matches!(granted, Outcome::Done { .. });
    }
    let one_more = refusal_of(cluster.grant(table, "ann", Some(Level::Read)));
    assert_matches!(one_more, Refusal::Limit { .. });
    // At the limit, an existing grant can still be changed, and removing one makes room.
    cluster.grant(table, "c7", Some(Level::Write));
    cluster.grant(table, "c8", None);
    cluster.grant(table, "ann", Some(Level::Read));
    assert_eq!(cluster.record(table).grants().len(), GRANTS_MAX);

    cluster.state.apply(drop_command(table));
    let again = cluster.served_table(spec("t"), &mut nodes);
    assert_eq!(cluster.record(again).grants(), vec![]);
}

/// A creator's retry finds its table. The same request number from another creator is a different
/// request.
#[test]
fn a_creator_is_admin_of_what_it_made() {
    let mut cluster = Cluster::new();
    cluster.register("n1", vec![]);
    let candidates = cluster.candidates();
    let mut create = |creator: &str| {
        cluster.state.apply(Command::CreateTable {
            creator: Some(creator.into()),
            request: 7,
            spec: spec("t"),
            candidates: candidates.clone(),
            loading: false,
            placed: vec![],
            options: Default::default(),
        })
    };
    let table = table_of(&create("ann"));
    assert_eq!(table_of(&create("ann")), table);
    let taken = refusal_of(create("bob"));
    assert_eq!(taken, Refusal::TableExists { table: "t".into() });
    assert_eq!(cluster.record(table).grants(), [grant("ann", Level::Admin)]);
}

async fn listed(caller: &Caller) -> Vec<String> {
    match caller.ask(CatalogueRequest::ListTables).await {
        CatalogueResponse::Tables(tables) => tables.into_iter().map(|t| t.spec.name).collect(),
        other => panic!("no list: {other:?}"),
    }
}

/// I-13: without a grant, a table looks as if it did not exist, in lists, maps and watches alike.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tables_without_a_grant_are_invisible() {
    let (site, catalogue) = Site::founded().await;
    let node = TestNode::enter(&site, &catalogue, "n1").await;
    let from = node.caller.revision().await;
    tokio::spawn(node.run(false));
    let ann = site.dial(&catalogue, Role::Client, "ann").await;
    let bob = site.dial(&catalogue, Role::Client, "bob").await;
    let map = ann.map(create_request(1, "t")).await;
    assert_eq!(map.grants, [], "a client is not told who else there is");

    assert_eq!(
        (listed(&ann).await, listed(&bob).await),
        (vec!["t".into()], vec![])
    );
    let hidden = bob.refused(get_map("t")).await;
    let absent = bob.refused(get_map("x")).await;
    assert_eq!(
        hidden
            .to_string()
            .replace("'t'", "'x'")
            .replace(" t ", " x "),
        absent.to_string()
    );
    let CatalogueResponse::Status(status) = bob.ask(CatalogueRequest::Status).await else {
        panic!("no status");
    };
    assert_eq!((status.nodes.len(), status.tables.len()), (1, 0));
    let (revision, changes) = bob.watch(from, 1).await;
    assert!(changes.is_empty() && revision > from, "{changes:?}");

    // A grant wakes its principal's watch, but does not allow the principal to grant.
    let granted = ann.done(give("t", "bob", Some(Level::Write)));
    let ((_, changes), ()) = tokio::join!(bob.watch(revision, 10_000), granted);
    assert_eq!(changes, [Change::Table(map.table)]);
    assert_eq!(bob.table("t").await.table, map.table);
    let refused = bob.refused(give("t", "bob", Some(Level::Admin))).await;
    assert_eq!(
        refused.to_string(),
        "permission denied: client 'bob' may write table 't', not administer it: an admin of it \
         can run `mneme grant t bob admin`"
    );

    // A dropped table has no grants left, so only its nodes are told; clients learn of it from
    // them.
    ann.done(CatalogueRequest::DropTable { table: named("t") })
        .await;
    let (_, changes) = ann.watch(from, 1).await;
    assert!(changes.is_empty(), "{changes:?}");
}

/// Grants are as durable as the tables; admins of the cluster need none, nodes get no more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grants_survive_and_admins_need_none() {
    let (site, catalogue) = Site::founded().await;
    let node = TestNode::enter(&site, &catalogue, "n1").await;
    tokio::spawn(node.run(false));
    let ops = site.dial(&catalogue, Role::Admin, "ops").await;
    ops.map(create_request(1, "t")).await;
    ops.done(give("t", "ann", Some(Level::Read))).await;
    catalogue.shutdown().await;

    let catalogue = site.open(false).await;
    let ops = site.dial(&catalogue, Role::Admin, "ops").await;
    let asked = CatalogueRequest::Grants { table: named("t") };
    assert_eq!(
        ops.ask(asked.clone()).await,
        CatalogueResponse::Grants(vec![grant("ann", Level::Read)])
    );
    // The same name in another role is another principal.
    let client = site.dial(&catalogue, Role::Client, "ops").await;
    assert_eq!(listed(&client).await, Vec::<String>::new());
    let ann = site.dial(&catalogue, Role::Client, "ann").await;
    assert_eq!(listed(&ann).await, ["t"]);
    assert!(matches!(
        ann.refused(asked.clone()).await,
        Refusal::NotPermitted {
            has: Some(Level::Read),
            needs: Level::Admin,
            ..
        }
    ));
    let node = TestNode::enter(&site, &catalogue, "n1").await;
    assert_eq!(node.maps().await[0].grants, [grant("ann", Level::Read)]);
    let refusal = node.caller.refused(asked).await;
    assert_matches!(refusal, Refusal::PermissionDenied { .. });
}
