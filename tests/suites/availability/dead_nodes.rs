//! Tables with shards on a node that does not answer.

use std::time::Instant;

use mneme_tests::files::read_npy;
use mneme_tests::fleet::Fleet;
use mneme_tests::limits::SOON;
use mneme_tests::wait_until;
use serde_json::json;

use super::{HASHED, assert_rows, write_rows};

/// Two nodes with tables on both, whose rows are 1.
fn fleet(mutable: &[&str], sealed: &[&str]) -> Fleet {
    let fleet = Fleet::start(&[256, 256]);
    write_rows(&fleet, "ones", 100, 1, 1.0);
    write_rows(&fleet, "twos", 100, 1, 2.0);
    for (tables, how) in [(mutable, ""), (sealed, "--seal")] {
        for table in tables {
            fleet.ok(&format!("table create {table} {HASHED} --shards 4"));
            fleet.ok(&format!("import {table} ones.npy --keys keys.npy {how}"));
        }
    }
    fleet
}

#[test]
fn tables_go_on_without_a_node_that_is_gone() {
    let mut fleet = fleet(&["reset", "dropped", "saved"], &["sealed"]);
    fleet.nodes[1].kill();
    // The table is created before the catalogue knows that the node is dead.
    fleet.ok(&format!("table create new {HASHED} --deadline 20s"));
    fleet.refused(
        "import reset twos.npy --keys keys.npy",
        &["'n1'", "table reset"],
    );
    fleet.ok("table reset reset");
    fleet.ok("table drop dropped");
    for (table, how) in [("new", ""), ("reset", ""), ("sealed", "--seal")] {
        fleet.ok(&format!("import {table} twos.npy --keys keys.npy {how}"));
        assert_rows(&fleet, table, 2.0);
    }

    fleet.refused(
        "export saved out.npy",
        &["2 of 4 shards", "'n1'", "--partial"],
    );
    let exported = fleet.ok("export saved out.npy --partial");
    assert_eq!(exported["missing_shards"].as_array().map(Vec::len), Some(2));
    let rows = fleet.ok("table describe saved")["rows"]
        .as_u64()
        .expect("a number") as usize;
    assert!((1..100).contains(&rows));
    assert_eq!(
        read_npy(&fleet.path("out.npy")).1,
        1_f32.to_le_bytes().repeat(rows)
    );

    fleet.refused("node remove n0", &["'n0'", "not dead"]);
    assert_eq!(fleet.ok("node remove n1")["lost"], json!(["saved"]));
    fleet.refused("node remove n1", &["'n1'", "node list"]);
    fleet.restart_meta();
    assert!(fleet.node(1).is_null());
    assert_eq!(fleet.ok("export saved out.npy --partial"), exported);
    fleet.ok("import saved twos.npy --keys keys.npy");
    // The node returns after all, without shards.
    fleet.restart(1).line("ready");
    assert_eq!(fleet.node(1)["shards"], 0);
    assert_rows(&fleet, "saved", 2.0);
}

/// I-8: a node that only reboots loses nothing to a version that is not published.
#[test]
fn shards_leave_a_dead_node_when_the_version_is_published() {
    let mut fleet = fleet(&[], &["t"]);
    fleet.lose(1);
    fleet.ok("import t twos.npy --keys keys.npy --seal --no-publish --deadline 20s");
    fleet.restart(1).line("ready");
    assert_rows(&fleet, "t", 1.0);
    fleet.restart(0).line("ready");
    fleet.ok("table publish t");
    assert_rows(&fleet, "t", 2.0);
    assert_eq!(fleet.node(1)["shards"], 0);
    fleet.refused("table rollback t", &["no version"]);
}

#[test]
fn calls_on_a_table_that_is_being_made_keep_their_deadline() {
    let mut fleet = Fleet::start(&[64]);
    let config = std::fs::read_to_string(fleet.path("client.toml")).expect("readable");
    std::fs::write(fleet.path("client.toml"), config + "deadline = \"500ms\"\n").expect("writable");
    // The table is given up once its node counts as dead. A busy host may miss that short time.
    let mut tables = (0..).map(|number| format!("t{number}"));
    for command in ["bench push", "table scan"] {
        wait_until(SOON * 3, command, || {
            let table = tables.next().unwrap();
            fleet.nodes[0].kill();
            let start = Instant::now();
            fleet.refused(
                &format!("table create {table} {HASHED} --deadline 500ms"),
                &[],
            );
            let said = fleet.refused(&format!("{command} {table}"), &[]).stderr;
            assert!(start.elapsed() < SOON);
            fleet.start_again(0).line("ready");
            said.contains("creating")
        });
    }
}
