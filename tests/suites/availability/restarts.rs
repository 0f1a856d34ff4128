//! What a restart costs the processes that keep running.

use mneme_client::Missing;
use mneme_tests::fleet::Group;
use mneme_tests::fleet::{Fleet, NodeSetup, Start};
use mneme_tests::limits::SOON;
use mneme_tests::rows::Rows;
use mneme_tests::{Process, http, wait_until};

use super::{HASHED, assert_rows, write_rows};

#[test]
fn members_find_each_other_at_new_addresses() {
    let mut group = Group::start();
    let whole = |group: &Fleet| {
        wait_until(SOON, "three members that answer", || {
            group
                .members()
                .iter()
                .filter(|m| m["answers"] == true)
                .count()
                == 3
        });
    };
    for id in 1..=3 {
        group.member(id).kill();
        group.readdress(id);
        group.launch_member(id, Start::Init).line("ready");
        whole(&group);
        // The node finds the moved member, although it was given only the original addresses.
        let create = format!("table create t{id} {HASHED} --deadline 20s");
        let create: Vec<_> = create.split(' ').collect();
        wait_until(SOON, "a table", || group.mneme().run(&create).code == 0);
    }
    // If all members move at once, each must be told the others' new addresses.
    for id in 1..=3 {
        group.member(id).kill();
        group.readdress(id);
    }
    for id in 1..=3 {
        group.launch_member(id, Start::Join);
    }
    whole(&group);
}

/// Requests of a kind that the catalogue has answered.
fn asked(fleet: &Fleet, kind: &str) -> f64 {
    let (metrics, label) = (fleet.meta.metrics(), format!("\"{kind}\""));
    let lines: Vec<_> = metrics
        .lines()
        .filter(|line| line.contains(&label))
        .collect();
    http::total(&lines.join("\n"), "mneme_catalogue_requests_total")
}

#[test]
fn other_nodes_fetch_no_map_when_a_node_dies_and_restarts() {
    const TABLES: u32 = 40;
    let mut fleet = Fleet::start(&[64, 64]);
    for table in 0..TABLES {
        fleet.ok(&format!("table create t{table} {HASHED} --shards 2"));
    }
    let mut maps = asked(&fleet, "get_map");
    assert!(maps >= TABLES.into());
    fleet.nodes[1].kill();
    // Nodes may still be fetching the last table's map, so the last count before the death is used.
    wait_until(SOON, "a dead node", || {
        let before = asked(&fleet, "get_map");
        let is_dead = fleet.node(1)["state"] == "dead";
        if !is_dead {
            maps = before;
        }
        is_dead
    });
    assert_eq!(asked(&fleet, "get_map"), maps);
    fleet.restart(1).line("ready");
    let revision = fleet.ok("status")["revision"].clone();
    // The restarted node fetches each table's map after recovering the table, and again if that was
    // before its first heartbeat. The other node would add one more for every table.
    let fetched = asked(&fleet, "get_map") - maps;
    assert!(fetched < f64::from(2 * TABLES), "{fetched}");

    // Counts come with heartbeats, and are void after a reset.
    let rows = || fleet.ok("table list")["tables"][0]["rows"].clone();
    let open = Rows::open(&fleet.client(), "t0");
    open.assign(&[1, 2, 3], &[1.0, 2.0, 3.0]);
    wait_until(SOON, "counted rows", || rows() == 3);
    assert_eq!(fleet.ok("status")["revision"], revision);
    let sessions = |node: &Process| http::total(&node.metrics(), "mneme_push_sessions_bytes");
    assert!(fleet.nodes.iter().map(sessions).sum::<f64>() >= 96.0);
    fleet.ok("table reset t0");
    assert_eq!(rows(), 0);
}

/// I-9: sealed rows need no catalogue, not even after a restart of their node.
#[test]
fn a_node_serves_sealed_rows_before_it_can_register() {
    let mut fleet = Fleet::start(&[64]);
    for (value, how) in [(1.0, "--create"), (2.0, "--no-publish")] {
        write_rows(&fleet, "rows", 100, 1, value);
        fleet.ok(&format!("import t rows.npy --seal {how}"));
    }
    fleet.ok("import mutable rows.npy --create");
    let client = fleet.client();
    let (sealed, mutable) = (Rows::open(&client, "t"), Rows::open(&client, "mutable"));
    fleet.meta.kill();
    fleet.restart(0);
    fleet.add(NodeSetup::with_mib(64));
    for node in &fleet.nodes {
        wait_until(SOON, "HTTP", || node.probe("/livez") == Some(200));
        assert_eq!(node.probe("/readyz"), Some(503));
    }
    wait_until(SOON, "sealed rows", || {
        sealed.pull_with(&[7], Missing::Error).is_ok()
    });
    mutable
        .pull_with(&[7], Missing::Error)
        .expect_err("there is no lease");

    fleet.restart_meta();
    wait_until(SOON, "a ready node", || {
        assert_eq!(sealed.lane(7), 1.0);
        fleet.nodes[0].probe("/readyz") == Some(200)
    });
    assert_rows(&fleet, "mutable", 2.0);
    // The node's record did not include the staged version.
    fleet.ok("table publish t");
    assert_rows(&fleet, "t", 2.0);
    fleet.ok("table rollback t");
    assert_rows(&fleet, "t", 1.0);
}

/// A named pipe in place of a shard's file simulates a disk that never answers.
#[test]
fn a_table_that_loads_slowly_delays_no_other_table() {
    let mut fleet = Fleet::start(&[64]);
    write_rows(&fleet, "rows", 100, 1, 1.0);
    fleet.ok("import slow rows.npy --create --seal");
    for file in fleet
        .path(&fleet.table_folder("n0", "slow"))
        .join("sealed/1")
        .read_dir()
        .expect("its files")
        .flatten()
        .take(1)
    {
        std::fs::remove_file(file.path()).expect("it is there");
        rustix::fs::mkfifoat(rustix::fs::CWD, file.path(), 0o600.into()).expect("a pipe");
    }
    fleet.restart(0);
    fleet.ok("import new rows.npy --create --deadline 20s");
    assert_rows(&fleet, "new", 1.0);
    assert_eq!(fleet.nodes[0].probe("/readyz"), Some(503));
}
