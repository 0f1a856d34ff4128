//! How fast a node is drained and filled again, and what its clients notice meanwhile.
//!
//! It drives the `mneme` binary in its own directory. One client pulls and one pushes 256 random
//! rows of 1 KiB in a loop.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use clap::Parser;
use mneme_benches::cores;
use mneme_client::{PathChoice, PushMode};
use mneme_tests::fleet::Fleet;
use mneme_tests::rows::Rows;

/// Elements of a row.
const DIM: usize = 256;
/// Rows of a call.
const BATCH: usize = 256;
const NODES: usize = 3;

/// Drains a node and fills it again, without and with clients.
#[derive(Debug, Parser)]
struct Options {
    /// The rows on each node, in MiB.
    #[arg(long, default_value_t = 2048)]
    mib: usize,
    /// The table's durability.
    #[arg(long, default_value = "memory")]
    durability: String,
}

fn main() {
    let Options { mib, durability } = Options::parse();
    let fleet = cores::start_server(|| Fleet::start(&[2 * mib as u64 + 512; NODES]));
    fleet.ok(&format!(
        "table create t --kind hashed --dtype f32 --dim {DIM} --shards 64 --durability {durability}"
    ));
    fleet.ok("cluster set --copy-bandwidth 100GiB");
    let all = (NODES * mib) as u64 * 1024;
    let rows = Rows::open(&fleet.client(), "t");
    for first in (0..all).step_by(8192) {
        rows.assign(&Vec::from_iter(first..first + 8192), &vec![1.0; 8192 * DIM]);
    }
    println!("| what | s | MB/s | pulls/s | pushes/s | push p99 | slowest push | shards |");
    println!("|---|---:|---:|---:|---:|---:|---:|---|");
    measure(&fleet, all, "no move", true, || {
        thread::sleep(Duration::from_secs(3))
    });
    for has_clients in [false, true] {
        measure(&fleet, all, "drain", has_clients, || {
            drop(fleet.ok("node drain n0 --wait"))
        });
        fleet.ok("node undrain n0");
        measure(&fleet, all, "rebalance", has_clients, || {
            drop(fleet.ok("node rebalance --wait"))
        });
    }
}

fn shards(fleet: &Fleet) -> [u64; NODES] {
    std::array::from_fn(|node| fleet.node(node)["shards"].as_u64().expect("a number"))
}

/// Times `event` and the concurrent client calls, and prints a result row. Panics if a call fails.
fn measure(fleet: &Fleet, all: u64, what: &str, has_clients: bool, event: impl FnOnce()) {
    let (is_over, before) = (AtomicBool::new(!has_clients), shards(fleet)[0]);
    let clients =
        [false, true].map(|pushes| (pushes, Rows::open(&fleet.client_by(PathChoice::Tcp), "t")));
    let call = |(pushes, rows): &(bool, Rows)| {
        let (values, mut times) = (vec![1.0; BATCH * DIM], Vec::new());
        while !is_over.load(Ordering::Relaxed) {
            let keys = Vec::from_iter((0..BATCH).map(|_| rand::random_range(0..all)));
            let began = Instant::now();
            if *pushes {
                rows.push(PushMode::Add, &keys, &values).expect("a push");
            } else {
                drop(rows.pull(&keys));
            }
            times.push(began.elapsed());
        }
        times.sort_unstable();
        times
    };
    let (seconds, [pulls, pushes]) = thread::scope(|scope| {
        let began = Instant::now();
        let running = clients
            .each_ref()
            .map(|client| scope.spawn(|| call(client)));
        event();
        let seconds = began.elapsed().as_secs_f64();
        is_over.store(true, Ordering::Relaxed);
        (
            seconds,
            running.map(|client| client.join().expect("no call fails")),
        )
    });
    let after = shards(fleet);
    let mb = (before.abs_diff(after[0]) * all / 64 * (4 * DIM as u64 + 8)) as f64 / 1e6;
    let rate = |calls: &[Duration]| calls.len() as f64 / seconds;
    let [p99, slowest] = [pushes.get(pushes.len() * 99 / 100), pushes.last()]
        .map(|time| time.copied().unwrap_or_default());
    let calls = if has_clients {
        format!(
            "{:.0} | {:.0} | {p99:.1?} | {slowest:.1?}",
            rate(&pulls),
            rate(&pushes)
        )
    } else {
        "| | |".into()
    };
    println!(
        "| {what} | {seconds:.1} | {:.0} | {calls} | {after:?} |",
        mb / seconds
    );
}
