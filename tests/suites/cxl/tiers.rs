//! Tables are placed in the tier that their spec names.

use std::collections::BTreeSet;

use mneme_tests::Dev;
use mneme_tests::fleet::{Fleet, NodeSetup};
use mneme_tests::rows::Rows;

use super::{device, pool};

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
    fleet.add_ready(NodeSetup::with_mib(32).pool(pool(&device, "")));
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

#[test]
fn a_reset_keeps_a_table_in_dram_while_a_client_reads_it_in_place() {
    let (mut fleet, device) = (Fleet::start(&[]), device(128 << 20));
    fleet.add_ready(NodeSetup::with_mib(32).pool(pool(&device, "")));
    fleet.ok("table create t --kind dense --rows 20000 --dtype f32 --dim 256 --shards 1");
    assert_eq!(places(&fleet, "t"), ["n0 dram"]);
    let client = mneme_tests::folder::connect_with(fleet.config(), |config| {
        config.path = mneme_client::PathChoice::Local;
    });
    let rows = Rows::open(&client, "t");
    assert_eq!(rows.lane(7), 0.0);
    fleet.ok("table reset t");
    assert_eq!(places(&fleet, "t"), ["n0 dram"]);
}

/// Shards return to their pools. Otherwise the older tables, which load first, would take the DRAM
/// that the table `fixed` needs.
#[test]
fn a_restart_puts_shards_back_into_their_pools() {
    let mut fleet = Fleet::start(&[]);
    let numa = "numa:0,size=64MiB".into();
    fleet.add_ready(NodeSetup::with_mib(32).pool(numa));
    let create = |name: &str, tier: &str, rows: u32| {
        fleet.ok(&format!(
            "table create {name} --tier {tier} --kind dense --rows {rows} --dtype f32 --dim 1000 \
             --shards 1"
        ))
    };
    create("filler", "dram", 7000);
    create("sealed", "auto", 2000);
    create("mutable", "auto", 2000);
    fleet.ok("table seal sealed");
    fleet.ok("table drop filler");
    create("fixed", "dram", 7000);
    for _ in 0..2 {
        fleet.restart(0).line("ready");
        for (table, place) in [
            ("sealed", "n0 cxl"),
            ("mutable", "n0 cxl"),
            ("fixed", "n0 dram"),
        ] {
            fleet.ok(&format!("pull {table} --keys 7"));
            assert_eq!(places(&fleet, table), [place], "{table}");
        }
    }
}

/// I-13: a table of tier `dram` moves off a device that all clients can map.
#[test]
fn a_table_of_tier_dram_leaves_a_device_that_becomes_shared() {
    let (mut dev, device) = (
        Dev::start_with(&["--memory", "dram:32MiB"]),
        device(32 << 20),
    );
    let create = "table create t --tier dram --kind dense --rows 9 --dtype f32 --dim 1";
    dev.mneme().ok(create);
    dev.mneme().ok("table seal t");
    let mut tier_with = |options: &[&str]| {
        dev.stop_all();
        dev.start_all_with(options);
        dev.ok("where t 1")["tier"].clone()
    };
    assert_eq!(tier_with(&["--memory", &pool(&device, "")]), "cxl");
    let shared = pool(&device, ",trust=shared");
    assert_eq!(tier_with(&["--memory", "dram:32MiB", &shared]), "dram");
}

#[test]
fn dev_takes_a_pool_of_each_tier() {
    let device = device(32 << 20);
    let dev = Dev::start_with(&["--memory", "dram:32MiB", "--memory", &pool(&device, "")]);
    for tier in ["dram", "cxl"] {
        let create =
            format!("table create {tier} --tier {tier} --kind dense --rows 9 --dtype f32 --dim 1");
        dev.mneme().ok(&create);
        assert_eq!(dev.mneme().json(&["where", tier, "1"])["tier"], tier);
    }
}

/// A table that spans two pools takes at most 5 % more than the size of its rows.
#[test]
fn a_table_that_spans_two_pools_wastes_little_memory() {
    let mut fleet = Fleet::start(&[]);
    let numa = "numa:0,size=32MiB".into();
    fleet.add_ready(NodeSetup::with_mib(32).pool(numa));
    let create = "table create t --kind dense --rows 12288 --dtype f32 --dim 1000 \
                  --shards 8 --durability memory";
    let bytes = fleet.ok(create)["bytes"].as_f64().unwrap();
    assert!((1.0..1.05).contains(&(bytes / 12288.0 / 4000.0)), "{bytes}");
    assert_eq!(places(&fleet, "t"), ["n0 cxl", "n0 dram"]);
}

/// Rows go to another pool of their node if it has the tier, and else to another node.
#[test]
fn a_table_moves_between_tiers() {
    let (mut fleet, device) = (Fleet::start(&[64]), device(64 << 20));
    let create = "--tier dram --kind hashed --dtype f32 --dim 1 --shards 2";
    for table in ["mutable", "sealed"] {
        fleet.ok(&format!("table create {table} {create}"));
        fleet.ok(&format!(
            "push {table} --mode assign --keys 7,8 --values [[5],[6]]"
        ));
    }
    fleet.ok("table seal sealed");
    fleet.refused("table set mutable --tier cxl", &["tier cxl"]);
    fleet.add_ready(NodeSetup::with_mib(64).pool(pool(&device, "")));
    for tier in ["cxl", "dram", "cxl"] {
        for table in ["mutable", "sealed"] {
            let before = fleet.ok(&format!("pull {table} --keys 7,8"))["rows"].clone();
            fleet.ok(&format!("table set {table} --tier {tier} --wait"));
            assert_eq!(places(&fleet, table), [format!("n1 {tier}")]);
            assert_eq!(
                fleet.ok(&format!("pull {table} --keys 7,8"))["rows"],
                before
            );
        }
    }
}
