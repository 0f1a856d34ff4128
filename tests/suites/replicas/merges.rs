//! A merge, in which each copy of a shard takes the unchanged rows from itself.

use std::ops::ControlFlow;
use std::time::Duration;

use mneme_admin::{AdminError, Import};
use mneme_tests::files::{Tensor, write_safetensors};
use mneme_tests::fleet::Fleet;
use mneme_tests::rows::Rows;

use super::{equal_copies, heal, revive, three_nodes};

/// Rows whose only element is their key plus `offset`.
fn write(path: &std::path::Path, keys: &[u64], offset: f32) {
    let bytes = keys.iter().flat_map(|key| key.to_le_bytes()).collect();
    let values = keys.iter().map(|key| *key as f32 + offset);
    let tensors = [
        Tensor::new("keys", "U64", &[keys.len()], bytes),
        Tensor::f32("values", &[keys.len(), 1], values),
    ];
    write_safetensors(path, &tensors);
}

#[test]
fn the_copies_of_a_merge_are_equal_also_if_a_node_dies_during_it() {
    let mut fleet = three_nodes();
    let (all, changes) = (
        fleet.path("all.safetensors"),
        fleet.path("changes.safetensors"),
    );
    write(&all, &Vec::from_iter(0..2000), 0.0);
    fleet.ok("import t all.safetensors --create --seal --replicas 2 --shards 8");
    let client = fleet.client();
    for (round, dies) in [(1, false), (2, true)] {
        let offset = round as f32 / 4.0;
        write(&changes, &[5, 1999, 2000 + round], offset);
        let merge = Import::new("t", &changes)
            .seal(true)
            .merge(true)
            .delete_keys(vec![10 + round]);
        let mut is_killed = !dies;
        let mut kill = |now: mneme_admin::Progress| {
            if now.done_rows > 500 && !std::mem::replace(&mut is_killed, true) {
                fleet.nodes[0].kill();
            }
            ControlFlow::Continue(())
        };
        merge.check(&client).unwrap().store(&mut kill).unwrap();
        if dies {
            assert!(is_killed);
            revive(&mut fleet, 0);
            heal(&fleet);
        }
        assert_eq!(equal_copies(&fleet, "t"), (2, 2));
        let rows = Rows::open(&client, "t");
        let added = (2000 + round) as f32 + offset;
        assert_eq!(
            rows.pull(&[4, 5, 10 + round, 2000 + round]),
            [4.0, 5.0 + offset, 0.0, added]
        );
        assert_eq!(rows.count(), 2000);
    }
}

/// A table of 2,000 rows with two copies, and a file that changes its row 5.
fn table_and_changes(fleet: &Fleet) -> Import {
    let changes = fleet.path("changes.safetensors");
    write(
        &fleet.path("all.safetensors"),
        &Vec::from_iter(0..2000),
        0.0,
    );
    write(&changes, &[5], 0.5);
    fleet.ok("import t all.safetensors --create --seal --replicas 2 --shards 8");
    Import::new("t", changes).seal(true).merge(true)
}

#[test]
fn a_merge_needs_the_grant_to_write() {
    let fleet = three_nodes();
    let _ = table_and_changes(&fleet);
    let bob = fleet.mneme_as("bob", Some("blue"));
    let merge = "import default/t changes.safetensors --seal --merge";
    fleet.ok("tenant create blue");
    fleet.ok("grant t blue/bob read");
    bob.refused(1, merge, &["permission denied"]);
    fleet.ok("grant t blue/bob write");
    bob.ok(merge);
    assert_eq!(Rows::open(&fleet.client(), "t").pull(&[4, 5]), [4.0, 5.5]);
}

/// The node is drained between the merge's look at the base and its load, or during the load.
#[test]
fn a_merge_beside_a_drain_loses_no_row() {
    let fleet = three_nodes();
    let (merge, client) = (table_and_changes(&fleet), fleet.client());
    for (node, is_early) in [("n0", true), ("n1", false)] {
        let mut is_drained = false;
        let mut drain = |now: mneme_admin::Progress| {
            let is_due = now.done_rows > 500 || is_early;
            if is_due && !std::mem::replace(&mut is_drained, true) {
                let wait = if is_early { "--wait" } else { "" };
                fleet.ok(&format!("node drain {node} {wait}"));
            }
            ControlFlow::Continue(())
        };
        merge.check(&client).unwrap().store(&mut drain).unwrap();
        heal(&fleet);
        assert_eq!(equal_copies(&fleet, "t"), (2, 2));
        let rows = Rows::open(&client, "t");
        assert_eq!((rows.pull(&[4, 5]), rows.count()), (vec![4.0, 5.5], 2000));
        fleet.ok(&format!("node undrain {node}"));
    }
}

#[test]
fn a_merge_that_waits_for_a_fail_over_can_be_interrupted() {
    let mut fleet = three_nodes();
    let merge = table_and_changes(&fleet).deadline(Some(Duration::from_millis(100)));
    let client = fleet.client();
    let checked = merge.check(&client).unwrap();
    let mut is_killed = false;
    let error = checked.store(&mut |_| {
        if std::mem::replace(&mut is_killed, true) {
            return ControlFlow::Break(());
        }
        fleet.nodes[0].kill();
        ControlFlow::Continue(())
    });
    assert!(matches!(error, Err(AdminError::Interrupted)), "{error:?}");
}
