//! The catalogue loses all its disks, and nodes die and come back.

use std::assert_matches;
use std::time::{Duration, Instant};

use mneme_client::ClientError;
use mneme_proto::frame::{Missing, PushMode};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;
use mneme_tests::command::Output;
use mneme_tests::files::write_f32_npy;
use mneme_tests::rows::{Rows, dense, hashed, in_memory, pull_within, sgd, with_shards};
use mneme_tests::{Fleet, Mneme, Trio, limits, wait_until};
use serde_json::{Value, json};

const CREATE: &str = "table create new --kind hashed --dtype f32 --dim 1";

/// Names of the nodes that wait for a rebuild.
fn waiting(mneme: &Mneme) -> Vec<Value> {
    let status = mneme.run("status --json");
    if status.code != 0 {
        return vec![];
    }
    let waiting = status.json()["awaiting_rebuild"].as_array().cloned();
    let nodes = waiting.unwrap_or_default().into_iter();
    nodes.map(|node| node["name"].clone()).collect()
}

/// What a plan says becomes of a table.
fn fate(plan: &Output, name: &str) -> String {
    let plan = plan.json();
    let tables = plan["tables"].as_array().expect("a list");
    let table = tables.iter().find(|t| t["name"] == name);
    let fate = table.map(|table| table["comes_back"].as_str().expect("a word").to_owned());
    fate.unwrap_or_else(|| panic!("no {name} in {plan}"))
}

/// A dense table of two blocks, one on each node.
fn spread(name: &str) -> TableSpec {
    with_shards(2, dense(name, 1 << 18, 4, sgd(1.0)))
}

/// Three tables with rows of 1, 2 and 3 at ids over both nodes; ann may read the first.
fn tables(trio: &Fleet) -> [Rows; 2] {
    let client = trio.client();
    let [sealed, mutable] = ["sealed", "mutable"].map(|name| {
        let spec = in_memory(spread(name));
        Rows::create(&client, spec)
    });
    Rows::create(&client, spread("on-disk")).assign(&KEYS, &[3.0; 16]);
    sealed.assign(&KEYS, &[1.0; 16]);
    mutable.assign(&KEYS, &[2.0; 16]);
    let mneme = trio.mneme();
    mneme.ok("table seal sealed");
    mneme.ok("grant sealed ann read");
    assert_eq!(sealed.pull(&KEYS), [1.0; 16]);
    [sealed, mutable]
}

const KEYS: [u64; 4] = [0, 100_000, 200_000, (1 << 18) - 1];

#[test]
fn a_catalogue_without_its_disks_is_rebuilt_by_living_nodes() {
    let mut trio = Trio::start();
    let [sealed, mutable] = tables(&trio);
    let mneme = trio.mneme();
    for (stamp, more) in [(1.0, "--create"), (2.0, "--no-publish")] {
        let path = trio.path("rows.npy");
        write_f32_npy(&path, &[9, 1], &[stamp; 9]);
        let path = path.to_str().expect("UTF-8");
        mneme.ok(&["import", "versions", path, "--seal", more]);
    }
    mneme.ok("table publish small --from versions --quantize int8");
    // The publish does not wait for the node. A pull makes it learn of the version.
    assert_eq!(Rows::open(&trio.client(), "small").pull(&[8]), [1.0]);
    trio.lose_catalogue();
    wait_until(limits::SOON, "two nodes that wait", || {
        waiting(&mneme).len() == 2
    });
    // Nothing is allocated, nothing is said to be absent, and sealed rows are served.
    mneme.refused(1, CREATE, &["mneme catalogue rebuild"]);
    mneme.refused(1, "pull sealed --keys 1", &["mneme catalogue rebuild"]);
    assert_eq!(sealed.pull(&KEYS), [1.0; 16]);
    mutable
        .push(PushMode::Assign, &KEYS, &[9.0; 16])
        .expect_err("the lease is over");

    let plan = mneme.ok("catalogue rebuild --dry-run --json");
    assert_eq!(plan.json()["done"], false);
    for table in ["sealed", "mutable", "versions"] {
        assert_eq!(fate(&plan, table), "whole");
    }
    let rebuilt = mneme.ok("catalogue rebuild");
    assert!(rebuilt.stdout.ends_with("rebuilt\n"), "{rebuilt:#?}");

    // Old and new clients find everything at once, without any restart.
    let client = trio.client();
    assert_eq!(Rows::open(&client, "mutable").pull(&KEYS), [2.0; 16]);
    assert_eq!(sealed.pull(&KEYS), [1.0; 16]);
    assert_eq!(mutable.pull(&KEYS), [2.0; 16]);
    assert_eq!(Rows::open(&client, "small").pull(&[8]), [1.0]);
    // A staged version stays staged.
    let versions = Rows::open(&client, "versions");
    assert_eq!(versions.pull(&[8]), [1.0]);
    mneme.ok("table publish versions");
    assert_eq!(Rows::open(&trio.client(), "versions").pull(&[8]), [2.0]);
    mutable
        .push(PushMode::Add, &KEYS, &[1.0; 16])
        .expect("a push");
    assert_eq!(Rows::open(&client, "mutable").pull(&KEYS), [3.0; 16]);
    assert_eq!(Rows::open(&client, "sealed").pull(&KEYS), [1.0; 16]);
    let grants = mneme.json("table describe sealed")["grants"].clone();
    assert_eq!(grants, json!({"ann": "read"}));
    let new = Rows::create(&client, hashed("new", 1, sgd(1.0)));
    new.assign(&[7], &[7.0]);
    assert_eq!(new.pull(&[7]), [7.0]);
    mneme.refused(1, "catalogue rebuild", &["nothing to rebuild"]);

    // After the rebuild, the catalogue and its nodes restart normally.
    trio.restart_meta();
    trio.restart(0).line("ready");
    wait_until(limits::SOON, "sealed rows of a new process", || {
        let pulled = sealed.pull_with(&KEYS, Missing::Default);
        pulled.is_ok_and(|(rows, _)| rows == [1.0; 16])
    });
}

