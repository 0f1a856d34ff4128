//! kill -9 and what is there afterwards.

use std::assert_matches;

use mneme_client::ClientError;
use mneme_proto::frame::PushMode;
use mneme_tests::files::{Tensor, write_safetensors};
use mneme_tests::rows::{Rows, bits, dense, hashed, in_memory, sgd};
use mneme_tests::{Dev, Trio, limits, wait_until};
use serde_json::{Value, json};

/// Tables, schemas and sealed rows survive; rows of durability `memory` are lost, and said to be.
#[test]
fn kill_dev_and_start_again() {
    let mut dev = Dev::start();
    let values: Vec<f32> = (0..64_000).map(|i| i as f32 * 0.1).collect();
    let path = dev.path("real.safetensors");
    write_safetensors(&path, &[Tensor::f32("w", &[1000, 64], values.clone())]);
    let file = path.to_str().expect("UTF-8").to_owned();
    let before = {
        let mneme = dev.mneme();
        mneme.ok(&["import", "sealed", &file, "--create", "--seal"]);
        let client = dev.client();
        let pushed = Rows::create(&client, in_memory(hashed("pushed", 2, sgd(0.25))));
        let _ = Rows::create(&client, in_memory(hashed("untouched", 2, sgd(0.25))));
        pushed.gradient(&[1, 2], &[1.0; 4]);
        schema(&mneme.json("table describe pushed"))
    };
    dev.restart_all();

    let ids: Vec<u64> = (0..1000).collect();
    let client = dev.client();
    assert_eq!(dev.mneme().table_state("sealed"), "sealed");
    assert!(
        bits(&Rows::open(&client, "sealed").pull(&ids)) == bits(&values),
        "sealed rows"
    );

    assert_eq!(dev.mneme().table_state("pushed"), "lost");
    let mneme = dev.mneme();
    let described = mneme.json("table describe pushed");
    assert_eq!(schema(&described), before);
    // Only the shards of the two keys are lost. The others never took a push.
    assert_eq!(described["lost_shards"], json!([7, 22]));
    mneme.refused(
        1,
        "pull pushed --keys 1",
        &["lost", "import", "table reset"],
    );
    let push = "push pushed --mode gradient --keys 1 --values [[1,1]]";
    mneme.refused(1, push, &["lost", "import", "table reset", "on disk"]);
    mneme.ok("table reset pushed");
    mneme.ok(push);
    let pull = || mneme.json("pull pushed --keys 1,2");
    assert_eq!(pull()["rows"][0]["values"][0], -0.25);
    assert_eq!(pull()["rows"][1]["status"], "default");

    // Nothing could be lost of a table that never took a push.
    assert_eq!(dev.mneme().table_state("untouched"), "mutable");
    let untouched = Rows::open(&client, "untouched");
    untouched.gradient(&[1], &[1.0; 2]);
    assert_eq!(untouched.pull(&[1]), [-0.25; 2]);
}

/// The table's identity and schema in the output of `describe`, without counts or placement.
fn schema(described: &Value) -> Value {
    let kept = [
        "name",
        "kind",
        "planes",
        "optimizer",
        "init",
        "seed",
        "default",
        "id",
    ];
    let object = described.as_object().expect("an object").clone();
    object
        .into_iter()
        .filter(|(name, _)| kept.contains(&name.as_str()))
        .collect()
}

/// A table that is created while a node is still restarting accepts pushes at once.
#[test]
fn tables_made_while_a_node_starts_take_pushes() {
    let mut trio = Trio::start();
    let client = trio.client();
    let keys: Vec<u64> = (0..64).collect();
    for round in 0..3 {
        trio.restart(0);
        let table = Rows::create(&client, hashed(&format!("t{round}"), 1, sgd(1.0)));
        table.gradient(&keys, &[-1.0; 64]);
        assert_eq!(table.pull(&keys), [1.0; 64], "round {round}");
    }
}

/// A lost table takes an import like a new one.
#[test]
fn lost_rows_can_be_imported_again() {
    let mut dev = Dev::start();
    let path = dev.path("t.safetensors");
    write_safetensors(
        &path,
        &[Tensor::f32("w", &[10, 2], (0..20).map(|i| i as f32))],
    );
    let file = path.to_str().expect("UTF-8").to_owned();
    let _ = Rows::create(&dev.client(), in_memory(dense("t", 10, 2, sgd(1.0))));
    dev.mneme().ok(&["import", "t", &file]);
    dev.restart_all();
    assert_eq!(dev.mneme().table_state("t"), "lost");
    dev.mneme().ok(&["import", "t", &file]);
    assert_eq!(Rows::open(&dev.client(), "t").pull(&[9]), [18.0, 19.0]);
}

