//! `--max-rows` and `--max-bytes`: exact on one node, shared by several, and what is refused
//! changes nothing (I-12).

use std::sync::atomic::{AtomicU64, Ordering};

use mneme_admin::Import;
use mneme_client::ClientError;
use mneme_proto::frame::PushMode;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Optimizer, TableSpec};
use mneme_proto::table_limits::TableLimits;
use mneme_tests::files::{write_f32_npy, write_npy};
use mneme_tests::limits::SOON;
use mneme_tests::rows::{Rows, hashed};
use mneme_tests::{Dev, wait_until};

fn limited(name: &str, max_rows: u64) -> TableSpec {
    TableSpec {
        limits: TableLimits {
            max_rows: Some(max_rows),
            max_bytes: None,
        },
        ..hashed(name, 1, Optimizer::None)
    }
}

#[test]
fn what_goes_over_a_limit_changes_nothing() {
    let dev = Dev::start_with(&["--nodes", "1", "--memory", "dram:256MiB"]);
    let mneme = dev.mneme();
    mneme.ok("table create t --kind hashed --dtype f32 --dim 1 --max-rows 4");
    let shown = mneme.json("table describe t");
    assert_eq!(
        (&shown["max_rows"], &shown["max_bytes"]),
        (&4.into(), &().into())
    );

    let full = ["'default/t' is at its limit", "max-rows is 4"];
    let push = |mode: &str, keys: &str| {
        let values = vec!["[1]"; keys.split(',').count()].join(",");
        [
            "push",
            "t",
            "--mode",
            mode,
            "--keys",
            keys,
            "--values",
            &format!("[{values}]"),
        ]
        .map(str::to_owned)
    };
    mneme.refused(1, &push("assign", "1,2,3,4,5"), &full);
    assert_eq!(mneme.json("table describe t")["rows"], 0);
    mneme.ok(&push("assign", "1,2,3,4"));
    // A full table accepts pushes to existing rows, but refuses a push that also adds a row.
    mneme.ok(&push("add", "1,2"));
    mneme.refused(
        1,
        &push("add", "1,2,9"),
        &[&full[..], &["4 used", "1 more"]].concat(),
    );
    mneme.refused(1, "pull t --keys 1,9 --missing init", &full);
    let rows = mneme.json("pull t --keys 1,9")["rows"].clone();
    assert_eq!(
        (&rows[0]["values"][0], &rows[1]["status"]),
        (&2.0.into(), &"default".into())
    );
    mneme.ok("pull t --keys 1,2 --missing init");
    mneme.ok("push t --mode delete --keys 4");
    mneme.ok("pull t --keys 9 --missing init");

    mneme.ok("table set t --max-rows 5");
    wait_until(SOON, "the node to follow the new limit", || {
        mneme.run(&push("assign", "10")).code == 0
    });
    mneme.refused(1, &push("assign", "11"), &["max-rows is 5"]);
    mneme.refused(2, "table set t", &["--opt"]);
}

/// Only a file's new keys count towards the limit, so the same file can be imported again.
#[test]
fn an_import_over_a_limit_is_refused_before_its_first_row() {
    let dev = Dev::start_with(&["--nodes", "1", "--memory", "dram:256MiB"]);
    let (mneme, client) = (dev.mneme(), dev.client());
    let write = |name: &str, count: u64| {
        let path = |what: &str| {
            let path = dev.path(&format!("{name}.{what}.npy"));
            path.to_str().expect("UTF-8").to_owned()
        };
        let (rows, keys) = (path("rows"), path("keys"));
        let count = count as usize;
        write_f32_npy(rows.as_ref(), &[count, 1], &vec![1.0; count]);
        let ids: Vec<u8> = (0..count as u64).flat_map(u64::to_le_bytes).collect();
        write_npy(keys.as_ref(), "<u8", &[count], &ids);
        ["import", "t", &rows, "--keys", &keys].map(str::to_owned)
    };
    let (fits, over) = (write("fits", 100), write("over", 101));
    let rows = Rows::create(&client, limited("t", 100));
    let why = ["'default/t' is at its limit", "max-rows is 100"];
    mneme.refused(1, &over, &why);
    assert_eq!(rows.count(), 0);
    mneme.ok(&fits);
    mneme.ok(&fits);
    mneme.refused(1, &over, &[&why[..], &["100 used, 1 more"]].concat());
    assert_eq!(rows.count(), 100);
    let seal = |file: &[String]| [file, &["--seal".to_owned()]].concat();
    mneme.refused(1, &seal(&over), &why);
    mneme.ok(&seal(&fits));
}

#[test]
fn an_import_in_rust_names_its_own_table_without_the_tenant() {
    let dev = Dev::start_with(&["--nodes", "1"]);
    let (client, path) = (dev.client(), dev.path("rows.npy"));
    client.create_table(limited("t", 1)).unwrap();
    write_f32_npy(&path, &[2, 1], &[1.0; 2]);
    let refused = Import::new("t", path)
        .no_keys(true)
        .run(&client)
        .unwrap_err();
    assert!(
        matches!(refused.refusal(), Some(Refusal::TableLimit { table, .. }) if table == "t"),
        "{refused:?}"
    );
}

/// Many clients at once fill a table to its last row, and not beyond.
#[test]
fn a_limit_is_exact_under_many_clients() {
    let dev = Dev::start_with(&["--nodes", "1", "--memory", "dram:256MiB"]);
    let (client, next) = (dev.client(), AtomicU64::new(0));
    let rows = Rows::create(&client, limited("t", 5_000));
    let fill = |batch: u64| {
        let client = dev.client();
        let rows = Rows::open(&client, "t");
        loop {
            let first = next.fetch_add(batch, Ordering::Relaxed);
            let keys: Vec<u64> = (first..first + batch).collect();
            match rows.push(PushMode::Assign, &keys, &vec![1.0; keys.len()]) {
                Ok(_) => {}
                Err(ClientError::Refused(Refusal::TableLimit { table, limit, .. })) => {
                    assert_eq!((&table[..], limit), ("t", 5_000));
                    break;
                }
                Err(other) => panic!("{other}"),
            }
        }
    };
    std::thread::scope(|scope| {
        for batch in [1, 3, 7, 50] {
            scope.spawn(move || fill(batch));
        }
    });
    // The client that pushes one row at a time stopped only when there was room for none.
    assert_eq!(rows.count(), 5_000);
}

/// No node refuses rows before the table is full, and the table exceeds its limit only slightly.
#[test]
fn several_nodes_share_a_limit() {
    let dev = Dev::start();
    let client = dev.client();
    let rows = Rows::create(&client, limited("t", 10_000));
    let held = (0..).step_by(100).find_map(|first| {
        let keys: Vec<u64> = (first..first + 100).collect();
        let pushed = rows.push(PushMode::Assign, &keys, &[1.0; 100]);
        pushed.is_err().then(|| rows.count())
    });
    // Each node may hold half of the limit, plus four times the square root of a quarter of it.
    let held = held.expect("the limit is met");
    assert!((10_000..=10_400).contains(&held), "{held}");

    // A push of more keys than the whole limit is refused before any of its many frames is sent.
    let rows = Rows::create(&client, limited("u", 100_000));
    let keys: Vec<u64> = (0..200_000).collect();
    let error = rows.push(PushMode::Assign, &keys, &vec![1.0; keys.len()]);
    let error = error.expect_err("over the limit").to_string();
    assert_contains!(error, "0 used, 200000 more asked");
    assert_eq!(rows.count(), 0);
}
