//! Drains, rebalancing, new regions and other numbers of copies, while the table serves.

use mneme_client::{PathChoice, PushMode};
use mneme_tests::files::write_f32_npy;
use mneme_tests::fleet::{Fleet, NodeSetup};
use mneme_tests::limits::SOON;
use mneme_tests::rows::Rows;
use mneme_tests::wait_until;

use super::{create, equal_copies, heal, three_nodes, under_load, workload};

fn shards(fleet: &Fleet) -> Vec<u64> {
    let of = |node| fleet.node(node)["shards"].as_u64().unwrap();
    (0..fleet.nodes.len()).map(of).collect()
}

/// I-1 to I-4, I-7: a drain and a rebalancing lose no push, repeat none and cause no stale read.
#[test]
fn a_node_is_drained_and_filled_again_under_load() {
    for options in ["--durability memory", "--replicas 2"] {
        let mut fleet = three_nodes();
        create(&fleet, "t", options);
        under_load(&mut fleet, |fleet, progress| {
            fleet.ok("node drain n0 --wait");
            assert_eq!(shards(fleet)[0], 0);
            progress.wait();
            fleet.ok("node undrain n0");
            let planned = fleet.ok("node rebalance --dry-run");
            assert_eq!(planned["moves"][0]["to"][0], "n0");
            assert_eq!(shards(fleet)[0], 0);
            fleet.ok("node rebalance --wait");
        });
        let shards = shards(&fleet);
        let (least, most) = (shards.iter().min().unwrap(), shards.iter().max().unwrap());
        assert!(most - least <= 1, "{shards:?}");
        equal_copies(&fleet, "t");
    }
}

#[test]
fn the_number_of_copies_is_raised_and_lowered_under_load() {
    let mut fleet = three_nodes();
    create(&fleet, "t", "");
    under_load(&mut fleet, |fleet, progress| {
        for copies in [3, 1, 2] {
            fleet.ok(&format!("table set t --replicas {copies} --wait"));
            assert_eq!(shards(fleet).iter().sum::<u64>(), 8 * copies);
            progress.wait();
        }
        fleet.nodes[0].kill();
    });
}

/// I-8: the previous version and the replaced mutable rows move with the published version.
#[test]
fn everything_that_a_rollback_needs_moves_with_a_table() {
    let mut fleet = Fleet::start(&[256]);
    let dense = "--kind dense --rows 64 --dtype f32 --dim 1 --optimizer adagrad --shards 2";
    fleet.ok(&format!("table create t {dense}"));
    let keys = Vec::from_iter(0..64);
    Rows::open(&fleet.client(), "t").gradient(&keys, &[1.0; 64]);
    let mutable = Rows::open(&fleet.client(), "t").row_and_state(7);
    let import = |fleet: &Fleet, value: f32, more: &str| {
        write_f32_npy(&fleet.path("v.npy"), &[64, 1], &[value; 64]);
        fleet.ok(&format!("import t v.npy --seal {more}"));
    };
    import(&fleet, 1.0, "");
    import(&fleet, 2.0, "--no-publish");
    fleet.add_ready(NodeSetup::with_mib(256));
    let blocked = fleet.ok("node drain n0");
    assert_contains!(blocked["moves"][0]["waits_for"], "staged");

    fleet.ok("table publish t");
    let reader = Rows::open(&fleet.client(), "t");
    wait_until(SOON, "a drained node", || {
        assert_eq!(reader.pull(&keys), [2.0; 64]);
        shards(&fleet) == [0, 2]
    });
    let folder = fleet.path(&fleet.table_folder("n0", "t"));
    wait_until(SOON, "no files", || !folder.exists());
    fleet.stop(0);
    fleet.restart(1).line("ready");
    fleet.ok("table rollback t");
    assert_eq!(Rows::open(&fleet.client(), "t").pull(&keys), [1.0; 64]);
    fleet.ok("table rollback t --to-mutable");
    assert_eq!(Rows::open(&fleet.client(), "t").row_and_state(7), mutable);
}

