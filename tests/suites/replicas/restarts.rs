//! Planned stops and rolling upgrades.

use std::time::Instant;

use mneme_tests::fleet::Fleet;
use mneme_tests::limits::{SOON, promised, short_or_soak};
use mneme_tests::rows::Rows;
use mneme_tests::{http, wait_until};
use rustix::process::Signal;

use super::{create, equal_copies, heal, revive, rounds, three_nodes, under_load, workload};

/// Makes a process of an unoptimized build speak one version more.
const NEWER: &str = "export MNEME_TEST_CLUSTER_VERSION=7";

fn until_stoppable(fleet: &Fleet, node: usize) {
    let stoppable = ["node", "stoppable", &format!("n{node}")];
    wait_until(SOON, "a node that can stop", || {
        fleet.mneme().run(&stoppable).code == 0
    });
}

fn restart_node(fleet: &mut Fleet, node: usize, before: &str) {
    until_stoppable(fleet, node);
    fleet.stop(node);
    fleet.setup(node).before = Some(before.into());
    revive(fleet, node);
}

fn restart_member(fleet: &mut Fleet, id: u64, before: &str) {
    fleet.member(id).stop(SOON);
    fleet.start_member_after(id, before);
}

/// I-1 to I-4. In the short run the table is in memory only, so each restart loses a node's copies.
#[test]
fn all_processes_are_upgraded_one_by_one_under_load() {
    let mut fleet = Fleet::with_three_members(&[256; 3]);
    let durability = if rounds(0) == 0 { "memory" } else { "disk" };
    create(
        &fleet,
        "t",
        &format!("--replicas 2 --durability {durability}"),
    );
    let version = |fleet: &Fleet, name: &str| fleet.ok("status")[name].clone();
    let slowest = under_load(&mut fleet, |fleet, _| {
        (1..=3).for_each(|id| restart_member(fleet, id, NEWER));
        (0..3).for_each(|node| restart_node(fleet, node, NEWER));
        wait_until(SOON, "all versions", || {
            version(fleet, "finalizable_version") == 7
        });
        restart_node(fleet, 1, "true");
        fleet.refused("cluster finalize", &["node 'n1'", "upgrade it"]);
        assert_eq!(version(fleet, "cluster_version"), 6);
        restart_node(fleet, 1, NEWER);
        assert_eq!(fleet.ok("cluster finalize")["cluster_version"], 7);
        heal(fleet);
    });
    println!("the slowest push took {slowest:.2?}");
    // A push that waits for a lease takes longer. Only the long run has the machine to itself.
    assert!(rounds(0) == 0 || slowest.as_secs() < 2, "{slowest:?}");
    assert_eq!(equal_copies(&fleet, "t"), (2, 2));

    fleet.stop(0);
    fleet.setup(0).before = None;
    let older = fleet.start_again(0);
    older.assert_fails(&["start the newer release again"]);
}

