//! The coalescer at work: joint frames, cancelled neighbours, stream limits.

use std::time::{Duration, Instant};

use mneme_client::{Table, TablePull, pull_many};
use mneme_net::LinkOptions;
use mneme_proto::schema::TableKind;

use crate::calls::{add, assign, pull_within, rows};
use crate::cluster::{Cluster, until};
use crate::node::Seen;

async fn table_of(cluster: &Cluster, coalesce_us: u64) -> Table {
    cluster.table(TableKind::Hashed, 1, 4);
    let mut config = cluster.config();
    config.coalesce_us = coalesce_us;
    let table = cluster.open(config).await;
    let keys: Vec<u64> = (0..100).collect();
    let values: Vec<f32> = keys.iter().map(|&key| key as f32).collect();
    assign(&table, &keys, &values).await.expect("applied");
    table
}

async fn pull(table: Table, keys: Vec<u64>) {
    let out = rows(&table, &keys).await.expect("pulled");
    let expected: Vec<f32> = keys.iter().map(|&key| key as f32).collect();
    assert_eq!(out, expected);
}

#[tokio::test]
async fn small_pulls_share_a_frame_while_the_link_is_busy() {
    let cluster = Cluster::start(1).await;
    let table = table_of(&cluster, 10_000_000).await;
    let node = &cluster.nodes[0];
    node.hold(true);
    let first = tokio::spawn(pull(table.clone(), vec![1]));
    until("the first frame", || node.pulls().len() == 1).await;
    let others: Vec<_> = (0..10u64)
        .map(|i| tokio::spawn(pull(table.clone(), vec![i, 50, i + 1, 50])))
        .collect();
    tokio::task::yield_now().await;
    node.hold(false);
    for task in others.into_iter().chain([first]) {
        task.await.expect("delivered");
    }
    let pulls = node.pulls();
    assert_eq!(pulls.len(), 2, "{pulls:?}");
    assert_eq!(pulls[1].len(), 30, "each pull's keys travel once");
}

/// Each call has more pulls than fit a frame beside those of another.
#[tokio::test]
async fn sharing_never_splits_the_frame_of_a_call() {
    let cluster = Cluster::start(1).await;
    let table = table_of(&cluster, 20).await;
    for (tables, frames) in [(26, 2), (200, 4)] {
        let before = cluster.nodes[0].pulls().len();
        let call = async |key: u64| {
            let (keys, mut rows) = ([key], vec![[0.0]; tables]);
            let pulls = rows
                .iter_mut()
                .map(|row| TablePull::f32(&table, &keys, row));
            assert!(pull_many(pulls.collect()).await.iter().all(Result::is_ok));
            assert_eq!(rows, vec![[key as f32]; tables]);
        };
        futures::future::join_all((1..=4).map(call)).await;
        assert_eq!(cluster.nodes[0].pulls().len() - before, frames);
    }
}

#[tokio::test]
async fn a_shared_frame_is_sent_when_its_wait_is_over() {
    let cluster = Cluster::start(1).await;
    let table = table_of(&cluster, 50).await;
    let node = &cluster.nodes[0];
    node.hold(true);
    let first = tokio::spawn(pull(table.clone(), vec![1]));
    until("the first frame", || node.pulls().len() == 1).await;
    let second = tokio::spawn(pull(table.clone(), vec![2]));
    // The second pull is sent although the first is still unanswered.
    until("the second frame", || node.pulls().len() == 2).await;
    node.hold(false);
    first.await.expect("delivered");
    second.await.expect("delivered");
}

/// Of two pulls that find the node idle, the first goes alone. Behind a frame they share one.
#[tokio::test]
async fn a_frame_that_is_stuck_stops_holding_pulls_back() {
    let cluster = Cluster::start(1).await;
    let table = table_of(&cluster, 20).await;
    let node = &cluster.nodes[0];
    node.hold(true);
    let stuck = tokio::spawn(pull(table.clone(), vec![1]));
    until("the first frame", || node.pulls().len() == 1).await;
    let late = table.pull_f32(&[2], &mut [0.0], &pull_within(50)).await;
    assert!(late.expect_err("nobody answers").is_deadline());
    let both = tokio::spawn(futures::future::join_all(
        [3, 4].map(|key| pull(table.clone(), vec![key])),
    ));
    until("both pulls", || node.pulls().concat().len() == 4).await;
    assert_eq!(node.pulls().len(), 4);
    node.hold(false);
    assert!(stuck.await.is_ok() && both.await.is_ok());
}

