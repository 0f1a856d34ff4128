//! Clients that stop reading, or die in the middle of a call: they cost others nothing.

use mneme_proto::schema::Optimizer;
use mneme_tests::dev::Dev;
use mneme_tests::limits::{SOON, short_or_soak};
use mneme_tests::process::{Process, program};
use mneme_tests::rows::{Rows, hashed, with_shards};
use mneme_tests::wait::wait_until;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// How many file descriptors (sockets and epoll instances) a process may gain during a test.
const DESCRIPTORS_MORE: usize = 5;

/// Stopped readers leave large responses unread. The pool's rows keep their memory, and other
/// clients are served.
#[test]
fn stopped_readers_take_no_memory_from_rows() {
    const ROWS: u64 = 100_000;
    let mut dev = Dev::start_with(&["--nodes", "1", "--memory", "dram:96MiB"]);
    let rows = Rows::create(&dev.client(), hashed("wide", 128, Optimizer::None));
    let keys: Vec<u64> = (0..ROWS).map(|i| i * 97).collect();
    for keys in keys.chunks(10_000) {
        rows.assign(keys, &vec![2.5; keys.len() * 128]);
    }
    let before = dev.process().descriptors();
    let config = dev.config().display().to_string();
    let batch = ROWS.to_string();
    // Start the readers one by one: started together, they would only wait for each other.
    let mut readers: Vec<Process> = Vec::new();
    for _ in 0..8 {
        let args = [config.as_str(), "wide", "quic", &batch, "2.5"];
        let mut reader = Process::of(&program("reader"), "a reader", args);
        reader.line("reading");
        reader.pause();
        readers.push(reader);
    }
    let others = Rows::open(&dev.client(), "wide");
    assert_eq!(others.count(), ROWS);
    assert_eq!(others.lane(97 * (ROWS - 1)), 2.5);
    others.assign(&[1, 97], &[7.0; 256]);
    assert_eq!((others.lane(1), others.lane(97)), (7.0, 7.0));
    assert_eq!(others.count(), ROWS + 1);
    readers.iter_mut().for_each(Process::kill);
    wait_until(SOON, "descriptors of readers that are gone", || {
        dev.process().descriptors() <= before + DESCRIPTORS_MORE
    });
}

/// I-2: if a client is killed during a push, a shard applies all of its part or none.
#[test]
fn a_part_of_a_killed_clients_push_is_applied_whole_or_not_at_all() {
    const KEYS: u64 = 1500;
    let seed: u64 = rand::rng().random();
    println!("seed {seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let mut dev = Dev::start_with(&["--nodes", "1", "--memory", "dram:256MiB"]);
    let one_shard = with_shards(1, hashed("whole", 64, Optimizer::None));
    let rows = Rows::create(&dev.client(), one_shard);
    let keys: Vec<u64> = (0..KEYS).collect();
    rows.assign(&keys, &vec![0.0; keys.len() * 64]);
    let before = dev.process().descriptors();
    let config = dev.config().display().to_string();
    for round in 0..short_or_soak(12_u32, 40) {
        let path = ["quic", "local"][round as usize % 2];
        let value = (round * 100_000).to_string();
        let args = [config.as_str(), "whole", path, "1500", &value];
        let mut writer = Process::of(&program("writer"), "a writer", args);
        writer.line("writing");
        // Pull a random number of times, so that the moment of the kill varies.
        for _ in 0..random.random_range(0..20) {
            assert!(!rows.pull(&keys[..8]).is_empty());
        }
        writer.kill();
        // A push that the node received completely may still be applied during this pull.
        wait_until(
            SOON,
            &format!("rows of one push after round {round}"),
            || {
                let seen = rows.pull(&keys);
                seen.iter().all(|value| *value == seen[0])
            },
        );
    }
    wait_until(SOON, "descriptors of writers that are gone", || {
        dev.process().descriptors() <= before + DESCRIPTORS_MORE
    });
}
