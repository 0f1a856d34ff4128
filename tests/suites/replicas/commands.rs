//! The commands that ask for copies, show them, and make them again.

use mneme_tests::fleet::{Fleet, NodeSetup};
use mneme_tests::limits::SOON;
use mneme_tests::rows::Rows;
use mneme_tests::wait_until;

use super::{create, equal_copies, heal, revive, three_nodes, workload};

const ROW: &str = "--kind dense --rows 1000000 --dtype f32 --dim 4 --shards 4";

#[test]
fn copies_are_placed_counted_and_refused() {
    let mut fleet = Fleet::start(&[]);
    for options in ["--domain a", "--domain a", "--domain b"] {
        fleet.add_ready(NodeSetup::with_mib(256).options(options));
    }
    for (options, why) in [
        ("--replicas 4", "4 copies need 4 nodes, and only 3"),
        (
            "--replicas 4 --dry-run",
            "4 copies need 4 nodes, and only 3",
        ),
        ("--replicas 0", "at least 1"),
        ("--replicas 2 --min-replicas 3", "min_replicas"),
    ] {
        fleet.refused(&format!("table create t {ROW} {options}"), &[why]);
    }
    let planned = |copies| {
        let plan = fleet.ok(&format!(
            "table create t {ROW} --replicas {copies} --dry-run"
        ));
        plan["mutable_bytes"].as_u64().unwrap()
    };
    assert_eq!(planned(3), 3 * planned(1));

    let made = create(&fleet, "t", "--replicas 2");
    assert_eq!(
        (&made["replicas"], &made["under_replicated_shards"]),
        (&2.into(), &0.into())
    );
    let sets = made["replica_sets"].as_array().unwrap();
    let has_both_domains = |set: &serde_json::Value| {
        let nodes = set["live"].as_array().unwrap();
        nodes.len() == 2 && nodes.contains(&"n2".into())
    };
    assert!(sets.iter().all(has_both_domains), "{sets:?}");
    for node in ["n0", "n1", "n2"] {
        let led = sets.iter().filter(|set| set["primary"] == node).count();
        assert!((2..=3).contains(&led), "{sets:?}");
    }
    fleet.refused("table set t --replicas 4", &["4 copies need 4 nodes"]);
    fleet.refused("table set t --min-replicas 3", &["min_replicas"]);
    fleet.refused("import t rows.npy --replicas 2", &["--create"]);
}

#[test]
fn missing_copies_are_shown_and_a_reset_replaces_them() {
    let mut fleet = three_nodes();
    create(&fleet, "t", "--replicas 2");
    let (rows, keys) = (Rows::open(&fleet.client(), "t"), Vec::from_iter(0..100));
    rows.gradient(&keys, &[-1.0; 100]);
    let on_it = fleet.node(0)["shards"].clone();
    fleet.lose(0);
    assert_eq!(workload::pull(&rows, &keys), [1.0; 100]);
    let listed = fleet.ok("status")["tables"][0].clone();
    assert_eq!(
        (&listed["under_replicated_shards"], &listed["rows"]),
        (&on_it, &100.into())
    );
    assert!(listed.get("unavailable").is_none(), "{listed}");
    let shortage = format!("{on_it} of 8 shards under-replicated, down to 1 of 2 copies");
    for command in [
        &["status"][..],
        &["table", "list"],
        &["table", "describe", "t"],
    ] {
        let shown = fleet.mneme().ok(command).stdout;
        assert_contains!(shown, &shortage);
    }
    let metric = format!("mneme_catalogue_under_replicated_shards {on_it}\n");
    assert!(fleet.meta.metrics().contains(&metric));

    fleet.ok("table reset t");
    rows.gradient(&keys, &[-1.0; 100]);
    assert_eq!(workload::pull(&rows, &keys), [1.0; 100]);
    assert_eq!(equal_copies(&fleet, "t"), (2, 2));
}

#[test]
fn a_shard_is_recovered_only_when_no_copy_is_left() {
    let mut fleet = Fleet::start(&[256; 2]);
    create(&fleet, "t", "--replicas 2 --durability memory");
    let (rows, keys) = (Rows::open(&fleet.client(), "t"), Vec::from_iter(0..100));
    rows.gradient(&keys, &[-1.0; 100]);
    fleet.nodes[0].kill();
    revive(&mut fleet, 0);
    assert_eq!(
        fleet.ok("table recover t --accept-loss")["recovered"],
        false
    );
    assert_eq!(workload::pull(&rows, &keys), [1.0; 100]);

    fleet.ok("table reset t");
    rows.gradient(&keys, &[-1.0; 100]);
    fleet.nodes.iter_mut().for_each(|node| node.kill());
    (0..2).for_each(|node| revive(&mut fleet, node));
    wait_until(SOON, "a lost table", || {
        fleet.ok("table describe t")["state"] == "lost"
    });
    let recovered = fleet.ok("table recover t --accept-loss");
    assert_eq!(recovered["shards"].as_array().unwrap().len(), 8);
    let rows = Rows::open(&fleet.client(), "t");
    assert_eq!(workload::pull(&rows, &keys), [0.0; 100]);
    rows.gradient(&keys, &[-1.0; 100]);
    heal(&fleet);
    assert_eq!(equal_copies(&fleet, "t"), (2, 2));
}

#[test]
fn an_import_does_not_empty_a_table_that_it_cannot_fill() {
    let mut fleet = Fleet::start(&[256; 2]);
    let table = "--kind hashed --dtype f32 --dim 256 --shards 1 --replicas 2";
    fleet.ok(&format!("table create t {table} --min-replicas 2"));
    let (rows, keys) = (Rows::open(&fleet.client(), "t"), Vec::from_iter(0..8192));
    rows.assign(&keys, &vec![1.0; keys.len() * 256]);
    fleet.ok("export t t.npz");
    fleet.lose(1);
    fleet.refused("import t t.npz --replace", &["--min-replicas"]);
    fleet.ok("table set t --min-replicas 1");
    rows.assign(&[0], &[1.0; 256]);
    let small = NodeSetup::with_mib(8);
    fleet.add_ready(small);
    fleet.refused("import t t.npz --replace", &["memory", "n2"]);
    assert_eq!(rows.count(), 8192);
}
