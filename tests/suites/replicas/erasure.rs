//! Rows that are erased from tables, their versions, the nodes' files and the backups.

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use mneme_admin::Publish;
use mneme_client::blocking::{Client, Table};
use mneme_client::{LoadAt, LoadRows, PathChoice, PushMode, PushOptions, Status};
use mneme_tests::files::{f32_bytes, files_below, flip_bit, write_f32_npy, write_filled_npy};
use mneme_tests::fleet::{Fleet, NodeSetup};
use mneme_tests::limits::SOON;
use mneme_tests::rows::{Rows, pull_within};
use mneme_tests::{Dev, wait_until};
use serde_json::json;

use super::{heal, revive};
use crate::disk;

const DIM: usize = 8;
const MARKED: &str = "erika.mustermann";
const MARKED_ROW: [f32; DIM] = [0.123, -4.56, 7.89, 1.357, -2.468, 3.579, 6.543, -7.654];

/// The rows of these ids, with `None` for an id without one.
fn rows_of(table: &Table, ids: &[String]) -> Vec<Option<Vec<f32>>> {
    let mut rows = vec![0.0; ids.len() * DIM];
    let statuses = table.pull_strings_f32(ids, &mut rows, &pull_within(SOON));
    let rows = statuses.unwrap().into_iter().zip(rows.chunks(DIM));
    Vec::from_iter(rows.map(|(status, row)| (status == Status::Found).then(|| row.to_vec())))
}

fn assign(table: &Table, ids: &[String], rows: &[f32]) {
    let pushed = table.push_strings(PushMode::Assign, ids, rows, &PushOptions::default());
    pushed.unwrap();
}

/// The files of the nodes and of the repository that have any of these byte strings.
fn holders(fleet: &Fleet, traces: &[Vec<u8>]) -> Vec<PathBuf> {
    let folders = ["n0", "n1", "n2", "m1", "backups"].map(|name| fleet.path(name));
    let has_trace = |file: &PathBuf| {
        let bytes = std::fs::read(file).unwrap_or_default();
        (traces.iter()).any(|trace| memchr::memmem::find(&bytes, trace).is_some())
    };
    let files = folders.iter().flat_map(|folder| files_below(folder));
    files.filter(has_trace).collect()
}

/// Makes a training table, its int8 serving table with two versions, and a bundle with two.
fn ship(fleet: &Fleet, client: &Client, others: &[String]) -> [&'static str; 4] {
    let row = "--kind hashed --key-type string --dtype f32 --dim 8 --optimizer adagrad";
    fleet.ok(&format!("table create users {row} --shards 2 --replicas 2"));
    let users = client.table("users").unwrap();
    let rows = Vec::from_iter((0..others.len() * DIM).map(|at| at as f32));
    assign(&users, others, &rows);
    assign(&users, &[MARKED.into()], &MARKED_ROW);
    std::fs::create_dir(fleet.path("backups")).unwrap();
    let place = fleet.path("backups");
    fleet.ok(&format!("repository add backups {}", place.display()));
    fleet.ok("snapshot create users --to backups --name step");
    for number in [1, 2] {
        fleet.ok("table publish live --from users --quantize int8");
        let from = "--from backups@step --replicas 2";
        fleet.ok(&format!("bundle publish ranker {from} --number {number}"));
        fleet.ok(&format!("bundle label ranker live {number}"));
    }
    fleet.ok("snapshot delete backups@step");
    fleet.ok("table set live --protect --replicas 2 --wait");
    ["users", "live", "ranker.1.users", "ranker.2.users"]
}

