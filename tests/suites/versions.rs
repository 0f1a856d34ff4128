//! Versions of sealed tables: published and rolled back as a whole, under readers (I-8).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mneme_client::blocking::{Client, Table};
use mneme_client::{LoadAt, LoadRows, NodeFault, PullOptions, Refusal};
use mneme_proto::control::NodeRequest;
use mneme_proto::frame::PushMode;
use mneme_proto::ids::TableGeneration;
use mneme_tests::dev::Dev;
use mneme_tests::files::{f32_bytes, write_f32_npy};
use mneme_tests::limits::{SOON, env_number, short_or_soak};
use mneme_tests::rows::{Rows, dense, hashed, sgd, with_shards};
use mneme_tests::{Mneme, wait_until};

const ROWS: u64 = 20_000;
const DIM: usize = 8;

/// Loads and stages a version whose every element is `stamp`.
fn stage(table: &Table, stamp: f32) -> TableGeneration {
    let rows = f32_bytes(&vec![stamp; ROWS as usize * DIM]);
    let mut loader = table.load(LoadRows::Dense, None).expect("a load begins");
    loader.put(LoadAt::Row(0), &rows).expect("rows are taken");
    loader.stage().expect("it waits")
}

/// Pulls batches over all shards until told to stop; returns how many. Every batch is of one stamp.
fn read_batches(client: &Client, stop: &AtomicBool, read: &AtomicU64) {
    let table = client.table("t").expect("the table is there");
    let keys: Vec<u64> = (0..ROWS).step_by(7).collect();
    let mut out = vec![0.0; keys.len() * DIM];
    while !stop.load(Ordering::Relaxed) {
        let pulled = table.pull_f32(&keys, &mut out, &PullOptions::default());
        pulled.expect("sealed rows are always served");
        let mixed = out.iter().position(|value| *value != out[0]);
        assert_eq!(mixed, None, "a batch mixes stamp {} with another", out[0]);
        assert!(out[0] == 1.0 || out[0] == 2.0, "stamp {}", out[0]);
        read.fetch_add(1, Ordering::Relaxed);
    }
}

/// How often the table is flipped: as `MNEME_TEST_FLIPS` says, if it is set.
fn flips() -> u32 {
    env_number("MNEME_TEST_FLIPS").unwrap_or(short_or_soak(30, 100))
}

/// I-8: rollbacks back and forth, publishes between them, and no batch of any reader mixes two
/// versions.
#[test]
fn readers_never_see_a_mixture() {
    let dev = Dev::start();
    let client = dev.client();
    let table = Rows::create(&client, dense("t", ROWS, DIM as u32, sgd(1.0))).table;
    stage(&table, 1.0);
    table.publish(None).expect("published");
    let (stop, read) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| read_batches(&dev.client(), &stop, &read));
        }
        for flip in 0..flips() {
            // Every tenth flip is a new load, published over the version that is read.
            if flip % 10 == 0 {
                let next = if stamp_of(&client) == 1.0 { 2.0 } else { 1.0 };
                let staged = stage(&table, next);
                assert_eq!(table.publish(None).expect("published"), staged);
            } else {
                let before = table.versions().expect("known").published;
                let back = table.rollback(None).expect("a version to go back to");
                assert_ne!(back, before);
            }
            let seen = read.load(Ordering::Relaxed);
            wait_until(SOON, "two batches", || {
                read.load(Ordering::Relaxed) >= seen + 2
            });
        }
        stop.store(true, Ordering::Relaxed);
    });
    println!("{} batches read", read.load(Ordering::Relaxed));
}

fn stamp_of(client: &Client) -> f32 {
    Rows::open(client, "t").lane(3)
}

/// A staged version is not read, a newer one replaces it, and nothing is published twice.
#[test]
fn staged_versions_wait_and_replace_each_other() {
    let dev = Dev::start();
    let client = dev.client();
    let table = Rows::create(&client, dense("t", ROWS, DIM as u32, sgd(1.0))).table;
    let error = table.publish(None).expect_err("nothing waits").to_string();
    assert_contains!(error, "it has no version to publish");
    let error = table
        .rollback(None)
        .expect_err("nothing before")
        .to_string();
    assert_contains!(error, "it has no version to go back to");

    let first = stage(&table, 1.0);
    let second = stage(&table, 2.0);
    let versions = table.versions().expect("known");
    assert_eq!(versions.published, TableGeneration(0));
    let staged: Vec<_> = versions.staged.iter().map(|v| v.generation).collect();
    assert_eq!(staged, [second], "{first} was replaced");
    assert_eq!(stamp_of(&client), 0.0, "what waits is not read");

    assert_eq!(table.publish(None).expect("published"), second);
    assert_eq!(stamp_of(&client), 2.0);
    assert!(table.publish(None).is_err(), "it no longer waits");
    let error = table
        .rollback(None)
        .expect_err("mutable rows are gone")
        .to_string();
    assert_contains!(error, "it has no version to go back to");
}

/// I-2, I-8: a push that was acknowledged during a seal is contained in the sealed rows.
#[test]
fn no_push_is_lost_to_a_seal() {
    let dev = Dev::start();
    let client = dev.client();
    for round in 0..short_or_soak(10, 30) {
        let spec = with_shards(1, hashed(&format!("t{round}"), 1, sgd(1.0)));
        let rows = Rows::create(&client, spec);
        rows.assign(&[1], &[0.0]);
        let acknowledged = AtomicU64::new(0);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while rows.push(PushMode::Add, &[1], &[1.0]).is_ok() {
                    acknowledged.fetch_add(1, Ordering::Relaxed);
                }
            });
            wait_until(SOON, "pushes", || acknowledged.load(Ordering::Relaxed) > 5);
            rows.table.seal(None).expect("sealed");
        });
        assert_eq!(
            rows.lane(1),
            acknowledged.into_inner() as f32,
            "round {round}"
        );
    }
}

