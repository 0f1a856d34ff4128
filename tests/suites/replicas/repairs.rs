//! Copies that are made again, and removed copies that an operator falls back on.

use std::path::PathBuf;

use mneme_tests::fleet::Fleet;
use mneme_tests::limits::SOON;
use mneme_tests::rows::Rows;
use mneme_tests::{http, wait_until};

use super::{
    create, equal_copies, heal, revive, rounds, sealed, three_nodes, under_load, workload,
};

/// The files in a folder of the only table of a node.
fn files(fleet: &Fleet, node: usize, folder: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(
        fleet
            .path(&fleet.table_folder(&format!("n{node}"), "t"))
            .join(folder),
    );
    let entries = entries.into_iter().flatten();
    entries.map(|entry| entry.unwrap().path()).collect()
}

/// The source and the target of a copy that is being made.
fn running_copy(fleet: &Fleet) -> Option<[usize; 2]> {
    let moves = fleet.ok("cluster show")["moves"].clone();
    let running = moves.as_array()?.iter().find(|m| m["running"] != 0)?;
    let target = running["to"][0].as_str()?[1..].parse().ok()?;
    Some([(target + rand::random_range(1..3)) % 3, target])
}

/// I-1, I-2: one table outlasts any number of failures, also in the middle of its repairs.
#[test]
fn one_table_outlasts_kills_during_its_repairs() {
    let mut fleet = Fleet::with_three_members(&[256; 3]);
    fleet.ok("cluster set --copy-bandwidth 128KiB");
    create(&fleet, "t", "--replicas 3");
    let mut interrupted = 0;
    under_load(&mut fleet, |fleet, progress| {
        // A short repair may end before it is seen, so spare rounds follow until one was hit.
        for round in 0..rounds(1) + 5 {
            if round >= rounds(1) && interrupted > 0 {
                break;
            }
            let node = rand::random_range(0..3);
            fleet.nodes[node].kill();
            progress.wait();
            // The node must miss enough for its repair to take a while.
            progress.hurry();
            revive(fleet, node);
            match (running_copy(fleet), round % 3) {
                (None, _) => {}
                (Some(_), 2) => {
                    let leader = fleet.ok("status")["leader"].as_u64().unwrap();
                    fleet.member(leader).kill();
                    fleet.start_member(leader);
                    interrupted += 1;
                }
                (Some(ends), end) => {
                    fleet.nodes[ends[end]].kill();
                    revive(fleet, ends[end]);
                    interrupted += 1;
                }
            }
            fleet.ok("cluster set --copy-bandwidth 64MiB");
            heal(fleet);
            fleet.ok("cluster set --copy-bandwidth 128KiB");
        }
    });
    println!("{interrupted} repairs were interrupted");
    assert!(interrupted > 0);
    assert_eq!(equal_copies(&fleet, "t"), (3, 3));
}

#[test]
fn a_node_that_stays_away_is_replaced_after_the_wait() {
    let mut fleet = three_nodes();
    let (keys, values) = sealed::import(&fleet);
    let string_ids = "--key-type string --replicas 2";
    create(&fleet, "ids", string_ids);
    fleet.ok("push ids --mode assign --keys a,b,c,d,e,f --values [[1],[2],[3],[4],[5],[6]]");
    fleet.lose(0);
    let shown = fleet.mneme().ok("status").stdout;
    assert_contains!(shown, "node 'n0' may come back for 29");
    assert_ne!(fleet.node(0)["shards"], 0);

    fleet.ok("cluster set --repair-after 1s");
    heal(&fleet);
    assert_eq!(fleet.node(0)["shards"], 0);
    assert_eq!(
        [equal_copies(&fleet, "t"), equal_copies(&fleet, "ids")],
        [(2, 2); 2]
    );
    // The new copies are on disk.
    fleet.lose(1);
    fleet.restart(2).line("ready");
    assert_eq!(
        workload::pull(&Rows::open(&fleet.client(), "t"), &keys),
        values
    );
    assert_eq!(fleet.ok("export ids ids.npz")["rows"], 6);
}