#[test]
fn a_drain_shows_its_progress_keeps_its_limit_and_is_cancelled() {
    let mut fleet = Fleet::start(&[256]);
    fleet.ok("table create t --kind hashed --dtype f32 --dim 256 --shards 1");
    let (rows, keys) = (Rows::open(&fleet.client(), "t"), Vec::from_iter(0..4096));
    rows.assign(&keys, &vec![1.0; 256 * 4096]);
    fleet.refused("node drain n9", &["n9", "mneme node list"]);
    fleet.refused("cluster set --copy-bandwidth 1KiB", &["at least 64"]);
    fleet.ok("cluster set --copy-bandwidth 64KiB");
    fleet.ok("node drain n0");
    fleet.refused(
        "table create u --kind hashed --dtype f32 --dim 1",
        &["node"],
    );
    fleet.add_ready(NodeSetup::with_mib(256));
    wait_until(SOON, "an estimate", || {
        let status = fleet.ok("status");
        let is_slow = status["copied_bytes_per_s"].as_u64() < Some(100 << 10);
        is_slow && status["seconds_left"].as_u64() > Some(20)
    });
    let shown = fleet.mneme().ok("status").stdout;
    assert_contains!(shown, "draining", "left to copy, about");
    let listed = fleet.mneme().ok("node list").stdout;
    assert_contains!(listed, "node 'n0' is draining or drained");
    assert_eq!(fleet.node(0)["state"], "alive");
    assert_eq!(fleet.node(0)["draining"], true);
    fleet.ok("node undrain n0");
    assert_eq!(fleet.node(0)["draining"], false);
    heal(&fleet);
    wait_until(SOON, "the joiner's end", || {
        fleet.node(1)["used_bytes"] == 0
    });
    assert_eq!((shards(&fleet), rows.count()), (vec![1, 0], 4096));
}

/// I-5, I-6: rows stay correct during compactions under load, and after a restart.
#[test]
fn rows_move_to_new_regions_under_load() {
    let mut fleet = Fleet::start(&[256; 2]);
    create(&fleet, "t", "--replicas 2");
    under_load(&mut fleet, |fleet, progress| {
        for _ in 0..2 {
            fleet.ok("table compact t --wait");
            progress.wait();
        }
    });
    let keys = Vec::from_iter(0..workload::KEYS);
    let before = Rows::open(&fleet.client(), "t").pull(&keys);
    fleet.nodes.iter_mut().for_each(|node| node.kill());
    for node in 0..2 {
        fleet.start_again(node);
    }
    assert_eq!(
        workload::pull(&Rows::open(&fleet.client(), "t"), &keys),
        before
    );
    assert_eq!(equal_copies(&fleet, "t"), (2, 2));
}

#[test]
fn a_compaction_gives_back_the_memory_of_deleted_rows() {
    let fleet = Fleet::start(&[256]);
    fleet.ok("table create t --kind hashed --dtype f32 --dim 256 --shards 1");
    let (rows, keys) = (Rows::open(&fleet.client(), "t"), Vec::from_iter(0..32_768));
    for keys in keys.chunks(4096) {
        rows.assign(keys, &vec![1.0; 256 * 4096]);
    }
    rows.push(PushMode::Delete, &keys[100..], &[]).unwrap();
    let used = || fleet.node(0)["used_bytes"].as_u64().unwrap();
    wait_until(SOON, "a count", || used() > 32 << 20);
    fleet.ok("table compact t --wait");
    wait_until(SOON, "free memory", || used() < 8 << 20);
    assert_eq!((rows.count(), rows.lane(99)), (100, 1.0));
}

/// I-13: a reader that ignores the end of its grant keeps a mapping of memory that holds no row.
#[test]
fn a_hard_revocation_empties_the_regions_that_a_reader_has_mapped() {
    let fleet = Fleet::start(&[256]);
    let marked = f32::from_le_bytes(*b"mark");
    write_f32_npy(&fleet.path("v.npy"), &[64, 4], &[marked; 256]);
    fleet.ok("import sealed v.npy --create --seal --shards 1");
    fleet.ok("import mutable v.npy --create --shards 1");
    let has_rows = |file: &std::fs::File| {
        let mut bytes = vec![0; 4 << 20];
        let read = std::os::unix::fs::FileExt::read_at(file, &mut bytes, 0).unwrap_or(0);
        bytes[..read].windows(8).any(|bytes| bytes == b"markmark")
    };
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", fleet.nodes[0].pid())).unwrap();
    let paths = descriptors.map(|entry| entry.unwrap().path());
    let is_region =
        |path: &_| std::fs::read_link(path).is_ok_and(|to| to.to_string_lossy().contains("memfd"));
    let regions = paths
        .filter(is_region)
        .filter_map(|path| std::fs::File::open(path).ok());
    let mapped: Vec<_> = regions.filter(has_rows).collect();
    assert_eq!(mapped.len(), 2);

    fleet.refused("grant sealed ann read --hard", &["none"]);
    for table in ["sealed", "mutable"] {
        let rows = Rows::open(&fleet.client_by(PathChoice::Local), table);
        assert_eq!(rows.lane(3), marked);
        fleet.ok(&format!("grant {table} ann none --hard"));
        assert_eq!(rows.lane(3), marked);
    }
    wait_until(SOON, "empty regions", || !mapped.iter().any(has_rows));
}
