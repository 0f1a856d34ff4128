//! There is always a way out: the command that a message or a page names ends the problem.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::{Duration, Instant};

use mneme_client::{LoadRows, PushMode};
use mneme_tests::files::{f32_bytes, flip_bit, read_safetensors, write_filled_npy};
use mneme_tests::fleet::NodeSetup;
use mneme_tests::hosts::{LoopDisk, SmallDisk};
use mneme_tests::limits::{COMMAND, SOON, short_or_soak};
use mneme_tests::rows::{Rows, push_within};
use mneme_tests::{Fleet, assert_contains, http, wait_until};

use crate::disk::{DIM, SMALL, flip, import, sealed_file, values, with_copies};

/// Restarts a member with its data on `disk`.
fn move_member(fleet: &mut Fleet, id: u64, disk: &Path) {
    let data = fleet.path(&format!("m{id}"));
    fleet.member(id).stop(SOON);
    let moved = std::process::Command::new("mv")
        .arg(&data)
        .arg(disk.join("member"))
        .status();
    assert!(moved.unwrap().success());
    symlink(disk.join("member"), data).unwrap();
    fleet.start_member(id);
}

#[test]
fn a_partial_export_saves_all_rows_outside_the_bad_blocks() {
    for nodes in [&["n0"][..], &["n0", "n1"]] {
        let fleet = with_copies(nodes.len());
        for node in nodes {
            let file = sealed_file(&fleet, node);
            flip(&file);
            flip_bit(&file, 100 << 10);
        }
        let exported = fleet.ok("export t rest.safetensors --partial --deadline 20s");
        assert_eq!([&exported["rows"], &exported["lost_rows"]], [SMALL - 8, 8]);
        let mut tensors = read_safetensors(&fleet.path("rest.safetensors"));
        tensors.sort_by_key(|tensor| tensor.bytes.len());
        let keys = Vec::from_iter(
            tensors[0]
                .bytes
                .as_chunks()
                .0
                .iter()
                .copied()
                .map(u64::from_le_bytes),
        );
        assert!(
            tensors[1].bytes == f32_bytes(&values(&keys, 1)),
            "wrong rows"
        );

        assert_contains!(fleet.mneme().ok("table verify t").stdout, "table scrub t");
        fleet.refused("table recover t", &["--partial", "import it again"]);
        let is_marked = || {
            fleet
                .mneme()
                .ok("table list")
                .stdout
                .contains("1 shard damaged")
        };
        wait_until(SOON, "the mark", is_marked);
        import(&fleet, SMALL, 2, "");
        assert!(!is_marked());
        fleet.ok("table release t --previous");
        wait_until(SOON, "no alert", || fleet.problems().is_empty());
    }
}

#[test]
fn a_release_ends_the_load_of_a_dead_client_so_that_a_drain_goes_on() {
    let mut fleet = with_copies(1);
    fleet.add_ready(NodeSetup::with_mib(8));
    let client = fleet.client();
    let _idle = client
        .table("t")
        .unwrap()
        .load(LoadRows::Dense, None)
        .unwrap();
    assert_contains!(fleet.mneme().ok("node drain n0").stdout, "--staged");
    fleet.ok("table release t --staged");
    fleet.ok("node drain n0 --wait");
}

#[test]
fn a_release_gives_up_a_damaged_previous_version_so_that_a_copy_can_leave() {
    let fleet = with_copies(2);
    let first = ["n0", "n1"].map(|node| sealed_file(&fleet, node));
    import(&fleet, SMALL, 2, "");
    first.iter().for_each(|file| flip(file));
    fleet.ok("table set t --replicas 1");
    wait_until(SOON, "the remedy", || {
        fleet.mneme().ok("status").stdout.contains("--previous")
    });
    fleet.ok("table release t --previous");
    fleet.ok("cluster wait");
}

#[test]
fn a_new_version_lets_a_damaged_shard_leave_its_node() {
    let mut fleet = with_copies(1);
    flip(&sealed_file(&fleet, "n0"));
    fleet.add_ready(NodeSetup::with_mib(8));
    fleet.ok("node drain n0");
    wait_until(COMMAND, "the remedy", || {
        fleet
            .ok("status")
            .to_string()
            .contains("import the table again")
    });
    import(&fleet, SMALL, 2, "");
    wait_until(COMMAND, "the drain", || fleet.node(0)["shards"] == 0);
}

