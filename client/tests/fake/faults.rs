//! Stale maps, silent nodes, lost links, a catalogue that is off.

use std::assert_matches;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mneme_client::{ClientError, LoadRows, NodeFault, Status};
use mneme_proto::ids::Epoch;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableKind;

use crate::calls::{add, add_within, assign, pull_within, rows};
use crate::cluster::{Cluster, lock, until};
use crate::node::Fault;

/// A stale map costs one request to the catalogue, however many calls run into it.
#[tokio::test]
async fn a_wrong_epoch_takes_one_map_refresh() {
    let (cluster, table) = Cluster::with_table(1, 1).await;
    // The node is ahead of the catalogue's map until the map changes.
    lock(&cluster.nodes[0].state.epochs).insert(0, 2);
    cluster.change(|map| map.shards[0].epoch = Epoch(2));
    let asked = cluster.world.maps_asked.load(Ordering::SeqCst);
    let pulls = (0..16).map(async |key| rows(&table, &[key]).await.expect("pulled"));
    futures::future::join_all(pulls).await;
    let more = cluster.world.maps_asked.load(Ordering::SeqCst) - asked;
    assert!(
        more <= 2,
        "{more} questions (the watch may ask once beside)"
    );
}

/// I-5: a retry fetches every position of a repeated key.
#[tokio::test]
async fn a_retried_pull_fills_all_repeats() {
    let (cluster, table) = Cluster::with_table(1, 1).await;
    assign(&table, &[1, 2], &[1.0, 2.0]).await.expect("pushed");
    cluster.nodes[0].fail([Fault::CutAfter]);
    let (keys, mut out) = ([1, 1, 1, 1, 2, 2], [-1.0; 6]);
    table
        .pull_f32(&keys, &mut out, &pull_within(30_000))
        .await
        .expect("retried");
    assert_eq!(out, keys.map(|key| key as f32));
}

/// The catalogue watch refreshes the cached map, without waiting for a node to refuse a pull.
#[tokio::test]
async fn the_watch_refreshes_maps() {
    let (cluster, table) = Cluster::with_table(1, 1).await;
    let before = table.map().revision;
    cluster.change(|map| map.shards[0].epoch = Epoch(2));
    until("a newer map", || table.map().revision > before).await;
}

/// A change is announced only once, so the client retries an unanswered request for the new map.
#[tokio::test]
async fn a_map_that_does_not_come_is_asked_for_again() {
    let (cluster, table) = Cluster::with_table(1, 1).await;
    let before = table.map().revision;
    cluster.world.maps_unanswered.store(1, Ordering::SeqCst);
    cluster.change(|map| map.shards[0].epoch = Epoch(2));
    until("the announced map", || table.map().revision > before).await;
    assert_eq!(table.map().shards[0].epoch, Epoch(2));
}

/// If the catalogue has compacted the changes that a watch needs, the client reloads every map.
#[tokio::test]
async fn a_compacted_watch_reloads_the_maps() {
    let (cluster, table) = Cluster::with_table(1, 1).await;
    let before = table.map().revision;
    let gap = before.0 + 1;
    cluster.world.compacted.store(gap, Ordering::SeqCst);
    cluster.change(|map| map.shards[0].epoch = Epoch(2));
    until("the map after the gap", || table.map().revision > before).await;
}

/// I-9: pulls with a cached map succeed while the catalogue is down, even if they must reconnect.
#[tokio::test]
async fn warm_pulls_outlive_the_catalogue() {
    let (cluster, table) = Cluster::with_table(1, 4).await;
    let mut out = [0.0; 3];
    rows(&table, &[1, 2, 3]).await.expect("warm");
    cluster.stop_catalogue().await;
    for _ in 0..3 {
        table
            .pull_f32(&[1, 2, 3], &mut out, &pull_within(30_000))
            .await
            .expect("off the path");
        cluster.nodes[0].fail([Fault::CutAfter]);
    }
}

/// A pull from a silent node fails at its deadline, also after a reconnect. Pulls succeed again
/// once the node answers.
#[tokio::test]
async fn silence_ends_at_the_deadline() {
    let (cluster, table) = Cluster::with_table(1, 1).await;
    // Connect first, or the deadline may pass during the handshake.
    rows(&table, &[1]).await.expect("connected");
    for _ in 0..2 {
        cluster.nodes[0].fail(vec![Fault::Silence; 3]);
        let begun = Instant::now();
        let error = table
            .pull_f32(&[1], &mut [0.0], &pull_within(500))
            .await
            .expect_err("silent");
        assert_elapsed!(begun, Duration::from_millis(450)..);
        assert!(error.is_deadline(), "{error}");
        assert_contains!(error, "'n0'", "waiting for the answer");
        lock(&cluster.nodes[0].state.faults).clear();
        rows(&table, &[1]).await.expect("works again");
    }
}

