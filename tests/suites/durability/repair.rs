//! Damage is visible, the other shards can be saved, and `table recover` brings the rest back.

use std::fs;

use mneme_proto::frame::PushMode;
use mneme_tests::fleet::Fleet;
use mneme_tests::limits::SOON;
use mneme_tests::rows::{Rows, adagrad, hashed, in_memory, sgd, with_shards};
use mneme_tests::wait_until;
use serde_json::json;

use super::{contents, files, values};

const DIM: usize = 16;

fn keys(range: std::ops::Range<u64>) -> Vec<u64> {
    range.collect()
}

/// Flips a bit in the first row of the log whose values are all `value`.
fn damage_row(fleet: &Fleet, value: f32) {
    let row = value.to_le_bytes().repeat(DIM);
    for path in files(&fleet.path("n0"), "segment") {
        let mut bytes = fs::read(&path).expect("a segment");
        if let Some(at) = bytes.windows(row.len()).position(|found| found == row) {
            bytes[at] ^= 1;
            return fs::write(path, bytes).expect("it is ours");
        }
    }
    panic!("no row of {value} is in the log");
}

#[test]
fn one_damaged_entry_is_found_shown_and_given_up() {
    let mut fleet = Fleet::start(&[32]);
    let spec = with_shards(4, hashed("t", DIM as u32, adagrad(1.0, 0.0, 0.0)));
    let rows = Rows::create(&fleet.client(), spec);
    rows.gradient(&keys(0..100), &[2.0; 100 * DIM]);
    rows.assign(&[1000], &[7.0; DIM]);
    rows.assign(&keys(100..200), &[-1.0; 100 * DIM]);
    fleet.refused("server check --data n0", &["stop its node"]);
    fleet.stop(0);
    assert_eq!(fleet.ok("server check --data n0")["shards"], 4);
    fleet.refused("server check --data certs", &["not the data directory"]);
    damage_row(&fleet, 7.0);
    let before = contents(&fleet.path("n0"));
    let checked = fleet.mneme().run("server check --data n0 --json").json();
    assert!(
        contents(&fleet.path("n0")) == before,
        "a check changes nothing"
    );
    let [damage] = &checked["damage"].as_array().expect("a list")[..] else {
        panic!("{checked}");
    };
    let (shard, table) = (&damage["shard"], &damage["table"]);
    assert_eq!(table, "t");

    fleet.start_again(0).line("ready");
    for command in ["table list", "status"] {
        assert_eq!(fleet.ok(command)["tables"][0]["shards_unavailable"], 1);
    }
    assert_eq!(
        &fleet.ok("table describe t")["out_of_service"][0]["shard"],
        shard
    );
    fleet.refused("table scan t", &["1 of 4 shards", "--partial"]);
    fleet.refused("export t t.npz", &["1 of 4 shards", "--partial"]);
    let scanned = fleet.ok("table scan t --partial --limit 1000");
    assert_eq!(scanned["missing_shards"], json!([shard]));
    let scanned = scanned["rows"].as_array().expect("rows");
    assert!((100..200).contains(&scanned.len()));
    assert_eq!(
        fleet.ok("export t t.npz --partial --state")["rows"],
        scanned.len()
    );
    fleet.ok("table create copy --kind hashed --dtype f32 --dim 16 --optimizer adagrad");
    fleet.ok("import copy t.npz --state");
    let seed = |table: &str| fleet.ok(&format!("table describe {table}"))["row_seed"].clone();
    assert_eq!(seed("copy"), seed("t"));
    let key = |row: &serde_json::Value| row["key"].as_str()?.parse().ok();
    let trained = scanned.iter().filter_map(key).find(|key: &u64| *key < 100);
    let saved = Rows::open(&fleet.client(), "copy").row_and_state(trained.expect("a key"));
    assert_eq!(saved, (vec![-1.0; DIM], vec![4.0; DIM]));

    let plan = fleet.mneme().run("table recover t --json");
    assert_contains!(plan.stderr, "nothing was changed");
    assert_eq!(plan.json()["shards"][0]["entries_lost"], 1);
    fleet.refused("table scan t", &["1 of 4 shards"]);
    assert_eq!(
        fleet.ok("table recover t --accept-loss")["shards"],
        plan.json()["shards"]
    );
    assert_eq!(
        fleet.ok("table recover t --accept-loss")["recovered"],
        false
    );
    // The client from before has sessions that the shard has forgotten.
    rows.push(PushMode::Add, &keys(0..200), &[2.0; 200 * DIM])
        .expect("a push");
    fleet.restart(0).line("ready");
    assert_eq!(
        values(&fleet, "t", &keys(0..200)).expect("served"),
        [1.0; 200]
    );
    assert_eq!(Rows::open(&fleet.client(), "t").count(), 200);
    fleet.stop(0);
    fleet.ok("server check --data n0");
}