#[test]
fn a_renewed_certificate_keeps_its_role() {
    let folder = tempfile::tempdir().unwrap();
    let mneme = mneme_tests::Mneme::new().in_folder(folder.path());
    mneme.ok("cert init ca");
    mneme.ok("cert issue n1 --authority ca --out certs/n1 --role node");
    assert_eq!(
        mneme.json("cert issue n1 --authority ca --out certs/n1")["role"],
        "node"
    );
}

#[test]
#[ignore = "needs mounts"]
fn a_table_is_dropped_from_a_disk_that_a_node_has_filled_beside_the_member() {
    let disk = SmallDisk::new(48);
    let mut fleet = Fleet::start(&[]);
    move_member(&mut fleet, 1, disk.path());
    fleet.add_ready(NodeSetup {
        data: Some(disk.path().join("node")),
        ..NodeSetup::with_mib(128)
    });
    fleet.ok(&format!(
        "table create grows --kind hashed --dtype f32 --dim {DIM} --shards 8"
    ));
    import(&fleet, SMALL, 1, "--create --tier disk --shards 1");
    import(&fleet, 20 << 10, 2, "");
    let table = fleet.client().table("grows").unwrap();
    let is_refused = |step: u64| {
        let keys = Vec::from_iter(step * 512..(step + 1) * 512);
        table
            .push(
                PushMode::Assign,
                &keys,
                &values(&keys, 1),
                &push_within(Duration::from_secs(2)),
            )
            .is_err()
    };
    assert!((0..100).any(is_refused), "the disk is not full");
    fleet.refused(
        "grant grows ann read --deadline 1s",
        &["is full", "table release"],
    );
    fleet.ok("table rollback t --deadline 20s");
    fleet.ok("table rollback t");
    fleet.ok("table release t --previous");
    fleet.restart(0).line("ready");
    fleet.ok("table drop t");
    fleet.ok("grant grows ann read --deadline 20s");
}

#[test]
fn a_backup_restores_into_a_cluster_of_the_same_size() {
    let old = Fleet::start(&[24; 3]);
    for name in ["users", "a", "b", "c", "d", "e", "f"] {
        let rows = if name == "users" { 20_000 } else { 5_600 };
        write_filled_npy(&old.path("v.npy"), &[rows, DIM], 1.0);
        old.ok(&format!("import {name} v.npy --create --seal --shards 1"));
        old.ok("cluster wait");
    }
    old.ok("snapshot create --all --to ./saved");
    let restored = Fleet::start(&[24; 3]).ok(&format!(
        "snapshot restore {} --all",
        old.path("saved").display()
    ));
    assert_eq!(restored["tables"].as_array().unwrap().len(), 7);
}

#[test]
fn a_dense_table_that_fills_most_of_the_memory_is_reset_and_restored() {
    let fleet = Fleet::start(&[32, 32]);
    for options in [
        "--rows 40000 --durability memory",
        "--rows 20000 --replicas 2",
    ] {
        fleet.ok(&format!(
            "table create t --kind dense --dtype f32 --dim 256 --shards 4 {options}"
        ));
        // This client reads in place, so its lease delays the release of the old rows.
        let rows = Rows::open(&fleet.client(), "t");
        rows.assign(&[7], &[1.0; 256]);
        fleet.ok("snapshot create t --to ./saved");
        for (command, value) in [
            ("table reset t", 0.0),
            ("snapshot restore ./saved --replace", 1.0),
        ]
        .repeat(short_or_soak(1, 2))
        {
            fleet.ok(command);
            assert_eq!(rows.lane(7), value, "{options}: {command}");
        }
        fleet.ok("table drop t");
    }
}

#[test]
fn first_pushes_do_not_hold_the_memory_that_a_reset_needs() {
    let fleet = Fleet::start(&[32]);
    let shape = "--kind dense --rows 20000 --dtype f32 --dim 256 --shards 128";
    fleet.ok(&format!("table create t {shape} --durability memory"));
    let client = mneme_tests::folder::connect_with(fleet.config(), |config| {
        config.path = mneme_client::PathChoice::Tcp;
    });
    let rows = Rows::open(&client, "t");
    std::thread::scope(|scope| {
        let resets = scope.spawn(|| (0..10).try_for_each(|_| client.reset_table("t").map(drop)));
        for step in (0..).take_while(|_| !resets.is_finished()) {
            // A push that overlaps a reset may be refused.
            let _ = rows.push(PushMode::Assign, &[step * 157 % 20000], &[1.0; 256]);
        }
        resets.join().unwrap().unwrap();
    });
}