#[test]
fn an_erased_row_leaves_all_files_and_never_returns() {
    let mut fleet = Fleet::start(&[]);
    for _ in 0..3 {
        fleet.add_ready(NodeSetup::with_mib(256).options("--scrub-interval 2s"));
    }
    let client = fleet.client();
    let others = Vec::from_iter((0..200).map(|user| format!("user-{user}")));
    let marked = [MARKED.to_owned()];
    let names = ship(&fleet, &client, &others);
    let tables = names.map(|name| client.table(name).unwrap());
    let before = tables.each_ref().map(|table| rows_of(table, &others));
    let mut quantized = vec![0; tables[1].spec().row_bytes() as usize];
    (tables[1].pull_strings(&marked, &mut quantized, &pull_within(SOON))).unwrap();
    let key = mneme_client::string_key(MARKED).to_le_bytes().to_vec();
    let traces = [MARKED.into(), key, f32_bytes(&MARKED_ROW), quantized];
    let back_up = "snapshot create --all --to backups --since latest --full-every 3 --keep 2";
    fleet.ok(back_up);
    for trace in traces.chunks(1) {
        assert!(!holders(&fleet, trace).is_empty());
    }

    let erase = format!("table erase users live ranker:users --keys {MARKED}");
    let planned = fleet.mneme().ok(&format!("{erase} --dry-run")).stdout;
    assert_contains!(planned, "would replace the previous version");
    assert!(tables.iter().all(|own| rows_of(own, &marked) != [None]));

    fleet.nodes[2].kill();
    wait_until(SOON, "a dead node", || fleet.node(2)["state"] == "dead");
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for path in [PathChoice::Auto, PathChoice::Tcp] {
            let client = fleet.client_by(path);
            let tables = names.map(|name| client.table(name).unwrap());
            let (is_over, others, before) = (&is_over, &others, &before);
            scope.spawn(move || {
                while !is_over.load(Ordering::Relaxed) {
                    assert!(&tables.each_ref().map(|table| rows_of(table, others)) == before);
                }
            });
        }
        let ended = fleet.mneme().run(&erase);
        is_over.store(true, Ordering::Relaxed);
        assert_contains!(ended.stderr, "the rows may not be gone yet");
        assert_contains!(ended.stdout, "node 'n2' is dead");
    });
    revive(&mut fleet, 2);
    heal(&fleet);
    wait_until(SOON, "no removed copy", || {
        fleet.mneme().run(&erase).code == 0
    });
    assert!(!fleet.meta.stderr().contains(MARKED));
    assert_contains!(fleet.meta.stderr(), "to erase rows of table default/live");

    for _ in 0..4 {
        fleet.ok(back_up);
    }
    wait_until(SOON, "files without the row", || {
        let left = holders(&fleet, &traces);
        println!("{left:?}");
        left.is_empty()
    });
    fleet.ok("table set live --no-protect");
    fleet.ok("table rollback live");
    fleet.ok("bundle rollback ranker --from 2");
    fleet.restart_all();
    for (table, before) in tables.iter().zip(before) {
        assert_eq!(rows_of(table, &marked), [None]);
        assert!(rows_of(table, &others) == before);
    }
}

/// Imports a dense version whose rows have one element.
fn import(dev: &Fleet, rows: &[f32], options: &str) {
    write_f32_npy(&dev.path("rows.npy"), &[rows.len(), 1], rows);
    dev.ok(&format!("import t rows.npy --seal {options}"));
}

fn served(dev: &Fleet) -> Vec<f32> {
    Rows::open(&dev.client(), "t").pull(&[0, 1])
}

#[test]
fn only_versions_that_hold_a_row_are_given_up() {
    for tier in ["auto", "disk"] {
        let dev = Dev::start_with(&["--nodes", "1"]);
        import(&dev, &[1.0, 0.0], &format!("--create --tier {tier}"));
        dev.ok("table set t --previous-on-disk true");
        import(&dev, &[2.0, 7.0], "");
        import(&dev, &[3.0, 7.0], "--no-publish");
        let erased = &dev.ok("table erase t --keys 1,1,99")["tables"][0];
        assert_eq!(erased["released_previous"], json!(null));
        assert_eq!(erased["released_staged"], json!([3]));
        assert_eq!(served(&dev), [2.0, 0.0]);

        let again = &dev.ok("table erase t --keys 1")["tables"][0];
        assert_eq!(
            [&again["rows"], &again["new_version"]],
            [&json!(0), &json!(null)]
        );
        dev.ok("table rollback t");
        assert_eq!(served(&dev), [1.0, 0.0]);

        import(&dev, &[0.0, 5.0], "--no-publish --if-version 1");
        dev.ok("table erase t --keys 0");
        assert_eq!(served(&dev), [0.0, 0.0]);
        dev.ok("table publish t");
        assert_eq!(served(&dev), [0.0, 5.0]);
    }
}

#[test]
fn a_staged_version_is_kept_while_one_of_its_nodes_is_away() {
    let mut fleet = Fleet::start(&[256; 2]);
    let rows = |value| vec![value; 1 << 16];
    import(&fleet, &rows(0.0), "--create --shards 2");
    import(&fleet, &[&[0.0], &rows(1.0)[1..]].concat(), "--no-publish");
    fleet.restart(1).line("ready");
    wait_until(SOON, "an erasure", || {
        fleet.mneme().run("table erase t --keys 0").code == 0
    });
    wait_until(SOON, "the staged version", || {
        fleet.mneme().run("table publish t").code == 0
    });
    assert_eq!(served(&fleet), [0.0, 1.0]);
}

