//! A byte quota bounds the memory that its tenant really takes (I-12).

use mneme_client::blocking::Client;
use mneme_client::{ClientError, LoadRows, PushMode, PushOptions, string_key};
use mneme_tests::limits::{SOON, env_number};
use mneme_tests::{Dev, Fleet, Mneme, wait_until};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::tenants::connect;

const QUOTA: u64 = 3 << 20;

/// The tenant `red` on two nodes, with one client.
struct Red {
    dev: Fleet,
    client: Client,
    ann: Mneme,
}

impl Red {
    fn new() -> Self {
        let dev = Dev::start_with(&["--nodes", "2"]);
        (dev.mneme()).ok(&format!("tenant create red --max-bytes {QUOTA}"));
        let config = dev.principal_in("ann", Some("red"));
        let (client, ann) = (connect(&config), Mneme::on(&config));
        Self { dev, client, ann }
    }

    fn counted(&self) -> u64 {
        self.client.tenant("red").unwrap().usage.bytes
    }

    /// What the pools of all nodes have given out.
    fn memory(&mut self) -> u64 {
        let metrics = self.dev.process().metrics();
        let pools = metrics.lines().filter_map(|line| {
            let (_, bytes) = line
                .strip_prefix("mneme_pool_used_bytes")?
                .rsplit_once(' ')?;
            bytes.parse::<f64>().ok()
        });
        pools.reduce(|a, b| a + b).expect("a pool") as u64
    }

    /// Assigns or deletes rows. With an `id_bytes` above 0 the keys are strings of that length.
    fn push(
        &self,
        name: &str,
        id_bytes: usize,
        mode: PushMode,
        keys: std::ops::Range<u64>,
    ) -> Result<(), ClientError> {
        let (table, options) = (self.client.table(name)?, PushOptions::default());
        let dim = u64::from(mode != PushMode::Delete) * u64::from(table.spec().row_bytes() / 4);
        let values = vec![1.0_f32; ((keys.end - keys.start) * dim) as usize];
        let ids = Vec::from_iter(keys.clone().map(|key| format!("{key:0id_bytes$}")));
        match id_bytes {
            0 => table.push(mode, &Vec::from_iter(keys), &values[..], &options),
            _ => table.push_strings(mode, &ids, &values[..], &options),
        }
        .map(drop)
    }

    /// Adds rows from key `first` on until the quota refuses. Returns the key after the last tried.
    fn fill(&self, name: &str, id_bytes: usize, first: u64) -> u64 {
        let row_bytes = self.client.table(name).unwrap().spec().row_bytes();
        let batch = QUOTA / 16 / (u64::from(row_bytes) + 48 + id_bytes as u64);
        let batches = (0..20).map(|at| first + at * batch..first + (at + 1) * batch);
        for keys in batches {
            if let Err(error) = self.push(name, id_bytes, PushMode::Assign, keys.clone()) {
                assert!(error.over_quota().is_some(), "{error}");
                return keys.end;
            }
        }
        panic!("{name} takes more rows than the quota has room for");
    }

    /// Runs a command that nothing but the quota may refuse. Returns whether it succeeded.
    fn attempt(&self, line: &str) -> bool {
        let said = self.ann.run(line);
        assert!(
            said.code == 0 || said.stderr.contains("max-bytes"),
            "{said:?}"
        );
        said.code == 0
    }
}

