//! Who may read and publish a bundle, and what it costs its tenant (I-12, I-13).

use mneme_client::blocking::Client;
use mneme_tests::folder::connect;
use mneme_tests::limits::SOON;
use mneme_tests::{Dev, Fleet, Mneme, wait_until};
use serde_json::json;

use super::{load, publish, stamp, table_names};

fn client_of(dev: &Fleet, name: &str, tenant: &str) -> (Client, Mneme) {
    let config = dev.principal_in(name, Some(tenant));
    (connect(&config), Mneme::on(&config))
}

#[test]
fn a_grant_covers_all_versions_and_the_audit_log_has_each_change() {
    let mut dev = Dev::start_with(&["--nodes", "1", "--log", "mneme::audit=info"]);
    dev.ok("tenant create red");
    dev.ok("tenant create blue");
    let (owner, as_owner) = client_of(&dev, "ann", "red");
    let (other, as_other) = client_of(&dev, "bob", "blue");
    publish(&owner, 1, &["users"], Some("live"));
    assert_eq!(as_other.json("bundle list"), json!([]));
    let refusal = |name| other.bundle(name).unwrap_err().to_string();
    assert_eq!(
        refusal("red/ranker").replace("ranker", "none"),
        refusal("red/none")
    );

    as_owner.ok("bundle grant ranker tenant:blue read");
    let live = other.bundle("red/ranker").unwrap();
    publish(&owner, 2, &["users"], Some("live"));
    wait_until(SOON, "the later version", || {
        stamp(&live.current(), "users").unwrap() == 2.0
    });
    for line in [
        "label red/ranker live 1",
        "begin red/ranker",
        "grant red/ranker bob admin",
    ] {
        as_other.refused(1, &format!("bundle {line}"), &["red/ranker"]);
    }

    // A writer publishes, and cannot change what it has committed.
    as_owner.ok("bundle grant ranker blue/bob write");
    as_other.ok("bundle begin red/ranker --number 3");
    let (third, _) = client_of(&dev, "eve", "red");
    assert!(load(&third, "ranker.3.items", 3.0, 2, 1).is_err());
    load(&other, "red/ranker.3.users", 3.0, 2, 1).unwrap();
    as_other.ok("bundle commit red/ranker@3 --label live");
    as_other.refused(1, "table set red/ranker.3.users --no-protect", &["admin"]);

    as_owner.ok("bundle begin ranker --number 4 --writer red/eve");
    load(&third, "ranker.4.users", 4.0, 2, 1).unwrap();
    as_owner.ok("bundle grant ranker red/eve none");
    assert!(load(&third, "ranker.4.items", 4.0, 2, 1).is_err());
    as_owner.ok("bundle grant ranker blue/bob none");
    as_owner.ok("bundle grant ranker tenant:blue none");
    wait_until(SOON, "the revocation", || {
        stamp(&live.current(), "users").is_err()
    });
    let log = dev.process().stderr();
    for line in [
        "committed version 3 of bundle red/ranker",
        "version 2 of bundle red/ranker as live",
    ] {
        assert_contains!(log, line);
    }
}

#[test]
fn a_bundle_takes_no_table_of_a_stranger_and_counts_against_the_quota() {
    let dev = Dev::start_with(&["--nodes", "1"]);
    dev.ok("tenant create red --max-tables 3");
    let (ann, as_ann) = client_of(&dev, "ann", "red");
    let (bob, as_bob) = client_of(&dev, "bob", "red");
    load(&bob, "net.1.emb", 1.0, 2, 1).unwrap();
    as_ann.refused(1, "bundle begin net", &["net.*"]);
    as_bob.refused(
        1,
        "bundle begin net --number 1",
        &["'net.1.emb' has the prefix"],
    );

    publish(&ann, 1, &["users", "items"], Some("live"));
    as_ann.ok("bundle begin ranker --number 2");
    let refusal = load(&ann, "ranker.2.users", 2.0, 2, 1).unwrap_err();
    assert_contains!(refusal.to_string(), "tables");
    as_ann.refused(1, "bundle drop ranker --all", &["label 'live'"]);
    as_ann.ok("bundle unlabel ranker live");
    as_ann.ok("bundle drop ranker --all");
    assert_eq!(table_names(&dev.client()), ["net.1.emb"]);

    as_bob.ok("table drop net.1.emb");
    as_ann.ok("bundle begin empty");
    dev.refused("tenant drop red", &["bundle"]);
}

/// I-13.
#[test]
fn a_tenant_leaves_room_for_the_bundles_of_others() {
    let dev = Dev::start();
    let [red, blue] = ["red", "blue"].map(|tenant| {
        dev.ok(&format!("tenant create {tenant}"));
        client_of(&dev, &format!("job-of-{tenant}"), tenant).0
    });
    let begin = |client: &Client, bundle: usize, writers: usize| {
        let writers = (0..writers).map(|at| format!("red/{at:060}"));
        let new = mneme_admin::NewBundleVersion::new(format!("b{bundle}")).writers(writers);
        new.begin(client).map(|open| open.keep())
    };
    assert_contains!(begin(&red, 0, 1025).unwrap_err().to_string(), "writers");
    let refusal = (0..40).find_map(|bundle| begin(&red, bundle, 1000).err());
    assert_contains!(refusal.unwrap().to_string(), "bundles of tenant 'red'");
    begin(&blue, 0, 1000).unwrap();
}
