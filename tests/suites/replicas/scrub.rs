//! Damaged files of running nodes: scrubs write them again, and repairs do without them.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mneme_tests::files::files_below;
use mneme_tests::fleet::{Fleet, NodeSetup};
use mneme_tests::hosts::Hosts;
use mneme_tests::http::total;
use mneme_tests::limits::SOON;
use mneme_tests::rows::Rows;
use mneme_tests::wait::wait_for;
use mneme_tests::{Dev, wait_until};
use serde_json::Value;

use super::revive;

const ROWS: usize = 2000;

/// The ways in which a file goes bad.
const DAMAGES: [fn(&Path); 5] = [
    flip,
    |file| flip_at(file, |_| 20),
    |file| flip_at(file, |bytes| bytes - 1),
    |file| fs::write(file, &fs::read(file).unwrap()[..5000]).unwrap(),
    remove,
];

fn flip_at(file: &Path, at: fn(usize) -> usize) {
    let mut bytes = fs::read(file).unwrap();
    let at = at(bytes.len());
    bytes[at] ^= 16;
    fs::write(file, bytes).unwrap();
}

fn flip(file: &Path) {
    flip_at(file, |bytes| bytes / 2);
}

fn remove(file: &Path) {
    fs::remove_file(file).unwrap();
}

/// The files below `folder` whose paths contain `word`, in order.
fn files(folder: &Path, word: &str) -> Vec<PathBuf> {
    let is_wanted = |name: &str| name.contains(word) && !name.ends_with(".tmp");
    let mut found = files_below(folder);
    found.retain(|file| is_wanted(&file.to_string_lossy()));
    found
}

/// Creates the table `t` of one shard, whose rows are 1.
fn create(fleet: &Fleet, options: &str) {
    let row = "--kind hashed --dtype f32 --dim 1 --shards 1";
    fleet.ok(&format!("table create t {row} {options}"));
    Rows::open(&fleet.client(), "t").assign(&Vec::from_iter(0..ROWS as u64), &[1.0; ROWS]);
}

/// Seals that table, and returns the file of its mutable rows on each of the first `nodes` nodes.
fn seal(fleet: &Fleet, nodes: usize) -> Vec<PathBuf> {
    fleet.ok("table seal t");
    let file = |node| {
        let folder = fleet.path(&format!("n{node}"));
        wait_for(SOON, "replaced rows", || files(&folder, "/replaced/").pop())
    };
    (0..nodes).map(file).collect()
}

fn load_version(fleet: &Fleet) {
    fleet.ok("export t rows.safetensors");
    fleet.ok("import t rows.safetensors --seal");
}

fn check_rows(fleet: &Fleet) {
    let rows = Rows::open(&fleet.client(), "t").pull(&Vec::from_iter(0..ROWS as u64));
    assert_eq!(rows, [1.0; ROWS]);
}

/// Scrubs `t`, and checks that `count` files were rewritten from `origin`.
fn scrub(fleet: &Fleet, count: usize, origin: &str) {
    let report = fleet.ok("table scrub t");
    let nodes = report["nodes"].as_array().unwrap().iter();
    let repaired = nodes.flat_map(|node| node["repaired"].as_array().unwrap());
    let lines: Vec<_> = repaired.filter_map(Value::as_str).collect();
    assert_eq!(lines.len(), count, "{report}");
    assert!(lines.iter().all(|line| line.ends_with(origin)), "{report}");
}

/// Checks that a scrub of `t` fails with these words.
fn fails(fleet: &Fleet, words: &str) {
    let output = fleet.mneme().run("table scrub t");
    assert!(
        output.code == 1 && output.stderr.contains(words),
        "{output:?}"
    );
}

/// Stops a node, and checks its directory.
fn check_stopped(fleet: &mut Fleet, node: usize) {
    fleet.stop(node);
    fleet.ok(&format!("server check --data n{node}"));
}

#[test]
fn damaged_versions_are_written_again_from_memory() {
    let mut fleet = Fleet::start(&[256]);
    create(&fleet, "");
    seal(&fleet, 1);
    load_version(&fleet);
    fleet.ok("import t rows.safetensors --seal --no-publish");
    let versions = files(&fleet.path("n0"), "/sealed/");
    assert_eq!(versions.len(), 3, "previous, published and staged");
    for damage in DAMAGES {
        versions.iter().for_each(|file| damage(file));
        scrub(&fleet, 3, "memory");
    }
    fs::remove_dir_all(versions[0].parent().unwrap()).unwrap();
    scrub(&fleet, 1, "memory");
    scrub(&fleet, 0, "");
    let metrics = fleet.nodes[0].metrics();
    assert_eq!(total(&metrics, "mneme_scrub_repaired_files_total"), 16.0);
    check_stopped(&mut fleet, 0);
}

