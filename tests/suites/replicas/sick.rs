//! Nodes that renew their leases and cannot do their work. The sick one is always `n0`.

use std::path::Path;
use std::time::Duration;

use mneme_proto::frame::PushMode;
use mneme_tests::fleet::{Fleet, NodeSetup};
use mneme_tests::hosts::{LoopDisk, SmallDisk};
use mneme_tests::limits::SOON;
use mneme_tests::rows::{Rows, push_within};
use mneme_tests::{http, wait_until};

use super::{create, equal_copies, heal, sealed, workload};

/// The time within which a healthy copy takes over, with a margin for a busy host.
const TAKEN_OVER: Duration = Duration::from_secs(20);

const KEYS: usize = 64;

/// Three nodes, of which the first has its data in `disk`.
fn fleet_on(disk: &Path) -> Fleet {
    let mut fleet = Fleet::start(&[]);
    for data in [Some(disk.join("data")), None, None] {
        fleet.add_ready(NodeSetup {
            data,
            ..NodeSetup::with_mib(256)
        });
    }
    fleet
}

/// Adds 1 to keys of all shards, and returns the count that they all have then.
fn count(rows: &Rows) -> f32 {
    let options = push_within(TAKEN_OVER);
    let keys = Vec::from_iter(0..KEYS as u64);
    let pushed = (rows.table).push(PushMode::Gradient, &keys, &[-1.0; KEYS], &options);
    pushed.unwrap_or_else(|error| panic!("no copy took over: {error}"));
    let counts = workload::pull(rows, &keys);
    assert_eq!(counts, [counts[0]; KEYS]);
    counts[0]
}

fn leads(fleet: &Fleet, table: &str) -> bool {
    let described = fleet.ok(&format!("table describe {table}"));
    let mut sets = described["replica_sets"].as_array().unwrap().iter();
    sets.any(|set| set["primary"] == "n0")
}

/// I-1, I-3: a backup takes over from a primary whose disk hangs, and no push is lost.
#[test]
#[ignore = "needs loop devices"]
fn a_primary_on_a_hung_disk_is_replaced_and_comes_back() {
    let disk = LoopDisk::new();
    let fleet = fleet_on(disk.path());
    create(&fleet, "alone", "--durability memory");
    create(&fleet, "twice", "--replicas 2");
    let [alone, twice] = ["alone", "twice"].map(|name| Rows::open(&fleet.client(), name));
    assert_eq!([count(&alone), count(&twice)], [1.0; 2]);
    sealed::import(&fleet);

    let frozen = disk.freeze();
    assert_eq!([count(&twice), count(&alone)], [2.0; 2]);
    assert_eq!(fleet.problems(), ["n0 disk_hung"]);
    let series = "mneme_catalogue_node_problems{node=\"n0\",cause=\"disk_hung\"}";
    assert_eq!(http::series(&fleet.meta.metrics(), series), Some(1.0));
    let shards = fleet.node(0)["shards"].as_u64();
    create(&fleet, "new", "--replicas 2");
    fleet.ok("table seal new");
    assert!(fleet.node(0)["shards"].as_u64() <= shards);
    fleet.refused("node drain n0 --wait", &["alone", "n0", "hangs"]);
    fleet.ok("node undrain n0");

    drop(frozen);
    wait_until(SOON, "a recovery", || fleet.problems().is_empty());
    heal(&fleet);
    assert_eq!(count(&twice), 3.0);
    assert_eq!(equal_copies(&fleet, "twice"), (2, 2));
}

#[test]
fn copies_in_one_failure_domain_are_reported_until_they_can_move_apart() {
    let mut fleet = Fleet::start(&[]);
    for options in ["--domain a", "--domain a", "--domain b"] {
        fleet.add_ready(NodeSetup::with_mib(256).options(options));
    }
    fleet.lose(2);
    create(&fleet, "t", "--replicas 2");
    let together =
        |fleet: &Fleet| fleet.ok("table list")["tables"][0]["shards_in_one_domain"].as_u64();
    assert!(together(&fleet) > Some(0));
    fleet.start_again(2).line("ready");
    wait_until(SOON, "copies in both domains", || {
        together(&fleet).is_none()
    });
}

#[test]
#[ignore = "needs mounts"]
fn a_node_with_a_full_disk_gives_way_and_can_be_drained() {
    let disk = SmallDisk::new(200);
    let fleet = fleet_on(disk.path());
    create(&fleet, "t", "--replicas 2");
    let rows = Rows::open(&fleet.client(), "t");
    assert_eq!(count(&rows), 1.0);
    let _filler = disk.fill();
    wait_until(TAKEN_OVER, "other primaries", || !leads(&fleet, "t"));
    assert_eq!(count(&rows), 2.0);
    assert_eq!(fleet.problems(), ["n0 disk_full"]);
    let erasure = fleet.mneme().run("table erase t --keys 99");
    assert_contains!(erasure.stdout, "not erased: node 'n0': ");
    fleet.ok("node drain n0 --wait");
    heal(&fleet);
    assert_eq!(count(&rows), 3.0);
    assert_eq!(equal_copies(&fleet, "t"), (2, 2));
}

#[test]
#[ignore = "needs loop devices"]
fn all_copies_on_a_failed_disk_are_made_again_at_once() {
    let disk = LoopDisk::new();
    let fleet = fleet_on(disk.path());
    create(&fleet, "alone", "--durability memory");
    create(&fleet, "twice", "--replicas 2");
    let [alone, twice] = ["alone", "twice"].map(|name| Rows::open(&fleet.client(), name));
    assert_eq!([count(&alone), count(&twice)], [1.0; 2]);
    let (keys, values) = sealed::import(&fleet);
    disk.fail();
    wait_until(2 * SOON, "an empty node", || fleet.node(0)["shards"] == 0);
    assert_eq!(fleet.problems(), ["n0 disk_failed"]);
    assert_eq!([count(&alone), count(&twice)], [2.0; 2]);
    assert_eq!(
        workload::pull(&Rows::open(&fleet.client(), "t"), &keys),
        values
    );
}