#[test]
fn kept_mutable_rows_views_and_open_versions_are_named() {
    let dev = Dev::start_with(&["--nodes", "1"]);
    dev.ok("table create h --kind hashed --dtype f32 --dim 1");
    let rows = Rows::open(&dev.client(), "h");
    rows.assign(&[1, 2], &[1.0, 2.0]);
    dev.ok("table seal h");
    let erase = |line: &str| dev.mneme().run(&format!("table erase {line}"));
    dev.ok("table erase h --keys 3 --release-mutable");
    dev.refused("table erase h nothing --keys 1", &["nothing"]);
    assert_eq!(rows.pull(&[1]), [1.0], "a wrong name changes nothing");
    let named = erase("h --keys 1");
    assert_contains!(named.stderr, "--release-mutable");
    assert_eq!(named.code, 1);
    dev.ok("table erase h --keys 1 --release-mutable");
    dev.refused("table rollback h", &["no version"]);
    assert_eq!(Rows::open(&dev.client(), "h").pull(&[1, 2]), [0.0, 2.0]);

    import(&dev, &[1.0, 7.0], "--create");
    let view = dev.client().table("t").unwrap().view().unwrap();
    assert_contains!(erase("t --keys 1").stderr, "views of");
    drop(view);
    wait_until(SOON, "the view's end", || erase("t --keys 1").code == 0);

    dev.ok("bundle begin ranker --number 1");
    dev.ok("import ranker.1.t rows.npy --create --seal");
    assert_contains!(erase("ranker:t --keys 1").stderr, "is open");
    dev.ok("bundle commit ranker@1");
    dev.ok("table erase ranker:t --keys 1");
    let committed = Rows::open(&dev.client(), "ranker.1.t");
    assert_eq!(committed.pull(&[0, 1]), [1.0, 0.0]);
}

#[test]
fn an_erasure_counts_on_the_room_that_it_frees_and_reports_what_it_did_before_an_error() {
    let fleet = Fleet::start(&[32]);
    let import_rows = |count: usize, options: &str| {
        let rows = vec![1.0; count * 256];
        write_f32_npy(&fleet.path("rows.npy"), &[count, 256], &rows);
        fleet.ok(&format!("import {options} rows.npy --seal"));
    };
    import_rows(12_000, "t --create");
    import_rows(12_000, "t");
    fleet.refused("table erase t --keys 0", &["--release-previous"]);
    fleet.ok("table erase t --keys 0 --release-previous --dry-run");
    fleet.ok("table erase t --keys 0 --release-previous");

    import_rows(12_000, "other --create");
    fleet.ok("table create h --kind hashed --dtype f32 --dim 1 --shards 1");
    Rows::open(&fleet.client(), "h").assign(&[1], &[1.0]);
    let told = ["stopped at table 'default/t'", "'default/h': erased 1"];
    fleet.refused("table erase h t --keys 1", &told);
}