/// Recovery works without the record that names a shard's journal: the catalogue has that id too.
#[test]
fn rows_are_recovered_without_their_record() {
    let mut fleet = Fleet::start(&[32]);
    Rows::create(&fleet.client(), hashed("t", 1, sgd(1.0))).assign(&keys(0..50), &[1.0; 50]);
    fleet.stop(0);
    fs::remove_file(fleet.path(&fleet.table_folder("n0", "t")).join("mutable"))
        .expect("it is there");
    let checked = fleet.mneme().run("server check --data n0");
    assert_contains!(checked.stdout, "mutable");
    let listed = (fleet.mneme()).run("--json server check --data n0");
    assert_eq!(listed.json()["damage"][0]["tenant"], "default");
    fleet.start_again(0).line("ready");
    fleet.refused("pull t --keys 1", &["lost", "table recover default/t"]);
    fleet.ok("table recover t --accept-loss");
    assert_eq!(
        values(&fleet, "t", &keys(0..50)).expect("served"),
        [1.0; 50]
    );
}

#[test]
fn lost_shards_begin_empty_and_the_others_keep_their_rows() {
    let mut fleet = Fleet::start(&[32, 32, 32]);
    let spec = with_shards(4, in_memory(hashed("t", 1, sgd(1.0))));
    Rows::create(&fleet.client(), spec).assign(&keys(0..90), &[1.0; 90]);
    let placement = fleet.ok("table describe t")["placement"].clone();
    let shards = placement.as_array().expect("a list").iter();
    let kept = shards.filter(|shard| shard["node"] == "n0");
    let kept: u64 = kept.filter_map(|shard| shard["rows"].as_u64()).sum();
    fleet.restart(1).line("ready");
    fleet.lose(2);
    let partly = fleet.mneme().run("table recover t --accept-loss");
    assert!(partly.stdout.contains(" recovered"), "{partly:?}");
    assert!(partly.code == 1 && partly.stderr.contains("mneme node remove n2"));
    fleet.ok("node remove n2");
    let recovered = fleet.ok("table recover t --accept-loss");
    assert_eq!(recovered["shards"][0]["emptied"], true);
    let rows = Rows::open(&fleet.client(), "t");
    assert!(kept > 0 && rows.count() == kept);
    rows.assign(&keys(0..90), &[2.0; 90]);
    assert_eq!(rows.pull(&keys(0..90)), [2.0; 90]);
    fleet.ok("table seal t");
    fleet.refused("table recover t --accept-loss", &["sealed", "import"]);
}

#[test]
fn describe_shows_durability_disk_only_once_all_rows_are_on_disk() {
    let fleet = Fleet::start(&[32]);
    let spec = with_shards(1, in_memory(hashed("t", 1, sgd(1.0))));
    Rows::create(&fleet.client(), spec).assign(&[1], &[1.0]);
    // No checkpoint can be written while a folder has the name of its temporary file.
    let obstacle = fleet.path("n0/wal/checkpoint.tmp");
    fs::create_dir(&obstacle).expect("writable");
    fleet.refused(
        "table set t --durability disk --deadline 1s",
        &["not all its rows"],
    );
    let described = fleet.ok("table describe t");
    assert_eq!(described["durability"], "memory");
    assert_eq!(described["durability_pending"], "disk");
    fs::remove_dir(obstacle).expect("it is there");
    wait_until(SOON, "rows on disk", || {
        fleet.ok("table describe t")["durability"] == "disk"
    });
}
