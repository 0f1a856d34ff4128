//! Nodes that lack memory, room on their disk, or open files.

use mneme_tests::fleet::{Fleet, NodeSetup};
use mneme_tests::hosts::{SmallCgroup, SmallDisk};
use mneme_tests::limits::SOON;
use mneme_tests::wait_until;
use serde_json::json;

use super::{HASHED, write_rows};

const WIDE: &str = "--dtype f32 --dim 256";

fn until_used(fleet: &Fleet, mib: u64) {
    wait_until(SOON, "a heartbeat", || {
        fleet.node(0)["used_bytes"].as_u64() >= Some(mib << 20)
    });
}

#[test]
fn an_import_uses_nodes_with_free_memory_or_stores_nothing() {
    let mut fleet = Fleet::start(&[64]);
    fleet.ok(&format!("table create old --kind hashed {WIDE}"));
    fleet.ok(&format!(
        "table create filler --kind dense --rows 55000 {WIDE} --shards 1"
    ));
    fleet.add_ready(NodeSetup::with_mib(64));
    until_used(&fleet, 50);
    write_rows(&fleet, "rows", 24_000, 256, 1.0);
    fleet.refused(
        "import old rows.npy --keys keys.npy",
        &["node 'n0'", "free"],
    );
    assert_eq!(fleet.ok("table describe old")["rows"], 0);
    fleet.ok("import new rows.npy --keys keys.npy --create");
    assert_eq!(fleet.ok("table describe new")["rows"], 24_000);
}

#[test]
fn a_small_table_is_on_one_node_unless_it_is_given_shards() {
    let fleet = Fleet::start(&[64, 64]);
    let shards = || json!([fleet.node(0)["shards"], fleet.node(1)["shards"]]);
    write_rows(&fleet, "rows", 100, 1, 1.0);
    fleet.ok("import a rows.npy --keys keys.npy --create --seal");
    assert_eq!(shards(), json!([1, 0]));
    fleet.ok(&format!("table create b {HASHED} --expected-rows 1000"));
    assert_eq!(shards(), json!([1, 1]));
    fleet.refused("import c rows.npy --create --shards 3", &["power of two"]);
    fleet.ok("import c rows.npy --create --shards 4");
    assert_eq!(shards(), json!([3, 3]));
}

#[test]
fn replace_previous_frees_the_memory_for_a_third_version() {
    let fleet = Fleet::start(&[32]);
    let first = || fleet.ok("pull t --keys 0")["rows"][0]["values"][0].clone();
    for (value, how) in [(1.0, "--create"), (2.0, "")] {
        write_rows(&fleet, "rows", 12_000, 256, value);
        fleet.ok(&format!("import t rows.npy --seal {how}"));
    }
    until_used(&fleet, 23);
    write_rows(&fleet, "rows", 12_000, 256, 3.0);
    fleet.refused("import t rows.npy --seal", &["--replace-previous"]);
    fleet.ok("import t rows.npy --seal --replace-previous");
    assert_eq!(first(), 3.0);
    fleet.ok("table rollback t");
    assert_eq!(first(), 2.0);
}

#[test]
#[ignore = "needs mounts"]
fn a_node_with_a_full_disk_is_named_and_passed_over() {
    let disk = SmallDisk::new(64);
    let mut fleet = Fleet::start(&[]);
    let data = Some(disk.path().join("data"));
    fleet.add_ready(NodeSetup {
        data,
        ..NodeSetup::with_mib(64)
    });
    let (filler, create) = (disk.fill(), format!("table create t {HASHED}"));
    fleet.refused(&create, &["'n0'", "full"]);
    assert_eq!(fleet.ok("table list")["tables"], json!([]));
    wait_until(SOON, "a heartbeat", || fleet.node(0)["fault"].is_string());
    fleet.refused(&create, &["'n0'", "full"]);
    assert_eq!(fleet.nodes[0].probe("/readyz"), Some(503));
    assert_eq!(fleet.nodes[0].probe("/livez"), Some(200));
    fleet.add_ready(NodeSetup::with_mib(64));
    fleet.ok(&create);
    assert_eq!(fleet.node(0)["shards"], 0);
    std::fs::remove_file(filler).expect("it is there");
    wait_until(SOON, "a ready node", || {
        fleet.nodes[0].probe("/readyz") == Some(200)
    });
}

#[test]
fn a_table_is_refused_if_its_shards_exceed_the_limit_of_open_files() {
    let mut fleet = Fleet::start(&[]);
    let before = Some("ulimit -n 256".into());
    fleet.add_ready(NodeSetup {
        before,
        ..NodeSetup::with_mib(64)
    });
    fleet.refused(
        &format!("table create t {HASHED} --shards 256"),
        &["'n0'", "open files"],
    );
    fleet.ok(&format!("table create t {HASHED} --shards 16"));
}

/// I-12: a table too large for the cgroup gets a limit error, and the node is not OOM-killed.
#[test]
#[ignore = "needs cgroups"]
fn a_pool_stays_within_the_limit_of_its_cgroup() {
    let cgroup = SmallCgroup::new(192);
    let mut fleet = Fleet::start(&[]);
    let before = Some(cgroup.enter());
    fleet.add_ready(NodeSetup {
        before,
        ..NodeSetup::with_mib(512)
    });
    let log = fleet.nodes[0].stderr();
    let warnings: Vec<_> = log.lines().filter(|line| line.contains("cgroup")).collect();
    assert!(
        matches!(warnings[..], [line] if line.contains("512") && line.contains("192")),
        "{log}"
    );
    fleet.refused(
        &format!("table create t --kind dense --rows 300000 {WIDE}"),
        &["full"],
    );
    write_rows(&fleet, "rows", 64_000, 256, 1.0);
    fleet.ok("import t rows.npy --create --seal");
    assert_eq!(fleet.nodes[0].ended(), None);
}
