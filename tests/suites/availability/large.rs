//! What only large tables would show. A slowed disk or a lowered limit stands in for their size.

use std::fs;
use std::process::Command;
use std::time::Duration;

use mneme_client::{LoadAt, LoadRows};
use mneme_tests::files::files_below;
use mneme_tests::fleet::{Fleet, NodeSetup};
use mneme_tests::hosts::SmallCgroup;
use mneme_tests::http::total;
use mneme_tests::limits::SOON;
use mneme_tests::rows::Rows;
use mneme_tests::wait_until;

use super::{HASHED, assert_rows, write_rows};

/// A node with the `variables` of `tests/large_node.c`. It is slow while the file `slow` exists.
fn large_node(variables: &str) -> Fleet {
    let mut fleet = Fleet::start(&[]);
    fs::write(fleet.path("large.c"), include_str!("../../large_node.c")).unwrap();
    let mut compiler = Command::new("cc");
    compiler.args("-shared -fPIC large.c -o large.so".split(' '));
    assert!(
        compiler
            .current_dir(fleet.folder())
            .status()
            .unwrap()
            .success()
    );
    let folder = fleet.folder().display();
    let before = Some(format!(
        "export LD_PRELOAD={folder}/large.so SLOW_WHILE={folder}/slow {variables}"
    ));
    fleet.add_ready(NodeSetup {
        before,
        ..NodeSetup::with_mib(256)
    });
    fleet
}

/// The nodes are too full for a second copy of a shard.
#[test]
fn a_restarted_node_writes_only_what_it_has_missed() {
    let mut fleet = Fleet::start(&[24, 24]);
    fleet.ok("table create t --kind hashed --dtype f32 --dim 256 --replicas 2 --shards 2");
    let rows = Rows::open(&fleet.client(), "t");
    // In small pushes, because a backup keeps twice the memory of a push ready.
    for keys in Vec::from_iter(0..16_000).chunks(1000) {
        rows.assign(keys, &vec![1.0; 256_000]);
    }
    for node in [1, 0] {
        fleet.stop(node);
        rows.assign(&Vec::from_iter(0..100), &[node as f32; 25_600]);
        fleet.start_again(node).line("ready");
        fleet.ok("cluster wait");
        let counts = fs::read_to_string(format!("/proc/{}/io", fleet.nodes[node].pid())).unwrap();
        let written: u64 = counts.split_whitespace().nth(3).unwrap().parse().unwrap();
        assert!(written < 800 << 10, "{written}");
        fleet.ok("table verify t");
    }
}

/// I-13.
#[test]
fn a_revocation_does_not_wait_for_a_version_that_is_being_written() {
    let fleet = large_node("WRITE_MS=60000");
    write_rows(&fleet, "rows", 1000, 256, 1.0);
    fleet.ok("import t rows.npy --create --seal");
    let (ann, admin) = (fleet.mneme_as("ann", None), fleet.mneme());
    fleet.ok("grant t ann read");
    let folder = fleet.path(&fleet.table_folder("n0", "t")).join("sealed/2");
    fs::write(fleet.path("slow"), "").unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| admin.ok("import t rows.npy --seal"));
        wait_until(SOON, "the new version's folder", || folder.exists());
        let codes = [
            admin.run("grant t ann none").code,
            ann.run("pull t --keys 0").code,
        ];
        fs::remove_file(fleet.path("slow")).unwrap();
        assert_eq!(codes, [0, 1]);
    });
}

#[test]
fn a_version_whose_load_ends_while_it_is_written_is_not_kept() {
    let fleet = large_node("WRITE_MS=60000");
    write_rows(&fleet, "rows", 1024, 256, 1.0);
    fleet.ok("import t rows.npy --create");
    let folder = fleet.path(&fleet.table_folder("n0", "t")).join("sealed/1");
    let mut load = fleet
        .client()
        .table("t")
        .unwrap()
        .load(LoadRows::Dense, None)
        .unwrap();
    load.put(LoadAt::Row(0), &vec![0; 1 << 20]).unwrap();
    fs::write(fleet.path("slow"), "").unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| drop(load.finish()));
        wait_until(SOON, "the new version's folder", || folder.exists());
        fleet.ok("table reset t");
        fs::remove_file(fleet.path("slow")).unwrap();
    });
    wait_until(SOON, "the folder to go", || !folder.exists());
}

#[test]
fn slow_work_outlasts_the_default_deadline_but_not_a_chosen_one() {
    let fleet = large_node("WRITE_MS=400");
    write_rows(&fleet, "rows", 2048, 256, 1.0);
    fleet.ok("import t rows.npy --create --seal");
    fs::write(fleet.path("slow"), "").unwrap();
    let table = fleet.client().table("t").unwrap();
    for deadline in [None, Some(Duration::from_secs(3))] {
        let mut load = table.load(LoadRows::Dense, deadline).unwrap();
        load.put(LoadAt::Row(0), &vec![0; 2 << 20]).unwrap();
        assert_eq!(load.finish().is_ok(), deadline.is_none());
    }
}

