//! Tables lie in the tier that they name.

use std::collections::BTreeSet;

use mneme_tests::fleet::{Fleet, NodeSetup};

use crate::{device, pool};

/// Node and tier of a table's shards.
fn places(fleet: &Fleet, table: &str) -> Vec<String> {
    let shown = fleet.ok(&format!("table describe {table}"));
    let shards = shown["placement"].as_array().unwrap().iter();
    let places: BTreeSet<_> = shards
        .map(|s| format!("{} {}", s["node"], s["tier"]).replace('"', ""))
        .collect();
    places.into_iter().collect()
}

#[test]
fn placement_keeps_to_the_tier_over_a_restart() {
    let (mut fleet, device) = (Fleet::start(&[32]), device(32 << 20));
    let create = |tier| {
        format!("table create {tier} --tier {tier} --kind hashed --dtype f32 --dim 1 --shards 8")
    };
    for more in ["", " --dry-run"] {
        fleet.refused(&(create("cxl") + more), &["tier cxl", "--memory dax:"]);
    }
    fleet
        .add(NodeSetup {
            mib: 32,
            pools: vec![pool(&device, "")],
            ..NodeSetup::default()
        })
        .line("ready");
    for tier in ["cxl", "dram", "auto"] {
        assert_eq!(fleet.ok(&create(tier))["tier"], tier);
    }
    let dense = "table create d --tier cxl --kind dense --rows 9 --dtype f32 --dim 1";
    let planned = fleet.ok(&format!("{dense} --dry-run"));
    assert_eq!(planned["mutable_bytes"], fleet.ok(dense)["bytes"]);
    fleet.ok("push cxl --mode assign --keys 7 --values [[5]]");
    fleet.restart_meta();
    fleet.restart(1).line("ready");
    assert_eq!(places(&fleet, "dram"), ["n0 dram", "n1 dram"]);
    assert_eq!(places(&fleet, "auto"), ["n0 dram", "n1 cxl", "n1 dram"]);
    assert_eq!(places(&fleet, "cxl"), ["n1 cxl"]);
    fleet.ok("table seal cxl");
    assert_eq!(places(&fleet, "cxl"), ["n1 cxl"]);
    assert_eq!(fleet.ok("pull cxl --keys 7")["rows"][0]["values"][0], 5.0);
}

/// B065.
#[test]
fn a_table_larger_than_one_pool_takes_its_size_once() {
    let mut fleet = Fleet::start(&[]);
    let pools = vec!["numa:0,size=32MiB".into()];
    fleet
        .add(NodeSetup {
            mib: 32,
            pools,
            ..NodeSetup::default()
        })
        .line("ready");
    let create = "table create t --kind dense --rows 12288 --dtype f32 --dim 1000 \
                  --shards 8 --durability memory";
    let bytes = fleet.ok(create)["bytes"].as_f64().unwrap();
    assert!((1.0..1.05).contains(&(bytes / 12288.0 / 4000.0)), "{bytes}");
    assert_eq!(places(&fleet, "t"), ["n0 cxl", "n0 dram"]);
}