/// I-1: a scrub rewrites a damaged or outdated checkpoint from memory.
#[test]
fn a_damaged_checkpoint_is_written_again() {
    let mut fleet = Fleet::start(&[256]);
    create(&fleet, "--durability memory");
    fleet.ok("table set t --durability disk");
    let checkpoint = files(&fleet.path("n0"), ".checkpoint").remove(0);
    let older = fs::read(&checkpoint).unwrap();
    Rows::open(&fleet.client(), "t").assign(&[0], &[1.0]);
    for damage in DAMAGES {
        damage(&checkpoint);
        scrub(&fleet, 1, "memory");
    }
    fs::write(&checkpoint, older).unwrap();
    scrub(&fleet, 1, "memory");
    fleet.nodes[0].kill();
    revive(&mut fleet, 0);
    check_rows(&fleet);
}

#[test]
fn files_that_are_not_in_memory_come_from_another_copy() {
    let mut fleet = Fleet::start(&[256; 2]);
    create(&fleet, "--replicas 2");
    let replaced = seal(&fleet, 2);
    for damage in DAMAGES {
        damage(&replaced[0]);
        scrub(&fleet, 1, "another copy");
    }
    replaced.iter().for_each(|file| flip(file));
    fails(&fleet, "'default/t' are still damaged on n0, n1");
    assert_eq!(total(&fleet.nodes[0].metrics(), "mneme_damaged_files"), 1.0);
    wait_until(SOON, "a status that names the node", || {
        let problems = fleet.client().health().unwrap().nodes;
        problems
            .iter()
            .any(|p| p.node == "n0" && p.cause == "damaged_file")
    });
    flip(&replaced[1]);
    scrub(&fleet, 1, "another copy");
    assert_eq!(total(&fleet.nodes[0].metrics(), "mneme_damaged_files"), 0.0);
    fleet.ok("table rollback t");
    check_rows(&fleet);

    fleet.ok("table seal t");
    load_version(&fleet);
    for damage in [flip, remove] {
        fleet.stop(0);
        damage(&files(&fleet.path("n0"), "/sealed/")[0]);
        revive(&mut fleet, 0);
        fleet.ok("table scrub t");
        check_stopped(&mut fleet, 0);
        revive(&mut fleet, 0);
    }
    fleet.lose(1);
    fails(&fleet, "on n1 were not checked");
    fleet.ok("table rollback t");
    check_rows(&fleet);
}

#[test]
fn the_background_scrub_checks_overdue_files_after_a_restart() {
    let mut fleet = Fleet::start(&[256]);
    create(&fleet, "");
    seal(&fleet, 1);
    let file = files(&fleet.path("n0"), "/sealed/").remove(0);
    let wait_for_one = |fleet: &Fleet, metric| {
        wait_until(SOON, metric, || {
            total(&fleet.nodes[0].metrics(), metric) == 1.0
        });
    };
    let long_ago = SystemTime::now() - Duration::from_hours(8 * 24);
    File::open(&file).unwrap().set_modified(long_ago).unwrap();
    fleet.restart(0).line("ready");
    wait_for_one(&fleet, "mneme_scrub_files_total");
    wait_until(SOON, "the time of the check", || {
        file.metadata().unwrap().modified().unwrap() > long_ago
    });
    fleet.setup(0).options = "--scrub-interval 1s";
    fleet.restart(0).line("ready");
    remove(&file);
    wait_for_one(&fleet, "mneme_scrub_repaired_files_total");
    check_stopped(&mut fleet, 0);
}

/// I-8: a repair succeeds although the sealed and replaced files of its only source are all bad.
#[test]
fn a_repair_needs_no_file_of_a_version() {
    for damage in [flip, remove] {
        let mut fleet = Fleet::start(&[256; 2]);
        create(&fleet, "--replicas 2");
        seal(&fleet, 2);
        load_version(&fleet);
        for word in ["/sealed/", "/replaced/"] {
            let bad = files(&fleet.path("n0"), word);
            bad.iter().for_each(|file| damage(file));
        }
        fleet.add_ready(NodeSetup::with_mib(256));
        fleet.lose(1);
        fleet.ok("node drain n1 --wait");
        fleet.lose(0);
        check_rows(&fleet);
        fleet.ok("table rollback t");
        check_rows(&fleet);
    }
}