#[test]
fn an_erasure_refuses_an_ambiguous_file_of_keys() {
    let dev = Dev::start_with(&["--nodes", "1"]);
    dev.ok("table create h --kind hashed --dtype f32 --dim 1");
    dev.ok("table create s --kind hashed --key-type string --dtype f32 --dim 1");
    let rows = Rows::open(&dev.client(), "h");
    rows.assign(&[1, 2, 3], &[1.0, 2.0, 3.0]);
    let erase = |table: &str, file: &str, text: &str| {
        std::fs::write(dev.path(file), text).unwrap();
        format!("table erase {table} --keys-file {file}")
    };
    dev.refused(&erase("h", "a.csv", "1,2\n"), &["no column `keys`"]);
    dev.refused(&erase("s", "a.csv", "ann\nbob\n"), &["may be a header"]);
    dev.refused(
        &erase("h", "a.csv", "id,user_id\n1,2\n"),
        &["'id' may not be"],
    );
    dev.refused(
        &erase("h", "a.txt", "1\n2 3\n"),
        &["'2 3' may be several keys"],
    );
    for text in [
        "id,user\n1,2\n",
        "ticket_id,account\n1,2\n",
        "item_id,user\n1,2\n",
    ] {
        dev.refused(&erase("h", "a.csv", text), &["may not be the key column"]);
    }
    for text in ["SKU-123A\nSKU-124B\n", "ann@mail.co.id\n"] {
        dev.refused(&erase("s", "a.csv", text), &["may be a header"]);
    }
    assert_eq!(rows.pull(&[1, 2, 3]), [1.0, 2.0, 3.0]);

    dev.ok(&erase("h", "a.csv", "count,keys\n2,1\n"));
    let said = dev.mneme().ok(&erase("h", "a.txt", "3 \r\n\n9\n")).stdout;
    assert_contains!(said, "looked for 2 keys");
    assert_eq!(rows.pull(&[1, 2, 3]), [0.0, 2.0, 0.0]);
    let erased = dev.ok(&erase("s", "a.txt", "\"a\"\nb \nc\n"));
    assert_contains!(erased["warnings"].to_string(), "around 2 ids");

    let hashed = ["ann", "2", "bob"].map(mneme_client::string_key);
    rows.assign(&hashed, &[1.0; 3]);
    dev.mneme()
        .refused(2, "table erase h --keys ann", &["--hash-ids"]);
    dev.refused(&erase("h", "a.txt", "ann\n"), &["--hash-ids"]);
    dev.ok("table erase h --keys ann --hash-ids");
    dev.ok(&(erase("h", "a.txt", "2\n") + " --hash-ids"));
    assert_eq!(rows.pull(&hashed), [0.0, 0.0, 1.0]);
    assert_eq!(rows.pull(&[2]), [2.0]);

    for (table, text, keys) in [
        ("h", "user_id,requested\n2,2027-01-01\n", 1),
        ("h", "id,requested\n2,2027-01-01\n", 1),
        ("h", "user_id,reason\n2,asked\n", 1),
        ("h", "user_id\n", 0),
        ("s", "sku\na\nb\n", 2),
        ("s", "sku,requested\n", 0),
        ("s", "", 0),
    ] {
        assert_eq!(dev.ok(&erase(table, "a.csv", text))["keys"], keys, "{text}");
    }
    assert_eq!(rows.pull(&[2]), [0.0]);
}

#[test]
fn a_restore_says_that_its_snapshot_is_older_than_an_erasure() {
    let dev = Dev::start_with(&["--nodes", "1"]);
    dev.ok("table create users --kind hashed --dtype f32 --dim 1");
    Rows::open(&dev.client(), "users").assign(&[7, 8], &[1.0, 2.0]);
    dev.ok("snapshot create users --to ./s --name old");
    dev.ok("table erase users --keys 7");
    dev.ok("snapshot create users --to ./s --name new");
    dev.ok("snapshot restore ./s@new --replace --refuse-erased");
    let refused = |options: &str| {
        let line = format!("snapshot restore ./s@old {options}");
        dev.refused(&line, &["erased since the snapshot"]);
    };
    refused("--replace");
    refused("--as copy --seal");
    assert_eq!(Rows::open(&dev.client(), "users").pull(&[7, 8]), [0.0, 2.0]);
    let warns = |line: &str, table: &str| {
        let advice = format!("mneme table erase default/{table}`");
        dev.refused(line, &["erased since the snapshot", "--allow-erased"]);
        let restored = dev.ok(&format!("{line} --allow-erased"));
        assert_contains!(restored["warnings"].to_string(), &advice);
    };
    warns(
        "bundle publish ranker --from ./s@old --number 1",
        "ranker.1.users",
    );
    warns("snapshot restore ./s@old --replace", "users");

    // A dropped table passes its erasure on.
    dev.ok("table drop users");
    refused("");
    refused("--as copy");
    assert!(dev.client().table("users").is_err());
    warns("snapshot restore ./s@old --as copy", "copy");
    warns("snapshot restore ./s@old", "users");

    // So does a dropped version of a bundle.
    dev.ok("bundle publish pruned --from ./s@new --number 1");
    dev.ok("snapshot create pruned.1.users --to ./s --name version");
    dev.ok("table erase pruned:users --keys 8 --only-named");
    dev.ok("bundle drop pruned@1");
    warns(
        "bundle publish pruned --from ./s@version --number 2",
        "pruned.2.users",
    );

    // A version that is newer than the erasure stays clean when an erased one is dropped.
    dev.ok("bundle publish ranker --from ./s@new --number 2 --allow-erased");
    dev.ok("table erase ranker:users --keys 9");
    dev.ok("bundle publish ranker --from ./s@new --number 3 --allow-erased");
    dev.ok("snapshot create ranker.3.users --to ./s --name clean");
    dev.ok("bundle drop ranker@1");
    dev.ok("snapshot restore ./s@clean --as clean --refuse-erased");
}

