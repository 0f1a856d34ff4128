//! Sealed versions of replicated tables.

use mneme_client::{LoadRows, PathChoice, string_key};
use mneme_tests::files::{f32_bytes, write_f32_npy, write_npy};
use mneme_tests::fleet::Fleet;
use mneme_tests::limits::SOON;
use mneme_tests::rows::Rows;
use mneme_tests::wait_until;

use super::{create, equal_copies, revive, rounds, three_nodes, workload};

const ROWS: usize = 4096;

/// Imports a hashed table `t` whose row `n` is `n`.
pub(super) fn import(fleet: &Fleet) -> (Vec<u64>, Vec<f32>) {
    let keys: Vec<u64> = (0..ROWS as u64).collect();
    let values: Vec<f32> = keys.iter().map(|key| *key as f32).collect();
    write_f32_npy(&fleet.path("rows.npy"), &[ROWS as _, 1], &values);
    let lines: String = keys.iter().map(|key| format!("{key}\n")).collect();
    std::fs::write(fleet.path("keys.txt"), lines).unwrap();
    let file = "rows.npy --keys keys.txt --key-type u64";
    fleet.ok(&format!(
        "import t {file} --create --seal --shards 8 --replicas 2"
    ));
    (keys, values)
}

/// The catalogue is stopped too, so the clients leave the node without being told (I-9).
#[test]
fn no_read_fails_while_a_node_is_killed_or_stopped() {
    let mut fleet = three_nodes();
    let (keys, values) = import(&fleet);
    assert_eq!(equal_copies(&fleet, "t"), (2, 2));
    for at in 0..rounds(2) {
        let open = |path| Rows::open(&fleet.client_by(path), "t");
        let warm = super::PATHS.map(open);
        let (cold, scanned) = (open(PathChoice::Auto), open(PathChoice::Quic));
        (0..20).for_each(|_| warm.iter().for_each(|rows| drop(rows.pull(&keys))));
        let mut scan = scanned.table.scan(None).unwrap();
        let mut found = scan.next(100).unwrap().unwrap().keys;
        let node = rand::random_range(0..3);
        fleet.meta.pause();
        match at % 2 {
            0 => fleet.nodes[node].kill(),
            _ => fleet.nodes[node].pause(),
        }
        for rows in warm.iter().chain([&cold]) {
            (0..20).for_each(|_| assert_eq!(rows.pull(&keys), values));
        }
        while let Some(rows) = scan.next(100).unwrap() {
            found.extend(rows.keys);
        }
        found.sort_unstable();
        assert_eq!(found, keys);
        fleet.meta.resume();
        assert_eq!(fleet.ok("export t out.safetensors")["rows"], ROWS);
        fleet.nodes[node].kill();
        revive(&mut fleet, node);
    }
    assert_eq!(equal_copies(&fleet, "t"), (2, 2));
}

#[test]
fn a_copy_that_its_node_cannot_load_is_not_live() {
    let mut fleet = Fleet::start(&[256; 2]);
    let values = f32_bytes(&vec![1.0; ROWS * 512]);
    write_npy(&fleet.path("rows.npy"), "<f4", &[ROWS as _, 512], &values);
    fleet.ok("import t rows.npy --create --seal --shards 1 --replicas 2");
    fleet.setup(0).mib = 4;
    fleet.restart(0).line("ready");
    assert_eq!(fleet.ok("table describe t")["under_replicated_shards"], 1);
    assert_eq!(
        fleet.ok("status")["tables"][0]["under_replicated_shards"],
        1
    );
    assert_eq!(equal_copies(&fleet, "t"), (1, 1));
}

/// I-8: all copies get the same frames, whatever the order in which these arrive.
#[test]
fn a_load_goes_on_without_a_node_that_dies() {
    let mut fleet = three_nodes();
    create(&fleet, "t", "--key-type string --replicas 3");
    let table = fleet.client().table("t").unwrap();
    let ids: Vec<String> = (0..ROWS).map(|n| format!("item/{n}")).collect();
    let keys: Vec<u64> = ids.iter().map(|id| string_key(id)).collect();
    let mut loader = table.load(LoadRows::Keys(&keys), None).unwrap();
    for (at, ids) in ids.chunks(64).enumerate() {
        if at == 32 {
            fleet.nodes[0].kill();
        }
        loader.put_strings(ids, &f32_bytes(&[7.0; 64])).unwrap();
    }
    loader.publish().unwrap();
    assert_eq!(equal_copies(&fleet, "t"), (2, 2));
    let described = fleet.ok("table describe t");
    assert_eq!(described["rows"], ROWS);
    assert_eq!(
        described["replica_sets"][0]["missing"],
        serde_json::json!([])
    );
}

#[test]
fn a_sealed_table_goes_back_to_the_copies_that_remain() {
    let mut fleet = three_nodes();
    create(&fleet, "t", "--replicas 3");
    let (rows, keys) = (Rows::open(&fleet.client(), "t"), Vec::from_iter(0..500));
    rows.gradient(&keys, &[-1.0; 500]);
    fleet.ok("table seal t");
    assert_eq!(equal_copies(&fleet, "t"), (3, 3));
    fleet.lose(0);
    fleet.ok("table rollback t");
    let rows = Rows::open(&fleet.client(), "t");
    rows.gradient(&keys, &[-1.0; 500]);
    assert_eq!(workload::pull(&rows, &keys), [2.0; 500]);
    assert_eq!(equal_copies(&fleet, "t"), (2, 2));
    // The seal begins before the catalogue knows of this death.
    fleet.nodes[1].kill();
    fleet.ok("table seal t --deadline 20s");
    assert_eq!(Rows::open(&fleet.client(), "t").pull(&keys), [2.0; 500]);
}

/// I-8: a scan of the previous version goes on at other copies after a node has died.
#[test]
fn a_scan_follows_a_fail_over_after_a_publish() {
    let mut fleet = three_nodes();
    let (keys, _) = import(&fleet);
    let rows = Rows::open(&fleet.client_by(PathChoice::Quic), "t");
    let mut scan = rows.table.scan(None).unwrap();
    let mut found = scan.next(100).unwrap().unwrap().keys;
    fleet.ok("import t rows.npy --keys keys.txt --seal");
    fleet.lose(0);
    wait_until(SOON, "the new version", || {
        drop(rows.pull(&keys));
        rows.table.map().generation.0 == 2
    });
    while let Some(rows) = scan.next(100).unwrap() {
        found.extend(rows.keys);
    }
    found.sort_unstable();
    assert_eq!(found, keys);
}

/// I-8: a scan returns each key once, although a new version is published while it runs.
#[test]
fn a_scan_keeps_its_version_while_another_is_published_and_rerouted() {
    let fleet = three_nodes();
    let (keys, _) = import(&fleet);
    let rows = Rows::open(&fleet.client_by(PathChoice::Quic), "t");
    let mut scan = rows.table.scan(None).unwrap();
    let mut found = scan.next(100).unwrap().unwrap().keys;
    fleet.ok("import t rows.npy --keys keys.txt --seal");
    // The client avoids the node while it is stopped, which changes the routes of the new version.
    fleet.nodes[0].pause();
    wait_until(SOON, "the new version", || {
        drop(rows.pull(&keys));
        rows.table.map().generation.0 == 2
    });
    fleet.nodes[0].resume();
    while let Some(rows) = scan.next(100).unwrap() {
        found.extend(rows.keys);
    }
    found.sort_unstable();
    assert_eq!(found, keys);
}
