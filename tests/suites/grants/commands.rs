//! `mneme grant` as people use it, and what others then can and cannot do.

use mneme_client::{Level, Missing, PullOptions, PushMode, PushOptions};
use mneme_proto::refusal::Refusal;
use mneme_tests::files::{Tensor, write_safetensors};
use mneme_tests::rows::{Rows, hashed, sgd};
use mneme_tests::{Dev, Mneme, Trio, connect, limits, wait_until};
use serde_json::json;

/// I-13: `read` allows pulls and `write` allows pushes. Each refusal is one line that names the
/// client, the action and the remedy.
#[test]
fn each_grant_level_allows_only_its_own_actions() {
    let trio = Trio::start();
    let admin = trio.mneme();
    let rows = Rows::create(&trio.client(), hashed("emb", 2, sgd(1.0)));
    rows.assign(&[7], &[1.0, 2.0]);
    let ann = Mneme::on(trio.principal("ann"));
    let pull = "pull emb --keys 7";
    let push = "push emb --mode assign --keys 7 --values [[3,4]]";

    for command in [pull, push, "table describe emb", "table drop emb"] {
        ann.refused(
            1,
            command,
            &[
                "permission denied",
                "no table 'default/emb'",
                "client 'ann'",
                "mneme grant default/emb ann",
            ],
        );
    }
    ann.assert_no_tables();
    assert_eq!(ann.json("status")["tables"], json!([]));

    let granted = admin.json("grant emb ann read");
    assert_eq!(
        granted,
        json!({"table": "emb", "principal": "ann", "level": "read"})
    );
    assert_eq!(ann.json(pull)["rows"][0]["values"], json!([1.0, 2.0]));
    assert_eq!(ann.json("table list")["tables"][0]["name"], "emb");
    let init = "pull emb --keys 8 --missing init";
    for command in [push, init] {
        ann.refused(
            1,
            command,
            &[
                "client 'ann' may read table 'default/emb', not write it",
                "`mneme grant default/emb ann write`",
            ],
        );
    }
    for command in [
        "table seal emb",
        "table set emb --opt lr=0.5",
        "table reset emb",
        "table drop emb",
        "grant emb ann admin",
    ] {
        ann.refused(1, command, &["may read table 'default/emb', not"]);
    }

    admin.ok("grant emb ann write");
    ann.ok(push);
    ann.ok(init);
    assert_eq!(ann.json(pull)["rows"][0]["values"], json!([3.0, 4.0]));
    ann.refused(
        1,
        "table seal emb",
        &["may write table 'default/emb', not administer it"],
    );
    assert!(ann.json("table describe emb").get("grants").is_none());
    let described = admin.json("table describe emb");
    assert_eq!(described["grants"], json!({"ann": "write"}));

    // A table's admin may grant access and drop the table without a cluster admin.
    admin.ok("grant emb ann admin");
    ann.ok("grant emb bob read");
    ann.ok("table drop emb");
    admin.refused(2, "grant emb ann all", &["all"]);
}

/// A client with the write grant may import versions. A table's first version ends everybody's
/// pushes, so it needs an admin, and that is checked before any row is sent.
#[test]
fn the_write_grant_cannot_replace_a_mutable_table_by_a_version() {
    let trio = Trio::start();
    let admin = trio.mneme();
    let rows = Rows::create(&trio.client(), hashed("emb", 2, sgd(1.0)));
    rows.assign(&[7], &[1.0, 2.0]);
    let ann = Mneme::on(trio.principal("ann"));
    let file = trio.path("rows.safetensors");
    let keys = Tensor::new("keys", "U64", &[1], 7u64.to_le_bytes().to_vec());
    let values = Tensor::f32("values", &[1, 2], [3.0, 4.0]);
    write_safetensors(&file, &[keys, values]);
    let file = file.to_str().expect("UTF-8");
    let import = ["import", "emb", file, "--seal"];
    admin.ok("grant emb ann write");
    for extra in [&[][..], &["--no-publish"]] {
        ann.refused(
            1,
            &[&import, extra].concat(),
            &[
                "the first version of table 'emb' makes it read-only",
                "may write table 'default/emb', not administer it",
            ],
        );
    }
    rows.assign(&[7], &[5.0, 6.0]);

    admin.ok(&import);
    ann.ok(&import);
    ann.ok("table rollback emb");
    let made = ["import", "hers", file, "--seal", "--create"];
    admin.ok(&made);
    admin.ok("grant hers ann write");
    ann.ok(&["import", "hers", file, "--seal"]);
}