#[test]
fn a_rebuild_waits_for_restarted_nodes_and_names_the_missing_ones() {
    let mut trio = Trio::start();
    let [sealed, mutable] = tables(&trio);
    let mneme = trio.mneme();
    trio.nodes[0].kill();
    trio.nodes[1].kill();
    trio.lose_catalogue();
    let refused = mneme.run("catalogue rebuild");
    assert!(refused.stderr.contains("no node remembers"), "{refused:#?}");
    trio.start_again(0);
    wait_until(limits::SOON, "n1 waits", || {
        waiting(&mneme) == [json!("n1")]
    });
    mneme.refused(1, "catalogue rebuild", &["no answer yet from n2", "--yes"]);
    let plan = mneme.ok("catalogue rebuild --dry-run --json");
    assert_eq!(fate(&plan, "sealed"), "partly");
    trio.start_again(1);
    wait_until(limits::SOON, "both wait", || waiting(&mneme).len() == 2);
    // A client that has the sealed table's map can read it, although its nodes are not registered.
    wait_until(limits::SOON, "sealed rows of waiting nodes", || {
        let pulled = sealed.pull_with(&KEYS, Missing::Default);
        pulled.is_ok_and(|(rows, _)| rows == [1.0; 16])
    });
    let plan = mneme.ok("catalogue rebuild --json");
    assert_eq!(fate(&plan, "sealed"), "whole");
    assert_eq!(fate(&plan, "mutable"), "lost");
    assert_eq!(fate(&plan, "on-disk"), "whole");
    for server in &mut trio.nodes {
        server.line("ready");
    }
    assert_eq!(sealed.pull(&KEYS), [1.0; 16]);
    let error = mutable
        .push(PushMode::Add, &KEYS, &[1.0; 16])
        .expect_err("lost");
    assert_matches!(error, ClientError::Refused(Refusal::TableLost { .. }));
    assert_eq!(Rows::open(&trio.client(), "on-disk").pull(&KEYS), [3.0; 16]);
    mneme.ok("table reset mutable");
    assert_eq!(Rows::open(&trio.client(), "mutable").pull(&KEYS), [0.0; 16]);
}

/// A catalogue that has tables of its own takes no node of another cluster.
#[test]
fn a_node_at_the_wrong_catalogue_is_refused() {
    let mut trio = Trio::start();
    let _tables = tables(&trio);
    trio.nodes[0].kill();
    trio.nodes[1].kill();
    trio.lose_catalogue();
    std::fs::remove_dir_all(trio.path("n2")).expect("its directory is there");
    trio.start_again(1).line("ready");
    let _table = Rows::create(&trio.client(), hashed("other", 1, sgd(1.0)));
    let mut lost = trio.launch(0);
    lost.assert_fails(&["has tables of cluster"]);
}