/// A named pipe in place of the previous version's file stands for one that takes long to read.
#[test]
fn the_published_version_is_served_before_the_others_are_read() {
    let mut fleet = Fleet::start(&[64]);
    for (value, how) in [(1.0, "--create"), (2.0, "")] {
        write_rows(&fleet, "rows", 100, 1, value);
        fleet.ok(&format!("import t rows.npy --seal {how}"));
    }
    for file in files_below(&fleet.path(&fleet.table_folder("n0", "t")).join("sealed/1")) {
        fs::remove_file(&file).unwrap();
        rustix::fs::mkfifoat(rustix::fs::CWD, &file, 0o600.into()).unwrap();
    }
    fleet.restart(0);
    wait_until(SOON, "a row", || {
        fleet.mneme().run("pull t --keys 0 --deadline 1s").code == 0
    });
    assert_rows(&fleet, "t", 2.0);
}

/// I-12. The tables get their rows, and with them their mappings, only after the refusal.
#[test]
fn a_node_takes_no_more_shards_than_it_can_map() {
    let cores = std::thread::available_parallelism().unwrap().get();
    let mut fleet = large_node(&format!("LEFT_MAPPINGS={}", 1400 + 64 * cores));
    let create =
        |number| format!("table create t{number} {HASHED} --optimizer adagrad --shards 32");
    let tables = (0..12 + cores)
        .take_while(|at| fleet.mneme().run(create(*at).as_str()).code == 0)
        .count();
    fleet.refused(&create(tables), &["vm.max_map_count"]);
    assert!(tables > 0);
    for at in 0..tables {
        Rows::open(&fleet.client(), &format!("t{at}")).assign(&Vec::from_iter(0..500), &[1.0; 500]);
    }
    fleet.restart(0).line("ready");
    (0..tables).for_each(|at| assert_rows(&fleet, &format!("t{at}"), 1.0));
}

#[test]
fn one_table_may_take_most_of_the_mappings_that_are_left() {
    let cores = std::thread::available_parallelism().unwrap().get();
    let fleet = large_node(&format!("LEFT_MAPPINGS={}", 4200 + 64 * cores));
    let options = "--optimizer adagrad --durability memory --shards";
    fleet.refused(
        &format!("table create t {HASHED} {options} 4096"),
        &["--shards"],
    );
    fleet.ok(&format!("table create t {HASHED} {options} 512"));
}

#[test]
fn sessions_end_with_their_client_on_all_copies() {
    let fleet = Fleet::start(&[64, 64]);
    fleet.ok(&format!("table create t {HASHED} --shards 4 --replicas 2"));
    let bytes = || {
        fleet
            .nodes
            .iter()
            .map(|node| total(&node.metrics(), "mneme_push_sessions_bytes"))
            .sum::<f64>()
    };
    for keeps_table in [true, false] {
        let client = fleet.client();
        let rows = Rows::open(&client, "t");
        rows.assign(&Vec::from_iter(0..100), &[1.0; 100]);
        assert!(bytes() > 0.0);
        let _open = keeps_table.then_some(rows);
        client.close();
        wait_until(SOON, "the end of the sessions", || bytes() == 0.0);
    }
}

#[test]
fn copies_are_compared_while_they_take_pushes() {
    let fleet = Fleet::start(&[64, 64]);
    write_rows(&fleet, "rows", 200_000, 1, 1.0);
    fleet.ok("import t rows.npy --keys keys.npy --create --replicas 2 --shards 1");
    let (rows, admin) = (Rows::open(&fleet.client(), "t"), fleet.mneme());
    std::thread::scope(|scope| {
        let verifying =
            scope.spawn(|| (0..3).for_each(|_| drop(admin.ok("table verify t --deadline 20s"))));
        for step in (0..).take_while(|_| !verifying.is_finished()) {
            rows.assign(&[step * 7919 % 250_000], &[step as f32]);
        }
    });
}

/// I-12.
#[test]
#[ignore = "needs cgroups"]
fn an_export_keeps_a_node_within_its_cgroup() {
    let cgroup = SmallCgroup::new(256);
    let mut fleet = Fleet::start(&[]);
    fleet.add_ready(NodeSetup {
        before: Some(cgroup.enter()),
        ..NodeSetup::with_mib(256)
    });
    write_rows(&fleet, "rows", 100_000, 256, 1.0);
    fleet.ok("import t rows.npy --keys keys.npy --create --seal --shards 16");
    let process = format!("/proc/{}", fleet.nodes[0].pid());
    let peak_kib = || -> u64 {
        let status = fs::read_to_string(format!("{process}/status")).unwrap();
        let mut words = status
            .split_whitespace()
            .skip_while(|word| *word != "VmHWM:");
        words.nth(1).unwrap().parse().unwrap()
    };
    fs::write(format!("{process}/clear_refs"), "5").unwrap();
    let before = peak_kib();
    fleet.ok("export t out.npy");
    assert!(peak_kib() < before + (32 << 10), "{before} {}", peak_kib());
}