#[test]
fn a_source_that_is_erased_and_dropped_ends_its_publish() {
    let dev = Dev::start_with(&["--nodes", "1"]);
    let client = dev.client();
    dev.ok("table create users --kind hashed --dtype f32 --dim 1");
    Rows::open(&client, "users").assign(&[7, 8], &[1.0, 2.0]);
    let published = Publish::new("live", "users").run_with(&client, &mut |now| {
        if now.done_rows == 2 && client.table("users").is_ok() {
            dev.ok("table erase users --keys 7 --only-named");
            dev.ok("table drop users");
        }
        ControlFlow::Continue(())
    });
    assert_contains!(published.unwrap_err().to_string(), "users");
    assert!(client.table("live").is_err());
}

#[test]
fn a_restore_that_refuses_an_erasure_empties_no_table() {
    let dev = Dev::start_with(&["--nodes", "1"]);
    dev.ok("table create large --kind hashed --dtype f32 --dim 1");
    dev.ok("table create small --kind hashed --dtype f32 --dim 1");
    let large = Rows::open(&dev.client(), "large");
    large.assign(&Vec::from_iter(0..1000), &[1.0; 1000]);
    dev.ok("snapshot create large small --to ./s");
    large.assign(&[0], &[2.0]);
    dev.ok("table erase small --keys 7");
    dev.ok("table drop small");
    let restore = "snapshot restore ./s --replace";
    dev.refused(restore, &["erased since the snapshot"]);
    assert_eq!(large.pull(&[0]), [2.0]);
}

#[test]
fn an_erasure_names_the_tables_that_were_published_from_its_own() {
    let dev = Dev::start_with(&["--nodes", "1"]);
    dev.ok("table create users --kind hashed --dtype f32 --dim 1");
    Rows::open(&dev.client(), "users").assign(&[7, 8], &[1.0, 2.0]);
    dev.ok("table publish live --from users");
    dev.ok("table publish staged --from live --no-publish");
    dev.ok("snapshot create live --to ./s");
    dev.ok("snapshot restore ./s --as restored");
    let all = json!(["default/live", "default/staged", "default/restored"]);
    assert_eq!(
        dev.ok("table erase users --keys 7 --dry-run")["copies"],
        all
    );
    let advice = "name default/restored default/staged after them";
    let ended = dev.mneme().run("table erase users live --keys 7");
    assert_contains!(ended.stderr, advice);
    assert_eq!(ended.code, 1);
    // The version that the erasure has made keeps its sources.
    assert_eq!(
        dev.ok("table erase users --keys 8 --only-named")["copies"],
        all
    );

    // A daily job erases its list again, which its bundle has never had.
    dev.ok("table create trained --kind hashed --dtype f32 --dim 1");
    Rows::open(&dev.client(), "trained").assign(&[8], &[2.0]);
    dev.ok("snapshot create trained --to ./t");
    dev.ok("bundle publish ranker --from ./t --number 1");
    let copies =
        |key| dev.ok(&format!("table erase trained --keys {key} --only-named"))["copies"].clone();
    assert_eq!(copies(7), json!([]));
    assert_eq!(copies(8), json!(["default/ranker.1.trained"]));
}

#[test]
fn an_erasure_names_a_node_whose_log_waits_for_another_table() {
    let mut fleet = Fleet::start(&[]);
    fleet.add_ready(NodeSetup::with_mib(64).options("--scrub-interval 1s"));
    fleet.ok("table create other --kind hashed --dtype f32 --dim 8 --shards 1");
    Rows::open(&fleet.client(), "other").assign(&[1], &MARKED_ROW);
    let row = [f32_bytes(&MARKED_ROW)];
    let is_checkpoint = |file: &PathBuf| file.extension().is_some_and(|end| end == "checkpoint");
    wait_until(
        SOON,
        "a row that only a checkpoint has",
        || matches!(&holders(&fleet, &row)[..], [only] if is_checkpoint(only)),
    );
    fleet.nodes[0].kill();
    for file in holders(&fleet, &row) {
        let at = memchr::memmem::find(&std::fs::read(&file).unwrap(), &row[0]).unwrap();
        flip_bit(&file, at as u64);
    }
    fleet.start_again(0).line("ready");
    fleet.ok("table create users --kind hashed --dtype f32 --dim 1");
    wait_until(SOON, "the problem", || {
        fleet.problems().contains(&"n0 log_kept".into())
    });
    let named = fleet.mneme().run("table erase users --keys 7");
    assert_contains!(named.stderr, "node 'n0': its log keeps deleted rows");
    assert_eq!(named.code, 1);
    fleet.ok("table drop other");
    wait_until(SOON, "an erasure that ends", || {
        fleet.mneme().run("table erase users --keys 7").code == 0
    });
}

