//! A push that has failed names its keys, can be finished exactly once, and is not overtaken.

use std::assert_matches;
use std::time::Duration;

use mneme_client::{
    ClientError, Fate, NodeFault, PushFailure, PushMode, PushOptions, PushReport, Table, TablePush,
    blocking,
};
use mneme_proto::mix64::shard_of_key;
use mneme_proto::refusal::Refusal;

use crate::calls::{SENT_WITHIN_MS, push_within};
use crate::cluster::{Cluster, lock, until};
use crate::node::{Fault, Node, Seen};

const KEYS: [u64; 8] = [0, 1, 2, 3, 4, 5, 6, 7];
const SHORT_MS: u64 = 300;

async fn add(table: &Table, options: PushOptions) -> Result<PushReport, ClientError> {
    table.push(PushMode::Add, &KEYS, &[1.0; 8], &options).await
}

/// Two nodes with one shard each, and 1 in every row.
async fn two_nodes() -> (Cluster, Table) {
    let (cluster, table) = Cluster::with_table(2, 2).await;
    add(&table, PushOptions::default()).await.expect("applied");
    (cluster, table)
}

fn keys_of(shard: u32) -> Vec<u64> {
    let keys = KEYS.into_iter();
    keys.filter(|key| shard_of_key(*key, 2) == shard).collect()
}

fn rows(cluster: &Cluster) -> [f32; 8] {
    KEYS.map(|key| {
        cluster.nodes[shard_of_key(key, 2) as usize]
            .row(key)
            .expect("a row")[0]
    })
}

/// The node answers neither pushes nor voids from now on. `first` happens to the next push.
fn fall_silent(node: &Node, first: Fault) {
    node.state.hold_voids.send_replace(true);
    node.fail([first]);
    node.fail(vec![Fault::Silence; 100]);
}

fn recover(node: &Node) {
    lock(&node.state.faults).clear();
    node.state.hold_voids.send_replace(false);
}

async fn failed_push(table: &Table) -> PushFailure {
    let error = add(table, push_within(SENT_WITHIN_MS))
        .await
        .expect_err("a node fails");
    error.push_failure().expect("it can be resumed").clone()
}

/// I-2: whether or not the part in doubt was applied, every key is finally applied exactly once.
#[tokio::test]
async fn a_resumed_push_is_applied_once() {
    for first in [Fault::Silence, Fault::CutAfter] {
        let (cluster, table) = two_nodes().await;
        fall_silent(&cluster.nodes[1], first);
        let failure = failed_push(&table).await;
        assert_eq!(failure.keys_in_doubt(), keys_of(1));
        assert_eq!(failure.keys_not_applied(), [0; 0]);

        let again = table
            .resume(&failure, Some(Duration::from_millis(SHORT_MS)))
            .await;
        let again = again.expect_err("the node is still silent");
        let again = again.push_failure().expect("it can be resumed");
        assert_eq!(again.keys_in_doubt(), keys_of(1));

        recover(&cluster.nodes[1]);
        let both = tokio::join!(table.resume(&failure, None), table.resume(again, None));
        for resumed in [both.0, both.1, table.resume(&failure, None).await] {
            let report = resumed.expect("finished");
            assert_eq!((report.rows, report.parts), (8, 2));
        }
        assert_eq!(rows(&cluster), [2.0; 8]);
    }
}

#[tokio::test]
async fn refused_parts_are_named_and_sent_again() {
    let (cluster, table) = two_nodes().await;
    let full = Refusal::Limit {
        what: "memory".into(),
        asked: 1,
        used: 1,
        limit: 1,
    };
    lock(&cluster.nodes[0].state.refuse_parts).insert(0, full);
    let failure = failed_push(&table).await;
    assert_eq!(failure.keys_not_applied(), keys_of(0));
    assert_eq!(failure.keys_in_doubt(), [0; 0]);
    lock(&cluster.nodes[0].state.refuse_parts).clear();
    table.resume(&failure, None).await.expect("finished");
    assert_eq!(rows(&cluster), [2.0; 8]);
}

#[tokio::test]
async fn a_push_that_reached_no_node_can_be_resumed() {
    let cluster = Cluster::hashed(2, 2).await;
    let declare = |dead| cluster.change(|map| map.nodes.iter_mut().for_each(|n| n.dead = dead));
    declare(true);
    let table = cluster.client().await.table("t").await.expect("there");
    let failure = failed_push(&table).await;
    assert_eq!(
        failure.keys_not_applied(),
        [keys_of(0), keys_of(1)].concat()
    );
    declare(false);
    table.resume(&failure, None).await.expect("finished");
    assert_eq!(rows(&cluster), [1.0; 8]);
}

