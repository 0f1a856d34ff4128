//! `mneme bundle`, and the slips of those who type it.

use std::time::Duration;

use mneme_admin::NewBundleVersion;
use mneme_tests::files::write_f32_npy;
use mneme_tests::limits::SOON;
use mneme_tests::rows::{Rows, dense, hashed, sgd};
use mneme_tests::{Dev, Fleet, wait_until};
use serde_json::json;

use super::{ROWS, load, publish, stamp, table_names};

/// A snapshot `./steps` of the mutable tables `users` and `items`, whose elements are `value`.
fn train(dev: &Fleet, value: f32) {
    let client = dev.client();
    for name in ["users", "items"] {
        let rows = match client.table(name) {
            Ok(_) => Rows::open(&client, name),
            Err(_) => Rows::create(&client, dense(name, ROWS, 2, sgd(1.0))),
        };
        rows.assign(&Vec::from_iter(0..ROWS), &[value; 2 * ROWS as usize]);
    }
    dev.ok("snapshot create users items --to ./steps");
}

#[test]
fn a_snapshot_is_published_labelled_rolled_back_and_pruned() {
    let dev = Dev::start();
    let client = dev.client();
    train(&dev, 1.0);
    let printed = dev
        .mneme()
        .ok("bundle publish ranker --from ./steps --label live --note first");
    let first: u64 = printed.stdout.trim().parse().expect("only the number");
    let live = client.bundle("ranker").unwrap();
    assert_eq!(live.current().note(), "first");
    dev.refused("bundle rollback ranker", &["no label 'previous'"]);

    train(&dev, 2.0);
    let line = "bundle publish ranker --from ./steps --quantize int8 --reuse items --label live";
    let second = dev.ok(line)["number"].as_u64().unwrap();
    wait_until(SOON, "the second", || live.current().number() == second);
    let stamps = ["users", "items"].map(|name| stamp(&live.current(), name).unwrap());
    assert_eq!(stamps, [2.0, 1.0]);

    // The same command twice goes back once.
    for _ in 0..2 {
        let line = format!("bundle rollback ranker --from {second}");
        assert_eq!(dev.ok(&line)["number"], first);
    }
    dev.refused("bundle rollback ranker", &["rolled back already"]);
    dev.refused(
        &format!("bundle commit ranker@{second} --label live"),
        &["has moved on"],
    );
    wait_until(SOON, "the first", || live.current().number() == first);
    dev.refused(&format!("bundle drop ranker@{first}"), &["label 'live'"]);
    dev.refused(&format!("table drop ranker.{first}.users"), &["ranker"]);
    let unprotect = format!("table set ranker.{first}.users --no-protect");
    dev.refused(&unprotect, &["mneme bundle begin default/ranker"]);
    dev.ok(&format!("{unprotect} --yes"));
    dev.refused(
        &format!("table drop ranker.{first}.users"),
        &["part of version"],
    );

    dev.ok(&format!("bundle label ranker live {second}"));
    dev.ok("bundle unlabel ranker previous");
    assert_eq!(dev.ok("bundle prune ranker")["dropped"], json!([]));
    wait_until(SOON, "an idle version", || {
        dev.ok("bundle prune ranker --idle 1s --dry-run")["dropped"] == json!([first])
    });
    assert_eq!(table_names(&client).len(), 5);
    dev.ok(&format!("export ranker.{first}.users users.npz"));
    assert_eq!(
        dev.ok("bundle prune ranker --idle 1s")["dropped"],
        json!([])
    );
    wait_until(SOON, "the prune", || {
        dev.ok("bundle prune ranker --idle 1s")["dropped"] == json!([first])
    });
    let shared = [
        format!("ranker.{first}.items"),
        format!("ranker.{second}.users"),
    ];
    assert_eq!(table_names(&client)[1..3], shared);
    assert_eq!(stamp(&live.current(), "items").unwrap(), 1.0);
}

