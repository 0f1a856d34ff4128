//! Sealed tables that are served from disk, and previous versions that are kept there.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use mneme_client::{LoadAt, LoadRows};
use mneme_proto::frame::{Missing, Status};
use mneme_tests::files::{f32_bytes, files_below, flip_bit, read_npy, write_f32_npy};
use mneme_tests::fleet::NodeSetup;
use mneme_tests::limits::{COMMAND, SOON, short_or_soak};
use mneme_tests::rows::Rows;
use mneme_tests::{Fleet, Process, http, wait_until};
use serde_json::Value;

/// A row has 1 KiB.
pub(crate) const DIM: usize = 256;
const POOL_MIB: u64 = 8;

/// The rows of a table that is larger than a pool.
const LARGE: u64 = 9 << 10;
pub(crate) const SMALL: u64 = 256;

pub(crate) fn values(keys: &[u64], version: u64) -> Vec<f32> {
    let rows = keys.iter().map(|key| [(key * 10 + version) as f32; DIM]);
    Vec::from_iter(rows).into_flattened()
}

/// Publishes a version of the dense table `t`.
pub(crate) fn import(fleet: &Fleet, rows: u64, version: u64, options: &str) {
    let values = values(&Vec::from_iter(0..rows), version);
    write_f32_npy(&fleet.path("t.npy"), &[rows as usize, DIM], &values);
    fleet.ok(&format!("import t t.npy --seal {options}"));
}

/// A fleet in which every node has the one shard of `t` on disk.
pub(crate) fn with_copies(nodes: usize) -> Fleet {
    let fleet = Fleet::start(&vec![POOL_MIB; nodes]);
    let options = format!("--create --tier disk --shards 1 --replicas {nodes}");
    import(&fleet, SMALL, 1, &options);
    fleet
}

/// Checks the last row, and every seventh before it.
#[track_caller]
pub(crate) fn check(fleet: &Fleet, name: &str, rows: u64, version: u64) {
    let keys = Vec::from_iter((1..rows).rev().step_by(7));
    let found = Rows::open(&fleet.client(), name).pull(&keys);
    assert!(found == values(&keys, version), "{name}: {}", found[0]);
}

fn is_in(fleet: &Fleet, name: &str, tier: &str) -> bool {
    let table = fleet.ok(&format!("table describe {name}"));
    let shards = table["placement"].as_array().unwrap();
    shards.iter().all(|shard| shard["tier"] == tier)
}

pub(crate) fn sealed_files(fleet: &Fleet, node: &str) -> Vec<PathBuf> {
    let mut files = files_below(&fleet.path(node));
    // The extension of a sealed file is its digest.
    files.retain(|file| file.extension().is_some_and(|end| end.len() == 16));
    files
}

/// The newest sealed file of a node that has one shard.
pub(crate) fn sealed_file(fleet: &Fleet, node: &str) -> PathBuf {
    sealed_files(fleet, node).into_iter().max().unwrap()
}

/// Flips a bit of the last row.
pub(crate) fn flip(path: &Path) {
    flip_bit(path, fs::metadata(path).unwrap().len() - 1);
}

#[test]
fn a_dense_table_larger_than_the_pool_works_like_any_sealed_one() {
    let mut fleet = Fleet::start(&[POOL_MIB]);
    import(&fleet, LARGE, 1, "--create --tier disk --shards 2");
    let place = fleet.ok("where t 5");
    assert_eq!(place["tier"], "disk");
    assert!(place["disk"]["read_us"].is_number(), "{place}");
    fleet.ok("export t out.npy");
    let data = |name| read_npy(&fleet.path(name)).1;
    assert!(data("out.npy") == data("t.npy"), "the export differs");

    fleet.refused("import t t.npy --seal --tier dram", &["table set"]);
    import(&fleet, LARGE, 2, "--tier disk");
    fleet.stop(0);
    fleet.start_again(0).line("ready");
    check(&fleet, "t", LARGE, 2);
    fleet.add_ready(NodeSetup::with_mib(POOL_MIB));
    fleet.ok("node drain n0 --wait");
    fleet.ok("table rollback t");
    check(&fleet, "t", LARGE, 1);
    fleet.ok("snapshot create t --to ./saved");
    fleet.ok("snapshot restore ./saved --as restored --tier disk");
    check(&fleet, "restored", LARGE, 1);
    assert!(is_in(&fleet, "t", "disk") && is_in(&fleet, "restored", "disk"));
}