#[test]
fn kept_mutable_rows_are_read_once_for_many_keys() {
    const ROWS: u64 = 50_000;
    let fleet = Fleet::start(&[64]);
    fleet.ok("table create t --kind hashed --dtype f32 --dim 16 --shards 2 --durability memory");
    let rows = vec![1.0; 16 * ROWS as usize];
    Rows::open(&fleet.client(), "t").assign(&Vec::from_iter(0..ROWS), &rows);
    fleet.ok("table seal t");
    let table = fleet.client().table("t").unwrap();
    let read_bytes = |keys: u64| {
        let so_far = || {
            let io = std::fs::read_to_string(format!("/proc/{}/io", fleet.nodes[0].pid())).unwrap();
            io.split_whitespace()
                .nth(1)
                .unwrap()
                .parse::<u64>()
                .unwrap()
        };
        let (before, absent) = (so_far(), Vec::from_iter(ROWS..ROWS + keys));
        let found = table.find_rows(0.into(), &absent, Some(SOON)).unwrap();
        assert_eq!((found.shards.len(), found.keys.len()), (2, 0));
        so_far() - before
    };
    let few = read_bytes(100);
    assert!(read_bytes(300_000) < 3 * few);
}

#[test]
fn an_erasure_names_the_dead_node_of_mutable_rows_instead_of_waiting_for_it() {
    let mut fleet = Fleet::start(&[64]);
    fleet.ok("table create h --kind hashed --dtype f32 --dim 1");
    fleet.lose(0);
    fleet.refused("table erase h --keys 1", &["'n0'", "dead"]);
}

#[test]
fn the_last_whole_version_outlasts_a_bad_block_that_no_read_has_met() {
    let fleet = disk::with_copies(1);
    disk::import(&fleet, disk::SMALL, 2, "");
    disk::flip(&disk::sealed_file(&fleet, "n0"));
    for options in ["--dry-run", ""] {
        let erase = format!("table erase t --keys 7 {options}");
        fleet.refused(&erase, &["default/t", "bad blocks", "export --partial"]);
        let import = format!("import t t.npy --seal --replace-previous {options}");
        fleet.refused(&import, &["is the only complete one"]);
    }
    fleet.ok("table rollback t");
    fleet.ok("table erase t --keys 7 --release-previous");
    let found = Rows::open(&fleet.client(), "t").pull(&[7, 255]);
    assert!(found == [vec![0.0; disk::DIM], disk::values(&[255], 1)].concat());
}

#[test]
fn a_merge_reads_its_base_before_it_replaces_the_previous_version() {
    let fleet = disk::with_copies(1);
    disk::import(&fleet, disk::SMALL, 2, "");
    disk::flip(&disk::sealed_file(&fleet, "n0"));
    write_f32_npy(&fleet.path("one.npy"), &[1, disk::DIM], &[1.0; disk::DIM]);
    mneme_tests::files::write_npy(&fleet.path("key.npy"), "<u8", &[1], &[0; 8]);
    let merge = "import t one.npy --keys key.npy --seal --merge --replace-previous";
    fleet.refused(merge, &["is the only complete one"]);
    fleet.ok("table rollback t");
    disk::check(&fleet, "t", disk::SMALL, 1);
}

#[test]
fn an_erasure_releases_versions_for_its_quota_only_if_that_is_enough() {
    let fleet = Fleet::start(&[64]);
    fleet.ok("tenant create red");
    let import_rows = |count: usize, options: &str| {
        write_f32_npy(
            &fleet.path("rows.npy"),
            &[count, 256],
            &vec![1.0; count * 256],
        );
        fleet.ok(&format!("import red/t rows.npy --seal {options}"));
    };
    import_rows(1024, "--create");
    import_rows(4096, "");
    import_rows(1024, "--no-publish --min-rows 1");
    fleet.ok("tenant set red --max-bytes 7MiB");
    for options in ["--dry-run", ""] {
        let erase = format!("table erase red/t --keys 0 --release-previous {options}");
        fleet.refused(&erase, &["quota"]);
    }
    let versions = fleet.client().table("red/t").unwrap().versions().unwrap();
    assert!(versions.previous.is_some() && versions.staged.len() == 1);

    fleet.ok("tenant set red --max-bytes 8704KiB");
    for options in ["--dry-run", ""] {
        let erase = format!("table erase red/t --keys 0 --release-previous {options}");
        let erased = fleet.ok(&erase);
        assert_contains!(erased["warnings"], "no room");
        assert_eq!(erased["tables"][0]["released_staged"], json!([3]));
    }
}

