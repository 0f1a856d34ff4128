//! Mistakes at the start of a node. None of them costs a row, and each remedy that is named works.

use std::fs;

use mneme_proto::frame::PushMode;
use mneme_tests::fleet::{Fleet, NodeSetup};
use mneme_tests::hosts::SmallDisk;
use mneme_tests::limits::SOON;
use mneme_tests::rows::{Rows, dense, hashed, in_memory, sgd, with_shards};
use mneme_tests::wait_until;

use super::{contents, replace, values};

const KEYS: [u64; 8] = [0, 1, 2, 3, 4, 5, 6, 7];

fn fill(fleet: &Fleet, name: &str, value: f32) {
    let client = fleet.client();
    let rows = match client.table(name) {
        Ok(_) => Rows::open(&client, name),
        Err(_) => Rows::create(&client, with_shards(2, hashed(name, 1, sgd(1.0)))),
    };
    rows.assign(&KEYS, &[value; 8]);
}

fn assert_rows(fleet: &Fleet, name: &str, value: f32) {
    assert_eq!(values(fleet, name, &KEYS).expect(name), [value; 8]);
}

#[test]
fn a_directory_is_refused_to_another_node_until_it_is_renamed() {
    let mut fleet = Fleet::start(&[32]);
    fill(&fleet, "t", 1.0);
    fleet.refused("node rename n0 other", &["not dead"]);
    fleet.stop(0);
    fleet.issue("node", "other");
    fleet.setup(0).cert = Some("other");
    let folder = fleet.path("n0");
    let words = ["of node 'n0'", "mneme node rename n0 other"];
    // In the second round the directory has no `owner` file, as in release 0.2.0.
    for _ in 0..2 {
        let before = contents(&folder);
        fleet.start_again(0).assert_fails(&words);
        assert!(contents(&folder) == before, "a file was changed");
        let _ = fs::remove_file(folder.join("owner"));
    }
    wait_until(SOON, "a dead node", || fleet.node(0)["state"] == "dead");
    fleet.ok("node rename n0 other");
    fleet.setup(0).cert = None;
    fleet.start_again(0).assert_fails(&["of node 'other'"]);
    fleet.setup(0).cert = Some("other");
    fleet.start_again(0).line("ready");
    assert_rows(&fleet, "t", 1.0);
}

/// I-1: the log positions in the catalogue survive a start over an older directory, and pushes to
/// it.
#[test]
fn an_older_copy_of_a_directory_is_not_served() {
    let mut fleet = Fleet::start(&[32]);
    fill(&fleet, "t", 1.0);
    fill(&fleet, "unchanged", 5.0);
    let cache = Rows::create(&fleet.client(), in_memory(hashed("cache", 1, sgd(1.0))));
    let folder = fleet.path("n0");
    let older = contents(&folder);
    cache.assign(&KEYS, &[1.0; 8]);
    fill(&fleet, "t", 2.0);
    fleet.stop(0);
    let newest = contents(&folder);

    replace(&folder, &older);
    fleet.start_again(0).line("ready");
    let error = values(&fleet, "t", &KEYS).expect_err("older").to_string();
    assert_contains!(error, "outdated copy", "table recover default/t");
    fleet.refused("pull cache --keys 1", &["lost"]);
    assert_rows(&fleet, "unchanged", 5.0);
    fleet.stop(0);

    replace(&folder, &newest);
    fleet.start_again(0).line("ready");
    assert_rows(&fleet, "t", 2.0);
}

/// I-1: positions are reported while the node runs, and once a loss is accepted no earlier copy of
/// the directory counts, not even the one that has the lost pushes.
#[test]
fn an_accepted_loss_is_final() {
    let mut fleet = Fleet::start(&[32]);
    let reports = |fleet: &Fleet| {
        let metrics = fleet.meta.metrics();
        let lines = metrics
            .lines()
            .filter(|line| line.contains("report_positions"));
        lines.collect::<String>()
    };
    let fill_and_report = |value| {
        let before = reports(&fleet);
        fill(&fleet, "t", value);
        wait_until(SOON, "a report of positions", || reports(&fleet) != before);
        contents(&fleet.path("n0"))
    };
    let (older, newest) = (fill_and_report(1.0), fill_and_report(2.0));
    fleet.nodes[0].kill();
    replace(&fleet.path("n0"), &older);
    fleet.start_again(0).line("ready");
    assert_eq!(fleet.ok("table recover t --accept-loss")["recovered"], true);
    fill(&fleet, "t", 3.0);
    fleet.stop(0);
    replace(&fleet.path("n0"), &newest);
    fleet.start_again(0).line("ready");
    values(&fleet, "t", &KEYS).expect_err("it lacks the third push");
}

