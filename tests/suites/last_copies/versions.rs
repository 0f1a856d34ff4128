//! Commands on sealed versions count only good copies, and a staged version is a version.

use std::fs;

use mneme_tests::files::write_filled_npy;
use mneme_tests::fleet::NodeSetup;
use mneme_tests::hosts::LoopDisk;
use mneme_tests::limits::{COMMAND, SOON};
use mneme_tests::{Fleet, assert_contains, wait_until};
use serde_json::Value;

use crate::disk::{DIM, SMALL, check, flip, import, sealed_file, sealed_files, with_copies};

fn listed(fleet: &Fleet) -> Value {
    fleet.mneme().listed_table("t").unwrap()
}

#[test]
fn a_staged_version_is_not_published_without_a_good_copy_and_reaches_all_copies() {
    let mut fleet = with_copies(2);
    fleet.stop(0);
    import(&fleet, SMALL, 2, "--no-publish");
    fleet.stop(1);
    fleet.start_again(0).line("ready");
    fleet.refused("table publish t", &["version 2 has no good copy", "start"]);
    check(&fleet, "t", SMALL, 1);

    fleet.start_again(1).line("ready");
    let table = fleet.client().table("t").unwrap();
    wait_until(COMMAND, "a second copy", || {
        table
            .versions()
            .unwrap()
            .staged
            .iter()
            .any(|v| v.replicas.len() == 2)
    });
    fleet.stop(1);
    fleet.ok("table publish t");
    check(&fleet, "t", SMALL, 2);
}

#[test]
fn a_rollback_to_a_damaged_version_waits_for_its_file() {
    let fleet = with_copies(1);
    let first = sealed_file(&fleet, "n0");
    import(&fleet, SMALL, 2, "");
    flip(&first);
    assert_eq!(fleet.mneme().run("table scrub t").code, 1);
    // This waits for a heartbeat.
    fleet.ok("cluster wait");
    fleet.refused("table rollback t", &["version 1 has no good copy"]);
    flip(&first);
    fleet.ok("table scrub t");
    fleet.ok("cluster wait");
    fleet.ok("table rollback t");
    check(&fleet, "t", SMALL, 1);
}

#[test]
fn the_copy_that_stays_is_checked_before_the_others_are_removed() {
    let fleet = with_copies(2);
    let file = sealed_file(&fleet, "n0");
    // The staged version holds the removal up, and the block goes bad meanwhile.
    import(&fleet, SMALL, 2, "--no-publish");
    fleet.ok("node drain n1");
    assert_contains!(
        fleet.mneme().run("table set t --replicas 1 --wait").stderr,
        "--staged"
    );
    flip(&file);
    fleet.ok("table release t --staged");
    fleet.ok("cluster wait");
    wait_until(SOON, "one copy", || sealed_files(&fleet, "n1").is_empty());
    check(&fleet, "t", SMALL, 1);
    // No wait would mend the only copy, so a rolling update must not wait for it.
    flip(&file);
    assert_eq!(fleet.mneme().run("table scrub t").code, 1);
    assert_eq!(fleet.nodes[0].probe("/readyz/copies"), Some(200));
}

#[test]
fn a_damaged_copy_does_not_count_until_another_has_mended_it() {
    let mut fleet = with_copies(2);
    let file = sealed_file(&fleet, "n0");
    let intact = fs::read(&file).unwrap();
    fleet.stop(1);
    flip(&file);
    assert_eq!(fleet.mneme().run("table scrub t").code, 1);
    wait_until(SOON, "the mark", || listed(&fleet)["damaged_shards"] == 1);
    assert_eq!(fleet.nodes[0].probe("/readyz/copies"), Some(503));
    fleet.restart(0).line("ready");
    fleet.client().stop_obstacles("n1").unwrap();
    wait_until(SOON, "the mark after a restart", || {
        listed(&fleet)["damaged_shards"] == 1
    });
    assert_eq!(fleet.client().stop_obstacles("n1").unwrap().len(), 1);
    fleet.start_again(1).line("ready");
    wait_until(COMMAND, "two good copies", || {
        listed(&fleet)["under_replicated_shards"] == 0
    });
    assert!(fs::read(&file).unwrap() == intact, "the damage stays");
}

#[test]
#[ignore = "needs loop devices"]
fn a_copy_on_a_hung_disk_lets_no_other_node_stop() {
    let disk = LoopDisk::new();
    let mut fleet = Fleet::start(&[8]);
    fleet.add_ready(NodeSetup {
        data: Some(disk.path().join("data")),
        ..NodeSetup::with_mib(8)
    });
    import(
        &fleet,
        SMALL,
        1,
        "--create --tier disk --shards 1 --replicas 2",
    );
    let _frozen = disk.freeze();
    wait_until(COMMAND, "the fault", || {
        fleet.problems() == ["n1 disk_hung"]
    });
    assert_eq!(fleet.client().stop_obstacles("n0").unwrap().len(), 1);
    assert_eq!(listed(&fleet)["under_replicated_shards"], 1);
    fleet.ok("node stoppable n1");
}

#[test]
fn a_version_that_is_old_or_small_is_shown_and_needs_force() {
    let fleet = with_copies(1);
    let said = |line: &str| fleet.mneme().ok(line).stdout;
    write_filled_npy(&fleet.path("few.npy"), &[100, DIM], 1.0);
    let staging = "import t few.npy --seal --no-publish";
    fleet.refused(staging, &["100 rows, under half of its 256", "--force"]);
    said(&format!("{staging} --min-rows 0"));
    wait_until(SOON, "its age", || listed(&fleet)["staged_age_s"].is_u64());
    assert_contains!(said("table list"), "generation 2 staged");
    assert_eq!(fleet.ok("table describe t")["staged_rows"], 100);
    for line in [
        "import t few.npy --seal",
        "table publish t",
        "table publish other --from t",
    ] {
        fleet.refused(&format!("{line} --min-rows 257"), &["fewer than 257"]);
    }
    assert_eq!(fleet.mneme().listed_table("other"), None);
    import(&fleet, SMALL, 3, "--min-rows 256");
    fleet.refused("table publish t", &["older than its published version 3"]);
    let published = fleet.mneme().ok("table publish t --force").stderr;
    assert_contains!(published, "have 100 rows", "older than");
}

#[test]
fn a_rollback_does_not_count_on_a_node_that_was_just_killed() {
    let mut fleet = with_copies(2);
    let first = sealed_file(&fleet, "n0");
    import(&fleet, SMALL, 2, "");
    // A folder in its place keeps the file from being written again.
    fs::remove_file(&first).unwrap();
    fs::create_dir(&first).unwrap();
    assert_eq!(fleet.mneme().run("table scrub t").code, 1);
    fleet.ok("cluster wait");
    fleet.nodes[1].kill();
    fleet.refused("table rollback t", &["version 1 has no good copy"]);
}
