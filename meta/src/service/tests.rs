//! Thousands of watchers at one member.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mneme_net::background::boxed;
use mneme_net::{Identity, LinkOptions, Principal, Role, init_authority, issue};
use mneme_proto::codec;
use mneme_proto::control::{
    CatalogueRequest, CatalogueResponse, Change, NodeRegistration, TableRef,
};
use mneme_proto::ids::{Incarnation, NodeId, Revision, TableId};
use mneme_proto::map::TableMap;
use tempfile::TempDir;
use tokio::task::JoinSet;

use super::caller::Caller;
use super::{Catalogue, CatalogueOptions, Clock, Member};
use crate::fixture::{place_command, registration, spec, table_of};
use crate::limits::EVENTS_KEPT;
use crate::state::command::{Command, Outcome};

/// Clients that watch at once.
const WATCHERS: usize = 2000;

async fn catalogue(folder: &TempDir) -> Catalogue {
    let authority = folder.path().join("ca");
    let own = folder.path().join("m1");
    init_authority(&authority).unwrap();
    issue(&authority, Role::Catalogue, "m1", &own).unwrap();
    let options = CatalogueOptions {
        id: 1,
        listen: "127.0.0.1:0".parse().unwrap(),
        advertise: None,
        data: folder.path().join("data"),
        identity: Identity::load(&own).unwrap(),
        init: true,
        join: vec![],
        links: LinkOptions::default(),
        http: None,
        // Time stands still, so that no node is declared dead meanwhile.
        clock: Clock::from_fn(|| Duration::from_secs(100)),
    };
    Catalogue::open(options).await.unwrap()
}

/// Registers the node's next incarnation. `last` is the one whose process is known to have ended.
async fn register_after(member: &Member, last: Option<Incarnation>) -> (NodeId, Incarnation) {
    let registration = NodeRegistration {
        succeeds: last,
        ..registration("n1", vec![])
    };
    match member.write(Command::Register(registration)).await {
        Ok(Outcome::Registered {
            node, incarnation, ..
        }) => (node, incarnation),
        other => panic!("{other:?}"),
    }
}

async fn create(member: &Member, node: NodeId, request: u64, shards: usize) -> TableId {
    let set: &[u64] = &[node.0];
    let spec = spec(&format!("t{request}"));
    let command = place_command(request, spec, &vec![set; shards], false);
    table_of(&member.write(command).await.unwrap())
}

async fn ask(member: &Arc<Member>, name: &str, request: CatalogueRequest) -> Bytes {
    let peer = Principal {
        role: Role::Admin,
        name: name.into(),
    };
    let peer = Caller::new(peer, None);
    member.answer_encoded(&peer, 1, request).await
}

/// One change wakes all watchers, and they all get the same buffer rather than a copy of the map
/// each.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousands_of_watchers_share_one_map() {
    let folder = tempfile::tempdir().unwrap();
    let catalogue = catalogue(&folder).await;
    let member = catalogue.member();
    let (node, _) = register_after(member, None).await;
    let table = create(member, node, 1, 4096).await;
    let from = catalogue.revision();
    let mut watchers = JoinSet::new();
    for watcher in 0..WATCHERS {
        let member = member.clone();
        watchers.spawn(boxed(async move {
            let name = format!("c{watcher}");
            let watch = CatalogueRequest::Watch {
                from,
                wait_ms: 20_000,
            };
            let woken = ask(&member, &name, watch).await;
            let woken = codec::decode::<CatalogueResponse>(&woken).unwrap();
            let table = TableRef::Id(table);
            let map = ask(&member, &name, CatalogueRequest::GetMap { table }).await;
            (woken, map)
        }));
    }
    while member.view.watchers() < WATCHERS {
        tokio::task::yield_now().await;
    }
    let options = vec![("max-rows".into(), "7".into())];
    let set = Command::SetTable {
        table: TableRef::Id(table),
        options,
    };
    member.write(set).await.unwrap();

    let mut maps: BTreeMap<*const u8, Bytes> = BTreeMap::new();
    while let Some(heard) = watchers.join_next().await {
        let (woken, map) = heard.unwrap();
        let CatalogueResponse::Changes { changes, .. } = woken else {
            panic!("{woken:?}");
        };
        assert_eq!(changes, [Change::Table(table)]);
        maps.insert(map.as_ptr(), map);
    }
    assert_eq!(maps.len(), 1, "one encoded map for all");
    let (_, map) = maps.pop_first().unwrap();
    let CatalogueResponse::Map(map) = codec::decode(&map).unwrap() else {
        panic!("no map");
    };
    let map: TableMap = codec::decode(&map).unwrap();
    assert_eq!(map.spec.limits.max_rows, Some(7));
}

/// A watcher that has missed more changes than are kept is told to reload, and gets the revision
/// from which to resume.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gap_in_the_changes_is_reported() {
    let folder = tempfile::tempdir().unwrap();
    let catalogue = catalogue(&folder).await;
    let member = catalogue.member();
    let (node, mut life) = register_after(member, None).await;
    let from = catalogue.revision();
    let tables = 200;
    for request in 0..tables {
        create(member, node, request, 1).await;
    }
    let watch = |from: Revision| CatalogueRequest::Watch { from, wait_ms: 0 };
    let answer = async |from| {
        let bytes = ask(member, "c", watch(from)).await;
        codec::decode::<CatalogueResponse>(&bytes).unwrap()
    };
    let CatalogueResponse::Changes { changes, .. } = answer(from).await else {
        panic!("all of them are kept");
    };
    assert_eq!(changes.len(), tables as usize);

    // Each new incarnation of a node is one change.
    for _ in 0..=EVENTS_KEPT - tables as usize {
        life = register_after(member, Some(life)).await.1;
    }
    let CatalogueResponse::Compacted { revision } = answer(from).await else {
        panic!("part of them is gone");
    };
    create(member, node, tables, 1).await;
    let CatalogueResponse::Changes { changes, .. } = answer(revision).await else {
        panic!("nothing was missed since");
    };
    assert_eq!(changes.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_hears_only_of_its_own_tables_and_gets_only_what_has_changed() {
    let folder = tempfile::tempdir().unwrap();
    let catalogue = catalogue(&folder).await;
    let member = catalogue.member();
    let answer =
        async |request| CatalogueResponse::from_bytes(&ask(member, "c", request).await).unwrap();
    let (node, _) = register_after(member, None).await;
    let own = create(member, node, 1, 4096).await;
    let table = TableRef::Id(own);
    answer(CatalogueRequest::GetMap {
        table: table.clone(),
    })
    .await;
    let from = catalogue.revision();
    let watch = CatalogueRequest::WatchTables {
        from,
        wait_ms: 20_000,
        tables: vec![own],
    };
    let change = async {
        create(member, node, 2, 1).await;
        member
            .write(Command::Register(registration("n2", vec![])))
            .await
            .unwrap();
        let options = vec![("max-rows".into(), "7".into())];
        member
            .write(Command::SetTable { table, options })
            .await
            .unwrap();
    };
    let (heard, ()) = tokio::join!(answer(watch), change);
    let (revision, changes) = (catalogue.revision(), vec![Change::Table(own)]);
    assert_eq!(heard, CatalogueResponse::Changes { revision, changes });
    let update = |known| {
        ask(
            member,
            "c",
            CatalogueRequest::UpdateMaps(vec![(own, known)]),
        )
    };
    assert!(update(from).await.len() < 2000 && update(Revision(0)).await.len() > 40_000);
}