#[test]
fn a_reset_that_lacked_memory_completes_when_memory_is_freed() {
    let mut fleet = Fleet::start(&[32]);
    let shape = "--dtype f32 --dim 256 --shards 1 --durability memory";
    fleet.ok(&format!("table create t --kind dense --rows 20000 {shape}"));
    Rows::open(&fleet.client(), "t").assign(&[7], &[1.0; 256]);
    fleet.restart(0).line("ready");
    fleet.ok(&format!("table create filler --kind hashed {shape}"));
    let keys = Vec::from_iter(0..15000);
    Rows::open(&fleet.client(), "filler").assign(&keys, &vec![1.0; keys.len() * 256]);
    fleet.refused("table reset t", &["pool", "has removed the rows"]);
    fleet.ok("table drop filler");
    wait_until(COMMAND, "the reset", || {
        fleet.ok("table describe t")["state"] == "mutable"
    });
}

#[test]
fn a_reset_that_fails_says_whether_the_rows_are_gone() {
    let mut fleet = Fleet::start(&[32, 32]);
    let tables = [("late", 1, 0.0), ("emptied", 1, 0.0), ("kept", 2, 1.0)];
    for (name, replicas, _) in tables {
        let shape = "--kind hashed --dtype f32 --dim 1 --shards 1";
        fleet.ok(&format!(
            "table create {name} {shape} --replicas {replicas}"
        ));
        Rows::open(&fleet.client(), name).assign(&[7], &[1.0]);
    }
    fleet.nodes.iter().for_each(|node| node.pause());
    // On a slow machine, the nodes are declared dead before the deadline.
    let late = "table reset late --deadline 1s";
    fleet.refused(late, &["the reset ", "table 'late'"]);
    fleet.lose(0);
    fleet.lose(1);
    let no_nodes = "no storage node is available";
    fleet.refused("table reset emptied", &["has removed the rows", no_nodes]);
    fleet.refused("table reset kept", &[&format!("error: {no_nodes}")]);
    fleet.restart(0).line("ready");
    fleet.restart(1).line("ready");
    for (name, _, value) in tables {
        let found = Rows::open(&fleet.client(), name).pull(&[7]);
        assert_eq!(found, [value], "{name}");
    }
}

#[test]
fn a_reset_outlasts_its_deadline_while_the_node_makes_progress() {
    let fleet = Fleet::start(&[64]);
    let shape = "--kind dense --rows 20000 --dtype f32 --dim 256 --init normal:0:1";
    fleet.ok(&format!("table create t {shape} --deadline 60s"));
    let client = mneme_tests::folder::connect_with(fleet.config(), |config| {
        config.deadline = Duration::from_secs(1)
    });
    let begun = Instant::now();
    let reset = std::thread::spawn(move || client.reset_table("t").map(drop));
    // For five seconds the node gets a twentieth of the time.
    while begun.elapsed() < Duration::from_secs(5) {
        fleet.nodes[0].pause();
        std::thread::park_timeout(Duration::from_millis(76));
        fleet.nodes[0].resume();
        std::thread::park_timeout(Duration::from_millis(4));
    }
    reset.join().unwrap().unwrap();
}

#[test]
#[ignore = "needs loop devices"]
fn a_member_on_a_hung_disk_is_shown_until_it_is_well_and_so_is_a_dead_one() {
    let disk = LoopDisk::new();
    let mut fleet = Fleet::with_three_members(&[]);
    move_member(&mut fleet, 3, disk.path());
    let mneme = fleet.mneme();
    let says = |command, words| mneme.run(command).stdout.contains(words);
    let frozen = disk.freeze();
    wait_until(COMMAND, "the fault", || {
        says("meta list", "member 3: its disk hangs")
    });
    assert!(says("status", "member 3: its disk hangs"));
    assert_eq!(fleet.member(3).probe("/readyz"), Some(503));
    let leader = fleet.leader();
    assert_eq!(
        http::total(
            &fleet.member(leader).metrics(),
            "mneme_catalogue_members_unhealthy"
        ),
        1.0
    );
    drop(frozen);
    wait_until(SOON, "its recovery", || {
        fleet.member(3).probe("/readyz") == Some(200)
    });
    fleet.member(3).kill();
    wait_until(SOON, "its death", || {
        says("status", "member 3: it does not answer")
    });
}
