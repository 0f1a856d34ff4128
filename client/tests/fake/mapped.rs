//! Locally mapped rows: read without frames under a lease, and unmapped when the node recalls them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mneme_client::{Client, PathChoice, PullOptions, Status, Table};
use mneme_proto::schema::TableKind;

use crate::cluster::{Cluster, lock, until};
use crate::local::Local;

const KEYS: [u64; 40] = {
    let mut keys = [0; 40];
    let mut i = 0;
    while i < 40 {
        keys[i] = i as u64 * 7;
        i += 1;
    }
    keys
};

/// Pulls all keys, and returns how many were found. Only reads in place find any.
async fn found(table: &Table, path: PathChoice) -> usize {
    let options = PullOptions {
        path: Some(path),
        ..PullOptions::default()
    };
    let mut rows = [0.0; KEYS.len()];
    let statuses = table.pull_f32(&KEYS, &mut rows, &options).await;
    let statuses = statuses.expect("a call never fails for its path");
    for (row, status) in rows.iter().zip(&statuses) {
        assert_eq!(*row == 1.0, *status == Status::Found);
    }
    statuses.iter().filter(|s| **s == Status::Found).count()
}

/// Pulls by the local path until the number of rows that are read in place is as wanted. A pull
/// whose lease is renewed late sends a frame instead, and finds none.
async fn until_found(table: &Table, what: &str, is_wanted: impl Fn(usize) -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !is_wanted(found(table, PathChoice::Local).await) {
        assert!(Instant::now() < deadline, "waited in vain: {what}");
    }
}

/// A node on this host, with a table of four shards that can be mapped.
async fn mapped_table() -> (Cluster, Arc<Local>, Table) {
    let cluster = Cluster::start(1).await;
    let local = cluster.map_here(cluster.table(TableKind::Hashed, 1, 4), &KEYS);
    let table = cluster.open(cluster.config()).await;
    (cluster, local, table)
}

/// Set-up is paid once per client and node, attaching once per table; then no frame is sent.
#[tokio::test]
async fn mapped_rows_need_no_frame() {
    let cluster = Cluster::start(1).await;
    let tables = [0, 0].map(|_| cluster.table(TableKind::Hashed, 1, 4));
    let locals = tables.map(|table| cluster.map_here(table, &KEYS));
    cluster
        .world
        .change(tables[1], |map| map.spec.name = "u".into());
    let client = cluster.client().await;
    for name in ["t", "u"] {
        let table = client.table(name).await.expect("there");
        for _ in 0..200 {
            assert_eq!(found(&table, PathChoice::Local).await, KEYS.len());
        }
    }
    let count = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::SeqCst);
    assert_eq!(
        (count(&locals[0].hellos), count(&locals[0].attaches)),
        (1, 2)
    );
    assert_eq!(cluster.nodes[0].pulls(), Vec::<Vec<u64>>::new());
}

/// With automatic paths a client sets nothing up for a few calls, and maps rows that it keeps
/// reading.
#[tokio::test]
async fn rows_are_mapped_once_the_set_up_is_amortized() {
    let (cluster, local, table) = mapped_table().await;
    assert_eq!(found(&table, PathChoice::Auto).await, 0, "by a frame");
    assert_eq!(local.hellos.load(Ordering::SeqCst), 0);
    let mut pulls = 1;
    while found(&table, PathChoice::Auto).await == 0 {
        pulls += 1;
        assert!(pulls < 100, "it never pays");
    }
    let frames = cluster.nodes[0].pulls().len();
    for _ in 0..50 {
        assert_eq!(found(&table, PathChoice::Auto).await, KEYS.len());
    }
    assert_eq!(cluster.nodes[0].pulls().len(), frames);
}

/// I-7: without a lease, pulls do not read mapped memory. They succeed by asking the node.
#[tokio::test]
async fn without_a_lease_frames_are_sent() {
    let (_cluster, local, table) = mapped_table().await;
    local.lease_ms.store(0, Ordering::SeqCst);
    for _ in 0..20 {
        assert_eq!(found(&table, PathChoice::Local).await, 0);
    }
    local.lease_ms.store(2000, Ordering::SeqCst);
    while found(&table, PathChoice::Local).await == 0 {}
}

/// I-6: a recalled region is unmapped at the next renewal, and the node is told at once.
#[tokio::test]
async fn a_region_that_its_node_drains_is_unmapped() {
    let (_cluster, local, table) = mapped_table().await;
    local.lease_ms.store(100, Ordering::SeqCst);
    until_found(&table, "all regions", |rows| rows == KEYS.len()).await;
    *lock(&local.wanted) = (5, vec![mneme_proto::ids::RegionId(table.id().0 * 1000 + 2)]);
    let are_some = |rows: usize| (1..KEYS.len()).contains(&rows);
    until_found(&table, "one region less", are_some).await;
    // Only pulls begin a renewal, so this wait does not cause another.
    let is_told = || lock(&local.renewals).last() == Some(&5);
    until("the node to be told", is_told).await;
    until_found(&table, "the others stay", are_some).await;
}

/// A failing local socket fails no call. Frames use QUIC, and the socket is retried with back-off.
#[tokio::test]
async fn a_broken_socket_fails_no_call() {
    let (_cluster, local, table) = mapped_table().await;
    while found(&table, PathChoice::Auto).await == 0 {}
    local.lease_ms.store(100, Ordering::SeqCst);
    local.fail();
    // What is mapped may be read until its lease is over.
    while found(&table, PathChoice::Auto).await > 0 {}
    for _ in 0..100 {
        assert_eq!(found(&table, PathChoice::Auto).await, 0);
    }
    let options = PullOptions {
        path: Some(PathChoice::Local),
        deadline: Some(Duration::from_secs(1)),
        ..PullOptions::default()
    };
    let forced = table.pull_f32(&[1], &mut [0.0], &options).await;
    let error = forced.expect_err("no such path");
    assert_contains!(error, "no `local` path");
}

/// I-3: rows of another epoch than the map's are not read.
#[tokio::test]
async fn another_epoch_is_not_mapped() {
    let cluster = Cluster::start(1).await;
    let id = cluster.table(TableKind::Hashed, 1, 1);
    cluster.map_here(id, &KEYS);
    cluster.change(|map| map.shards[0].epoch.0 = 2);
    let client: Client = cluster.client().await;
    let table = client.table("t").await.expect("there");
    assert_eq!(found(&table, PathChoice::Local).await, 0);
}