#[test]
fn a_hashed_table_larger_than_the_pool_has_its_padding_and_default_rows() {
    let mut fleet = Fleet::start(&[POOL_MIB]);
    let row = format!("--dtype f32 --dim {DIM} --padding-key 0 --default 3");
    fleet.ok(&format!(
        "table create t --kind hashed --shards 2 --tier disk {row}"
    ));
    fleet.refused("pull t --keys 1", &["--seal", "unless it is on disk"]);
    let table = fleet.client().table("t").unwrap();
    let keys = Vec::from_iter(0..LARGE);
    let mut loader = table.load(LoadRows::Keys(&keys), None).unwrap();
    let rows = f32_bytes(&values(&keys, 1));
    loader.put(LoadAt::Keys(&keys), &rows).unwrap();
    loader.publish().unwrap();
    fleet.ok("table publish copy --from t --tier disk");
    fleet.restart(0).line("ready");
    for name in ["t", "copy"] {
        check(&fleet, name, LARGE, 1);
        let rows = Rows::open(&fleet.client(), name);
        let (found, statuses) = rows.pull_with(&[5, LARGE, 0, 5], Missing::Default).unwrap();
        assert_eq!(found, [51.0_f32, 3.0, 0.0, 51.0].map(|v| [v; DIM]).concat());
        assert_eq!(statuses[..2], [Status::Found, Status::Default]);
        assert!(rows.pull_with(&[LARGE], Missing::Error).is_err());
    }
}

#[test]
fn a_table_moves_between_disk_and_memory_under_pulls() {
    let fleet = with_copies(1);
    let rows = Rows::open(&fleet.client(), "t");
    let keys = Vec::from_iter((0..SMALL).step_by(9));
    for tier in ["dram", "disk"] {
        let mneme = fleet.mneme();
        let line = format!("table set t --tier {tier} --wait");
        let moving = std::thread::spawn(move || mneme.ok(&line));
        wait_until(COMMAND, "the move", || {
            let has_moved = moving.is_finished();
            assert_eq!(rows.pull(&keys), values(&keys, 1));
            has_moved
        });
        moving.join().unwrap();
        assert!(is_in(&fleet, "t", tier), "{tier}");
    }
}

#[test]
fn a_pool_for_two_versions_is_enough_if_the_previous_one_is_on_disk() {
    const ROWS: u64 = 3 << 10;
    let fleet = Fleet::start(&[POOL_MIB]);
    import(&fleet, ROWS, 1, "--create --shards 1");
    import(&fleet, ROWS, 2, "");
    fleet.refused("import t t.npy --seal", &["asked", "free"]);
    fleet.ok("table set t --previous-on-disk true");
    import(&fleet, ROWS, 3, "");
    import(&fleet, ROWS, 4, "");
    check(&fleet, "t", ROWS, 4);
    fleet.ok("table rollback t");
    check(&fleet, "t", ROWS, 3);
    wait_until(SOON, "rows in memory", || is_in(&fleet, "t", "dram"));
    check(&fleet, "t", ROWS, 3);
}

/// I-5: pulls return correct rows despite a damaged block, and the file is repaired.
#[test]
fn a_bad_block_is_mended_from_another_copy() {
    let fleet = with_copies(2);
    // The second version is newer than the list of files that the other copy has offered.
    for version in [1, 2] {
        let file = sealed_file(&fleet, "n0");
        let intact = fs::read(&file).unwrap();
        flip(&file);
        // Each new client chooses a copy.
        wait_until(SOON, "a mended block", || {
            check(&fleet, "t", SMALL, version);
            let metrics = fleet.nodes[0].metrics();
            http::total(&metrics, "mneme_disk_mended_blocks_total") == version as f64
        });
        assert!(fs::read(&file).unwrap() == intact, "the damage stays");
        import(&fleet, SMALL, version + 1, "");
    }
}

#[test]
fn a_new_copy_is_made_of_two_with_different_bad_blocks() {
    let mut fleet = with_copies(2);
    flip(&sealed_file(&fleet, "n0"));
    let other = fs::File::options()
        .write(true)
        .open(sealed_file(&fleet, "n1"));
    other.unwrap().write_all_at(b"damage", 64 << 10).unwrap();
    fleet.add_ready(NodeSetup::with_mib(POOL_MIB));
    fleet.ok("table set t --replicas 3");
    wait_until(COMMAND, "the third copy", || {
        !sealed_files(&fleet, "n2").is_empty()
    });
}

#[test]
fn a_rollback_loads_its_version_although_the_other_cannot_go_to_disk() {
    let fleet = Fleet::start(&[POOL_MIB]);
    import(&fleet, SMALL, 1, "--create --shards 1");
    import(&fleet, SMALL, 2, "");
    fleet.ok("table set t --previous-on-disk true --wait");
    let file = sealed_file(&fleet, "n0");
    flip(&file);
    fleet.ok("table rollback t");
    wait_until(SOON, "rows in memory", || is_in(&fleet, "t", "dram"));
    fleet.ok("table scrub t");
    let checksums = format!("{}.sums", file.display());
    wait_until(SOON, "rows on disk", || Path::new(&checksums).exists());
}