#[test]
fn a_joiner_takes_replaced_rows_from_the_copy_that_has_them_intact() {
    let mut fleet = Fleet::start(&[256; 2]);
    create(&fleet, "--replicas 2");
    remove(&seal(&fleet, 2)[0]);
    fleet.add_ready(NodeSetup::with_mib(256));
    fleet.ok("node drain n0 --wait");
    fleet.lose(1);
    fleet.ok("table rollback t");
    check_rows(&fleet);
}

#[test]
#[ignore = "needs network namespaces"]
fn a_joiner_waits_for_the_source_that_does_not_answer() {
    let hosts = Hosts::new(4);
    hosts.at(4, || {
        let mut fleet = Fleet::start_at(&hosts.address(4), &[]);
        let on = |host| NodeSetup::with_mib(256).on_host(&hosts, host);
        fleet.add_ready(on(1));
        fleet.add_ready(on(2));
        create(&fleet, "--replicas 2");
        remove(&seal(&fleet, 2)[0]);
        hosts.cut(&[2], &[3], true);
        fleet.add_ready(on(3));
        fleet.refused("node drain n0 --wait", &["n1"]);
        hosts.cut(&[2], &[3], false);
        wait_until(SOON, "an empty node", || fleet.node(0)["shards"] == 0);
        fleet.lose(1);
        fleet.ok("table rollback t");
        check_rows(&fleet);
    });
}

#[test]
fn a_move_waits_for_a_file_that_cannot_be_opened_at_present() {
    let mut fleet = Fleet::start(&[256]);
    create(&fleet, "");
    let (file, aside) = (seal(&fleet, 1).remove(0), fleet.path("file"));
    fs::rename(&file, &aside).unwrap();
    std::os::unix::fs::symlink(&file, &file).unwrap();
    fleet.add_ready(NodeSetup::with_mib(256));
    fleet.refused("node drain n0 --wait", &["cannot be read"]);
    fs::rename(aside, file).unwrap();
    wait_until(SOON, "an empty node", || fleet.node(0)["shards"] == 0);
    fleet.ok("table rollback t");
    check_rows(&fleet);
}

#[test]
fn a_previous_version_that_is_not_in_memory_moves_too() {
    let mut fleet = Fleet::start(&[128]);
    fleet.ok("table create from --kind dense --rows 24000 --dtype f32 --dim 256 --shards 1");
    fleet.ok("table publish t --from from");
    fleet.ok("table publish t --from from");
    fleet.ok("table drop from");
    fleet.setup(0).mib = 40;
    fleet.restart(0).line("ready");
    fleet.add_ready(NodeSetup::with_mib(256));
    fleet.ok("node drain n0 --wait");
    fleet.ok("table rollback t");
}

/// The node's next write of the table's record waits for ever, as on a hung disk: its temporary
/// file is a pipe that nobody reads.
#[test]
fn a_shard_moves_off_a_node_whose_writes_hang() {
    let mut fleet = Fleet::start(&[256]);
    create(&fleet, "");
    let replaced = seal(&fleet, 1).remove(0);
    fleet.ok("table scrub t");
    let pipe = replaced.parent().unwrap().with_file_name("table.tmp");
    let made = std::process::Command::new("mkfifo").arg(pipe).status();
    assert!(made.unwrap().success());
    fleet.add_ready(NodeSetup::with_mib(256));
    fleet.ok("node drain n0 --wait");
    fleet.lose(0);
    check_rows(&fleet);
    fleet.ok("table rollback t");
    check_rows(&fleet);
}

#[test]
fn a_silent_node_fails_the_scrub() {
    let fleet = Fleet::start(&[256]);
    create(&fleet, "");
    fleet.nodes[0].pause();
    fails(&fleet, "on n0 were not checked");
}

#[test]
fn tables_of_a_dev_cluster_are_scrubbed() {
    let dev = Dev::start_with(&[]);
    let spec = mneme_tests::rows::hashed("t", 1, mneme_tests::rows::sgd(1.0));
    let rows = Rows::create(&dev.client(), spec);
    rows.assign(&[1], &[1.0]);
    rows.table.seal(None).unwrap();
    let report = rows.table.scrub(None).unwrap();
    assert!(
        report.is_intact() && report.nodes[0].files > 0,
        "{report:?}"
    );
}