#[test]
fn an_erasure_counts_string_ids_before_it_releases_a_version_for_its_quota() {
    let fleet = Fleet::start(&[64]);
    fleet.ok("tenant create red");
    let id = |number: u32| format!("u{number:0100}");
    for (rows, options) in [(1, "--create"), (1000, "")] {
        let lines = String::from_iter((0..rows).map(|number| id(number) + ",1\n"));
        std::fs::write(fleet.path("rows.csv"), format!("id,x\n{lines}")).unwrap();
        fleet.ok(&format!("import red/t rows.csv --seal {options}"));
    }
    let used = fleet.ok("tenant describe red")["used"]["bytes"].as_u64();
    let with_room_for_rows_alone = used.unwrap() + (64 << 10);
    fleet.ok(&format!(
        "tenant set red --max-bytes {with_room_for_rows_alone}"
    ));
    for options in ["", "--dry-run"] {
        fleet.refused(
            &format!("table erase red/t --keys {} {options}", id(0)),
            &["quota"],
        );
        assert_eq!(fleet.ok("table describe red/t")["previous_generation"], 1);
    }

    // One long id does not make a table of short ones look large.
    let long = "u".repeat(250);
    let lines = String::from_iter((0..1000).map(|number| format!("u{number},1\n")));
    std::fs::write(fleet.path("rows.csv"), format!("id,x\n{long},1\n{lines}")).unwrap();
    fleet.ok("tenant set red --max-bytes none");
    fleet.ok("import red/short rows.csv --create --seal");
    let used = fleet.ok("tenant describe red")["used"]["bytes"].as_u64();
    fleet.ok(&format!(
        "tenant set red --max-bytes {}",
        used.unwrap() + (200 << 10)
    ));
    fleet.ok(&format!("table erase red/short --keys {long}"));
}

#[test]
fn a_short_id_does_not_make_a_table_of_long_ones_look_small() {
    for tier in ["auto", "disk"] {
        let fleet = Fleet::start(&[64]);
        fleet.ok("tenant create red");
        let create = format!("--create --shards 1 --tier {tier}");
        for (rows, options) in [(0, &*create), (1000, "")] {
            let lines = String::from_iter((0..rows).map(|number| format!("u{number:0100},1\n")));
            std::fs::write(fleet.path("rows.csv"), format!("id,x\nu1,1\n{lines}")).unwrap();
            fleet.ok(&format!("import red/t rows.csv --seal {options}"));
        }
        let used = fleet.ok("tenant describe red")["used"]["bytes"].as_u64();
        let leave_kib = |room: u64| {
            let bytes = used.unwrap() + (room << 10);
            fleet.ok(&format!("tenant set red --max-bytes {bytes}"));
        };
        leave_kib(150);
        for options in ["--dry-run", ""] {
            fleet.refused(
                &format!("table erase red/t --keys u1 {options}"),
                &["quota"],
            );
            assert_eq!(fleet.ok("table describe red/t")["previous_generation"], 1);
        }
        leave_kib(250);
        fleet.ok("table erase red/t --keys u1");
    }
}

#[test]
fn a_full_quota_is_refused_in_dry_runs_too_and_with_a_remedy_that_helps() {
    let fleet = Fleet::start(&[64]);
    fleet.ok("tenant create red");
    write_filled_npy(&fleet.path("rows.npy"), &[1024, 256], 1.0);
    write_filled_npy(&fleet.path("one.npy"), &[1, 256], 2.0);
    fleet.ok("import red/t rows.npy --seal --create --shards 1");
    fleet.ok("import red/t rows.npy --seal");
    fleet.ok("tenant set red --max-bytes 2560KiB");
    for options in ["--dry-run", ""] {
        let merge = format!("import red/t one.npy --no-keys --seal --merge {options}");
        fleet.refused(&merge, &["quota", "fits only with --replace-previous"]);
    }

    fleet.ok("tenant set red --max-bytes 1536KiB");
    let erase = "table erase red/t --keys 0 --release-previous";
    let line = fleet.refused(erase, &["even without the versions"]).stderr;
    fleet.ok(line.split('`').nth(1).unwrap().trim_start_matches("mneme "));
    fleet.ok(erase);
    let released = fleet.mneme().ok("table release red/t --previous").stdout;
    assert_contains!(released, "nothing was deleted");
}

