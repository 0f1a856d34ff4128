//! How a catalogue behaves in a network partition and on a full disk.

use mneme_tests::fleet::{CLIENT_HOST, Group, NODE_HOST, Topology};
use mneme_tests::hosts::{Hosts, SmallDisk};
use mneme_tests::ports::free_address;
use mneme_tests::{Fleet, Mneme, limits, wait_until};

/// The host of a client that is cut off with the leader.
const OTHER_CLIENT: u32 = 6;

fn create(name: &str) -> [&str; 11] {
    [
        "table", "create", name, "--kind", "dense", "--rows", "10", "--dtype", "f32", "--dim", "1",
    ]
}

fn tables(mneme: &Mneme) -> Vec<String> {
    let list = mneme.json("table list");
    let tables = list["tables"].as_array().expect("a list");
    let name = |table: &serde_json::Value| table["name"].as_str().expect("a name").to_owned();
    tables.iter().map(name).collect()
}

/// A leader that is cut off together with a node and a client gives them neither a stale list nor a
/// lease. The majority continues, and all agree once the partition heals.
#[test]
#[ignore = "needs network namespaces"]
fn a_leader_without_its_majority_gives_no_answer_and_no_lease() {
    let hosts = Hosts::new(OTHER_CLIENT);
    let topology = Topology {
        hosts: Some(hosts),
        ..Topology::default()
    };
    let group = Group::start_at(topology);
    group.mneme().ok(&create("before"));
    let leader = group.leader();
    let minority = [leader as u32, NODE_HOST, OTHER_CLIENT];
    let others = (1..=3).filter(|id| *id != leader as u32);
    let majority: Vec<u32> = others.chain([CLIENT_HOST]).collect();
    let cut_off = group.mneme_at(OTHER_CLIENT);
    let pull = "pull before --keys 1 --deadline 1s";
    cut_off.ok("pull before --keys 1");

    let hosts = group.topology.hosts.as_ref().expect("it has hosts");
    hosts.cut(&minority, &majority, true);
    let list = "table list --deadline 2s";
    cut_off.refused(1, list, &["catalogue"]);
    // The majority elects a new leader, which commits an entry of its own.
    wait_until(limits::SOON, "a command of the majority", || {
        group.mneme().run("table drop before").code == 0
    });
    cut_off.refused(1, list, &["catalogue"]);
    // I-3: without a lease no mutable row is served.
    wait_until(limits::SOON, "the end of the node's lease", || {
        cut_off.run(pull).code != 0
    });

    hosts.cut(&minority, &majority, false);
    wait_until(limits::SOON, "a new table on the node", || {
        group.mneme().run(&create("after")).code == 0
    });
    for host in [CLIENT_HOST, OTHER_CLIENT] {
        assert_eq!(tables(&group.mneme_at(host)), ["after"]);
    }
    wait_until(limits::SOON, "three members that answer", || {
        group
            .members()
            .iter()
            .filter(|m| m["answers"] == true)
            .count()
            == 3
    });
}

/// A member with a full disk does not affect the others, and votes again once there is space.
#[test]
#[ignore = "needs mounts"]
fn a_member_with_a_full_disk_waits_for_room() {
    let disk = SmallDisk::new(64);
    let topology = Topology {
        disk: Some((2, disk)),
        ..Topology::default()
    };
    let mut group = Group::start_at(topology);
    group.mneme().ok(&create("before"));
    let (_, disk) = group.topology.disk.as_ref().expect("it has a small disk");
    let filler = disk.fill();
    for name in ["full1", "full2", "full3"] {
        group.mneme().ok(&create(name));
    }
    std::fs::remove_file(filler).expect("it is there");
    // From now on every command needs the vote of the member whose disk was full.
    let other = [1, 3].into_iter().find(|id| *id != group.leader());
    group.member(other.expect("one follows")).kill();
    wait_until(limits::SOON, "a command with the member's vote", || {
        group.mneme().run(&create("after")).code == 0
    });
    assert_eq!(tables(&group.mneme()).len(), 5);
}

/// Where the only member's disk is full, commands say so and reads go on.
#[test]
#[ignore = "needs mounts"]
fn commands_say_that_the_disk_is_full() {
    let disk = SmallDisk::new(64);
    let topology = Topology {
        disk: Some((1, disk)),
        ..Topology::default()
    };
    let mut fleet = Fleet::of_members(vec![free_address()], topology);
    let (_, disk) = fleet.topology.disk.as_ref().expect("it has a small disk");
    let mneme = fleet.mneme();
    let create = [&create("t")[..], &["--deadline", "1s"]].concat();
    mneme.refused(1, &create, &["node"]);

    let filler = disk.fill();
    mneme.refused(1, &create, &["disk", "full"]);
    assert!(tables(&mneme).is_empty());
    std::fs::remove_file(filler).expect("it is there");
    mneme.refused(1, &create, &["node"]);
    fleet.meta.kill();
    fleet.start_meta();
    mneme.refused(1, &create, &["node"]);
}