/// A dropped pull disturbs neither its neighbours in a frame nor a later call on the link.
#[tokio::test]
async fn cancelled_pulls_disturb_nobody() {
    let cluster = Cluster::start(1).await;
    let table = table_of(&cluster, 10_000_000).await;
    let node = &cluster.nodes[0];
    for _ in 0..20 {
        let before = node.pulls().len();
        node.hold(true);
        let straight = tokio::spawn(pull(table.clone(), vec![1]));
        until("a frame", || node.pulls().len() == before + 1).await;
        let waiting: Vec<_> = (10..16u64)
            .map(|key| tokio::spawn(pull(table.clone(), vec![key, 20])))
            .collect();
        tokio::task::yield_now().await;
        // The end of the uncoalesced pull sends the waiting ones. One of those is cancelled before
        // it is sent and one after.
        waiting[0].abort();
        straight.abort();
        until("the joint frame", || node.pulls().len() == before + 2).await;
        waiting[1].abort();
        node.hold(false);
        for task in waiting.into_iter().skip(2) {
            task.await.expect("delivered");
        }
    }
    pull(table, (0..100).collect()).await;
}

/// A pull in a coalesced frame keeps its own deadline, which does not affect the others.
#[tokio::test]
async fn a_joined_pull_keeps_its_deadline() {
    let cluster = Cluster::start(1).await;
    let table = table_of(&cluster, 10_000_000).await;
    let node = &cluster.nodes[0];
    node.hold(true);
    let first = tokio::spawn(pull(table.clone(), vec![1]));
    until("the first frame", || node.pulls().len() == 1).await;
    let patient = tokio::spawn(pull(table.clone(), vec![2]));
    tokio::task::yield_now().await;
    let options = pull_within(100);
    let late = table.pull_f32(&[3], &mut [0.0], &options).await;
    assert!(late.expect_err("nobody answers").is_deadline());
    node.hold(false);
    first.await.expect("delivered");
    patient.await.expect("delivered");
    assert_eq!(node.pulls(), [vec![1], vec![2]]);
}

/// With a low stream limit and half the pulls cancelled, the rest finish and no stream leaks.
#[tokio::test]
async fn a_small_stream_limit_blocks_no_call_for_ever() {
    let options = LinkOptions {
        streams_max: 4,
        ..LinkOptions::default()
    };
    let cluster = Cluster::start_with(1, options).await;
    let table = table_of(&cluster, 0).await;
    for round in 0..10u64 {
        let tasks: Vec<_> = (0..64)
            .map(|i| tokio::spawn(pull(table.clone(), vec![i, round])))
            .collect();
        tokio::task::yield_now().await;
        for (i, task) in tasks.into_iter().enumerate() {
            if i % 2 == 0 {
                task.abort();
            } else {
                task.await.expect("delivered");
            }
        }
        for key in 0..20 {
            pull(table.clone(), vec![key]).await;
        }
    }
    // Waiting for a stream obeys the deadline too.
    cluster.nodes[0].hold(true);
    let stuck: Vec<_> = (0..4)
        .map(|i| tokio::spawn(pull(table.clone(), vec![i])))
        .collect();
    let options = pull_within(200);
    let error = table
        .pull_f32(&[9], &mut [0.0], &options)
        .await
        .expect_err("no stream");
    assert!(error.is_deadline(), "{error}");
    cluster.nodes[0].hold(false);
    for task in stuck {
        task.await.expect("delivered");
    }
}

/// I-2: each push is a part of its own.
#[tokio::test]
async fn small_pushes_of_concurrent_calls_share_a_frame() {
    for (coalesce_us, most_parts) in [(20, 19), (0, 1)] {
        let cluster = Cluster::start(1).await;
        let table = &table_of(&cluster, coalesce_us).await;
        // On a busy host a shared frame may be late, and pushes then travel apart for a while.
        let deadline = Instant::now() + Duration::from_secs(20);
        let mut rounds = 0.0;
        let mut most_seen = None;
        while most_seen < Some(most_parts) && Instant::now() < deadline {
            let before = cluster.nodes[0].seen().len();
            let pushes = (0..21).map(async |key| add(table, &[key], &[1.0]).await);
            let reports = futures::future::try_join_all(pushes).await;
            assert!(reports.expect("applied").iter().all(|own| own.rows == 1));
            let seen = cluster.nodes[0].seen().split_off(before).into_iter();
            let parts = seen.map(|seen| match seen {
                Seen::Push(parts) => parts.len(),
                _ => 0,
            });
            most_seen = parts.max();
            rounds += 1.0;
        }
        assert_eq!(most_seen, Some(most_parts));
        let pulled = rows(table, &[0, 20]).await.expect("pulled");
        assert_eq!(pulled, [rounds, 20.0 + rounds]);
    }
}