/// Killed at any moment of a load, a sealed table is its old version, whole (I-8).
#[test]
fn a_load_cut_short_leaves_the_old_version() {
    let mut dev = Dev::start();
    let path = dev.path("t.safetensors");
    let file = path.to_str().expect("UTF-8").to_owned();
    let version = |v: f32| Tensor::f32("w", &[20_000, 64], (0..20_000 * 64).map(move |_| v));
    write_safetensors(&path, &[version(1.0)]);
    dev.mneme()
        .ok(&["import", "t", &file, "--create", "--seal"]);
    write_safetensors(&path, &[version(2.0)]);
    for round in limits::short_or_soak(1..3, 0..3) {
        let mneme = dev.mneme();
        let import = file.clone();
        let loading = std::thread::spawn(move || mneme.run(&["import", "t", &import, "--seal"]));
        // Let the load get a little further in each round.
        let used = dev.process().resident_bytes();
        wait_until(limits::SOON, "some of the load", || {
            loading.is_finished() || dev.process().resident_bytes() > used + (round << 20)
        });
        dev.kill_all();
        let published = loading.join().expect("no panic").code == 0;
        dev.start_all();
        assert_eq!(dev.mneme().table_state("t"), "sealed");
        let ids: Vec<u64> = (0..20_000).collect();
        let rows = Rows::open(&dev.client(), "t").pull(&ids);
        assert!(
            rows.iter().all(|v| *v == rows[0]),
            "a mixture of two versions"
        );
        assert!(rows[0] == 2.0 || !published, "a published version is gone");
    }
}

/// Killed many times while it takes pushes: it starts again each time, and never answers with
/// less than it acknowledged unless it says that the rows are lost.
#[test]
fn dev_restarts_after_each_of_many_kills() {
    let mut dev = Dev::start();
    let _ = Rows::create(&dev.client(), in_memory(hashed("t", 1, sgd(1.0))));
    for _ in 0..5 {
        let client = dev.client();
        if dev.mneme().table_state("t") == "lost" {
            client.reset_table("t").expect("a reset");
        }
        let rows = Rows::open(&client, "t");
        for _ in 0..20 {
            rows.gradient(&[1], &[-1.0]);
        }
        dev.restart_all();
        let rows = Rows::open(&dev.client(), "t");
        let error = rows
            .push(PushMode::Gradient, &[1], &[-1.0])
            .expect_err("the rows are lost");
        assert_matches!(error, ClientError::Refused(_));
    }
}

/// Rows of durability `memory` are also lost in a clean shutdown, and reported as lost.
#[test]
fn rows_of_durability_memory_are_lost_in_a_clean_shutdown_too() {
    let mut dev = Dev::start();
    Rows::create(&dev.client(), in_memory(hashed("t", 1, sgd(1.0)))).gradient(&[1], &[-1.0]);
    dev.stop_all();
    dev.start_all();
    assert_eq!(dev.mneme().table_state("t"), "lost");
}

/// I-3: a certificate identifies one node. A second process with it is refused while the first
/// lives, whose rows stay. Once the first is gone with its disk, the next process takes its place.
#[test]
fn a_second_process_takes_a_nodes_name_only_after_the_first_is_gone() {
    let mut trio = Trio::start();
    let table = Rows::create(&trio.client(), dense("t", 1 << 20, 4, sgd(1.0)));
    let keys = [0, 200_000, 500_000, (1 << 20) - 1];
    table.assign(&keys, &[5.0; 16]);
    let mut twin = trio.launch_twin(0, "twin");
    let runs = format!("node 'n1' runs at {}", trio.address(0));
    twin.assert_fails(&[&runs, "cert issue"]);
    assert_eq!(table.pull(&keys), [5.0; 16]);

    trio.nodes[0].kill();
    let mut next = trio.launch_twin(0, "next");
    next.line("ready");
    let list = trio.ok("table list");
    assert_eq!(list["tables"][0]["state"], "lost");
    // A process on the old disk is refused, because the node has been replaced.
    let mut late = trio.launch(0);
    late.assert_fails(&["node 'n1' runs at"]);
}