/// I-2: `resume` does not resend a part if its node has forgotten whether it was applied.
#[tokio::test]
async fn a_forgotten_outcome_is_not_resumed() {
    let (cluster, table) = two_nodes().await;
    let node = &cluster.nodes[1];
    fall_silent(node, Fault::CutAfter);
    let failure = failed_push(&table).await;
    node.forget_sessions();
    recover(node);
    for _ in 0..2 {
        let error = table.resume(&failure, None).await.expect_err("forgotten");
        let ClientError::InDoubt(failure) = &error else {
            panic!("{error}")
        };
        assert_eq!(failure.parts[1].fate, Fate::InDoubt(NodeFault::Forgotten));
    }
    assert_eq!(rows(&cluster), [2.0; 8]);
    let made_up = PushFailure::new("t".into(), failure.parts);
    let error = table.resume(&made_up, None).await.expect_err("no push");
    assert_matches!(error.refusal(), Some(Refusal::Mode { .. }));
}

/// A part in doubt is not overtaken by a push from a new table handle, a job or a paired client.
#[test]
fn a_push_in_doubt_holds_back_other_handles() {
    #[derive(Clone, Copy, PartialEq)]
    enum By {
        Call,
        Job,
        SecondClient,
    }
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let cluster = runtime.block_on(Cluster::hashed(1, 1));
    let client = blocking::Client::connect(cluster.config()).expect("connected");
    let second = runtime.block_on(cluster.client());
    second.share_push_order(&client.push_order());
    let assign = |by: By, value: f32, deadline| {
        let options = push_within(deadline);
        if by == By::SecondClient {
            let table = runtime.block_on(second.table("t"))?;
            return runtime.block_on(table.push(PushMode::Assign, &[7], &[value], &options));
        }
        let table = client.table("t")?;
        if by == By::Call {
            return table.push(PushMode::Assign, &[7], &[value], &options);
        }
        let table = table.to_async();
        let (sender, outcome) = std::sync::mpsc::channel();
        client.spawner().expect("a thread")(Box::pin(async move {
            let pushed = table.push(PushMode::Assign, &[7], &[value], &options).await;
            sender.send(pushed).expect("awaited");
        }));
        outcome.recv().expect("the job ends")
    };
    let node = &cluster.nodes[0];
    let all = [By::Call, By::Job, By::SecondClient];
    for (by, next) in all.into_iter().zip([By::Job, By::SecondClient, By::Call]) {
        let table = (client.table("t"), runtime.block_on(second.table("t")));
        assign(by, 0.0, 30_000).expect("a session");
        fall_silent(node, Fault::Silence);
        let error = assign(by, 1.0, SENT_WITHIN_MS).expect_err("silent");
        assert_matches!(error, ClientError::InDoubt(_));
        drop((table, error));
        lock(&node.state.faults).clear();
        for later in all {
            let error = assign(later, 2.0, SHORT_MS / 3).expect_err("held back");
            assert_contains!(error, "an earlier push");
        }
        recover(node);
        assign(next, 3.0, 30_000).expect("applied");
        assert_eq!(node.row(7), Some(vec![3.0]));
    }
}

/// A push does not wait out its deadline on a client that was closed.
#[tokio::test]
async fn closing_the_client_ends_its_pushes() {
    let cluster = Cluster::hashed(1, 1).await;
    let client = cluster.client().await;
    let table = client.table("t").await.expect("there");
    cluster.nodes[0].hold(true);
    let close = async {
        crate::cluster::until("the push", || !cluster.nodes[0].pushes().is_empty()).await;
        client.close().await;
    };
    let both = async { tokio::join!(add(&table, push_within(3_600_000)), close) };
    let (pushed, ()) = tokio::time::timeout(Duration::from_secs(30), both)
        .await
        .expect("it ends");
    pushed.expect_err("closed");
}

/// I-2: the pushes of a shared frame keep their own deadlines, and outlast the frame's delay.
#[tokio::test]
async fn pushes_of_one_call_end_independently_if_their_frame_is_late() {
    let (cluster, _) = two_nodes().await;
    let client = cluster.client().await;
    let table = client.table("t").await.expect("opened");
    add(&table, PushOptions::default()).await.expect("applied");
    let node = &cluster.nodes[1].state;
    node.hold.send_replace(true);
    let keys = keys_of(1);
    let (hasty, patient) = keys.split_at(1);
    let ones = [1.0; 8];
    let push = |keys, within_ms| {
        let push = TablePush::new(&table, PushMode::Add, keys, &ones[..<[u64]>::len(keys)]);
        push.settings(push_within(within_ms))
    };
    let pushes = vec![push(hasty, SENT_WITHIN_MS), push(patient, 60_000)];
    let release = async {
        let is_void = |seen: &Seen| matches!(seen, Seen::Void(..));
        until("a void", || lock(&node.seen).iter().any(is_void)).await;
        node.hold.send_replace(false);
    };
    let (pushed, ()) = tokio::join!(client.push_many(pushes), release);
    let error = pushed[0].as_ref().expect_err("its deadline has passed");
    let failure = error.push_failure().expect("it can be resumed");
    assert_eq!(failure.keys_in_doubt(), hasty);
    assert!(pushed[1].is_ok(), "{pushed:?}");
    table.resume(failure, None).await.expect("finished");
    let wanted = KEYS.map(|key| if keys.contains(&key) { 3.0 } else { 2.0 });
    assert_eq!(rows(&cluster), wanted);
}