/// A silent node is declared dead within its lease plus a second, and returns with its rows.
#[test]
fn a_dead_node_is_named_and_returns_with_its_rows() {
    let trio = Trio::start();
    let client = trio.client();
    let rows = Rows::create(&client, spread("t"));
    rows.assign(&KEYS, &[5.0; 16]);
    let on_n2 = |key: &&u64| rows.table.where_key(**key).expect("a place").node == "n2";
    let key = *KEYS.iter().find(on_n2).expect("a row on n2");
    let mneme = trio.mneme();
    let state = |name: &str| {
        let list = mneme.json("node list");
        let nodes = list["nodes"].as_array().expect("a list").clone();
        let node = nodes.into_iter().find(|node| node["name"] == name);
        node.expect("it is listed")["state"].clone()
    };
    trio.nodes[1].pause();
    wait_until(limits::SOON, "n2 is dead", || state("n2") == "dead");
    assert_eq!(state("n1"), "alive");
    let described = mneme.json("table describe t");
    assert_eq!(described["unavailable"], json!(["n2"]));
    // A partial pull names the dead node and does not wait for it, whatever the deadline.
    wait_until(limits::SOON, "a map that says so", || {
        let (start, mut row) = (Instant::now(), [0; 16]);
        let within = |ms| pull_within(Duration::from_millis(ms));
        let partial = rows.table.pull_partial(&[key], &mut row, &within(20_000));
        assert_eq!(partial.expect("no row").unavailable[0].node, "n2");
        let error = rows.table.pull(&[key], &mut row, &within(50));
        let error = error.expect_err("it is dead").to_string();
        assert_contains!(error, "'n2'");
        // The node may only be paused, so the error must not claim that its rows are lost.
        assert!(
            !error.contains("dead") || error.contains("with its process"),
            "{error}"
        );
        start.elapsed() < Duration::from_secs(2)
    });
    // No new shard is placed on the dead node.
    let new = Rows::create(&client, hashed("new", 1, sgd(1.0)));
    let shards = new.table.describe().expect("described").shards;
    assert!(shards.iter().all(|shard| shard.node_name == "n1"));

    trio.nodes[1].resume();
    wait_until(limits::SOON, "its rows are back", || {
        rows.push(PushMode::Add, &[key], &[1.0; 4]).is_ok()
    });
    assert_eq!(rows.pull(&[key]), [6.0; 4]);
    assert_eq!(state("n2"), "alive");
}

#[test]
fn a_table_with_a_dead_node_does_not_look_healthy() {
    let mut trio = Trio::start();
    let (client, mneme) = (trio.client(), trio.mneme());
    let spec = |name: &str, shards| with_shards(shards, hashed(name, 1, sgd(1.0)));
    let keys: Vec<u64> = (0..100).collect();
    Rows::create(&client, spec("a", 8)).assign(&keys, &[1.0; 100]);
    wait_until(limits::SOON, "heartbeats with all rows", || {
        client.list_tables().expect("a list")[0].rows == 100
    });
    trio.nodes[1].kill();
    wait_until(limits::SOON, "n2 is dead", || {
        let nodes = client.status().expect("a status").nodes;
        nodes.iter().any(|node| node.entry.dead)
    });
    let state = "mutable, 4 of 8 shards unavailable";
    // Nodes count the rows of a short list, but not those of a long one.
    for more in [0..1, 1..mneme_cli::limits::TABLES_COUNTED_MAX] {
        for n in more {
            let _healthy = Rows::create(&client, spec(&format!("b{n}"), 1));
        }
        for command in [&["status"][..], &["table", "list"]] {
            let tables = &mneme.json(command)["tables"];
            assert_eq!(tables[0]["state"], "mutable");
            assert_eq!(tables[0]["rows"], 100);
            assert_eq!(tables[0]["unavailable"], json!(["n2"]));
            assert_eq!(tables[0]["shards_unavailable"], 4);
            assert_eq!(tables[1].get("unavailable"), None);
            let text = mneme.ok(command).stdout;
            assert_contains!(text, &format!("{state} on n2"));
        }
    }
    let describe = "table describe a";
    assert_eq!(mneme.json(describe)["shards_unavailable"], 4);
    let text = mneme.ok(describe).stdout;
    assert_contains!(text, state);
    assert_eq!(text.matches("on live nodes").count(), 2, "{text}");
}

/// A rebuild notices an absent node even if no table on another node refers to it.
#[test]
fn a_rebuild_notices_a_missing_node_that_shares_no_table() {
    let mut trio = Trio::start();
    let _table = Rows::create(&trio.client(), dense("t", 10, 1, sgd(1.0)));
    trio.nodes[0].kill();
    trio.lose_catalogue();
    let mneme = trio.mneme();
    wait_until(limits::SOON, "the other node", || waiting(&mneme) == ["n2"]);
    mneme.refused(1, "catalogue rebuild", &["n1", "--yes"]);
}

#[test]
fn a_version_is_loaded_right_after_a_rebuild() {
    let mut trio = Trio::start();
    let mneme = trio.mneme();
    write_f32_npy(&trio.path("rows.npy"), &[9, 1], &[1.0; 9]);
    trio.ok("import t rows.npy --seal --create");
    // A node notices a rebuild within a second, so one round may come too late to show a fault.
    for _ in 0..2 {
        assert_eq!(Rows::open(&trio.client(), "t").pull(&[8]), [1.0]);
        trio.lose_catalogue();
        wait_until(limits::SOON, "two nodes that wait", || {
            waiting(&mneme).len() == 2
        });
        trio.ok("catalogue rebuild");
        trio.ok("import t rows.npy --seal");
    }
}
