//! What the commands on tables mean after a restart.

use mneme_proto::frame::{Missing, PushMode};
use mneme_tests::fleet::Fleet;
use mneme_tests::rows::{Rows, dense, hashed, in_memory, sgd};
use mneme_tests::{Dev, Trio, limits, wait_until};

/// I-1: pushes, deletes, resets, seals and changes of durability all survive a restart.
#[test]
fn tables_come_back_as_they_were_left() {
    let mut dev = Dev::start_with(&[]);
    let (client, mneme) = (dev.client(), dev.mneme());
    let make = |spec| {
        let rows = Rows::create(&client, spec);
        rows.assign(&[1, 2], &[1.0, 2.0]);
        rows
    };
    let table = |name| hashed(name, 1, sgd(1.0));
    let set = |name, to| mneme.ok(&["table", "set", name, "--durability", to]);
    let changed = make(table("changed"));
    changed.push(PushMode::Delete, &[1], &[]).expect("a delete");
    changed.pull_with(&[8, 9], Missing::Init).expect("new rows");
    make(dense("dense", 1000, 1, sgd(1.0)));
    let reset = make(table("reset"));
    mneme.ok("table reset reset");
    reset.assign(&[2], &[5.0]);
    make(table("sealed"));
    mneme.ok("table seal sealed");
    make(table("to-memory"));
    set("to-memory", "memory");
    let back = make(table("back"));
    set("back", "memory");
    back.assign(&[1], &[6.0]);
    set("back", "disk");
    let to_disk = make(in_memory(table("to-disk")));
    set("to-disk", "disk");
    to_disk.assign(&[2], &[7.0]);
    let wrong = "table set back --durability tape";
    mneme.refused(2, wrong, &["is unknown; known: memory, disk"]);
    dev.restart_all();

    let (client, mneme) = (dev.client(), dev.mneme());
    mneme.refused(1, "pull to-memory --keys 1", &["lost"]);
    assert_eq!(Rows::open(&client, "changed").count(), 3);
    for (name, rows) in [
        ("changed", [0.0, 2.0]),
        ("dense", [1.0, 2.0]),
        ("reset", [0.0, 5.0]),
        ("sealed", [1.0, 2.0]),
        ("back", [6.0, 2.0]),
        ("to-disk", [1.0, 7.0]),
    ] {
        assert_eq!(Rows::open(&client, name).pull(&[1, 2]), rows, "{name}");
        assert_eq!(
            mneme.json(&["table", "describe", name])["durability"],
            "disk"
        );
        mneme.ok(&["table", "drop", name]);
    }
    wait_until(limits::SOON, "no checkpoint is left", || {
        super::files(&dev.path("nodes/node-1"), "checkpoint").is_empty()
    });
}

/// No rows are lost if a node starts while its volume is not mounted.
#[test]
fn rows_are_back_after_a_start_over_the_wrong_directory() {
    let mut trio = Trio::start();
    let keys: Vec<u64> = (0..256).collect();
    Rows::create(&trio.client(), hashed("t", 1, sgd(1.0))).assign(&keys, &[3.0; 256]);
    trio.nodes[0].kill();
    let mut wrong = trio.launch_twin(0, "empty");
    wrong.line("ready");
    trio.refused("pull t --keys 1", &["lost"]);
    wrong.kill();
    trio.start_again(0).line("ready");
    assert_eq!(Rows::open(&trio.client(), "t").pull(&keys), [3.0; 256]);
}

/// A scan fails after a restart: rows return in other slots, so an old cursor would skip some.
#[test]
fn a_scan_fails_after_a_restart() {
    let mut fleet = Fleet::start(&[32]);
    fleet.ok("table create t --kind hashed --dtype f32 --dim 1 --shards 1");
    let rows = Rows::open(&fleet.client(), "t");
    rows.assign(&[1, 2, 3], &[0.0; 3]);
    let mut scan = rows.table.scan(None).expect("a scan");
    assert_eq!(scan.next(1).expect("a page").expect("a row").keys, [1]);
    fleet.restart(0).line("ready");
    wait_until(limits::SOON, "the node answers", || {
        let error = scan.next(1).expect_err("the cursor is of the last process");
        error.to_string().contains("begin again")
    });
}
