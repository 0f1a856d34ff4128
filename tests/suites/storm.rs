//! Many clients that connect within a moment, and again when their catalogue is back.

use std::time::{Duration, Instant};

use mneme_client::{Client, ClientConfig};
use mneme_tests::{Trio, http, limits, wait_until};
use tokio::runtime::Builder;
use tokio::task::JoinSet;

/// Clients a second.
const RATE: u32 = 960;

/// One second's worth of clients for `make soak`. Other runs, which have slow builds and small
/// machines, use a quarter.
fn clients() -> u32 {
    match std::env::var_os("MNEME_KILLS") {
        Some(_) => RATE,
        None => RATE / 4,
    }
}

async fn connect_all(config: &ClientConfig) -> Vec<Client> {
    let mut connecting = JoinSet::new();
    let mut pace = tokio::time::interval(Duration::from_secs(1) / RATE);
    for _ in 0..clients() {
        pace.tick().await;
        let config = config.clone();
        connecting.spawn(async move {
            Client::connect(config)
                .await
                .expect("the catalogue answers")
        });
    }
    connecting.join_all().await
}

#[test]
fn a_storm_of_clients_is_served_and_comes_back_spread_out() {
    let mut trio = Trio::start();
    let mut config = ClientConfig::load(trio.config()).expect("a valid client.toml");
    config.connect_timeout = limits::SOON;
    config.deadline = config.connect_timeout;
    let runtime = Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.expect("threads");
    let begun = Instant::now();
    let clients = runtime.block_on(connect_all(&config));
    println!("{} clients within {:?}", clients.len(), begun.elapsed());

    trio.restart_meta();
    let links = || {
        let text = trio.meta.metrics();
        http::series(&text, "mneme_catalogue_links").expect("a gauge") as usize
    };
    let (mut half, back) = (None, Instant::now());
    let (few, all) = (clients.len() / 10, clients.len());
    let mut first = None;
    wait_until(limits::SOON, "all clients again", || {
        let now = links();
        if now > few {
            first.get_or_insert_with(Instant::now);
        }
        if now > all / 2 {
            half.get_or_insert_with(Instant::now);
        }
        now >= all
    });
    let since = |at: Option<Instant>| at.map(|at| at - back);
    println!(
        "a tenth after {:?}, half {:?}, all {:?}",
        since(first),
        since(half),
        back.elapsed()
    );
    let spread = first.expect("they came").elapsed();
    assert!(spread > Duration::from_secs(1), "all within {spread:?}");
}