#[test]
fn a_start_with_too_little_memory_loses_no_version() {
    let mut fleet = Fleet::start(&[128]);
    Rows::create(&fleet.client(), dense("s", 20_000, 128, sgd(1.0))).assign(&[1], &[1.0; 128]);
    fleet.ok("table seal s");
    fleet.ok("export s s.npy");
    fleet.ok("import s s.npy --seal");
    fleet.ok("import s s.npy --seal --no-publish");
    let _ = Rows::create(
        &fleet.client(),
        in_memory(dense("unused", 20_000, 128, sgd(1.0))),
    );
    fleet.setup(0).mib = 4;
    fleet.restart(0).line("ready");
    for table in ["s", "unused"] {
        let keys = Vec::from_iter(0..20_000);
        let error = values(&fleet, table, &keys)
            .expect_err("no memory")
            .to_string();
        assert!(
            error.contains("more --memory") && !error.contains("reset"),
            "{error}"
        );
    }
    let listed = &fleet.ok("table list")["tables"][0];
    assert_eq!(listed["state"], "sealed");
    assert!(listed["shards_unavailable"].as_u64() > Some(0), "{listed}");
    fleet.refused("table recover unused --accept-loss", &["more --memory"]);

    fleet.setup(0).mib = 128;
    fleet.restart(0).line("ready");
    assert_eq!(fleet.ok("table rollback s")["generation"], 1);
    assert_eq!(fleet.ok("table publish s")["generation"], 3);
    assert_eq!(values(&fleet, "s", &[1]).expect("served"), [1.0]);
    assert_eq!(values(&fleet, "unused", &[1]).expect("served"), [0.0]);
}

#[test]
fn a_start_over_an_empty_directory_keeps_the_previous_version() {
    let mut fleet = Fleet::start(&[32, 32]);
    fill(&fleet, "s", 1.0);
    fleet.ok("table seal s");
    fleet.ok("export s s.npz");
    fleet.ok("import s s.npz --seal");
    fleet.setup(0).data = Some(fleet.path("unmounted"));
    fleet.restart(0).line("ready");
    fleet.refused("pull s --keys 1", &["lost", "misplaced"]);
    fleet.setup(0).data = None;
    fleet.restart(0).line("ready");
    assert_eq!(fleet.ok("table rollback s")["generation"], 1);
    assert_rows(&fleet, "s", 1.0);
}

#[test]
fn an_older_catalogue_is_not_followed() {
    let mut fleet = Fleet::start(&[32]);
    let folder = fleet.path("m1");
    fleet.meta.kill();
    let older = contents(&folder);
    fleet.start_meta();
    fill(&fleet, "t", 1.0);
    fleet.stop(0);
    fleet.meta.kill();
    let newest = contents(&folder);
    replace(&folder, &older);
    fleet.start_meta();
    // These raise the older catalogue's revision above the one that the node has seen.
    for number in 0..12 {
        fleet.ok(&format!("cert revoke someone-{number}"));
    }
    fleet
        .start_again(0)
        .assert_fails(&["the catalogue is older", "its newest --data"]);
    fleet.meta.kill();
    replace(&folder, &newest);
    fleet.start_meta();
    fleet.start_again(0).line("ready");
    assert_rows(&fleet, "t", 1.0);
}

#[test]
#[ignore = "needs mounts"]
fn a_node_starts_on_a_disk_that_is_full_to_the_last_byte() {
    let disk = SmallDisk::new(32);
    let (mut fleet, data) = (Fleet::start(&[]), disk.path().join("n0"));
    fleet.add_ready(NodeSetup {
        data: Some(data.clone()),
        ..NodeSetup::with_mib(32)
    });
    fill(&fleet, "t", 1.0);
    fill(&fleet, "s", 2.0);
    fleet.ok("table seal s");
    // A table in memory gets a new record at every start.
    fleet.ok("table create m --kind hashed --dtype f32 --dim 1 --durability memory");
    let filler = disk.fill();
    let record = fleet.table_folder(".", "t") + "/table";
    let records = || ["life", &record].map(|name| fs::read(data.join(name)).expect(name));
    let before = records();
    fleet.restart(0).line("ready");
    assert_rows(&fleet, "t", 1.0);
    assert_rows(&fleet, "s", 2.0);
    assert_eq!(records(), before);

    fs::remove_file(filler).expect("it is there");
    let rows = Rows::open(&fleet.client(), "t");
    wait_until(SOON, "a push", || {
        rows.push(PushMode::Assign, &KEYS, &[3.0; 8]).is_ok()
    });
    wait_until(SOON, "the records are written", || {
        records()
            .iter()
            .zip(&before)
            .all(|(now, before)| now != before)
    });
}