#[test]
fn a_repeated_erasure_removes_the_version_that_a_killed_one_has_left() {
    let dev = Dev::start_with(&["--nodes", "1"]);
    import(&dev, &[1.0, 2.0], "--create");
    let client = dev.client();
    let table = client.table("t").unwrap();
    let mut left = table.load_to_erase(LoadRows::Dense, 2, None).unwrap();
    let rows = f32_bytes(&[0.0, 2.0]).into();
    left.put_bytes(LoadAt::Row(0), rows).unwrap();
    left.stage().unwrap();
    dev.refused("table publish t", &["belongs to an erasure"]);
    dev.ok("table erase t --keys 0");
    assert_eq!(table.versions().unwrap().staged, []);
}

#[test]
fn before_cluster_version_6_the_rollback_goes_only_on_request() {
    let mut fleet = Fleet::start(&[]);
    fleet.meta.kill();
    fleet.wipe_member(1);
    fleet.start_member_after(1, "export MNEME_TEST_CLUSTER_VERSION=5");
    fleet.add_ready(NodeSetup::with_mib(64));
    import(&fleet, &[1.0, 2.0], "--create");
    import(&fleet, &[3.0, 4.0], "");
    fleet.refused(
        "table erase t --keys 0",
        &["finalize", "--release-previous"],
    );
    assert_eq!(served(&fleet), [3.0, 4.0]);
    fleet.ok("table erase t --keys 0 --release-previous");
    assert_eq!(served(&fleet), [0.0, 4.0]);
}

#[test]
fn an_erasure_that_misses_its_rows_names_the_likely_cause() {
    let dev = Dev::start_with(&["--nodes", "1"]);
    dev.ok("table create h --kind hashed --dtype f32 --dim 1");
    dev.ok("table create s --kind hashed --key-type string --dtype f32 --dim 1");
    Rows::open(&dev.client(), "h").assign(&[7, mneme_client::string_key("1001")], &[1.0; 2]);
    let erase = |options: &str, text: &str| {
        std::fs::write(dev.path("keys.txt"), text).unwrap();
        format!("table erase {options} --keys-file keys.txt")
    };
    for (options, text, cause) in [
        ("h --only-named", "1001\n", "give --hash-ids"),
        ("h --hash-ids", "7.0\n", "none of the keys"),
        ("s", "ann,2027-01-04\n", "a comma or a tab"),
        ("s", "ann\t2027-01-04\n", "a comma or a tab"),
        ("s", "ann\n", "none of the keys"),
    ] {
        assert_contains!(dev.ok(&erase(options, text))["warnings"], cause);
    }
    dev.refused(&erase("h", "7.0\n8.0\n"), &["7 for 7.0"]);
    dev.refused(&erase("h", "7\nNULL\n"), &["key 2", "correct or delete"]);
    assert_eq!(dev.ok(&erase("h", "7\n9\n"))["warnings"], json!([]));
}

/// Starts a cluster whose table `users` has a backup from before an erasure, and one from after it.
fn backed_up_around_an_erasure() -> Fleet {
    let dev = Dev::start_with(&["--nodes", "1"]);
    dev.ok("table create users --kind hashed --dtype f32 --dim 1");
    Rows::open(&dev.client(), "users").assign(&[7, 8], &[1.0, 2.0]);
    dev.ok("snapshot create --all --to ./s --name old");
    dev.ok("table erase users --keys 7");
    dev.ok("snapshot create --all --to ./s --name new");
    dev
}

#[test]
fn a_restore_warns_of_an_erasure_before_it_changes_a_table() {
    let dev = backed_up_around_an_erasure();
    for line in [
        "snapshot restore ./s@old --replace",
        "bundle publish ranker --from ./s@old",
    ] {
        let said = dev.mneme().ok(&format!("{line} --allow-erased")).stderr;
        assert_contains!(said, "even if this restore is");
    }
}

#[test]
fn a_new_cluster_learns_of_an_erasure_from_a_later_backup() {
    let old = backed_up_around_an_erasure();
    let place = old.path("s").display().to_string();
    let dev = Dev::start_with(&["--nodes", "1"]);
    dev.ok(&format!("snapshot restore {place} --all"));
    dev.ok(&format!("snapshot create users --to {place} --name own"));
    let restore = |name| format!("snapshot restore {place}@{name} --replace");
    dev.refused(&restore("old"), &["erased since the snapshot"]);
    dev.ok(&restore("new"));
    dev.ok(&restore("own"));
}
