//! The workload while one node fails. Each round has a new table.

use std::time::Duration;

use mneme_client::{ClientError, Refusal};
use mneme_proto::frame::PushMode;
use mneme_tests::fleet::{Fleet, NodeSetup};
use mneme_tests::hosts::Hosts;
use mneme_tests::limits::SOON;
use mneme_tests::rows::{Rows, push_within};
use mneme_tests::wait_until;

use super::workload::{self, DEADLINE, Progress};
use super::{create, equal_copies, heal, revive, rounds, three_nodes, under_load};

/// Runs `fault` under 8 pushers, a reader by frame and a reader in place, on a new table `t`.
fn round(fleet: &mut Fleet, options: &str, fault: impl FnOnce(&mut Fleet, &Progress)) -> Duration {
    fleet.mneme().run("table drop t");
    create(fleet, "t", options);
    let held_up = under_load(fleet, fault);
    equal_copies(fleet, "t");
    held_up
}

fn replicas(round: usize) -> String {
    format!("--replicas {}", 2 + round % 2)
}

fn any_node() -> usize {
    rand::random_range(0..3)
}

/// I-1, I-2, I-3, I-4. Every node is the primary of some shards and a backup of others.
#[test]
fn pushes_resume_soon_after_a_kill() {
    let mut fleet = three_nodes();
    let mut held_up = Vec::new();
    for at in 0..rounds(3) {
        held_up.push(round(&mut fleet, &replicas(at), |fleet, progress| {
            let node = any_node();
            fleet.nodes[node].kill();
            // A supervisor may start the node before its lease is over, or long after.
            if at % 3 != 2 {
                progress.wait();
            }
            revive(fleet, node);
        }));
    }
    held_up.sort();
    let median = held_up[held_up.len() / 2];
    println!("pushes resumed after {median:.2?} in the median: {held_up:.2?}");
    // Only the long run has the machine to itself. `time_bounds` has the bound as a scenario.
    assert!(rounds(0) < 20 || median.as_secs() < 3, "{held_up:?}");
}

/// I-3, I-7: the node wakes up as a primary that has been deposed.
#[test]
fn a_node_that_was_stopped_past_its_lease_serves_nothing_old() {
    let mut fleet = three_nodes();
    for at in 0..rounds(1) {
        round(&mut fleet, &replicas(at), |fleet, progress| {
            let node = any_node();
            fleet.nodes[node].pause();
            progress.wait();
            assert_eq!(fleet.node(node)["state"], "dead");
            fleet.nodes[node].resume();
            wait_until(SOON, "its return", || fleet.node(node)["state"] == "alive");
        });
    }
}

/// I-1: a node that comes back empty is never taken for a copy.
#[test]
fn a_node_may_lose_its_disk_or_its_memory() {
    let mut fleet = three_nodes();
    for at in 0..rounds(1) {
        round(&mut fleet, &replicas(at), |fleet, _| {
            let node = any_node();
            fleet.nodes[node].kill();
            std::fs::remove_dir_all(fleet.path(&format!("n{node}"))).unwrap();
            revive(fleet, node);
        });
    }
    round(
        &mut fleet,
        "--replicas 2 --durability memory",
        |fleet, _| {
            let node = any_node();
            fleet.nodes[node].kill();
            revive(fleet, node);
        },
    );
}

/// Both nodes still reach the catalogue and the clients, so neither is declared dead.
#[test]
#[ignore = "needs network namespaces"]
fn a_primary_goes_on_without_a_backup_that_is_cut_off() {
    let hosts = Hosts::new(4);
    hosts.at(4, || {
        let mut fleet = Fleet::start_at(&hosts.address(4), &[]);
        for host in 1..=3 {
            fleet.add_ready(NodeSetup::with_mib(256).on_host(&hosts, host));
        }
        for at in 0..rounds(1) {
            round(&mut fleet, &replicas(at + 1), |fleet, progress| {
                hosts.cut(&[1], &[2], true);
                progress.wait();
                let short = &fleet.ok("table describe t")["under_replicated_shards"];
                assert_ne!(*short, 0);
                hosts.cut(&[1], &[2], false);
            });
        }
    });
}

fn push(rows: &Rows, keys: &[u64], deadline: Duration) -> Result<(), ClientError> {
    let options = push_within(deadline);
    let gradients = vec![-1.0; keys.len()];
    let pushed = rows
        .table
        .push(PushMode::Gradient, keys, &gradients, &options);
    pushed.map(drop)
}

#[test]
fn pushes_stop_below_min_replicas_and_reads_go_on() {
    let mut fleet = three_nodes();
    create(&fleet, "t", "--replicas 3 --min-replicas 3");
    let (rows, keys) = (Rows::open(&fleet.client(), "t"), Vec::from_iter(0..100));
    rows.gradient(&keys, &[-1.0; 100]);
    fleet.lose(0);
    assert_eq!(workload::pull(&rows, &keys), [1.0; 100]);
    let refused = push(&rows, &keys, Duration::from_secs(1)).unwrap_err();
    assert_contains!(refused, "min-replicas");
    assert_eq!(
        fleet.ok("table list")["tables"][0]["shards_below_min_replicas"],
        8
    );
    fleet.ok("table set t --min-replicas 2");
    push(&rows, &keys, DEADLINE).unwrap();
    assert_eq!(workload::pull(&rows, &keys), [2.0; 100]);
}

