//! Replacements that cannot succeed are refused before anything is given up.

use std::fmt::Write;
use std::ops::ControlFlow;
use std::path::Path;

use mneme_admin::Import;
use mneme_tests::files::write_filled_npy;
use mneme_tests::fleet::{Fleet, NodeSetup};
use mneme_tests::limits::SOON;
use mneme_tests::rows::Rows;
use mneme_tests::{Dev, Mneme, wait_until};

const HASHED: &str = "--kind hashed --dtype f32 --dim 256";

/// Writes rows of 1 KiB.
fn write_rows(path: &Path, rows: usize, value: f32) {
    write_filled_npy(path, &[rows, 256], value);
}

/// A node of 32 MiB with two tenants, and the commands of `ann` in `red`. `small.npy` has 10 rows,
/// and `large.npy` 12 MiB.
fn two_tenants() -> (Fleet, Mneme) {
    let dev = Dev::start_with(&["--nodes", "1", "--memory", "dram:32MiB"]);
    dev.mneme().ok("tenant create red");
    dev.mneme().ok("tenant create blue");
    write_rows(&dev.path("small.npy"), 10, 1.0);
    write_rows(&dev.path("large.npy"), 12 << 10, 2.0);
    let ann = dev.mneme_as("ann", Some("red"));
    (dev, ann)
}

/// I-13: the refusal does not say how much the neighbour has left.
#[test]
fn a_tenant_keeps_its_rows_when_a_neighbour_has_filled_the_node() {
    let (dev, ann) = two_tenants();
    for line in [
        &format!("table create t {HASHED} --shards 1"),
        "import t large.npy --no-keys",
        "snapshot create t --to ./saved",
        "import t small.npy --no-keys --replace --min-rows 1",
        "import s small.npy --create --seal",
        "import s small.npy --seal",
    ] {
        ann.ok(line);
    }
    let fill = "table create blue/b --kind dense --rows 24000 --dtype f32 --dim 256";
    wait_until(SOON, "room for the neighbour", || {
        dev.mneme().run(fill).code == 0
    });
    for line in [
        "import t large.npy --no-keys --replace",
        "snapshot restore ./saved --replace",
        "import s large.npy --seal --replace-previous",
    ] {
        let said = ann.refused(1, line, &["other tables leave less"]);
        assert!(!said.stderr.contains("free"), "{said:?}");
    }
    assert_eq!(Rows::open(&dev.client(), "red/t").lane(5), 1.0);
    ann.ok("table rollback s");
}

#[test]
fn no_rollback_is_given_up_for_a_version_beyond_the_quota() {
    let (dev, ann) = two_tenants();
    dev.mneme().ok("tenant set red --max-bytes 400KiB");
    ann.ok("import s small.npy --create --seal");
    ann.ok("import s small.npy --seal");
    let large = "import s large.npy --seal --replace-previous";
    ann.refused(1, large, &["max-bytes"]);
    ann.ok("table rollback s");
    ann.ok("import s small.npy --seal --replace-previous");
}

#[test]
fn no_rollback_is_given_up_for_rows_that_cannot_be_cast() {
    let fleet = Fleet::start(&[32]);
    fleet.ok("table create from --kind dense --rows 4 --dtype f32 --dim 1");
    let publish = "table publish t --from from --cast f16 --replace-previous";
    fleet.ok(publish);
    fleet.ok(publish);
    fleet.ok("push from --mode assign --keys 3 --values [[1e30]]");
    fleet.refused(publish, &["f16 does not hold"]);
    fleet.ok("table rollback t");
}

#[test]
fn no_rollback_is_given_up_for_memory_that_a_view_keeps() {
    let fleet = Fleet::start(&[32]);
    write_rows(&fleet.path("rows.npy"), 12 << 10, 1.0);
    fleet.ok("import t rows.npy --create --seal");
    let client = fleet.client();
    let _view = client.table("t").unwrap().view().unwrap();
    fleet.ok("import t rows.npy --seal");
    fleet.refused(
        "import t rows.npy --seal --replace-previous",
        &["close the views"],
    );
    fleet.ok("table rollback t");
}

#[test]
fn the_previous_version_stays_while_the_published_one_is_lost() {
    let mut fleet = Fleet::start(&[32]);
    write_rows(&fleet.path("rows.npy"), 10, 1.0);
    fleet.ok("import t rows.npy --create --seal");
    fleet.ok("import t rows.npy --seal");
    fleet.stop(0);
    std::fs::remove_dir_all(fleet.path(&fleet.table_folder("n0", "t")).join("sealed/2")).unwrap();
    fleet.start_again(0).line("ready");
    let table = fleet.client().table("t").unwrap();
    wait_until(SOON, "the previous version", || {
        table.versions().unwrap().previous.is_some()
    });
    let import = "import t rows.npy --seal --replace-previous";
    fleet.refused(import, &["mneme table rollback default/t"]);
    fleet.ok("table rollback t");
}

