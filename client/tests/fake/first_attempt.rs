//! The first attempt of a call: what a table's machine adopts, its errors, and its statistics.

use mneme_client::{Client, ClientError, Table, TablePull, pull_many_into};
use mneme_proto::mix64::shard_of_key;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableKind;

use crate::calls::{SENT_WITHIN_MS, assign, pull_within, rows};
use crate::cluster::{Cluster, until};
use crate::node::Fault;

/// A key of each of two nodes.
fn keys() -> [u64; 2] {
    [0, 1].map(|shard| {
        (0..)
            .find(|key| shard_of_key(*key, 2) == shard)
            .expect("some")
    })
}

/// Two nodes, and a client that is connected to both. The rows of [`keys`] are 4 and 5.
async fn connected() -> (Cluster, Client, Table) {
    let cluster = Cluster::hashed(2, 2).await;
    let client = cluster.client().await;
    let table = client.table("t").await.expect("there");
    assign(&table, &keys(), &[4.0, 5.0]).await.expect("applied");
    (cluster, client, table)
}

#[tokio::test]
async fn a_refusal_repeats_no_frame_of_another_node() {
    let (cluster, _client, table) = connected().await;
    let ([a, b], [slow, refusing]) = (keys(), [&cluster.nodes[0], &cluster.nodes[1]]);
    slow.hold(true);
    refusing.fail([Fault::Refuse(Refusal::unavailable("not yet"))]);
    let release = async {
        until("both frames", || {
            slow.pulls().len() + refusing.pulls().len() == 2
        })
        .await;
        // This answer comes after the refusal.
        rows(&table, &[b]).await.unwrap();
        slow.hold(false);
    };
    let keys = [b, a, a, b];
    let (pulled, ()) = tokio::join!(rows(&table, &keys), release);
    assert_eq!(pulled.unwrap(), [5.0, 4.0, 4.0, 5.0]);
    assert_eq!(slow.pulls(), [[a]]);
    assert_eq!(refusing.pulls(), [[b]; 3]);
}

/// The error of a pull that gets no answer, and whether it has ended without a machine.
async fn late(table: &Table, keys: &[u64], ms: u64) -> (ClientError, bool) {
    let (mut out, mut statuses) = (vec![0.0; keys.len()], Vec::new());
    let pull = TablePull::f32(table, keys, &mut out).options(pull_within(ms));
    let mut results = pull_many_into(vec![pull], &mut statuses).await;
    let failure = results.next().expect("one table").expect_err("no answer");
    let is_late = failure.is_late();
    (failure.into(), is_late)
}

#[tokio::test]
async fn a_late_table_has_the_same_error_with_and_without_a_machine() {
    let [a, b] = keys();
    let compare = async |keys: &[u64], nodes: usize| {
        let (cluster, client, table) = connected().await;
        cluster.nodes.iter().for_each(|node| node.hold(true));
        let frames = || cluster.nodes.iter().flat_map(|node| node.pulls()).count();
        // A table gets its machine when its map changes.
        let change = async {
            until("the frames", || frames() == nodes).await;
            cluster.change(|map| map.nodes[0].domain = "other".into());
        };
        let (adopted, ()) = tokio::join!(late(&table, keys, SENT_WITHIN_MS), change);
        assert_eq!(frames(), nodes, "the machine has sent a frame again");
        let plain = late(&table, keys, 50).await;
        assert_eq!((adopted.1, plain.1), (false, true));
        assert_eq!(format!("{:?}", plain.0), format!("{:?}", adopted.0));
        assert_eq!(plain.0.to_string(), adopted.0.to_string());
        let pulls = &client.stats().tables["t"].pulls;
        assert_eq!([pulls.calls, pulls.failures, pulls.slow_calls], [2; 3]);
        assert_eq!(pulls.keys, 2 * keys.len() as u64);
    };
    let cases = [(&[b][..], 1), (&[a, a], 1), (&[b, a, b, b, a], 2)];
    futures::future::join_all(cases.map(|(keys, nodes)| compare(keys, nodes))).await;
}

#[tokio::test]
async fn statistics_are_exact_when_the_tables_of_calls_change_or_close() {
    let (cluster, client, t) = connected().await;
    for name in ["u", "v"] {
        cluster.table(TableKind::Hashed, 1, 2);
        cluster.change_spec(|spec| spec.name = name.into());
    }
    let (u, v) = (client.table("u").await, client.table("v").await);
    let (u, v) = (u.unwrap(), v.unwrap());
    // A call asks its first table for one key, its second for two, and so on. The third is absent.
    let keys = [keys()[0], keys()[1], u64::MAX];
    let call = async |tables: &[&Table]| {
        let mut out = [[0.0; 3]; 3];
        let pulls = (1..).zip(tables).zip(&mut out);
        let pulls =
            pulls.map(|((n, table), out)| TablePull::f32(*table, &keys[..n], &mut out[..n]));
        let results = client.pull_many(pulls.collect()).await;
        assert!(results.iter().all(Result::is_ok), "{results:?}");
    };
    let counted = || {
        let stats = client.stats();
        ["t", "u", "v"].map(|name| {
            let pulls = &stats.tables[name].pulls;
            let timed: u64 = pulls.latencies_ns.iter().map(|(_, calls)| calls).sum();
            assert_eq!((timed, pulls.failures), (pulls.calls, 0));
            [pulls.calls, pulls.keys, pulls.missing_keys]
        })
    };
    for tables in [&[&t, &u][..], &[&t, &u], &[&u, &t], &[&t], &[&u, &t, &v]] {
        call(tables).await;
    }
    assert_eq!(counted(), [[5, 7, 0], [4, 6, 0], [1, 3, 1]]);
    call(&[&v, &v, &u]).await;
    drop(v);
    assert_eq!(counted(), [[5, 7, 0], [5, 9, 1], [3, 6, 1]]);
    call(&[&t, &client.table("v").await.unwrap()]).await;
    assert_eq!(counted(), [[6, 8, 0], [5, 9, 1], [4, 8, 1]]);
}