/// The entry of this push, with the state of each row, is larger than a frame between nodes. It
/// assigns, because gradients would keep a busy debug build from renewing its lease. It needs all
/// copies, so that none is removed if the host keeps its node from running.
#[test]
fn a_very_large_push_reaches_every_copy() {
    let fleet = three_nodes();
    let table = "--kind hashed --dtype f32 --dim 1024 --optimizer adam --shards 1";
    fleet.ok(&format!(
        "table create t {table} --replicas 3 --min-replicas 3"
    ));
    let (rows, keys) = (Rows::open(&fleet.client(), "t"), Vec::from_iter(0..2200));
    let options = push_within(SOON);
    let values = vec![1.0; keys.len() * 1024];
    let pushed = rows.table.push(PushMode::Assign, &keys, &values, &options);
    pushed.unwrap();
    assert_eq!(equal_copies(&fleet, "t"), (3, 3));
}

/// One shard is placed on the node with the most memory, so the small node is its backup.
#[test]
fn a_full_backup_refuses_new_keys_and_stays_in_its_set() {
    let fleet = Fleet::start(&[64, 16]);
    let table = "--kind hashed --dtype f32 --dim 256 --shards 1";
    let made = fleet.ok(&format!("table create t {table} --replicas 2"));
    assert_eq!(made["replica_sets"][0]["primary"], "n0");
    let (rows, values) = (Rows::open(&fleet.client(), "t"), vec![1.0; 256 * 1024]);
    let assign = |batch: u64| {
        let keys = Vec::from_iter(batch * 1024..(batch + 1) * 1024);
        rows.push(PushMode::Assign, &keys, &values)
    };
    let refused = (0..32).find_map(|batch| assign(batch).err()).unwrap();
    assert!(
        matches!(refused.refusal(), Some(Refusal::Limit { .. })),
        "{refused}"
    );
    assign(0).unwrap();
    assert_eq!(equal_copies(&fleet, "t"), (2, 2));
}

/// I-10: optimizer state and string ids are on every copy, and a new primary goes on with them.
#[test]
fn copies_have_the_same_state_and_string_ids() {
    let mut fleet = three_nodes();
    let table = "--kind hashed --key-type string --dtype f32 --dim 2 --optimizer adam --shards 4";
    let ids: Vec<String> = (0..200).map(|n| format!("user/{n}")).collect();
    let options = push_within(DEADLINE);
    let step = |rows: &Rows| {
        let pushed = rows
            .table
            .push_strings(PushMode::Gradient, &ids, &[0.5; 400], &options);
        pushed.unwrap();
    };
    let scan = |rows: &Rows| {
        let (mut scan, mut all) = (rows.table.scan(None).unwrap().with_state(true), Vec::new());
        while let Some(found) = scan.next(64).unwrap() {
            let rows = found.rows.chunks(found.stride_bytes).map(<[u8]>::to_vec);
            all.extend(found.ids.into_iter().zip(rows));
        }
        all.sort();
        all
    };
    let [alone, copied] = [("alone", 1), ("copied", 3)].map(|(name, replicas)| {
        fleet.ok(&format!(
            "table create {name} {table} --replicas {replicas}"
        ));
        Rows::open(&fleet.client(), name)
    });
    [&alone, &alone, &copied].into_iter().for_each(step);
    let expected = scan(&alone);
    assert_eq!(equal_copies(&fleet, "copied"), (3, 3));
    fleet.nodes[any_node()].kill();
    step(&copied);
    assert_eq!((expected.len(), scan(&copied)), (200, expected));
    assert_eq!(equal_copies(&fleet, "copied"), (2, 2));
}

/// I-1: the node that was removed still has its old copies and its old record.
#[test]
fn a_rebuilt_catalogue_leaves_removed_copies_out() {
    let mut fleet = three_nodes();
    create(&fleet, "t", "--replicas 3");
    let (rows, keys) = (Rows::open(&fleet.client(), "t"), Vec::from_iter(0..100));
    rows.gradient(&keys, &[-1.0; 100]);
    fleet.nodes[0].kill();
    push(&rows, &keys, DEADLINE).unwrap();
    fleet.lose_catalogue();
    fleet.start_again(0);
    wait_until(SOON, "three nodes that wait", || {
        let waiting = &fleet.ok("status")["awaiting_rebuild"];
        waiting.as_array().is_some_and(|nodes| nodes.len() == 3)
    });
    let plan = fleet.ok("catalogue rebuild");
    assert_eq!(plan["tables"][0]["comes_back"], "whole");
    push(&rows, &keys, DEADLINE).unwrap();
    assert_eq!(workload::pull(&rows, &keys), [3.0; 100]);
    heal(&fleet);
    assert_eq!(equal_copies(&fleet, "t"), (3, 3));
}