/// I-8: after its damaged sealed file is repaired, a node serves the published rows by itself.
#[test]
fn a_damaged_file_is_replaced_from_a_good_copy() {
    let mut fleet = Fleet::start(&[256; 2]);
    let (keys, values) = sealed::import(&fleet);
    fleet.stop(0);
    let path = &files(&fleet, 0, "sealed/1")[0];
    let mut bytes = std::fs::read(path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(path, bytes).unwrap();
    revive(&mut fleet, 0);
    heal(&fleet);
    fleet.lose(1);
    fleet.restart(0).line("ready");
    assert_eq!(Rows::open(&fleet.client(), "t").pull(&keys), values);
}

#[test]
fn a_removed_copy_is_kept_and_is_the_last_resort() {
    let mut fleet = Fleet::start(&[256; 2]);
    create(&fleet, "t", "--replicas 2");
    let (rows, keys) = (Rows::open(&fleet.client(), "t"), Vec::from_iter(0..100));
    rows.gradient(&keys, &[-1.0; 100]);
    fleet.lose(0);
    rows.gradient(&keys, &[-1.0; 100]);
    fleet.stop(1);
    revive(&mut fleet, 0);
    // The copies give up their memory and their hold on the log.
    wait_until(SOON, "files of the removed copies", || {
        let used = fleet.node(0)["used_bytes"].as_u64();
        files(&fleet, 0, "replaced").len() == 8 && used == Some(0)
    });
    assert_eq!(
        http::total(&fleet.nodes[0].metrics(), "mneme_table_rows"),
        0.0
    );
    fleet.restart(0).line("ready");

    // The node with the listed copies may come back, until an operator says that it will not.
    let early = fleet.mneme().run("table recover t --accept-loss");
    assert!(early.stderr.contains("dead node 'n1'"), "{early:?}");
    fleet.ok("node remove n1");
    let planned = fleet.mneme().run("table recover t");
    assert_eq!(planned.code, 1);
    assert_contains!(planned.stdout, "removed before");
    let recovered = fleet.ok("table recover t --accept-loss");
    let shards = recovered["shards"].as_array().unwrap();
    assert!(shards.iter().all(|s| s["entries_lost"] != 0), "{shards:?}");
    let rows = Rows::open(&fleet.client(), "t");
    assert_eq!(workload::pull(&rows, &keys), [1.0; 100]);
    rows.gradient(&keys, &[-1.0; 100]);
    fleet.restart(0).line("ready");
    assert_eq!(workload::pull(&rows, &keys), [2.0; 100]);
    assert_eq!(files(&fleet, 0, "replaced"), [] as [PathBuf; 0]);
}

/// I-1: the copies of one shard have different ids after a repair.
#[test]
fn a_repaired_table_is_sealed_rolled_back_and_rebuilt_with_all_copies() {
    let mut fleet = Fleet::start(&[256; 2]);
    create(&fleet, "t", "--replicas 2");
    let (rows, keys) = (Rows::open(&fleet.client(), "t"), Vec::from_iter(0..100));
    fleet.lose(0);
    rows.gradient(&keys, &[-1.0; 100]);
    revive(&mut fleet, 0);
    heal(&fleet);
    fleet.ok("table seal t");
    fleet.ok("table rollback t");
    assert_eq!(fleet.ok("cluster show")["moves"], serde_json::json!([]));

    fleet.lose_catalogue();
    wait_until(SOON, "two nodes that wait", || {
        fleet.ok("status")["awaiting_rebuild"].get(1).is_some()
    });
    fleet.ok("catalogue rebuild");
    assert_eq!(fleet.ok("table describe t")["under_replicated_shards"], 0);
    fleet.lose(1);
    assert_eq!(
        workload::pull(&Rows::open(&fleet.client(), "t"), &keys),
        [1.0; 100]
    );
}
