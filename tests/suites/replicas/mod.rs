//! Tables with several copies, on three nodes that fail. `MNEME_KILLS=N` makes the rounds longer.
//!
//! * [`cli-core`]: pushes whose effects can be counted, and readers that watch them.
//! * [`faults`]: that workload while nodes are killed, stopped, cut off or wiped.
//! * [`links`]: the paths between a primary and its backups.
//! * [`sealed`]: versions, and reads of them while a node fails.
//! * [`readers`]: 64 threads of one client that read through faults and changes of tables.
//! * [`merges`]: versions that the nodes make from the published one.
//! * [`erasure`]: rows that must leave all versions, logs and backups.
//! * [`scrub`]: damaged files, found by a scrub or met by a repair.
//! * [`commands`]: what users ask for and are shown.
//! * [`repairs`]: copies that are made again, and removed ones that an operator falls back on.
//! * [`moves`]: drains, rebalancing, new regions and other numbers of copies.
//! * [`restarts`]: planned stops and rolling upgrades.
//! * [`sick`]: disks that hang, fill or fail.
//! * [`released`]: the clients of earlier releases.

mod commands;
mod erasure;
mod faults;
mod links;
mod merges;
mod moves;
mod readers;
mod released;
mod repairs;
mod restarts;
mod scrub;
mod sealed;
mod sick;
pub mod workload;

use std::time::Duration;

use mneme_client::PathChoice;
use mneme_tests::fleet::Fleet;
use mneme_tests::limits::{SOON, env_number};
use mneme_tests::rows::Rows;
use mneme_tests::wait_until;
use serde_json::Value;
use workload::Progress;

fn three_nodes() -> Fleet {
    Fleet::start(&[256; 3])
}

/// Creates a table of 8 shards whose rows count the gradients of -1 that they get.
fn create(fleet: &Fleet, name: &str, options: &str) -> Value {
    let row = "--kind hashed --dtype f32 --dim 1 --optimizer sgd --opt lr=1 --shards 8";
    fleet.ok(&format!("table create {name} {row} {options}"))
}

/// The rounds of a long run, or `short`.
fn rounds(short: usize) -> usize {
    env_number("MNEME_KILLS").unwrap_or(short)
}

/// Starts a node that has ended, and waits until it serves.
fn revive(fleet: &mut Fleet, node: usize) {
    fleet.start_again(node).line("ready");
    wait_until(SOON, "a live node", || fleet.node(node)["state"] == "alive");
}

/// Checks that a table's copies are equal. Returns the fewest and the most that a shard has.
fn equal_copies(fleet: &Fleet, name: &str) -> (usize, usize) {
    let report = fleet.ok(&format!("table verify {name} --deadline 20s"));
    let shards = report["shards"].as_array().unwrap().iter();
    let copies = shards.map(|shard| shard["copies"].as_array().unwrap().len());
    (copies.clone().min().unwrap(), copies.max().unwrap())
}

/// Waits until no copy is missing or moving.
fn heal(fleet: &Fleet) {
    fleet.ok("cluster wait");
    let tables = fleet.ok("table list")["tables"].clone();
    let mut tables = tables.as_array().unwrap().iter();
    assert!(tables.all(|table| table["under_replicated_shards"] == 0));
}

/// On one host, `Auto` reads in place and pushes over the local socket.
const PATHS: [PathChoice; 3] = [PathChoice::Tcp, PathChoice::Quic, PathChoice::Auto];

/// Runs `event` under 8 pushers, and readers over TCP, over QUIC and in place, on the empty table
/// `t`. Returns the time of the slowest push.
fn under_load(fleet: &mut Fleet, event: impl FnOnce(&mut Fleet, &Progress)) -> Duration {
    let open = |path| Rows::open(&fleet.client_by(path), "t");
    let pushers: Vec<_> = PATHS.into_iter().cycle().take(8).map(open).collect();
    let readers = PATHS.map(open);
    workload::run(&pushers, &readers, |progress| event(fleet, progress))
}
