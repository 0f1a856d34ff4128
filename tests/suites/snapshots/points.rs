//! What a snapshot holds while clients push, and training after a restore.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mneme_admin::snapshots::{Place, Snapshot};
use mneme_proto::mix64::shard_of_key;
use mneme_tests::limits::{SOON, short_or_soak};
use mneme_tests::rows::Rows;
use mneme_tests::wait_until;

use super::*;

const PUSHERS: u64 = 4;
const KEYS_EACH: u64 = 400;
const DIM: usize = 512;

/// Checks that weight and accumulator of each row agree on a number of pushes, and that this number
/// is the same for all keys that one client has in one shard. `least` were acknowledged before.
fn check_point(all: &Contents, shards: u32, least: u64) {
    let mut pushes = BTreeMap::<_, BTreeSet<u64>>::new();
    assert_eq!(all.len() as u64, PUSHERS * KEYS_EACH);
    for ((key, _), record) in all {
        let floats = record
            .as_chunks::<4>()
            .0
            .iter()
            .map(|b| f32::from_le_bytes(*b));
        let floats = Vec::from_iter(floats);
        let (weights, sums) = floats.split_at(DIM);
        let count = sums[0] as u64;
        assert!(
            sums.iter().all(|sum| *sum == sums[0]) && count >= least,
            "key {key}"
        );
        let expected: f32 = (1..=count).map(|n| -1.0 / (n as f32).sqrt()).sum();
        assert!(
            weights.iter().all(|w| (w - expected).abs() < 1e-3),
            "key {key}"
        );
        let part = (key / KEYS_EACH, shard_of_key(*key, shards));
        pushes.entry(part).or_default().insert(count);
    }
    assert!(
        pushes.values().all(|counts| counts.len() == 1),
        "{pushes:?}"
    );
}

/// I-11: a snapshot taken during pushes shows each shard at a single position of its log.
#[test]
fn a_snapshot_under_pushes_is_one_point_of_each_shard() {
    let mut fleet = cluster(&[256; 2]);
    let row = format!("--kind hashed --dtype f32 --dim {DIM} --shards 4 --replicas 2");
    fleet.ok(&format!(
        "table create t {row} --optimizer adagrad --opt lr=1 --opt acc0=0"
    ));
    let (stop, acknowledged) = (AtomicBool::new(false), [const { AtomicU64::new(0) }; 4]);
    let least = || {
        acknowledged
            .iter()
            .map(|n| n.load(Ordering::SeqCst))
            .min()
            .unwrap()
    };
    let mut taken = Vec::new();
    std::thread::scope(|scope| {
        for (pusher, count) in (0..PUSHERS).zip(&acknowledged) {
            let (rows, stop) = (Rows::open(&fleet.client(), "t"), &stop);
            let keys = Vec::from_iter(pusher * KEYS_EACH..(pusher + 1) * KEYS_EACH);
            scope.spawn(move || {
                // The bound ends the test if the main thread panics.
                while !stop.load(Ordering::SeqCst) && count.load(Ordering::SeqCst) < 500 {
                    rows.gradient(&keys, &vec![1.0; keys.len() * DIM]);
                    count.fetch_add(1, Ordering::SeqCst);
                }
            });
        }
        wait_until(SOON, "pushes of all clients", || least() >= 2);
        for (place, options) in [("./local", "a"), ("shared", "a"), ("shared", "b --since a")] {
            let before = least();
            let created = fleet.ok(&format!("snapshot create t --to {place} --name {options}"));
            taken.push((created["snapshot"].as_str().unwrap().to_owned(), before));
        }
        stop.store(true, Ordering::SeqCst);
    });
    let (one, client) = (Fleet::start(&[256]), fleet.client());
    fleet.add_ready(mneme_tests::fleet::NodeSetup::with_mib(256));
    for (at, (snapshot, before)) in taken.iter().enumerate() {
        fleet.ok(&format!(
            "snapshot restore {snapshot} --as r{at} --shards {}",
            [16, 2, 8][at]
        ));
        check_point(&contents(&client, &format!("r{at}")), 4, *before);
        fleet.ok(&format!("table verify r{at}"));
    }
    // Another cluster can read a repository's files as a plain snapshot directory.
    let snapshot = fleet.path("shared@b");
    one.refused(
        &format!("snapshot restore {}", snapshot.display()),
        &["replicas"],
    );
    one.ok(&format!(
        "snapshot restore {} --replicas 1 --shards 1",
        snapshot.display()
    ));
    assert!(contents(&one.client(), "t") == contents(&client, "r2"));
}

#[test]
fn training_after_a_restore_is_the_same_bit_for_bit() {
    let (first, second) = (cluster(&[256; 2]), Fleet::start(&[256; 3]));
    let common = "--kind hashed --dim 8 --init normal:0:0.1 --shards 4 --durability memory";
    first.ok(&format!(
        "table create a {common} --dtype f32 --optimizer adagrad"
    ));
    let narrow = "--dtype bf16 --rounding stochastic --optimizer adam --opt step=caller";
    first.ok(&format!("table create b {common} {narrow}"));
    first.ok("table set a --opt lr=0.21291589072671346");
    // Each step has some new keys.
    let steps = |client: &Client, names: [&str; 2], steps: std::ops::RangeInclusive<u64>| {
        for step in steps {
            for name in names {
                train(client, name, step..step + 20, step);
            }
        }
    };
    let client = first.client();
    let half = short_or_soak(20_u64, 100);
    steps(&client, ["a", "b"], 1..=half);
    let place = Place::Directory(second.path("checkpoints"));
    let pending = Snapshot::new(["a", "b"], place).begin(&client).unwrap();
    steps(&client, ["a", "b"], half + 1..=2 * half);
    assert_eq!(pending.wait().unwrap().rows, 2 * (half + 19));

    second.ok("snapshot restore ./checkpoints --as a=x --as b=y --shards 8");
    let other = second.client();
    steps(&other, ["x", "y"], half + 1..=2 * half);
    assert!(contents(&client, "a") == contents(&other, "x"));
    assert!(contents(&client, "b") == contents(&other, "y"));

    // An existing table gets the snapshot's seed and learning rate too.
    second.ok(&format!(
        "table create a {common} --dtype f32 --optimizer adagrad --seed 5"
    ));
    second.ok("snapshot restore ./checkpoints --table a --replace");
    (half + 1..=2 * half).for_each(|step| train(&other, "a", step..step + 20, step));
    assert!(contents(&client, "a") == contents(&other, "a"));
}
