//! Counts of rows and waits for repairs, just after a node has stopped answering.

use mneme_tests::fleet::Fleet;
use mneme_tests::limits::SOON;
use mneme_tests::wait_until;
use serde_json::{Value, json};

/// Three nodes, and the table `t` with 64 rows. Returns the name of the first node.
fn filled(replicas: u32) -> (Fleet, Value) {
    let fleet = Fleet::start(&[64; 3]);
    let new = "--kind hashed --dtype f32 --dim 1 --shards 8";
    fleet.ok(&format!("table create t {new} --replicas {replicas}"));
    let keys = Vec::from_iter((0..64).map(|key| key.to_string())).join(",");
    let values = json!(vec![[1]; 64]);
    fleet.ok(&format!(
        "push t --mode assign --keys {keys} --values {values}"
    ));
    let name = fleet.node(0)["name"].clone();
    (fleet, name)
}

#[test]
fn a_count_during_a_fail_over_is_whole_or_names_the_node_that_failed() {
    let (fleet, name) = filled(3);
    fleet.nodes[0].pause();
    let told = fleet.ok("table describe t --deadline 30s");
    fleet.nodes[0].resume();
    assert!(
        told["rows"] == 64 || told["uncounted"] == json!([name]),
        "{told}"
    );
}

#[test]
fn counts_name_a_dead_node() {
    let (mut fleet, name) = filled(1);
    // While a node is dead, `list` takes the counts from heartbeats, and also names each living
    // node that has sent none yet.
    let client = fleet.client();
    wait_until(SOON, "heartbeats with all rows", || {
        client.list_tables().unwrap()[0].rows == 64
    });
    fleet.lose(0);
    assert_eq!(fleet.ok("table describe t")["uncounted"], json!([name]));
    assert_eq!(
        fleet.ok("table list")["tables"][0]["uncounted"],
        json!([name])
    );
    let listed = fleet.mneme().ok("table list").stdout;
    let count = format!("64 ({} as last reported)", name.as_str().unwrap());
    assert!(listed.contains(&count), "{listed}");
    let report = client.table("t").unwrap().describe().unwrap();
    assert!(report.check_counted().is_err());
}

#[test]
fn a_wait_for_repairs_knows_of_a_node_that_has_just_died() {
    let (mut fleet, _) = filled(2);
    fleet.ok("cluster set --repair-after 1s");
    fleet.nodes[0].kill();
    fleet.ok("cluster wait");
    let node = fleet.node(0);
    assert_eq!(
        (&node["state"], &node["shards"]),
        (&json!("dead"), &json!(0))
    );
}