/// Present, absent and unavailable keys are reported differently.
#[tokio::test]
async fn a_node_that_is_down_takes_only_its_own_keys() {
    let cluster = Cluster::hashed(2, 2).await;
    let mut config = cluster.config();
    config.connect_timeout = Duration::from_secs(1);
    let table = cluster.open(config).await;
    let shard = |key: &u64| mneme_proto::mix64::shard_of_key(*key, 2);
    let here: Vec<u64> = (0..).filter(|k| shard(k) == 0).take(2).collect();
    let there = (0..).find(|k| shard(k) == 1).expect("some");
    add(&table, &here[..1], &[4.0]).await.expect("applied");
    cluster.nodes[1]
        .endpoint
        .close("down", Instant::now() + Duration::from_secs(1))
        .await;

    let keys = [here[0], here[1], there];
    let mut out = [0u8; 12];
    let partial = table
        .pull_partial(&keys, &mut out, &pull_within(3000))
        .await
        .expect("partial");
    assert_eq!(
        partial.statuses,
        [Some(Status::Found), Some(Status::Default), None]
    );
    assert_eq!(out[..4], 4.0f32.to_le_bytes());
    assert_eq!(partial.unavailable.len(), 1);
    assert_eq!(partial.unavailable[0].positions, [2]);
    assert_eq!(partial.unavailable[0].node, "n1");
    assert_matches!(partial.unavailable[0].why, NodeFault::Unreachable(_));

    let error = table
        .pull(&keys, &mut out, &pull_within(3000))
        .await
        .expect_err("not whole");
    let ClientError::Unavailable(all) = &error else {
        panic!("{error}")
    };
    assert_eq!(all.faults[0].positions, [2]);
    // A node is named once for each of its faults, however many frames have failed.
    let (mut more, line) = (all.clone(), all.to_string());
    assert!(line.contains(", 1 key: "), "{line}");
    more.faults.resize(12, all.faults[0].clone());
    more.faults[1].node = "n2".into();
    let said = more.to_string();
    assert!(
        said.starts_with(&line.replace("1 key", "11 keys")),
        "{said}"
    );
    assert_eq!(said.matches("; node '").count(), 1, "{said}");
    // A push to the live node succeeds. A push to the node that is down fails without being sent.
    let to_live = add_within(&table, &here[..1], &[1.0], 30_000).await;
    to_live.expect("applied");
    let to_other = add_within(&table, &[there], &[1.0], 700).await;
    assert_matches!(to_other, Err(ClientError::Unavailable(_)));
}

/// A permanent refusal is not retried. A transient one is retried until the deadline.
#[tokio::test]
async fn only_transient_refusals_are_retried_until_the_deadline() {
    let (cluster, table) = Cluster::with_table(1, 1).await;
    let node = &cluster.nodes[0];
    let denied = Refusal::permission_denied("c", "read");
    node.fail([Fault::Refuse(denied.clone())]);
    let error = rows(&table, &[1]).await;
    assert_eq!(error.expect_err("denied").refusal(), Some(&denied));
    assert_eq!(node.pulls().len(), 1);

    let busy = Refusal::unavailable("starting");
    node.fail(vec![Fault::Refuse(busy.clone()); 5]);
    let (options, mut row) = (pull_within(30_000), [0.0]);
    table
        .pull_f32(&[1], &mut row, &options)
        .await
        .expect("the sixth try");
    assert_eq!(node.pulls().len(), 1 + 6);

    let why = "shard 0 of 't' is out of service: restore the file";
    node.fail(vec![Fault::Refuse(Refusal::unavailable(why)); 3]);
    let error = table.pull_f32(&[1], &mut row, &options).await;
    assert_matches!(error, Err(ClientError::Unavailable(_)));
    assert_eq!(node.pulls().len(), 1 + 6 + 3);

    node.fail(vec![Fault::Refuse(busy); 100]);
    let begun = Instant::now();
    let error = table.pull_f32(&[1], &mut [0.0], &pull_within(200)).await;
    assert_matches!(error, Err(ClientError::Unavailable(_)));
    assert!(begun.elapsed() >= Duration::from_millis(200));
    assert!(node.pulls().len() < 10 + 10, "the pauses grow");
}

