//! Disks that are full, files that are damaged, memory that is too small for what is on disk.

use std::fs;
use std::time::Duration;

use mneme_client::PushOptions;
use mneme_proto::frame::PushMode;
use mneme_tests::hosts::SmallDisk;
use mneme_tests::rows::{Rows, adagrad, hashed, in_memory, sgd, with_shards};
use mneme_tests::{Dev, Fleet, limits, wait_until};
use tempfile::TempDir;

fn wait_for_fault(dev: &Fleet, words: &str) {
    wait_until(limits::SOON, "the fault in `status`", || {
        dev.mneme().ok("status").stdout.contains(words)
    });
}

/// I-1, I-12: a full disk makes pushes fail, but loses no acknowledged push.
#[test]
#[ignore = "needs mounts"]
fn a_full_disk_refuses_pushes_and_loses_nothing() {
    let disk = SmallDisk::new(24);
    let data = TempDir::new().expect("a folder");
    std::os::unix::fs::symlink(disk.path(), data.path().join("nodes")).expect("a link");
    let mut dev = Dev::over(data, &[]);
    let rows = Rows::create(&dev.client(), hashed("t", 256, sgd(1.0)));
    let other = Rows::create(&dev.client(), in_memory(hashed("other", 1, sgd(1.0))));
    other.assign(&[1], &[1.0]);
    let (keys, ones): (Vec<u64>, _) = ((0..256).collect(), vec![1.0; 256 * 256]);
    let mut done = 0.0;
    let mut push_within = |deadline| {
        let options = PushOptions {
            deadline,
            ..PushOptions::default()
        };
        let pushed = rows.table.push(PushMode::Add, &keys, &ones, &options);
        pushed.map(|_| done += 1.0)
    };
    // These pushes exceed the disk's size, so the log must be truncated in time.
    (0..150).for_each(|_| push_within(None).expect("room"));
    let filler = disk.fill();
    assert!(
        (0..150).any(|_| push_within(Some(Duration::from_secs(10))).is_err()),
        "the disk is full"
    );
    for _ in 0..3 {
        // A push waits for room until its deadline. A part whose last try was then in flight holds
        // up the next push to its shard, which is thus not refused as a whole.
        wait_until(limits::SOON, "an error that names the cause", || {
            let error = push_within(Some(Duration::from_secs(1))).expect_err("it stays full");
            error.to_string().contains("wal is full")
        });
    }
    wait_for_fault(&dev, "wal is full");
    other.assign(&[1], &[2.0]);
    assert!(rows.lane(0) >= 150.0, "pulls go on");
    fs::remove_file(filler).expect("it is there");
    wait_until(limits::SOON, "a push", || push_within(None).is_ok());
    dev.restart_all();
    let after = Rows::open(&dev.client(), "t").pull(&keys);
    assert!(after.iter().all(|value| *value == done), "{done}");
}

/// I-1: a restart recovers all rows of a full pool, from the log alone and from checkpoints.
#[test]
fn a_pool_that_was_full_holds_its_rows_again() {
    for log in ["1GiB", "1MiB"] {
        let mut dev = Dev::start_with(&["--memory", "dram:24MiB", "--checkpoint-after", log]);
        let spec = with_shards(16, hashed("t", 8, adagrad(0.1, 1e-10, 0.0)));
        let rows = Rows::create(&dev.client(), spec);
        let is_refused = |batch: &u64| {
            let keys: Vec<u64> = (batch << 32..).take(10_000).collect();
            rows.push(PushMode::Gradient, &keys, &vec![1.0; 80_000])
                .is_err()
        };
        assert_eq!((0..100).filter(is_refused).take(8).count(), 8);
        let count = rows.count();
        dev.restart_all();
        assert_eq!(Rows::open(&dev.client(), "t").count(), count, "{log}");
    }
}

/// I-1: the files are kept, so the rows are back when the cause is mended.
#[test]
fn a_shard_that_cannot_be_recovered_says_why() {
    let mut dev = Dev::start_with(&[]);
    let one_shard = |name, dim| with_shards(1, hashed(name, dim, sgd(1.0)));
    let keys: Vec<u64> = (0..5000).collect();
    Rows::create(&dev.client(), in_memory(one_shard("t", 1024)))
        .assign(&keys, &vec![1.0; 5000 * 1024]);
    dev.mneme().ok("table set t --durability disk");
    Rows::create(&dev.client(), one_shard("other", 1)).assign(&[1], &[2.0]);
    dev.stop_all();
    let pull = "pull t --keys 1";
    dev.start_all_with(&["--memory", "dram:16MiB"]);
    dev.mneme()
        .refused(1, pull, &["shard 0 of 'default/t'", "more --memory"]);
    dev.stop_all();
    dev.start_all_with(&[]);
    assert_eq!(Rows::open(&dev.client(), "t").lane(4999), 1.0);
    dev.stop_all();

    let path = &super::files(&dev.path("nodes/node-1"), "checkpoint")[0];
    let mut bytes = fs::read(path).expect("a checkpoint");
    bytes[1 << 20] ^= 1;
    fs::write(path, bytes).expect("it is ours");
    dev.start_all();
    let words = [path.to_str().expect("UTF-8"), "record at byte", "reset"];
    dev.mneme().refused(1, pull, &words);
    let export = dev.path("t.npz");
    dev.mneme()
        .refused(1, &["export", "t", export.to_str().expect("UTF-8")], &words);
    wait_for_fault(&dev, words[0]);
    assert_eq!(Rows::open(&dev.client(), "other").lane(1), 2.0);
    dev.mneme().ok("table reset t");
    assert_eq!(Rows::open(&dev.client(), "t").count(), 0);
}