#[test]
fn a_rollback_succeeds_while_its_version_moves_to_disk() {
    let fleet = Fleet::start(&[POOL_MIB; 2]);
    import(&fleet, 1024, 1, "--create --shards 32 --replicas 2");
    import(&fleet, 1024, 2, "");
    fleet.ok("table set t --previous-on-disk true");
    let table = fleet.client().table("t").unwrap();
    for _ in 0..short_or_soak(31, 101) {
        table.rollback(None).unwrap();
    }
    check(&fleet, "t", 1024, 1);
}

#[test]
fn a_file_that_was_mended_late_is_not_reported_as_damaged() {
    let fleet = with_copies(2);
    let files = ["n0", "n1"].map(|node| sealed_file(&fleet, node));
    files.iter().for_each(|file| flip(file));
    let are_damaged = |count| {
        fleet.mneme().run("pull t --keys 255 --deadline 1s");
        http::total(&fleet.nodes[0].metrics(), "mneme_damaged_files") == count
    };
    wait_until(SOON, "the damage", || are_damaged(1.0));
    flip(&files[1]);
    wait_until(SOON, "the mended file", || are_damaged(0.0));
}

/// I-5: a pull from a damaged block fails with a checksum error, and other blocks are served.
#[test]
fn a_bad_block_of_the_only_copy_fails_only_its_rows() {
    let fleet = with_copies(1);
    let file = sealed_file(&fleet, "n0");
    flip(&file);
    let words = ["shard 0", "block 63", "checksum", "import the table again"];
    fleet.refused("pull t --keys 255", &words);
    let metrics = fleet.nodes[0].metrics();
    assert_eq!(http::total(&metrics, "mneme_pulled_rows_total"), 0.0);
    check(&fleet, "t", SMALL - 4, 1);
    flip(&file);
    check(&fleet, "t", SMALL, 1);
}

#[test]
fn a_scrub_writes_a_deleted_file_again() {
    let mut fleet = with_copies(1);
    fs::remove_file(sealed_file(&fleet, "n0")).unwrap();
    let report = fleet.ok("table scrub t");
    assert_contains!(report["nodes"][0]["repaired"], "its intact rows");
    fleet.stop(0);
    fleet.start_again(0).line("ready");
    check(&fleet, "t", SMALL, 1);
}

#[test]
fn mutable_tables_caches_and_views_need_memory() {
    let fleet = Fleet::start(&[32]);
    import(&fleet, SMALL, 1, "--create --tier disk");
    let view = fleet.client().table("t").unwrap().view();
    assert_contains!(view.map(drop).unwrap_err(), "disk", "--tier auto");
    fleet.ok("import mutable t.npy --create");
    fleet.refused("table set mutable --tier disk", &["seal"]);
    fleet.ok("cache create kv --bytes 8MiB");
    fleet.refused("table set kv --tier disk", &["cache"]);
}

#[test]
#[ignore = "needs released binaries"]
fn released_clients_pull_a_table_on_disk() {
    let fleet = with_copies(1);
    let binaries = std::env::var_os("MNEME_RELEASED").unwrap();
    for binary in std::env::split_paths(&binaries) {
        let run = |line: &str| {
            let line = format!("{line} --json --config {}", fleet.config().display());
            let mut process = Process::of(&binary, "a released client", line.split_whitespace());
            assert!(process.wait(COMMAND).success(), "{line}");
            serde_json::from_str::<Value>(&process.stdout()).unwrap()
        };
        assert_eq!(run("table list")["tables"][0]["name"], "t");
        assert_eq!(run("pull t --keys 7")["rows"][0]["values"][0], 71.0);
    }
}

#[test]
fn the_cache_of_hot_rows_takes_memory_as_it_fills_and_can_be_turned_off() {
    let mut fleet = with_copies(1);
    let blocks = |fleet: &Fleet| http::total(&fleet.metrics(), "mneme_disk_pulled_blocks_total");
    for (options, is_cached) in [("--disk-cache 256MiB", true), ("--disk-cache 0", false)] {
        fleet.setup(0).options = options;
        fleet.restart(0).line("ready");
        let (rows, keys) = (Rows::open(&fleet.client(), "t"), Vec::from_iter(0..SMALL));
        assert!(rows.pull(&[0]) == values(&[0], 1));
        let idle_bytes = fleet.nodes[0].resident_bytes();
        assert!(rows.pull(&keys) == values(&keys, 1));
        let read = blocks(&fleet);
        assert!(rows.pull(&keys) == values(&keys, 1));
        assert_eq!(blocks(&fleet) == read, is_cached);
        assert!(fleet.nodes[0].resident_bytes() < idle_bytes + (48 << 20));
    }
    fleet.setup(0).options = "--disk-cache 1024TiB";
    fleet
        .restart(0)
        .assert_fails(&["--disk-cache", "give less"]);
}