#[test]
fn a_file_is_read_before_the_table_is_emptied() {
    let fleet = Fleet::start(&[32]);
    let (client, path) = (fleet.client(), fleet.path("rows.npy"));
    write_rows(&path, 10, 1.0);
    fleet.ok("import t rows.npy --create");
    let import = Import::new("t", &path).replace(true);
    let checked = import.check(&client).unwrap();
    std::fs::write(&path, "").unwrap();
    assert!(checked.store(&mut |_| ControlFlow::Continue(())).is_err());
    assert_eq!(Rows::open(&client, "t").lane(5), 1.0);
}

#[test]
fn the_memory_of_string_ids_counts() {
    let fleet = Fleet::start(&[8]);
    fleet.ok("table create t --kind hashed --key-type string --dtype f32 --dim 1 --shards 1");
    fleet.ok("push t --mode assign --keys old --values [[1]]");
    let mut text = String::from("id,value\n");
    (0..40_000).for_each(|id| writeln!(text, "x{id:0240},2").unwrap());
    std::fs::write(fleet.path("rows.csv"), text).unwrap();
    fleet.refused("import t rows.csv --keys id --replace", &["would take"]);
    assert_eq!(fleet.ok("pull t --keys old")["rows"][0]["status"], "found");
}

#[test]
fn a_drained_node_does_not_count_towards_min_replicas() {
    let mut fleet = Fleet::start(&[32; 3]);
    fleet.ok("node drain n2");
    fleet.ok(&format!(
        "table create t {HASHED} --replicas 2 --min-replicas 2"
    ));
    write_rows(&fleet.path("rows.npy"), 10, 1.0);
    fleet.ok("import t rows.npy --no-keys");
    fleet.lose(1);
    let import = "import t rows.npy --no-keys --replace";
    fleet.refused(import, &["would refuse pushes", "table set default/t"]);
    assert_eq!(Rows::open(&fleet.client(), "t").lane(5), 1.0);
}

/// The cluster has the memory, but the shard that stays on the small node does not fit it.
#[test]
fn each_node_is_checked_also_while_another_is_dead() {
    let mut fleet = Fleet::start(&[16, 16]);
    fleet.ok(&format!("table create t {HASHED} --shards 2"));
    write_rows(&fleet.path("small.npy"), 10, 1.0);
    write_rows(&fleet.path("large.npy"), 40 << 10, 2.0);
    fleet.ok("import t small.npy --no-keys");
    let mut large = fleet.setup(1).clone();
    large.mib = 256;
    fleet.add_ready(large);
    fleet.lose(1);
    let refusal = ["would take on node 'n0'"];
    fleet.refused("import t large.npy --no-keys --replace", &refusal);
    fleet.start_again(1).line("ready");
    assert_eq!(Rows::open(&fleet.client(), "t").count(), 10);
}

#[test]
fn a_delta_beyond_the_limit_deletes_nothing() {
    let fleet = Fleet::start(&[32]);
    for line in [
        "table create t --kind hashed --dtype f32 --dim 1",
        "push t --mode assign --keys 1,2 --values [[1],[2]]",
        "snapshot create t --to ./saved --name a",
        "push t --mode delete --keys 1",
        "push t --mode assign --keys 3,4,5 --values [[3],[4],[5]]",
        "snapshot create t --to ./saved --name b",
        "export t delta.safetensors --since ./saved@a --until ./saved@b",
        "snapshot restore ./saved@a --as copy",
        "table set copy --max-rows 3",
    ] {
        fleet.ok(line);
    }
    fleet.refused("import copy delta.safetensors --delta", &["max-rows"]);
    assert_eq!(Rows::open(&fleet.client(), "copy").lane(1), 1.0);
}

#[test]
fn tables_that_fit_their_node_only_one_by_one_are_not_replaced() {
    let mut fleet = Fleet::start(&[64]);
    write_rows(&fleet.path("small.npy"), 10, 1.0);
    write_rows(&fleet.path("large.npy"), 12 << 10, 2.0);
    for table in ["a", "b"] {
        fleet.ok(&format!("table create {table} {HASHED} --shards 1"));
        fleet.ok(&format!("import {table} large.npy --no-keys"));
    }
    fleet.ok("snapshot create a b --to ./saved");
    for table in ["a", "b"] {
        fleet.ok(&format!(
            "import {table} small.npy --no-keys --replace --min-rows 1"
        ));
    }
    let fill = "table create c --kind dense --rows 40000 --dtype f32 --dim 256";
    wait_until(SOON, "room for c", || fleet.mneme().run(fill).code == 0);
    let empty = NodeSetup::with_mib(256);
    fleet.add_ready(empty);
    fleet.refused("snapshot restore ./saved --replace", &["its tables", "n0"]);
    assert_eq!(Rows::open(&fleet.client(), "a").lane(5), 1.0);
}
