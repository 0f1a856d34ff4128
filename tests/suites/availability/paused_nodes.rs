//! Pushes, `set` and `grant` while a node is paused, and after it has returned.

use mneme_client::{Level, PathChoice, PushMode, Refusal};
use mneme_tests::rows::{Rows, hashed, push_within, sgd};
use mneme_tests::{Fleet, Trio, limits};
use serde_json::json;

/// Enough keys to have rows on both nodes.
const KEYS: [u64; 16] = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15];

fn zeros(trio: &Fleet) -> Rows {
    let rows = Rows::create(&trio.client_by(PathChoice::Quic), hashed("t", 1, sgd(1.0)));
    rows.assign(&KEYS, &[0.0; 16]);
    rows
}

#[test]
fn the_next_push_follows_a_new_rate_or_grant() {
    let trio = Trio::start();
    let (rows, admin) = (zeros(&trio), trio.client());
    for rate in 2..12_u8 {
        rows.assign(&KEYS, &[0.0; 16]);
        let report = admin.set_table_with_report("t", &[("lr".into(), rate.to_string())]);
        assert_eq!(report.expect("set").confirmed.len(), 2);
        rows.gradient(&KEYS, &[-1.0; 16]);
        assert_eq!(rows.pull(&KEYS), [f32::from(rate); 16]);
    }
    let ann = mneme_tests::connect(&trio.principal("ann"));
    for _ in 0..5 {
        admin
            .grant("t", "ann", Some(Level::Write))
            .expect("granted");
        let rows = Rows::open(&ann, "t");
        rows.assign(&KEYS, &[0.0; 16]);
        admin.grant("t", "ann", None).expect("taken back");
        let pushed = rows.push(PushMode::Add, &KEYS, &[1.0; 16]);
        let error = pushed.expect_err("no node takes it");
        assert!(
            matches!(error.refusal(), Some(Refusal::NotPermitted { .. })),
            "{error}"
        );
    }
    admin
        .grant("t", "ann", Some(Level::Admin))
        .expect("granted");
    let report = ann.grant_with_report("t", "ann", None);
    assert_eq!(report.expect("she gives up her own").confirmed.len(), 2);
}

#[test]
fn commands_name_the_node_and_the_keys_that_they_did_not_reach() {
    let trio = Trio::start();
    let (rows, mneme) = (zeros(&trio), trio.mneme());
    let paused = rows.table.where_key(0).expect("placed").node;
    let is_paused = |key: &&u64| rows.table.where_key(**key).expect("placed").node == paused;
    let mut keys: Vec<String> = KEYS.iter().filter(is_paused).map(u64::to_string).collect();
    let address = rows
        .table
        .map()
        .nodes
        .into_iter()
        .find(|node| node.name == paused);
    let index = usize::from(address.expect("in the map").address == trio.address(1));
    trio.nodes[index].pause();

    let set = |deadline| ["table", "set", "t", "--opt", "lr=3", "--deadline", deadline];
    // The deadline lets the catalogue store the change, and ends before the node's lease.
    mneme.refused(1, &set("1s"), &[&paused, "the change is stored"]);
    assert_eq!(mneme.json(&set("30s"))["unreached"], json!([paused]));
    let granted = mneme.ok("grant t ann read").stdout;
    assert_contains!(granted, &format!("not reached: dead node {paused}"));

    let (all, ones) = (
        KEYS.map(|key| key.to_string()).join(","),
        json!(vec![[1]; 16]).to_string(),
    );
    let push = [
        "push", "t", "--mode", "add", "--keys", &all, "--values", &ones,
    ];
    // The live node must apply its keys within this deadline.
    let failed = mneme.run(&[&push[..], &["--deadline", "2s", "--json"]].concat());
    assert_contains!(failed.stderr, "push only these again");
    let mut named: Vec<String> =
        serde_json::from_value(failed.json()["not_applied"].take()).expect("keys");
    named.sort();
    keys.sort();
    assert_eq!(named, keys);

    // The node must not apply a push with the learning rate that it had when it was paused.
    trio.nodes[index].resume();
    let pushed = rows.table.push(
        PushMode::Gradient,
        &[0],
        &[-1.0],
        &push_within(limits::SOON),
    );
    pushed.expect("the node returns");
    assert_eq!(rows.pull(&[0]), [3.0]);
}
