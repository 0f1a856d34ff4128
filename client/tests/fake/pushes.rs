//! Pushes are merged, numbered and applied once, or fail with an error that says what is in doubt.

use std::assert_matches;
use std::collections::HashSet;

use mneme_client::{ClientError, Fate, PushMode, PushOptions, PushReport, Values};
use mneme_proto::ids::Epoch;
use mneme_proto::limits::SESSION_WINDOW;
use mneme_proto::refusal::Refusal;

use crate::calls::{SENT_WITHIN_MS, add, add_within, assign, gradient, rows};
use crate::cluster::{Cluster, lock, until};
use crate::node::{Fault, Seen};

/// The gradients of a repeated key make one step.
#[tokio::test]
async fn repeated_keys_make_one_step() {
    let (cluster, table) = Cluster::with_table(1, 1).await;
    assign(&table, &[42], &[1.0]).await.expect("applied");
    let report = gradient(&table, &[42; 3], &[0.25, 0.5, 0.125]).await;
    let report = report.expect("applied");
    assert_eq!((report.rows, report.ignored, report.parts), (1, 0, 1));
    assert_eq!(cluster.nodes[0].row(42), Some(vec![0.5625]));
    let options = PushOptions::default();
    let delete = table.push(PushMode::Delete, &[42], Values::None, &options);
    delete.await.expect("gone");
    assert_eq!(cluster.nodes[0].row(42), None);
}

/// An empty push and a push with a NaN send nothing at all.
#[tokio::test]
async fn what_is_empty_or_not_finite_is_not_sent() {
    let (cluster, table) = Cluster::with_table(1, 1).await;
    let report = gradient(&table, &[], &[]).await;
    assert_eq!(report.expect("fine"), PushReport::default());
    let error = gradient(&table, &[1, 2, 3], &[0.5, f32::NAN, 0.5]).await;
    let error = error.expect_err("NaN");
    assert_matches!(
        error,
        ClientError::NonFinite {
            key: 2,
            index: 1,
            ..
        }
    );
    assert!(cluster.nodes[0].seen().is_empty());
}

/// I-2: a push whose answer is lost is resent with the same sequence number, and applied once.
#[tokio::test]
async fn a_push_whose_answer_is_lost_is_applied_once() {
    let (cluster, table) = Cluster::with_table(1, 1).await;
    let node = &cluster.nodes[0];
    for turn in 1..=5 {
        node.fail([Fault::CutAfter]);
        add(&table, &[7], &[1.0]).await.expect("applied once");
        assert_eq!(node.row(7), Some(vec![turn as f32]));
    }
    let sequences: Vec<u64> = node.pushes().iter().map(|part| part.2).collect();
    assert_eq!(sequences, [1, 1, 2, 2, 3, 3, 4, 4, 5, 5]);
}

/// I-2: if the session is lost before an answer arrives, the push is reported as in doubt.
#[tokio::test]
async fn an_unknown_session_after_a_lost_answer_is_in_doubt() {
    let (cluster, table) = Cluster::with_table(1, 1).await;
    let node = &cluster.nodes[0];
    node.fail([Fault::CutAndForget]);
    let error = add(&table, &[7], &[1.0]).await.expect_err("in doubt");
    let ClientError::InDoubt(failure) = &error else {
        panic!("{error}")
    };
    assert_matches!(failure.parts[0].fate, Fate::InDoubt(_));
    assert_eq!(
        node.row(7),
        Some(vec![1.0]),
        "it was applied, and only once"
    );
    add(&table, &[7], &[1.0]).await.expect("a new session");
    assert_eq!(node.row(7), Some(vec![2.0]));
}

#[tokio::test]
async fn a_session_that_expired_is_replaced() {
    let (cluster, table) = Cluster::with_table(1, 1).await;
    add(&table, &[7], &[1.0]).await.expect("applied");
    cluster.nodes[0].forget_sessions();
    add(&table, &[7], &[1.0]).await.expect("applied");
    assert_eq!(cluster.nodes[0].row(7), Some(vec![2.0]));
}

/// A push that is refused for a stale epoch is retried with a new map and the same sequence number.
#[tokio::test]
async fn a_wrong_epoch_keeps_the_sequence() {
    let (cluster, table) = Cluster::with_table(1, 1).await;
    add(&table, &[7], &[1.0]).await.expect("applied");
    lock(&cluster.nodes[0].state.epochs).insert(0, 2);
    cluster.change(|map| map.shards[0].epoch = Epoch(2));
    add(&table, &[7], &[1.0]).await.expect("applied");
    assert_eq!(cluster.nodes[0].row(7), Some(vec![2.0]));
    let pushes: HashSet<_> = cluster.nodes[0].pushes().into_iter().collect();
    assert_eq!(pushes.len(), 2, "one sequence for each push: {pushes:?}");
}