/// An admin's list has tables of all tenants, each with its own rows, though names repeat.
#[test]
fn tables_of_all_tenants_are_counted_apart() {
    let dev = Dev::start();
    let other = dev.changed_config("red", "tenant = \"default\"", "tenant = \"red\"");
    Rows::create(&dev.client(), hashed("emb", 2, sgd(1.0))).assign(&[1], &[1.0; 2]);
    let mut spec = hashed("emb", 2, sgd(1.0));
    spec.tenant = "red".into();
    Rows::create(&connect(&other), spec).assign(&[1, 2, 3], &[1.0; 6]);
    for command in [&["table", "list"][..], &["status"]] {
        let listed = dev.mneme().json(command);
        let tables = listed["tables"].as_array().expect("a list");
        let counted = tables.iter().map(|t| json!([t["tenant"], t["rows"]]));
        let counted: Vec<_> = counted.collect();
        assert_eq!(counted, [json!(["default", 1]), json!(["red", 3])]);
    }
}

/// A client administers the tables that it creates. A grant survives a restart of the catalogue,
/// and its revocation also reaches a client that is connected and warm.
#[test]
fn grants_outlive_the_catalogue_and_end_under_a_warm_client() {
    let mut trio = Trio::start();
    let owner = connect(&trio.principal("bob"));
    let config = trio.principal("ann");
    let rows = Rows::create(&owner, hashed("bobs", 2, sgd(1.0)));
    rows.assign(&[7], &[1.0, 2.0]);
    owner
        .grant("bobs", "ann", Some(Level::Write))
        .expect("its creator is its admin");
    trio.restart_meta();

    let ann = connect(&config);
    let table = ann.table("bobs").expect("granted before");
    let options = PullOptions::default();
    let mut row = [0.0; 2];
    table.pull_f32(&[7], &mut row, &options).expect("may read");
    let assign = || table.push(PushMode::Assign, &[7], &[5.0, 6.0], &PushOptions::default());
    assign().expect("may write");
    owner
        .grant("bobs", "ann", Some(Level::Read))
        .expect("still its admin");
    wait_until(limits::SOON, "pushes of ann to be refused", || {
        matches!(
            assign().err().and_then(|e| e.refusal().cloned()),
            Some(Refusal::NotPermitted {
                has: Some(Level::Read),
                needs: Level::Write,
                ..
            })
        )
    });
    let init = PullOptions {
        missing: Missing::Init,
        ..options
    };
    table
        .pull_f32(&[8], &mut row, &init)
        .expect_err("that is a write");
    table
        .pull_f32(&[7], &mut row, &options)
        .expect("still may read");
    owner.grant("bobs", "ann", None).expect("still its admin");
    let mut line = String::new();
    wait_until(limits::SOON, "pulls of ann to be refused", || {
        let pulled = table.pull_f32(&[7], &mut row, &options);
        line = pulled.err().map(|e| e.to_string()).unwrap_or_default();
        !line.is_empty()
    });
    assert!(
        line.starts_with("permission denied: there is no table 'bobs' that client 'ann' may read"),
        "{line}"
    );
    assert_contains!(line, "`mneme grant bobs ann read`");
    assert_eq!(rows.pull(&[7]), [5.0, 6.0]);
}

/// The client of `mneme dev` is an admin; other certificates of its authority are clients.
#[test]
fn the_client_of_dev_is_admin() {
    let dev = Dev::start();
    Rows::create(&dev.client(), hashed("emb", 2, sgd(1.0))).assign(&[7], &[1.0, 2.0]);
    let ann = dev.mneme_as("ann", None);
    let pull = "pull emb --keys 7";
    ann.refused(1, pull, &["permission denied"]);
    dev.mneme().ok("grant emb ann read");
    assert_eq!(ann.json(pull)["rows"][0]["values"], json!([1.0, 2.0]));
    dev.mneme().ok("grant emb ann none");
    wait_until(limits::SOON, "pulls of ann to be refused", || {
        ann.run(pull).code == 1
    });
}