#[test]
fn a_version_that_looks_broken_is_committed_only_by_force() {
    let dev = Dev::start();
    let client = dev.client();
    publish(&client, 1, &["users", "items"], Some("live"));
    let import = |table: &str, values: &[f32]| {
        write_f32_npy(&dev.path("rows.npy"), &[values.len(), 1], values);
        dev.ok(&format!("import {table} rows.npy --create --seal"));
    };
    dev.ok("bundle begin ranker --number 2");
    dev.refused("bundle commit ranker@2", &["has no table", "ranker.2."]);
    import("ranker.2.users", &[2.0; 3]);
    dev.refused(
        "bundle commit ranker@2",
        &["lacks the table 'items'", "--reuse"],
    );
    dev.refused(
        "bundle commit ranker@2 --reuse itmes",
        &["no table 'itmes'"],
    );
    dev.refused(
        "bundle commit ranker@2 --reuse items",
        &["3 rows", "live has 8"],
    );
    dev.refused("bundle label ranker live 2", &["2"]);
    dev.refused("bundle commit ranker@2 --without items", &["3 rows"]);
    dev.refused("bundle commit ranker@2 --adopt", &["is open"]);
    let force = "bundle commit ranker@2 --reuse items --force";
    assert_contains!(
        dev.mneme().ok(force).stderr,
        "live has 8, which --force allows"
    );
    dev.ok(force);
    dev.refused(
        "bundle commit ranker@2 --reuse shops",
        &["committed without 'shops'"],
    );
    dev.ok("bundle begin ranker --number 3");
    import("ranker.3.users", &[f32::NAN; 8]);
    dev.refused("bundle commit ranker@3 --reuse items", &["NaN", "--force"]);
    assert_eq!(
        dev.ok("bundle describe ranker")["labels"],
        json!({"live": 1})
    );
}

#[test]
fn a_non_finite_row_blocks_a_commit_until_it_is_replaced_or_deleted() {
    let dev = Dev::start();
    let import = |rows: &str, options: &str| {
        std::fs::write(dev.path("rows.csv"), format!("id,x\n{rows}")).unwrap();
        dev.ok(&format!("import ranker.1.t rows.csv --seal {options}"));
    };
    dev.ok("bundle begin ranker --number 1");
    import("1,inf\n2,inf\n3,inf\n4,0.5\n5,0.5\n", "--create");
    import("4,1.5\n6,inf\n", "--merge");
    import("", "--merge");
    dev.ok("table erase ranker.1.t --keys 1,5");
    dev.refused("bundle commit ranker@1", &["infinity in 3 rows"]);
    std::fs::write(dev.path("gone.txt"), "2\n2\n6\n").unwrap();
    import("3,0.5\n", "--merge --delete-keys gone.txt");
    dev.ok("bundle commit ranker@1");
}

#[test]
fn a_number_is_free_again_only_if_its_publisher_has_discarded_it() {
    let dev = Dev::start();
    let client = dev.client();
    train(&dev, 1.0);
    let job = "bundle publish ranker --from ./steps --label live";
    dev.ok(&format!("{job} --number 1"));
    // Neither the number from the clock nor the given one is spent.
    dev.refused(&format!("{job} --table users"), &["--without='items'"]);
    dev.refused(&format!("{job} --table users --number 2"), &["'items'"]);
    assert!(load(&client, "ranker.2.late", 1.0, 2, 1).is_err());
    for number in [2, 3] {
        dev.ok(&format!(
            "{job} --table users --number {number} --without items"
        ));
    }

    dev.ok("bundle begin ranker --number 4");
    dev.refused(
        "bundle begin ranker --replace-open-after 1h",
        &["has been open"],
    );
    let new = NewBundleVersion::new("ranker").number(5);
    drop(
        new.replace_open_after(Duration::ZERO)
            .begin(&client)
            .unwrap(),
    );
    dev.refused("bundle begin ranker --number 4", &["not above"]);
    dev.ok("bundle begin ranker --number 5");
    dev.refused("bundle begin ranker --number 5", &["open version 5"]);
    dev.ok("bundle drop ranker@5");
    dev.refused("bundle begin ranker --number 5", &["not above"]);

    let kept = dev.ok("bundle prune ranker --keep 3")["kept"].clone();
    assert_eq!(kept[0]["why"], "it is among the newest 3");
}

#[test]
fn an_adoption_changes_no_version_that_is_or_was_committed() {
    let dev = Dev::start();
    let client = dev.client();
    publish(&client, 1, &["users", "items"], None);
    dev.ok("bundle begin ranker --number 2");
    load(&client, "ranker.2.users", 2.0, 2, 1).unwrap();
    dev.ok("bundle commit ranker@2 --reuse items@1");
    publish(&client, 3, &["users"], None);
    dev.refused(
        "bundle commit ranker@3 --adopt --reuse items@1",
        &["is committed"],
    );
    dev.ok("bundle drop ranker@1");
    dev.refused("bundle commit ranker@1 --adopt", &["was dropped"]);
}

