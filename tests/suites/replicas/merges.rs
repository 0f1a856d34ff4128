//! A merge, in which each copy of a shard takes the unchanged rows from itself.

use std::ops::ControlFlow;

use mneme_admin::Import;
use mneme_tests::files::{Tensor, write_safetensors};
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
