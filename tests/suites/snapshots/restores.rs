//! Restores of every kind of table, on other shard counts, and over existing tables.

use mneme_tests::limits::SOON;
use mneme_tests::rows::Rows;
use mneme_tests::wait_until;

use super::*;

fn every_kind_comes_back_from(place: &str) {
    let fleet = cluster(&[512; 2]);
    let client = fleet.client();
    create_kinds(&fleet, &client);
    fleet.ok("table create empty --kind hashed --dtype u8 --dim 1");
    let created = fleet.ok(&format!(
        "snapshot create ints words dense empty --to {place}"
    ));
    assert_eq!(created["rows"], 3500);
    assert_eq!(fleet.ok(&format!("snapshot verify {place}"))["rows"], 3500);
    fleet.ok(&format!(
        "snapshot restore {place} --table empty --as still-empty"
    ));
    for (name, _) in KINDS {
        let all = contents(&client, name);
        let rows = rows_only(
            all.clone(),
            client.table(name).unwrap().spec().row_bytes() as usize,
        );
        let restore = |new: &str, options: &str| {
            let line =
                format!("snapshot restore {place} --table {name} --as {name}-{new} {options}");
            fleet.ok(&line);
            contents(&client, &format!("{name}-{new}"))
        };
        assert!(restore("1", "--shards 1") == all, "{name}");
        assert!(restore("16", "--shards 16") == all, "{name}");
        assert!(
            restore("s2", "--seal --shards 2 --replicas 2") == rows,
            "{name}"
        );
        assert!(restore("s8", "--seal --shards 8") == rows, "{name}");
        // A sealed table comes back sealed.
        fleet.ok(&format!(
            "snapshot create {name}-s8 --to {place} --name sealed-{name}"
        ));
        let again = fleet.ok(&format!("snapshot restore {place} --as {name}-again"));
        assert_eq!(again["tables"][0]["state"], "sealed");
        assert!(
            contents(&client, &format!("{name}-again")) == rows,
            "{name}"
        );
    }
}

#[test]
fn every_kind_of_table_comes_back_from_a_directory() {
    every_kind_comes_back_from("./local");
}

#[test]
fn every_kind_of_table_comes_back_from_a_repository() {
    every_kind_comes_back_from("shared");
}

#[test]
fn an_existing_table_is_replaced_only_on_request() {
    let fleet = cluster(&[256; 2]);
    let (client, row) = (fleet.client(), KINDS[0].1);
    fleet.ok(&format!("table create t {row} --shards 4 --protect"));
    train(&client, "t", 0..100, 1);
    fleet.ok("snapshot create t --to shared");
    let saved = contents(&client, "t");
    train(&client, "t", 50..200, 2);
    let later = contents(&client, "t");
    fleet.refused("snapshot restore shared", &["exists already", "--replace"]);
    fleet.refused("snapshot restore shared --replace", &["protected"]);
    fleet.ok("table set t --no-protect");
    fleet.refused(
        "snapshot restore shared --replace --shards 8",
        &["keeps its shards"],
    );
    assert!(contents(&client, "t") == later);
    fleet.ok("snapshot restore shared --replace");
    assert!(contents(&client, "t") == saved);

    fleet.ok(&format!("table create two {row} --shards 2"));
    let restored = fleet.ok("snapshot restore shared --as two --replace");
    assert_eq!(restored["tables"][0]["shards"], 2);
    assert!(contents(&client, "two") == saved);
    fleet.ok("table create sgd --kind hashed --dtype f32 --dim 5 --optimizer sgd");
    fleet.refused(
        "snapshot restore shared --as sgd --replace",
        &["its optimizer"],
    );
    fleet.ok("table seal two");
    fleet.refused(
        "snapshot restore shared --as two --replace",
        &["sealed", "--seal"],
    );
    fleet.ok("snapshot restore shared --as two --replace --seal");

    fleet.ok("snapshot restore shared --as new");
    fleet.refused("table drop new", &["protected"]);
}

