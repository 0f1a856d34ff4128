//! Pushes of one key take effect in the order in which they were made; others do not wait.

use std::assert_matches;
use std::pin::pin;
use std::time::Duration;

use futures::future::join_all;
use futures::poll;
use mneme_client::{ClientError, Missing, PullOptions, PushMode, Table, blocking};
use mneme_proto::ids::{Epoch, ShardIndex};
use mneme_proto::refusal::Refusal;

use crate::calls::{SENT_WITHIN_MS, assign, push_within};
use crate::cluster::{Cluster, lock, until};
use crate::node::{Fault, Seen};

async fn one_shard() -> (Cluster, Table) {
    let (cluster, table) = Cluster::with_table(1, 1).await;
    assign(&table, &[1000], &[0.0]).await.expect("a session");
    (cluster, table)
}

/// Whatever happens to the first push on its way, the second one is applied after it.
#[tokio::test]
async fn the_later_push_wins() {
    let (cluster, table) = one_shard().await;
    let node = &cluster.nodes[0];
    let old = Refusal::WrongEpoch {
        shard: ShardIndex(0),
        asked: Epoch(1),
        current: Epoch(2),
    };
    for fault in [Fault::CutAfter, Fault::Refuse(old)] {
        node.fail([fault.clone()]);
        let (first, second) =
            tokio::join!(assign(&table, &[7], &[1.0]), assign(&table, &[7], &[2.0]));
        first.expect("applied");
        second.expect("applied");
        assert_eq!(node.row(7), Some(vec![2.0]), "{fault:?}");
    }
    // The map changes under pushes that are on their way.
    node.hold(true);
    let pushes = (0..100u8).map(async |n| assign(&table, &[7], &[n.into()]).await);
    let mut pushes = pin!(join_all(pushes));
    assert!(poll!(&mut pushes).is_pending());
    lock(&node.state.epochs).insert(0, 2);
    cluster.change(|map| map.shards[0].epoch = Epoch(2));
    node.hold(false);
    for push in pushes.await {
        push.expect("applied");
    }
    assert_eq!(node.row(7), Some(vec![99.0]));
}

/// A timed-out push may still arrive, so later pushes of its key wait until it is voided.
#[test]
fn a_push_in_doubt_is_voided_before_the_next_one() {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let cluster = runtime.block_on(Cluster::hashed(1, 1));
    let client = blocking::Client::connect(cluster.config()).expect("connected");
    let (table, node) = (client.table("t").expect("there"), &cluster.nodes[0]);
    let push = |value: f32, within_ms| {
        let options = push_within(within_ms);
        table.push(PushMode::Assign, &[7], &[value], &options)
    };
    push(0.0, 5000).expect("a session");
    node.hold(true);
    node.state.hold_voids.send_replace(true);
    let error = push(1.0, SENT_WITHIN_MS).expect_err("held");
    assert_matches!(error, ClientError::InDoubt(_));
    let error = push(2.0, 100).expect_err("behind the one in doubt");
    assert_matches!(error, ClientError::Unavailable(_));
    assert!(
        error.is_deadline() && error.to_string().contains("an earlier push"),
        "{error}"
    );
    node.state.hold_voids.send_replace(false);
    node.hold(false);
    push(3.0, 5000).expect("applied");
    assert_eq!(node.row(7), Some(vec![3.0]));
    let last = node.pushes().last().copied();
    let voided = |seen: &Seen| matches!(seen, Seen::Void(0, _, 2));
    let seen = node.seen();
    let void = seen.iter().position(voided).expect("it was voided");
    assert_eq!(
        seen.iter()
            .position(|s| *s == Seen::Push(vec![last.expect("pushed")])),
        Some(void + 1)
    );
}

/// Pushes to different keys do not wait for each other, even if they share the padding key.
#[tokio::test]
async fn pushes_of_other_keys_do_not_wait() {
    let cluster = Cluster::hashed(1, 1).await;
    cluster.change_spec(|spec| spec.padding_key = Some(0));
    let table = cluster.client().await.table("t").await.expect("there");
    let (node, options) = (&cluster.nodes[0], push_within(3_600_000));
    assign(&table, &[1000], &[0.0]).await.expect("a session");
    node.fail([Fault::Silence]);
    let mut silent = pin!(table.push(PushMode::Assign, &[0, 7], &[1.0; 2], &options));
    assert!(poll!(&mut silent).is_pending());
    until("the first push to be there", || node.pushes().len() == 2).await;
    for key in 8..20 {
        let keys = [0, key];
        let push = table.push(PushMode::Assign, &keys, &[1.0; 2], &options);
        let soon = tokio::time::timeout(Duration::from_secs(20), push).await;
        soon.expect("it does not wait").expect("applied");
    }
    assert!(poll!(&mut silent).is_pending());
}

/// A push proceeds while its future is not polled. Otherwise a later push would wait for ever.
#[tokio::test]
async fn an_unpolled_push_blocks_no_other() {
    let (cluster, table) = one_shard().await;
    let node = &cluster.nodes[0];
    node.fail([Fault::CutAfter]);
    let mut rests = pin!(assign(&table, &[7], &[1.0]));
    assert!(poll!(&mut rests).is_pending());
    assign(&table, &[7], &[2.0]).await.expect("applied");
    assert_eq!(node.row(7), Some(vec![2.0]));
    rests.await.expect("applied");
}

/// Pushes that wait for one key share a frame, so a popular key does not cost a round trip per
/// push.
#[tokio::test]
async fn pushes_that_wait_share_frames() {
    let (cluster, table) = one_shard().await;
    let node = &cluster.nodes[0];
    node.hold(true);
    let pushes = (1..=50u8).map(async |n| assign(&table, &[7], &[n.into()]).await);
    let mut pushes = pin!(join_all(pushes));
    assert!(poll!(&mut pushes).is_pending());
    until("the first one to be there", || node.pushes().len() == 2).await;
    node.hold(false);
    for push in pushes.await {
        assert_eq!(push.expect("applied").rows, 1);
    }
    let frames = node.count(|s| matches!(s, Seen::Push(_)));
    assert_eq!(frames, 3, "a session, the first push, and all others");
    assert_eq!(node.row(7), Some(vec![50.0]));
}

/// Dropping a waiting push neither cancels other pushes nor lets one overtake.
#[tokio::test]
async fn dropped_calls_do_not_disturb_the_order() {
    let (cluster, table) = one_shard().await;
    let node = &cluster.nodes[0];
    node.hold(true);
    let mut first = pin!(assign(&table, &[7], &[1.0]));
    assert!(poll!(&mut first).is_pending());
    until("the first one to be there", || node.pushes().len() == 2).await;
    {
        let mut dropped = pin!(assign(&table, &[7], &[2.0]));
        assert!(poll!(&mut dropped).is_pending());
    }
    let mut last = pin!(assign(&table, &[7], &[3.0]));
    assert!(poll!(&mut last).is_pending());
    node.hold(false);
    first.await.expect("applied");
    last.await.expect("applied");
    let (mut row, pull) = ([0.0], PullOptions::missing(Missing::Error));
    table.pull_f32(&[7], &mut row, &pull).await.expect("there");
    assert_eq!(row, [3.0]);
    assert_eq!(node.pushes().len(), 3, "the dropped one never left");
}
