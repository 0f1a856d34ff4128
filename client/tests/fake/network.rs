//! The cache of hot rows and the `tcp` path, while nodes fail or restart.

use std::time::{Duration, Instant};

use mneme_client::{Client, ClientSettings, PathChoice, PullOptions, Status};
use mneme_net::tcp::{TcpBuffers, TcpListener};
use mneme_proto::ids::Incarnation;
use mneme_proto::map::PathEntry;
use mneme_proto::mix64::shard_of_key;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableKind;

use crate::calls::add;
use crate::cluster::{Cluster, until};
use crate::maps::{cost, dram};
use crate::node::Fault;

/// Every pull misses only at the dead node, so no answer to a miss renews the cache's lease.
#[tokio::test]
async fn a_dead_node_does_not_take_the_cached_rows_of_others() {
    let cluster = Cluster::hashed(2, 2).await;
    let mut settings = ClientSettings::from(cluster.config());
    settings.cache_bytes = 1 << 20;
    let client = Client::connect_with_settings(settings).await.unwrap();
    let table = client.table("t").await.unwrap();
    let keys = [0, 1].map(|shard| (0..).find(|key| shard_of_key(*key, 2) == shard).unwrap());
    let options = PullOptions::default();
    add(&table, &keys, &[4.0, 5.0]).await.unwrap();
    table.seal(None).await.unwrap();
    table.pull(&keys[..1], &mut [0; 4], &options).await.unwrap();
    let down = Fault::Refuse(Refusal::unavailable("down"));
    cluster.nodes[1].fail(std::iter::repeat_n(down, 1000));
    cluster.change(|map| map.nodes[1].dead = true);
    until("the new map", || table.map().nodes[1].dead).await;

    let (asked, begun) = (cluster.nodes[0].pulls().len(), Instant::now());
    let mut steps = tokio::time::interval(Duration::from_millis(100));
    while cluster.nodes[0].pulls().len() == asked {
        assert!(begun.elapsed() < Duration::from_secs(20), "the lease ends");
        steps.tick().await;
        let mut out = [0; 8];
        let partial = table.pull_partial(&keys, &mut out, &options).await.unwrap();
        assert_eq!(partial.statuses, [Some(Status::Found), None]);
        assert_eq!(out[..4], 4.0f32.to_le_bytes());
    }
    assert!(client.cache_stats().hits > 0);
}

#[tokio::test]
async fn the_path_tcp_falls_back_after_a_restart_without_tcp() {
    let (cluster, listener) = loop {
        let cluster = Cluster::start(1).await;
        match TcpListener::bind(cluster.nodes[0].endpoint.local_addr(), false) {
            Ok(listener) => break (cluster, listener),
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::AddrInUse),
        }
    };
    let (queue, mut arrivals) = tokio::sync::mpsc::channel(1);
    tokio::spawn(listener.run(cluster.nodes[0].endpoint.clone(), vec![queue]));
    // The node greets each connection and closes it, so rows always come over QUIC.
    tokio::spawn(async move {
        while let Some(arrival) = arrivals.recv().await {
            let _ = arrival
                .requests(&TcpBuffers::default())
                .unwrap()
                .greet()
                .await;
        }
    });
    cluster.table(TableKind::Hashed, 1, 1);
    let with_tcp = dram(vec![PathEntry::of_tcp(false, cost(20_000))]);
    cluster.change(|map| map.nodes[0].media = vec![with_tcp]);
    let table = cluster.client().await.table("t").await.unwrap();
    let by_tcp = PullOptions {
        path: Some(PathChoice::Tcp),
        ..PullOptions::default()
    };
    table.pull(&[1], &mut [0; 4], &by_tcp).await.unwrap();

    cluster.change(|map| {
        map.nodes[0].media.clear();
        map.nodes[0].incarnation = Incarnation(2);
        map.shards[0].replicas[0].incarnation = Incarnation(2);
    });
    until("the new map", || table.map().nodes[0].media.is_empty()).await;
    table.pull(&[1], &mut [0; 4], &by_tcp).await.unwrap();

    let newcomer = cluster.client().await.table("t").await.unwrap();
    let error = newcomer.pull(&[1], &mut [0; 4], &by_tcp).await.unwrap_err();
    assert_contains!(error, "does not offer it");
}