#[test]
fn a_restore_that_does_not_fit_is_refused_beforehand() {
    let (large, small) = (cluster(&[256]), Fleet::start(&[32]));
    for name in ["a", "b"] {
        let row = "--kind dense --rows 5000 --dtype f32 --dim 1024 --durability memory";
        large.ok(&format!("table create {name} {row}"));
    }
    let place = small.path("local");
    large.ok(&format!("snapshot create a b --to {}", place.display()));
    small.refused("snapshot restore ./local", &["would take is 41", " B free"]);
    assert_eq!(small.client().list_tables().unwrap().len(), 0);
    small.ok("snapshot restore ./local --table b");
    wait_until(SOON, "a heartbeat with the table's memory", || {
        small.node(0)["used_bytes"].as_u64() > Some(20_000_000)
    });
    small.refused(
        "snapshot restore ./local --table a",
        &["table 'default/a'", "would take is 20"],
    );
}

#[test]
fn tables_that_fit_only_one_at_a_time_are_not_emptied() {
    let (large, small) = (cluster(&[256]), Fleet::start(&[32]));
    let (client, other) = (large.client(), small.client());
    for name in ["a", "b"] {
        let create = format!("table create {name} --kind hashed --dtype f32 --dim 1024 --shards 1");
        large.ok(&create);
        small.ok(&create);
        let keys = Vec::from_iter(0..4500);
        for keys in keys.chunks(1500) {
            Rows::open(&client, name).assign(keys, &vec![1.0; 1500 * 1024]);
        }
        Rows::open(&other, name).assign(&[7], &[2.0; 1024]);
    }
    large.ok("snapshot create a b --to shared");
    let restore = format!(
        "snapshot restore {} --replace",
        large.path("shared").display()
    );
    small.refused(&restore, &["its tables would take", " B free"]);
    assert_eq!(
        ["a", "b"].map(|name| Rows::open(&other, name).lane(7)),
        [2.0; 2]
    );
}

#[test]
fn a_lost_table_and_one_above_its_limit_come_back() {
    let mut fleet = cluster(&[256; 2]);
    let client = fleet.client();
    let options = "--shards 4 --durability memory";
    fleet.ok(&format!("table create t {} {options}", KINDS[0].1));
    train(&client, "t", 0..100, 1);
    fleet.ok("table set t --max-rows 90");
    fleet.ok("snapshot create t --to shared");
    let saved = contents(&client, "t");
    let restored = fleet.ok("snapshot restore shared --as u");
    assert!(restored["warnings"].to_string().contains("was raised"));
    assert!(contents(&client, "u") == saved);

    fleet.restart(0).line("ready");
    wait_until(SOON, "a lost table", || {
        fleet.ok("table describe t")["state"] == "lost"
    });
    fleet.refused("snapshot restore shared --replace", &["--max-rows"]);
    fleet.ok("table set t --max-rows none");
    fleet.ok("snapshot restore shared --replace");
    assert!(contents(&client, "t") == saved);
}

#[test]
fn mistakes_in_snapshot_commands_are_named() {
    let fleet = cluster(&[256]);
    for name in ["a", "b"] {
        fleet.ok(&format!("table create {name} {}", KINDS[0].1));
    }
    fleet.ok("snapshot create a b --to ./local --name one");
    std::fs::create_dir(fleet.path("empty")).unwrap();
    for (line, words) in [
        ("create a --to local", "write ./local for a directory"),
        ("create nothing --to ./new", "no table 'nothing'"),
        ("create a a --to ./local", "named twice"),
        ("create a --to ./local --name one", "exists already"),
        ("create a --to ./local --name a/b", "not a name"),
        ("create a --to ./local --since two", "no snapshot 'two'"),
        (
            "create a --to ./new --since ./local@one",
            "it goes to ./local",
        ),
        ("restore ./local --as c", "has 2 tables"),
        (
            "restore ./local --as a=c --as b=c",
            "both be restored as 'default/c'",
        ),
        ("restore ./local@one --table c", "has no table 'c'"),
        ("restore ./empty", "has no complete snapshot"),
        ("list ./new", "there is no directory ./new"),
        ("delete ./local@two", "no snapshot 'two'"),
    ] {
        fleet.refused(&format!("snapshot {line}"), &[words]);
    }
    for line in [
        &["snapshot", "delete", "./local"][..],
        &["snapshot", "prune", "./local", "--keep", "0"],
        &["snapshot", "create", "a", "--to", "s3://bucket/a"],
    ] {
        fleet.mneme().refused(2, line, &[]);
    }
    assert_eq!(
        fleet.ok("snapshot list ./local").as_array().unwrap().len(),
        1
    );
}