#[test]
fn a_publisher_that_was_replaced_adds_nothing() {
    let dev = Dev::start();
    let client = dev.client();
    let paused = NewBundleVersion::new("ranker")
        .number(1)
        .begin(&client)
        .unwrap();
    load(&client, "ranker.1.users", 1.0, 2, 1).unwrap();
    assert_contains!(dev.mneme().ok("status").stdout, "version 1 has been open");
    dev.refused("bundle begin ranker", &["version 1", "--replace-open"]);
    // A wrong snapshot does not cost the open version.
    dev.refused(
        "bundle publish ranker --from ./none --replace-open",
        &["none"],
    );
    assert_eq!(table_names(&client), ["ranker.1.users"]);

    dev.ok("bundle begin ranker --number 2 --replace-open");
    let refusal = load(&client, "ranker.1.items", 1.0, 2, 1).unwrap_err();
    assert_contains!(refusal.to_string(), "was discarded");
    assert!(paused.commit().is_err() && table_names(&client).is_empty());
    assert_eq!(dev.ok("bundle describe ranker")["open"]["number"], 2);
    dev.refused(
        "bundle begin ranker --number 1 --replace-open",
        &["not above"],
    );
    dev.refused("bundle begin net.1", &["net.1"]);
}

#[test]
fn a_trainer_resumes_beside_the_tables_that_are_served() {
    let dev = Dev::start();
    let client = dev.client();
    train(&dev, 1.0);
    let resume = |number| {
        let options = format!("--mutable --number {number} --label live");
        dev.ok(&format!("bundle publish online --from ./steps {options}"));
    };
    resume(1);
    let live = client.bundle("online@live").unwrap();
    Rows::open(&client, "online.1.users").gradient(&[0, ROWS - 1], &[1.0; 4]);
    assert_eq!(stamp(&live.current(), "users").unwrap(), 0.0);
    dev.refused("table drop online.1.users", &["online"]);
    resume(2);
    wait_until(SOON, "the resumed rows", || {
        stamp(&live.current(), "users").unwrap() == 1.0
    });

    dev.ok("bundle unlabel online previous");
    let kept = dev.mneme().ok("bundle prune online --idle 1s").stdout;
    assert_contains!(kept, "--with-mutable 1");
    wait_until(SOON, "the prune", || {
        dev.ok("bundle prune online --idle 1s --with-mutable 1")["dropped"] == json!([1])
    });
}

#[test]
fn a_restore_over_a_table_that_is_being_read_recommends_bundles() {
    let dev = Dev::start();
    let client = dev.client();
    let rows = Rows::create(&client, hashed("users", 1, sgd(1.0)));
    dev.ok("snapshot create users --to ./steps");
    let restore = || dev.mneme().ok("snapshot restore ./steps --replace --json");
    assert_eq!(restore().json()["warnings"], json!([]));
    wait_until(SOON, "the warning", || {
        (0..100).for_each(|key| drop(rows.pull(&[key])));
        restore().stdout.contains("mneme bundle publish --mutable")
    });
}

#[test]
fn operators_see_labels_ages_and_the_last_read() {
    let mut dev = Dev::start();
    let client = dev.client();
    publish(&client, 1, &["users", "items"], Some("live"));
    load(&client, "plain", 1.0, 2, 1).unwrap();
    let version = client.bundle("ranker@1").unwrap().current();
    wait_until(SOON, "one table that is read", || {
        stamp(&version, "users").unwrap();
        let described = &dev.ok("bundle describe ranker")["versions"][0];
        let idle = |name| described["tables"][name]["pull_idle_s"].as_u64().unwrap();
        idle("users") + 2 <= idle("items") && described["age_s"].as_u64() >= Some(2)
    });
    let text = dev.mneme().ok("table describe plain").stdout;
    assert!(
        text.contains("version age") && text.contains("not read for"),
        "{text}"
    );
    assert_contains!(dev.mneme().ok("bundle list").stdout, "live 1 (");
    let age = "mneme_catalogue_version_age_seconds{tenant=\"default\",";
    for line in [
        format!("{age}bundle=\"ranker\",label=\"live\"}}"),
        format!("{age}bundle=\"ranker\",version=\"1\"}}"),
        format!("{age}table=\"plain\"}}"),
        "table=\"ranker.1.items\",operation=\"pull\"}".into(),
    ] {
        wait_until(SOON, &line, || dev.process().metrics().contains(&line));
    }
}