/// The procedure of the manual on nodes that are three quarters full. Each returning node is frozen
/// until its primaries have given up on it.
#[test]
fn a_rolling_restart_needs_no_full_copy_and_leaves_the_primaries_even() {
    let mut fleet = Fleet::start(&[64; 4]);
    create(&fleet, "t", "--replicas 3");
    // The short form has one block of 2 MiB in each shard.
    let rows: u64 = short_or_soak(32_768, 60_000);
    let kind = "--kind dense --dtype f32 --dim 256 --init zeros --deadline 2m";
    fleet.ok(&format!(
        "table create big {kind} --rows {rows} --shards 16 --replicas 3"
    ));
    let big = Rows::open(&fleet.client(), "big");
    let keys = Vec::from_iter((0..rows).step_by(short_or_soak(53, 97)));
    let total = |fleet: &Fleet, name| http::total(&fleet.metrics(), name);
    under_load(&mut fleet, |fleet, progress| {
        for node in 0..short_or_soak(2, 4) {
            until_stoppable(fleet, node);
            assert_eq!(total(fleet, "mneme_copies_made_whole_total"), 0.0);
            fleet.stop(node);
            big.assign(&keys, &vec![node as f32; 256 * keys.len()]);
            progress.wait();
            let next = format!("node stoppable n{}", (node + 1) % 4);
            let refused = fleet.mneme().run(next.as_str());
            assert!(refused.code == 1 && refused.stderr.contains("mneme cluster wait"));
            fleet.ok("cluster set --copy-bandwidth 64KiB");
            revive(fleet, node);
            wait_until(SOON, "rows that flow", || {
                fleet.ok("cluster show")["copied_bytes_per_s"] != 0
            });
            fleet.nodes[node].pause();
            big.assign(&keys, &vec![9.0; 256 * keys.len()]);
            progress.wait();
            fleet.nodes[node].resume();
            fleet.ok("cluster set --copy-bandwidth 256MiB");
            for name in ["t", "big"] {
                let sets = fleet.ok(&format!("table describe {name}"))["replica_sets"].take();
                let mut sets = sets.as_array().unwrap().iter();
                assert!(sets.all(|set| set["live"].as_array().unwrap().len() >= 2));
            }
        }
        until_stoppable(fleet, 2);
        heal(fleet);
    });
    assert_eq!(total(&fleet, "mneme_copies_made_whole_total"), 0.0);
    assert!(total(&fleet, "mneme_copies_caught_up_total") >= 2.0 * 18.0);
    assert!(fleet.node(0)["used_bytes"].as_u64() >= Some((48 << 20) * rows / 60_000));
    wait_until(SOON, "even primaries", || {
        let mut led = [0; 4];
        for table in ["t", "big"].map(|name| fleet.client().table(name).unwrap()) {
            let map = table.map();
            for copy in map.shards.iter().filter_map(|set| set.primary()) {
                led[map.nodes[copy.node as usize].name[1..]
                    .parse::<usize>()
                    .unwrap()] += 1;
            }
        }
        led.iter().all(|count| (5..=7).contains(count))
    });
    assert_eq!(equal_copies(&fleet, "big"), (3, 3));
}

#[test]
fn all_nodes_stop_at_once_and_keep_their_copies() {
    let mut fleet = three_nodes();
    create(&fleet, "t", "--replicas 2");
    let (rows, keys) = (Rows::open(&fleet.client(), "t"), Vec::from_iter(0..100));
    rows.gradient(&keys, &[-1.0; 100]);
    for has_catalogue in [true, false] {
        if !has_catalogue {
            fleet.meta.pause();
        }
        let began = Instant::now();
        fleet
            .nodes
            .iter()
            .for_each(|node| node.signal(Signal::TERM));
        assert!(fleet.nodes.iter_mut().all(|node| node.wait(SOON).success()));
        assert_elapsed!(began, ..promised(5));
        fleet.meta.resume();
        for node in 0..3 {
            fleet.start_again(node);
        }
        assert_eq!(workload::pull(&rows, &keys), [1.0; 100]);
        assert_eq!(equal_copies(&fleet, "t"), (2, 2));
        for counter in ["caught_up", "made_whole"] {
            let name = format!("mneme_copies_{counter}_total");
            assert_eq!(http::total(&fleet.metrics(), &name), 0.0);
        }
    }
}

#[test]
fn a_node_is_stoppable_only_if_every_shard_goes_on() {
    let mut fleet = Fleet::start(&[256; 2]);
    create(&fleet, "copied", "--replicas 2");
    assert_eq!(fleet.ok("node stoppable n0")["stoppable"], true);
    let obstacle = |fleet: &Fleet, field: &str| {
        let refused = fleet.mneme().run("node stoppable n0 --json");
        assert_eq!(refused.code, 1);
        refused.json()["tables"][0][field].clone()
    };
    fleet.ok("table set copied --min-replicas 2");
    assert_eq!(obstacle(&fleet, "shards_below_min_replicas"), 8);
    // A killed node counts as absent even before the catalogue declares it dead.
    fleet.nodes[1].kill();
    assert_eq!(obstacle(&fleet, "unserved_shards"), 8);
}