/// Cancelled pushes free their sequence numbers: a session survives more than a window of them.
#[tokio::test]
async fn dropped_pushes_leave_no_gap() {
    let (cluster, table) = Cluster::with_table(1, 1).await;
    let node = &cluster.nodes[0];
    add(&table, &[1], &[1.0]).await.expect("applied");
    for round in 0..SESSION_WINDOW + 10 {
        node.fail([Fault::Silence]);
        let sent = node.pushes().len();
        let pushing = table.clone();
        let task = tokio::spawn(async move { add(&pushing, &[2], &[1.0]).await });
        until("the push to be there", || node.pushes().len() > sent).await;
        task.abort();
        let voids = || node.count(|s| matches!(s, Seen::Void(..))) as u64;
        until("its sequence to be voided", || voids() > round).await;
    }
    add(&table, &[1], &[1.0]).await.expect("applied");
    assert_eq!(node.row(1), Some(vec![2.0]));
    assert_eq!(node.row(2), None);
    let opened = node.count(|s| matches!(s, Seen::Open(_)));
    assert_eq!(opened, 1, "the session lived on");
}

/// A push that times out is in doubt, and can no longer take effect afterwards.
#[tokio::test]
async fn a_push_that_times_out_is_voided() {
    let (cluster, table) = Cluster::with_table(1, 1).await;
    let node = &cluster.nodes[0];
    add(&table, &[1], &[1.0]).await.expect("applied");
    node.fail(vec![Fault::Silence; 3]);
    let pushed = add_within(&table, &[2], &[1.0], SENT_WITHIN_MS).await;
    let error = pushed.expect_err("silent");
    assert_matches!(error, ClientError::InDoubt(_) if error.is_deadline());
    until("its sequence to be voided", || {
        node.count(|seen| matches!(seen, Seen::Void(..))) > 0
    })
    .await;
    lock(&node.state.faults).clear();
    add(&table, &[2], &[1.0]).await.expect("applied");
    assert_eq!(node.row(2), Some(vec![1.0]));
}

/// A session has at most 64 pushes in flight. Further pushes wait, and each is applied once.
#[tokio::test]
async fn a_full_session_window_delays_pushes_until_it_moves() {
    let (cluster, table) = Cluster::with_table(1, 1).await;
    let node = &cluster.nodes[0];
    add(&table, &[1], &[1.0]).await.expect("applied");
    node.hold(true);
    let tasks: Vec<_> = (0..200)
        .map(|key| {
            let table = table.clone();
            tokio::spawn(async move { add(&table, &[1000 + key], &[1.0]).await })
        })
        .collect();
    until("a full window", || {
        node.pushes().len() as u64 == 1 + SESSION_WINDOW
    })
    .await;
    // A push that waits for the window obeys its deadline, and nothing of it is sent.
    let pushed = add_within(&table, &[9], &[1.0], 100).await;
    let error = pushed.expect_err("no room");
    assert_matches!(error, ClientError::Unavailable(_) if error.is_deadline());
    assert_eq!(node.pushes().len() as u64, 1 + SESSION_WINDOW);
    node.hold(false);
    for task in tasks {
        task.await.expect("no panic").expect("applied");
    }
    for key in 1000..1200 {
        assert_eq!(node.row(key), Some(vec![1.0]));
    }
    let out = rows(&table, &[9]).await.expect("pulled");
    assert_eq!(out, [0.0]);
}

/// If one shard refuses its part, the other parts are applied, and the error lists each outcome.
#[tokio::test]
async fn a_refused_part_is_reported_separately() {
    let (cluster, table) = Cluster::with_table(2, 4).await;
    let refusal = Refusal::NonFinite {
        what: "the row".into(),
        key: 1,
    };
    lock(&cluster.nodes[1].state.refuse_parts).insert(3, refusal.clone());
    let keys: Vec<u64> = (0..100).collect();
    let values = vec![1.0; 100];
    let error = add(&table, &keys, &values).await.expect_err("refused");
    let ClientError::PartlyRefused(failure) = &error else {
        panic!("{error}")
    };
    let fates: Vec<(u32, bool)> = failure
        .parts
        .iter()
        .map(|part| (part.shard, part.fate == Fate::Refused(refusal.clone())))
        .collect();
    assert_eq!(fates, [(0, false), (1, false), (2, false), (3, true)]);
    assert_contains!(error, "3 parts applied, 1 refused");
}