/// Creates a table with random options, and uses all the room that it is given.
fn take_room(red: &Red, name: &str, rng: &mut StdRng) {
    let mut any = |options: &[&'static str]| *options.choose(rng).unwrap();
    let common = [
        any(&["--shards 1", "--shards 4", "--shards 32", "--shards 128"]),
        any(&["--replicas 1", "--replicas 1", "--replicas 2"]),
        "--durability memory",
    ];
    let create = format!("table create {name} {}", common.join(" "));
    let (dim, kind) = (
        any(&["1", "3", "100"]),
        any(&["dense", "ids", "hashed", "hashed"]),
    );
    let optimizer = any(&["none", "adam"]);
    let sketch = any(&["4KiB", "1MiB", "100MiB"]);
    let (id_bytes, rows) = (rng.random_range(8..1000), rng.random_range(1..200_000));
    let hashed = format!("{create} --kind hashed --dtype f32 --dim {dim} --optimizer {optimizer}");
    let (line, id_bytes) = match kind {
        "dense" => (
            format!("{create} --kind dense --rows {rows} --dtype u8 --dim {dim}"),
            0,
        ),
        "ids" => (format!("{hashed} --key-type string"), id_bytes),
        _ => (hashed, 0),
    };
    if !red.attempt(&line) {
        return;
    }
    if kind != "dense" {
        let at_once = QUOTA / 3 / (4 * dim.parse::<u64>().unwrap() + 100 + id_bytes as u64);
        let end = if rng.random() {
            red.fill(name, id_bytes, 0)
        } else {
            (red.push(name, id_bytes, PushMode::Assign, 0..at_once)).map_or(0, |()| at_once)
        };
        if rng.random() {
            (red.push(name, id_bytes, PushMode::Delete, end / 20..end)).unwrap();
        }
        if rng.random()
            && red.attempt(&format!(
                "table set {name} --admit-after 2 --sketch-bytes {sketch}"
            ))
        {
            let pushed = red.push(name, id_bytes, PushMode::Add, 1 << 40..(1 << 40) + 900);
            assert!(pushed.is_ok() || pushed.unwrap_err().over_quota().is_some());
        }
    }
    if rng.random_ratio(1, 3) {
        red.attempt(&format!("table seal {name}"));
    }
}

/// I-12: a tenant's memory exceeds its quota by at most the margin in docs/tenants.md.
#[test]
fn random_tables_stay_within_their_quota() {
    let seeds = env_number("MNEME_QUOTA_SEEDS").unwrap_or(3);
    let (mut red, mut most) = (Red::new(), 0);
    for seed in 0..seeds {
        let mut rng = StdRng::seed_from_u64(seed);
        for step in 0..10 {
            take_room(&red, &format!("t{seed}-{step}"), &mut rng);
            // Outgrown indexes, and mutable rows that a version has replaced, are freed later.
            wait_until(SOON, &format!("seed {seed}, step {step} fits"), || {
                red.memory() <= QUOTA + QUOTA / 4
            });
            most = most.max(red.memory());
            let tables = red.client.list_tables().unwrap();
            let is_last = step == 9;
            for table in tables.iter().filter(|_| is_last || rng.random_ratio(1, 4)) {
                red.client.drop_table(&table.spec.name).unwrap();
            }
        }
    }
    assert!(most > QUOTA / 2, "the tenant never took more than {most} B");
}

#[test]
fn backups_reserve_little_memory_beyond_their_rows() {
    let mut red = Red::new();
    let create = "table create t --kind hashed --dtype f32 --dim 250 --shards 1 --replicas 2";
    red.ann.ok(create);
    red.push("t", 0, PushMode::Assign, 0..1400).unwrap();
    assert!(red.memory() <= QUOTA + QUOTA / 4, "{}", red.memory());
    red.push("t", 0, PushMode::Delete, 1..1400).unwrap();
    red.ann.ok("table compact t --wait");
    red.push("t", 0, PushMode::Assign, 0..2).unwrap();
    wait_until(SOON, "two small shards", || red.memory() < QUOTA / 16);
}

/// Empty shards stop counting, so their memory must really be free.
#[test]
fn a_change_of_settings_keeps_no_emptied_shard_in_memory() {
    let mut red = Red::new();
    (red.ann).ok("table create t --kind hashed --dtype f32 --dim 250");
    red.push("t", 0, PushMode::Assign, 0..2000).unwrap();
    red.ann.ok("table set t --max-rows 9000");
    red.push("t", 0, PushMode::Delete, 0..2000).unwrap();
    wait_until(SOON, "empty pools", || red.memory() == 0);
}

#[test]
fn a_refused_push_evicts_nothing() {
    let red = Red::new();
    let create = "table create t --kind hashed --dtype f32 --dim 1 --key-type string --shards 1";
    red.ann.ok(&format!("{create} --max-rows 20 --evict lru"));
    red.push("t", 8, PushMode::Assign, 0..10).unwrap();
    (red.dev.mneme()).ok("tenant set red --max-bytes 1");
    let refused = red.push("t", 900, PushMode::Assign, 100..120).unwrap_err();
    assert!(refused.over_quota().is_some(), "{refused}");
    assert_eq!(red.client.table("t").unwrap().describe().unwrap().rows, 10);
}

#[test]
fn a_rollback_needs_room_for_its_string_ids() {
    let red = Red::new();
    let create = "--kind hashed --dtype f32 --dim 1 --key-type string --shards 2";
    for name in ["a", "b"] {
        red.ann.ok(&format!("table create {name} {create}"));
        red.push(name, 1000, PushMode::Assign, 0..2000).unwrap();
        let table = red.client.table(name).unwrap();
        let mut loader = table
            .load(LoadRows::Keys(&[string_key("x")]), None)
            .unwrap();
        loader.put_strings(&["x"], &[0; 4]).unwrap();
        let checks = mneme_client::VersionChecks::default().min_rows(1);
        loader.publish_with(checks).unwrap();
    }
    assert_eq!(red.counted() >> 10, 2 * 2 * 12);
    assert!(red.attempt("table rollback a") && !red.attempt("table rollback b"));
}

#[test]
fn a_dry_run_shows_what_a_table_counts() {
    let mut red = Red::new();
    let create = "table create t --kind hashed --dtype f32 --dim 16 --optimizer adagrad";
    let counts = |red: &Red, bytes: &serde_json::Value| {
        wait_until(SOON, "the plan is the use", || *bytes == red.counted());
    };
    let admitting = format!("{create} --admit-after 2 --sketch-bytes 1MiB");
    let plan = red.ann.json(&format!("{admitting} --rows 200 --dry-run"));
    let large = format!("{create} --admit-after 2 --sketch-bytes 120MiB");
    assert!(!red.attempt(&large) && !red.attempt(&format!("{create} --shards 1024")));
    red.ann.ok(&admitting);
    assert!(!red.attempt("table set t --sketch-bytes 120MiB"));
    red.push("t", 0, PushMode::Assign, 0..200).unwrap();
    counts(&red, &plan["quota_bytes"]);
    assert!(red.memory() <= plan["shards"].as_u64().unwrap() * (16 << 10));
    red.ann.ok("table seal t");
    counts(&red, &plan["sealed_quota_bytes"]);

    // The mutable rows are on disk now. They come back only where there is room for them.
    red.ann
        .ok("table create other --kind hashed --dtype f32 --dim 100");
    red.fill("other", 0, 0);
    assert!(!red.attempt("table rollback t"));
    red.client.drop_table("other").unwrap();
    red.ann.ok("table rollback t");
}

#[test]
fn deleted_rows_count_until_they_are_compacted() {
    let red = Red::new();
    let id_bytes = 300;
    let create = "--kind hashed --dtype f32 --dim 1 --shards 2";
    (red.ann).ok(&format!("table create t {create} --key-type string"));
    red.ann.ok(&format!("table create other {create}"));
    let end = red.fill("t", id_bytes, 0);
    assert!(end < QUOTA / 300, "{end}");
    red.push("t", id_bytes, PushMode::Delete, 100..end).unwrap();
    // Put the tenant over its quota, as an upgrade may also do.
    let admin = red.dev.mneme();
    admin.ok("tenant set red --max-bytes 1MiB");
    assert!(red.counted() > QUOTA * 3 / 4);
    red.push("t", id_bytes, PushMode::Add, 0..100).unwrap();
    red.push("t", id_bytes, PushMode::Assign, end..end + 1000)
        .unwrap();
    let refused = red.push("other", 0, PushMode::Assign, 0..1).unwrap_err();
    assert_contains!(refused, "compact");

    admin.ok("tenant set red --max-bytes none");
    wait_until(SOON, "it counts without a quota too", || {
        red.counted() > QUOTA * 3 / 4
    });
    admin.ok("tenant set red --max-bytes 1MiB");
    red.ann.ok("table compact t --wait");
    wait_until(SOON, "the room is free", || red.counted() < 1 << 20);
    red.push("other", 0, PushMode::Assign, 0..1000).unwrap();
}

#[test]
fn the_string_ids_of_a_version_count_as_they_arrive() {
    let mut red = Red::new();
    let create = "table create t --kind hashed --dtype f32 --dim 1 --key-type string --shards 2";
    red.ann.ok(create);
    let table = red.client.table("t").unwrap();
    let load = |rows: usize| {
        let ids = Vec::from_iter((0..rows).map(|key| format!("{key:01000}")));
        let keys = Vec::from_iter(ids.iter().map(|id| string_key(id)));
        let mut loader = table.load(LoadRows::Keys(&keys), None)?;
        loader.put_strings(&ids, &vec![0; 4 * rows])?;
        loader.publish()
    };
    let refused = load(10_000).unwrap_err();
    assert!(refused.over_quota().is_some(), "{refused}");
    assert!(red.counted() < QUOTA / 8, "its room is free at once");
    load(2000).unwrap();
    assert!(red.counted() > 2000 * 1000);
    assert!(load(2000).unwrap_err().over_quota().is_some());
    wait_until(SOON, "only one version is left", || red.memory() < QUOTA);
}

/// Many small frames are in flight when the quota ends, and any of their answers may come first.
#[test]
fn a_load_that_outgrows_the_quota_says_so_and_frees_its_room() {
    let red = Red::new();
    let create = "table create t --kind hashed --dtype f32 --dim 1 --key-type string --shards 2";
    red.ann.ok(create);
    let table = red.client.table("t").unwrap();
    let ids = Vec::from_iter((0..5000).map(|key| format!("{key:01000}")));
    let keys = Vec::from_iter(ids.iter().map(|id| string_key(id)));
    for _ in 0..3 {
        let mut loader = table.load(LoadRows::Keys(&keys), None).unwrap();
        let put = |ids| loader.put_strings(ids, &[0; 4 * 50]);
        let refused = ids.chunks(50).try_for_each(put).unwrap_err();
        assert!(refused.over_quota().is_some(), "{refused}");
        assert!(red.counted() < QUOTA / 8);
    }
}