/// An empty retry budget makes a call wait, and does not fail it.
#[tokio::test]
async fn more_failures_than_the_budget_fail_no_call() {
    let cluster = Cluster::hashed(1, 1).await;
    let mut config = cluster.config();
    (config.coalesce_us, config.deadline) = (0, Duration::from_secs(30));
    let table = cluster.open(config).await;
    cluster.nodes[0].fail(vec![Fault::Refuse(Refusal::unavailable("starting")); 60]);
    let calls = (0..30).map(async |key| {
        rows(&table, &[key]).await?;
        add(&table, &[key], &[1.0]).await
    });
    futures::future::try_join_all(calls)
        .await
        .expect("all are retried");
}

/// A dead node holds up a pull until its deadline, because it may return. A partial pull goes on.
#[tokio::test]
async fn only_a_whole_pull_waits_for_a_dead_node() {
    let cluster = Cluster::hashed(2, 2).await;
    cluster.change(|map| map.nodes[1].dead = true);
    let table = cluster.client().await.table("t").await.expect("there");
    let (keys, mut out): (Vec<u64>, _) = ((0..16).collect(), [0; 64]);
    // A pull that waited for this deadline would outlast the test runner's limit.
    let options = pull_within(600_000);
    let partial = table.pull_partial(&keys, &mut out, &options).await;
    assert_eq!(
        partial.expect("partial").unavailable[0].why,
        NodeFault::Dead
    );

    let asked = || cluster.world.maps_asked.load(Ordering::SeqCst);
    let before = asked();
    let revive = async {
        until("more than three tries", || asked() > before + 4).await;
        cluster.change(|map| map.nodes[1].dead = false);
    };
    let (pulled, ()) = tokio::join!(table.pull(&keys, &mut out, &options), revive);
    pulled.expect("the node has returned");
}

/// Connecting to an address where nobody listens fails, and names the address.
#[tokio::test]
async fn connecting_without_a_catalogue_fails() {
    let cluster = Cluster::start(1).await;
    let mut config = cluster.config();
    config.catalogue = vec!["127.0.0.1:9".parse().expect("an address")];
    config.connect_timeout = Duration::from_millis(700);
    let error = mneme_client::Client::connect(config)
        .await
        .expect_err("nobody");
    let why = "UDP to 127.0.0.1:9 unanswered";
    assert_contains!(error, why);
}

/// A handle refuses the map of another table with the same id. A catalogue that was started from an
/// outdated data directory may reuse ids.
#[tokio::test]
async fn a_handle_does_not_follow_its_id_to_another_table() {
    let cluster = Cluster::start(1).await;
    cluster.table(TableKind::Dense { rows: 8 }, 4, 1);
    let client = cluster.client().await;
    let table = client.table("t").await.expect("there");
    cluster.change(|map| map.spec.name = "other".into());
    let error = table.load(LoadRows::Dense, None).await.err();
    let Some(ClientError::Refused(Refusal::UnknownTable { table: name })) = &error else {
        panic!("{error:?}");
    };
    assert_eq!((&**name, &*table.spec().name), ("t", "t"));
    let error = client.table("other").await.expect_err("its id is in use");
    assert_contains!(error, "'other'", "connect again");
}

#[tokio::test]
async fn a_hedge_that_fails_leaves_the_first_request_alive() {
    let cluster = Cluster::hashed(2, 1).await;
    cluster.change(|map| {
        (map.options.replicas, map.generation.0) = (2, 1);
        map.state = mneme_client::TableState::Sealed;
        map.shards[0].replicas.extend_from_within(..);
        map.shards[0].replicas[1].node = 1;
    });
    let table = cluster.open(cluster.config()).await;
    let first = usize::from(table.where_key(1).await.expect("known").node == "n1");
    let (first, other) = (&cluster.nodes[first], &cluster.nodes[1 - first]);
    lock(&first.state.held).insert(1);
    first.hold(true);
    other.fail([Fault::Refuse(Refusal::permission_denied("c", "read"))]);
    let release = async {
        until("the hedge", || other.pulls().len() == 1).await;
        first.hold(false);
    };
    tokio::join!(rows(&table, &[1]), release).0.expect("served");
}
