//! Calls whose deadline is shorter than a handshake: they end in time, and the connection is still
//! made.

use std::time::{Duration, Instant};

use mneme_client::{Client, ClientConfig, ClientError, ClientSettings, PathChoice, blocking};

use crate::calls::{pull_within, rows};
use crate::cluster::Cluster;

/// A deadline far too short for a handshake, but long enough for a call on an open link.
const SHORT: Duration = Duration::from_millis(1);

fn config(cluster: &Cluster) -> ClientConfig {
    ClientConfig {
        deadline: SHORT,
        path: PathChoice::Quic,
        ..cluster.config()
    }
}

/// Checks that the error is a plain timeout which suggests no cause.
fn check(error: &ClientError) {
    assert!(error.is_deadline(), "{error}");
    assert!(!error.to_string().contains("nobody listens"), "{error}");
}

async fn open(client: &Client) -> mneme_client::Table {
    loop {
        match client.table("t").await {
            Ok(table) => return table,
            Err(error) => check(&error),
        }
    }
}

#[tokio::test]
async fn a_client_with_short_deadlines_connects() {
    let cluster = Cluster::hashed(1, 1).await;
    let client = Client::connect(config(&cluster)).await.expect("connected");
    let table = open(&client).await;
    let until = Instant::now() + Duration::from_secs(20);
    while let Err(error) = rows(&table, &[1]).await {
        check(&error);
        assert!(Instant::now() < until, "it never connects: {error}");
    }
}

#[tokio::test]
async fn connecting_to_a_silent_catalogue_ends_at_the_connect_deadline() {
    let cluster = Cluster::start(1).await;
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").expect("a port");
    let address = silent.local_addr().expect("bound").to_string();
    let mut settings = ClientSettings::from(cluster.config());
    settings.config.catalogue = vec![address.parse().expect("an address")];
    settings.config.connect_timeout = Duration::from_mins(10);
    settings.connect_deadline = Some(Duration::from_millis(100));
    let connecting = Client::connect_with_settings(settings);
    let connected = tokio::time::timeout(Duration::from_mins(1), connecting).await;
    let error = connected.expect("it ends").expect_err("nobody answers");
    assert_contains!(error, &address);
}

/// A blocking client's runtime is idle between calls, but its connections are still completed.
#[test]
fn a_blocking_client_connects_between_its_calls() {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let cluster = runtime.block_on(Cluster::hashed(1, 1));
    let connects_after_one_call = || {
        let mut config = cluster.config();
        config.path = PathChoice::Quic;
        let client = blocking::Client::connect(config).expect("connected");
        let table = client.table("t").expect("there");
        let pull = |ms| table.pull_f32(&[1], &mut [0.0], &pull_within(ms));
        // A fast machine connects even within this deadline.
        pull(1).err().iter().for_each(check);
        let until = Instant::now() + Duration::from_secs(2);
        while cluster.nodes[0].endpoint.stats().handshakes == 0 {
            if Instant::now() > until {
                return false;
            }
            std::thread::yield_now();
        }
        pull(20_000).expect("it is connected");
        true
    };
    // On a busy machine a call may expire before it begins to connect.
    let is_connected = (0..10).any(|_| connects_after_one_call());
    assert!(is_connected, "nothing goes on between calls");
}

/// With a silent node each call ends at its own deadline, and its error does not guess at a cause.
#[tokio::test]
async fn a_silent_node_costs_no_more_than_the_deadline() {
    let cluster = Cluster::hashed(1, 1).await;
    let silent = tokio::net::UdpSocket::bind("127.0.0.1:0")
        .await
        .expect("a port");
    let address = silent.local_addr().expect("bound").to_string();
    cluster.change(|map| map.nodes[0].address = address);
    let table = cluster.client().await.table("t").await.expect("there");
    let options = pull_within(50);
    for _ in 0..5 {
        let error = table.pull_f32(&[1], &mut [0.0], &options).await;
        check(&error.expect_err("nobody answers"));
    }
    // If the deadline allows a whole connection attempt, the error suggests a cause.
    let error = rows(&table, &[1]).await.expect_err("nobody answers");
    assert_contains!(error, "nobody listens there; start `mneme dev`", "--data");
}