/// Versions on the command line: import beside the live version, publish, roll back and forth. A
/// staged version stays staged across a restart.
#[test]
fn versions_are_staged_published_and_rolled_back_by_commands() {
    let mut dev = Dev::start_with(&["--nodes", "2"]);
    let mneme = dev.mneme();
    let file = |name: &str, stamp: f32| {
        let path = dev.path(name);
        write_f32_npy(&path, &[100, 2], &[stamp; 200]);
        path.to_str().expect("UTF-8").to_owned()
    };
    let (one, two) = (file("one.npy", 1.0), file("two.npy", 2.0));
    let value = || mneme.json("pull t --keys 99")["rows"][0]["values"][0].clone();
    mneme.ok(&["import", "t", &one, "--create", "--seal"]);
    mneme.refused(1, "table rollback t", &["no version to go back to"]);
    mneme.ok(&["import", "t", &two, "--seal", "--no-publish"]);
    dev.stop_all();
    dev.start_all();
    assert_eq!(value(), 1.0);
    mneme.ok("table publish t");
    assert_eq!(value(), 2.0);
    mneme.refused(1, "table publish t", &["no version to publish"]);
    mneme.ok("table rollback t");
    assert_eq!(value(), 1.0);
    mneme.ok("table rollback t");
    assert_eq!(value(), 2.0);
    mneme.refused(2, &["import", "t", &two, "--no-publish"], &["--seal"]);
}

/// A table that `import --seal` creates holds its rows only once. It serves nothing until it is
/// published, and says so, also after a restart.
#[test]
fn a_table_created_for_a_load_serves_nothing_until_it_is_published() {
    let mut dev = Dev::start_with(&["--nodes", "2", "--memory", "dram:96MiB"]);
    let mneme = dev.mneme();
    // 80 MiB: twice that is more than the nodes have.
    let (rows, dim) = (20 << 10, 1 << 10);
    let path = dev.path("rows.npy");
    write_f32_npy(&path, &[rows, dim], &vec![3.0; rows * dim]);
    let file = path.to_str().expect("UTF-8");
    mneme.ok(&["import", "t", file, "--create", "--seal", "--no-publish"]);
    let state = |mneme: &Mneme| mneme.json("table list")["tables"][0]["state"].clone();
    assert_eq!(state(&mneme), "loading");
    let why = ["'default/t' is loading", "table reset"];
    mneme.refused(1, "pull t --keys 9", &why);
    let row = serde_json::to_string(&[vec![1.0; dim]]).expect("JSON");
    let push = ["push", "t", "--mode", "assign", "--keys", "9", "--values"];
    mneme.refused(1, &[&push[..], &[&row]].concat(), &why);
    mneme.ok("table publish t");
    assert_eq!(state(&mneme), "sealed");
    let pulled = mneme.json("pull t --keys 20479");
    assert_eq!(pulled["rows"][0]["values"][dim - 1], 3.0);

    mneme.ok("table drop t");
    wait_until(SOON, "the memory of a dropped table to be free", || {
        let nodes = mneme.json("status")["nodes"].clone();
        let mut nodes = nodes.as_array().expect("nodes").iter();
        nodes.all(|node| node["pools"][0]["used_bytes"] == 0)
    });
    mneme.ok(&["import", "t", file, "--create", "--seal", "--no-publish"]);
    dev.stop_all();
    dev.start_all();
    let mneme = dev.mneme();
    assert_eq!(state(&mneme), "loading");
    mneme.ok("table reset t");
    assert_eq!(state(&mneme), "mutable");
    let pulled = mneme.json("pull t --keys 20479");
    assert_eq!(pulled["rows"][0]["values"][dim - 1], 0.0);
}

/// I-8: an old catalogue assigns generation numbers that the current one also assigns. Rows staged
/// under such a number would be published instead of those of the current catalogue's load.
#[test]
fn nodes_begin_only_new_generations_of_their_catalogue() {
    let dev = Dev::start();
    let client = dev.client();
    let table = Rows::create(&client, dense("t", ROWS, DIM as u32, sgd(1.0))).table;
    let (staged, (_, nodes)) = (stage(&table, 1.0), table.serving_nodes().unwrap());
    let loader = table.load(LoadRows::Dense, None).unwrap();
    let (table, given_up) = (table.id(), loader.generation());
    loader.abandon();
    let ahead = TableGeneration(given_up.0 + 1);
    let load = |generation| NodeRequest::BeginLoad {
        table,
        generation,
        shards: vec![(nodes[0].shards()[0], 1)],
    };
    let seal = |generation| NodeRequest::SealShards { table, generation };
    let both = |at| [(&nodes[0], load(at)), (&nodes[0], seal(at))];
    let requests = [ahead, staged, given_up].map(both).concat();
    for answer in client.ask_nodes(&requests, SOON).unwrap() {
        let is_refused = matches!(answer, Err(NodeFault::Refused(Refusal::Conflict { .. })));
        assert!(is_refused, "{answer:?}");
    }
}
