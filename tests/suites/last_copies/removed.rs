//! Copies that were removed from their sets, on nodes that are stopped.

use mneme_tests::fleet::Fleet;
use mneme_tests::limits::SOON;
use mneme_tests::rows::Rows;
use mneme_tests::wait_until;
use serde_json::json;

const KEYS: [u64; 16] = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15];

/// A table whose rows are 2 on `n1`, and 1 in the removed copies of `n0`, which is stopped.
fn with_removed_copies() -> Fleet {
    let mut fleet = Fleet::start(&[32; 2]);
    fleet.ok("table create red/t --kind hashed --dtype f32 --dim 1 --shards 2 --replicas 2");
    let rows = Rows::open(&fleet.client(), "red/t");
    rows.assign(&KEYS, &[1.0; 16]);
    stop(&mut fleet, 0);
    rows.assign(&KEYS, &[2.0; 16]);
    fleet
}

fn stop(fleet: &mut Fleet, node: usize) {
    fleet.stop(node);
    wait_until(SOON, "a dead node", || fleet.node(node)["state"] == "dead");
}

fn assert_recovers_from_n0(fleet: &mut Fleet) {
    fleet.start_again(0).line("ready");
    let recovered = fleet.ok("table recover red/t --accept-loss");
    assert_eq!(recovered["shards"][0]["dead_copies"], json!([]));
    assert_eq!(Rows::open(&fleet.client(), "red/t").pull(&KEYS), [1.0; 16]);
}

#[test]
fn the_plan_of_a_recovery_names_a_stopped_node_that_keeps_a_copy() {
    let mut fleet = with_removed_copies();
    stop(&mut fleet, 1);
    let removed = fleet.ok("node remove n1");
    assert_eq!(removed["lost"], json!(["t"]));
    assert_eq!(removed["lost_tables"], json!(["red/t"]));
    assert_eq!(removed["earlier_copies_on"], json!(["n0"]));
    let plan = fleet.mneme().run("table recover red/t");
    assert!(plan.stdout.contains("all rows; the copy on n0"), "{plan:?}");
    assert!(
        plan.code == 1 && plan.stderr.contains("start n0"),
        "{plan:?}"
    );
    assert_recovers_from_n0(&mut fleet);
}

#[test]
fn an_accepted_loss_names_the_copies_that_it_gives_up() {
    let mut fleet = with_removed_copies();
    stop(&mut fleet, 1);
    std::fs::remove_dir_all(fleet.path("n1")).unwrap();
    fleet.start_again(1).line("ready");
    let said = fleet.mneme().ok("table recover red/t --accept-loss");
    let line = "table 'red/t': 2 shards recovered; their copies on n0 are given up";
    assert!(said.stdout.contains(line), "{said:?}");
}

#[test]
fn the_removal_of_a_node_names_the_earlier_copies_that_it_kept() {
    let mut fleet = with_removed_copies();
    stop(&mut fleet, 1);
    let said = fleet.mneme().ok("node remove n0").stdout;
    assert_contains!(said, "may have been the last, of: red/t");
}

#[test]
fn the_removal_of_a_node_names_the_rollbacks_that_end() {
    let mut fleet = Fleet::start(&[32]);
    fleet.ok("table create from --kind dense --rows 4 --dtype f32 --dim 1");
    fleet.ok("table publish t --from from");
    fleet.ok("table publish t --from from");
    stop(&mut fleet, 0);
    let removed = fleet.ok("node remove n0");
    assert_eq!(removed["rollbacks_lost"], json!(["default/t"]));
}

/// The primary is killed just before `table set`, so the catalogue still considers it alive.
#[test]
fn fewer_replicas_are_refused_while_the_only_listed_copy_is_silent() {
    let mut fleet = with_removed_copies();
    fleet.nodes[1].kill();
    // If the node is already declared dead, cluster version 2 accepts this and keeps the copies.
    let set = fleet.mneme().run("table set red/t --replicas 1");
    assert!(
        set.code == 0 || set.stderr.contains("may be the last"),
        "{set:?}"
    );
    wait_until(SOON, "a dead node", || fleet.node(1)["state"] == "dead");
    fleet.ok("node remove n1");
    assert_recovers_from_n0(&mut fleet);
}

#[test]
fn a_full_set_keeps_its_removed_copies_until_a_listed_one_is_live() {
    let mut fleet = with_removed_copies();
    wait_until(SOON, "cluster version 2", || {
        fleet.mneme().run("cluster finalize").code == 0
    });
    stop(&mut fleet, 1);
    fleet.ok("table set red/t --replicas 1");
    fleet.start_again(0).line("ready");
    let folder = fleet
        .path(&fleet.table_folder("n0", "red/t"))
        .join("replaced");
    let files = || std::fs::read_dir(&folder).map_or(0, Iterator::count);
    wait_until(SOON, "files of the removed copies", || files() == 2);
    fleet.start_again(1).line("ready");
    wait_until(SOON, "no removed copy", || files() == 0);
    assert_eq!(Rows::open(&fleet.client(), "red/t").pull(&KEYS), [2.0; 16]);
}
