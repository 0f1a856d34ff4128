//! One blocking client under many threads and short deadlines, at nodes that pause and restart.

use std::assert_matches;
use std::time::{Duration, Instant};

use mneme_client::blocking::{Client, Table};
use mneme_client::{CreateOptions, PathChoice, TablePull};
use mneme_tests::fleet::NodeSetup;
use mneme_tests::limits::SOON;
use mneme_tests::rows::{Rows, dense, in_memory, pull_within, sgd};
use mneme_tests::{Dev, Fleet, http, wait_until};

fn total(fleet: &Fleet, name: &str) -> f64 {
    http::total(&fleet.metrics(), &format!("mneme_{name}_total"))
}

/// A table whose row `key` holds `first + key`.
fn numbered(client: &Client, name: &str, first: u64) -> Rows {
    let rows = Rows::create(client, in_memory(dense(name, 64, 1, sgd(1.0))));
    let values = Vec::from_iter((first..first + 64).map(|value| value as f32));
    rows.assign(&Vec::from_iter(0..64), &values);
    rows
}

/// I-5: each caller gets its own rows. A table that was dropped fails only its own pulls.
#[test]
fn threads_share_frames_across_tables_over_tcp() {
    let dev = Dev::start_with(&["--nodes", "1", "--no-local"]);
    let client = dev.client_by(PathChoice::Tcp);
    let tables = [0, 100, 200].map(|first| numbered(&client, &format!("t{first}"), first));
    let call = |key: u64, served: usize| {
        let (keys, mut out) = ([key], [[-1.0]; 3]);
        let pulls = tables
            .iter()
            .zip(&mut out)
            .map(|(rows, out)| TablePull::f32(&rows.table, &keys, out));
        let results = client.pull_many(pulls.collect());
        assert_eq!(
            results.iter().take_while(|own| own.is_ok()).count(),
            served,
            "{results:?}"
        );
        assert_eq!(
            out[..served],
            [0, 100, 200].map(|first| [(first + key) as f32])[..served]
        );
    };
    let frames_per_call = |calls: u32, served| {
        let before = total(&dev, "answered");
        std::thread::scope(|scope| {
            for key in 0..16 {
                scope.spawn(move || (0..calls).for_each(|_| call(key, served)));
            }
        });
        (total(&dev, "answered") - before) / f64::from(16 * calls)
    };
    wait_until(SOON, "shared frames", || frames_per_call(50, 3) < 0.8);
    client.drop_table("t200").unwrap();
    wait_until(SOON, "the drop", || {
        tables[2].pull_within(&[0], SOON).is_err()
    });
    frames_per_call(2, 2);
}

#[test]
fn a_timeout_costs_no_handshake_and_the_node_drops_its_pull() {
    let mut dev = Dev::start_with(&["--nodes", "1", "--no-local"]);
    let rows = numbered(&dev.client_by(PathChoice::Tcp), "t", 0);
    let before = total(&dev, "handshakes");
    for key in 1..=12 {
        dev.process().pause();
        let late = rows.pull_within(&[0], Duration::from_millis(30));
        dev.process().resume();
        assert!(late.unwrap_err().is_deadline());
        assert_eq!(rows.lane(key), key as f32);
    }
    // The pool may grow while an answer is drained.
    assert!(total(&dev, "handshakes") - before < 6.0);
    assert!(total(&dev, "expired_pulls") > 0.0);
}

/// The node is paused for the whole lease, whose renewal is due after half of it.
#[test]
fn reads_in_place_do_not_wait_to_renew_a_valid_lease() {
    let mut dev = Dev::start_with(&["--nodes", "1"]);
    let rows = numbered(&dev.client_by(PathChoice::Local), "t", 0);
    rows.table.seal(None).unwrap();
    wait_until(SOON, "a lease without a slow pull", || {
        assert_eq!(rows.lane(1), 1.0);
        dev.process().pause();
        let (mut slow, mut begun) = (0, Instant::now());
        while rows.pull_within(&[1], Duration::from_millis(400)).is_ok() {
            slow += u32::from(begun.elapsed() > Duration::from_millis(150));
            std::thread::park_timeout(Duration::from_millis(1));
            begun = Instant::now();
        }
        dev.process().resume();
        slow == 0
    });
}

#[test]
fn reads_in_place_come_back_after_the_near_node_restarts() {
    let mut fleet = Fleet::start(&[64]);
    fleet.add_ready(NodeSetup::with_mib(64).options("--no-local"));
    let options = CreateOptions::default().replicas(2);
    let table = fleet
        .client()
        .create_table_with(dense("t", 64, 1, sgd(1.0)), options)
        .unwrap();
    table.seal(None).unwrap();
    let options = pull_within(Duration::from_millis(300));
    let pull = || (0..300).all(|_| table.pull(&[1], &mut [0; 4], &options).is_ok());
    let is_in_place = |fleet: &Fleet| {
        let before = total(fleet, "pulls");
        pull() && total(fleet, "pulls") == before
    };
    wait_until(SOON, "reads in place", || is_in_place(&fleet));
    let near = table.where_key(1).unwrap().node;
    fleet.stop(0);
    wait_until(SOON, "the other copy", || {
        pull() && table.where_key(1).unwrap().node != near && pull()
    });
    fleet.start_again(0).line("ready");
    wait_until(SOON, "reads in place again", || is_in_place(&fleet));
}

/// A client and two of its tables. Its grant on the second has been revoked.
fn with_revoked_grant(fleet: &Fleet) -> (Client, [Table; 2]) {
    let mut config = mneme_client::ClientConfig::load(&fleet.principal("ann")).unwrap();
    config.path = PathChoice::Tcp;
    let ann = Client::connect(config).unwrap();
    let tables = ["a", "b"].map(|name| {
        numbered(&fleet.client(), name, 7);
        fleet.ok(&format!("grant {name} ann read"));
        ann.table(name).unwrap()
    });
    fleet.client().grant("b", "ann", None).unwrap();
    (ann, tables)
}

/// The node asks the paused catalogue about the grant.
#[test]
fn a_pull_that_waits_at_its_node_frees_its_connection_at_the_deadline() {
    let mut fleet = Fleet::start(&[64]);
    let (_ann, [granted, revoked]) = with_revoked_grant(&fleet);
    granted.pull(&[0], &mut [0; 4], &pull_within(SOON)).unwrap();
    let before = total(&fleet, "handshakes");
    let leader = fleet.leader();
    fleet.member(leader).pause();
    let short = pull_within(Duration::from_millis(40));
    assert!((0..24).all(|_| revoked.pull(&[0], &mut [0; 4], &short).is_err()));
    fleet.member(leader).resume();
    assert!(total(&fleet, "handshakes") - before < 14.0);
    assert!(total(&fleet, "expired_pulls") > 0.0);
}

/// I-13: each pull of a batch needs the grant on its own table.
#[test]
fn a_revoked_grant_fails_only_its_own_table_of_a_call() {
    let fleet = Fleet::start(&[64]);
    let (ann, tables) = with_revoked_grant(&fleet);
    let mut out = [[0.0]; 2];
    let pulls = tables
        .iter()
        .zip(&mut out)
        .map(|(table, out)| TablePull::f32(table, &[0], out));
    let results = ann.pull_many(pulls.collect());
    assert_matches!(
        results[..],
        [Ok(_), Err(mneme_client::ClientError::Refused(_))]
    );
    assert_eq!(out, [[7.0], [0.0]]);
}
