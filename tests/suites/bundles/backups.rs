//! Bundles in backups, and in a catalogue that is rebuilt.

use mneme_admin::NewBundleVersion;
use mneme_client::{CreateOptions, Optimizer};
use mneme_tests::limits::SOON;
use mneme_tests::rows::{Rows, dense, hashed, sgd};
use mneme_tests::{Fleet, wait_until};
use serde_json::json;

use super::{load, publish, stamp, table_names};

/// Version 2 is live, and reuses the items of version 1.
fn two_versions() -> Fleet {
    let fleet = Fleet::start(&[256]);
    let client = fleet.client();
    publish(&client, 1, &["users", "items"], Some("live"));
    fleet.ok("bundle begin ranker --number 2 --note second");
    load(&client, "ranker.2.users", 2.0, 2, 1).unwrap();
    fleet.ok("bundle commit ranker@2 --reuse items --label live");
    fleet.ok("bundle grant ranker ann admin");
    fleet
}

fn assert_ann_is_admin(fleet: &Fleet) {
    for line in ["bundle describe ranker", "table describe ranker.2.users"] {
        assert_eq!(fleet.ok(line)["grants"], json!({"ann": "admin"}), "{line}");
    }
}

fn assert_second_is_live(fleet: &Fleet) {
    let version = fleet.client().bundle("ranker@live").unwrap().current();
    let stamps = ["users", "items"].map(|name| stamp(&version, name).unwrap());
    assert_eq!((version.number(), stamps), (2, [2.0, 1.0]));
}

#[test]
fn a_backup_brings_versions_and_labels_to_another_cluster() {
    let fleet = two_versions();
    let client = fleet.client();
    let _open = NewBundleVersion::new("ranker")
        .number(3)
        .begin(&client)
        .unwrap();
    let loading = dense("ranker.3.users", 8, 2, Optimizer::None);
    let options = CreateOptions::default().to_load(true);
    client.create_table_with(loading, options).unwrap();
    let _trained = Rows::create(&client, hashed("ranker.3.items", 2, sgd(1.0)));
    let warnings = fleet.ok("snapshot create --all --to ./backups")["warnings"].to_string();
    assert_contains!(warnings, "lacks the mutable table 'default/ranker.3.items'");

    let other = Fleet::start(&[256]);
    let line = format!("snapshot restore {} --all", fleet.path("backups").display());
    other.ok(&line);
    assert_second_is_live(&other);
    assert_ann_is_admin(&other);
    assert_eq!(table_names(&other.client()).len(), 3);
    other.refused("bundle begin ranker --number 3", &["not above"]);
    other.refused("table drop ranker.2.users", &["ranker"]);

    // The same restore again moves no label back.
    other.ok("bundle rollback ranker");
    let again = other.ok(&format!("{line} --replace"));
    assert_contains!(
        again["warnings"].to_string(),
        "has the label live at 2 in the snapshot"
    );
    assert_eq!(other.ok("bundle describe ranker")["labels"]["live"], 1);
}

#[test]
fn a_dropped_bundle_is_restored_for_its_readers_unless_its_names_are_reused() {
    let fleet = two_versions();
    let client = fleet.client();
    let reader = client.bundle("ranker").unwrap();
    fleet.ok("snapshot create --all --to ./backups");
    let drop_all = || {
        for line in [
            "unlabel ranker live",
            "unlabel ranker previous",
            "drop ranker --all",
        ] {
            fleet.ok(&format!("bundle {line}"));
        }
    };
    drop_all();
    publish(&client, 1, &["users"], None);
    fleet.refused(
        "snapshot restore ./backups --all --replace",
        &["ranker.1.users"],
    );
    drop_all();

    fleet.ok("snapshot restore ./backups --all");
    wait_until(SOON, "the restored tables", || {
        stamp(&reader.current(), "users").is_ok_and(|found| found == 2.0)
    });
    assert_eq!(fleet.ok("bundle describe ranker")["grants"], json!({}));
    fleet.ok("snapshot restore ./backups --all --replace --grants");
    assert_ann_is_admin(&fleet);
}

fn rebuild(fleet: &mut Fleet, options: &str) {
    fleet.lose_catalogue();
    wait_until(SOON, "a node that waits", || {
        fleet.mneme().run("status --json").stdout.contains("n0")
    });
    fleet.ok(&format!("catalogue rebuild {options}"));
    fleet.ok("cluster finalize");
}

#[test]
fn a_rebuilt_catalogue_guesses_no_label() {
    let mut fleet = two_versions();
    let client = fleet.client();
    let reader = client.bundle("ranker@live").unwrap();
    fleet.ok("catalogue backup catalogue.backup");
    rebuild(&mut fleet, "--from catalogue.backup");
    let described = fleet.ok("bundle describe ranker");
    assert_eq!(described["labels"], json!({}));
    assert_eq!(
        described["unconfirmed_labels"],
        json!({"live": 2, "previous": 1})
    );
    assert_contains!(
        fleet.mneme().ok("status").stdout,
        "mneme bundle label ranker live 2"
    );
    assert_eq!(stamp(&reader.current(), "users").unwrap(), 2.0);
    fleet.ok("bundle label ranker live 2");
    assert_second_is_live(&fleet);

    rebuild(&mut fleet, "");
    assert_eq!(fleet.ok("bundle list"), json!([]));
    fleet.ok("bundle commit ranker@1 --adopt");
    fleet.ok("bundle commit ranker@2 --adopt");
    fleet.ok("bundle commit ranker@2 --adopt --reuse items@1 --label live");
    assert_second_is_live(&fleet);
    assert_ann_is_admin(&fleet);
    // Until a reader has the new record of its version, it asks for it without a pause.
    let adopted = fleet.client().bundle("ranker@2").unwrap().current();
    wait_until(SOON, "the adopted version", || {
        reader.current().committed_ms() == adopted.committed_ms()
    });
    fleet.ok("bundle label ranker live 1");
    wait_until(SOON, "the old reader", || reader.current().number() == 1);
}

#[test]
fn an_erasure_covers_a_version_that_the_rebuilt_catalogue_lacks() {
    let mut fleet = two_versions();
    fleet.ok("catalogue backup catalogue.backup");
    super::publish(&fleet.client(), 3, &["users", "items"], Some("live"));
    rebuild(&mut fleet, "--from catalogue.backup");
    wait_until(SOON, "an erasure, once the node has returned", || {
        fleet.mneme().run("table erase ranker:users --keys 0").code == 0
    });
    let lacked = mneme_tests::rows::Rows::open(&fleet.client(), "ranker.3.users");
    assert_eq!(lacked.pull(&[0, 1]), [0.0, 0.0, 3.0, 3.0]);
    assert_contains!(fleet.mneme().ok("status").stdout, "ranker@NUMBER --adopt");
    fleet.refused("bundle begin ranker --number 3", &["ranker@3 --adopt"]);
}
