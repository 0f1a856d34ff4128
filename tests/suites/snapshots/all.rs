//! Snapshots of all tables, their pruning, and the ages that the catalogue records.

use std::assert_matches;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::Duration;

use mneme_admin::snapshots::{SnapshotAll, SnapshotError};
use mneme_client::LastSnapshot;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::snapshot::{PlaceRequest, SnapshotId, StoredFile};
use mneme_snapshot::{Coverage, Manifest};
use mneme_tests::http::{series, total};
use mneme_tests::wait::wait_for;
use mneme_tests::{Mneme, Process, Trio};
use serde_json::{Value, json};

use super::*;

const SMALL: &str = "--kind hashed --dtype f32 --dim 2 --optimizer adagrad --shards 1";

fn names(fleet: &Fleet) -> Vec<String> {
    let listed = fleet.ok("snapshot list shared");
    let name = |info: &Value| info["name"].as_str().unwrap().to_owned();
    listed.as_array().unwrap().iter().map(name).collect()
}

/// The data files of a place that have this extension.
fn files(place: &std::path::Path, extension: &str) -> Vec<PathBuf> {
    let all = std::fs::read_dir(place.join("data")).unwrap();
    let all = all.map(|entry| entry.unwrap().path());
    all.filter(|path| path.extension().is_some_and(|own| own == extension))
        .collect()
}

#[test]
fn a_series_continues_while_tables_are_created_dropped_or_unavailable() {
    let fleet = cluster(&[256; 2]);
    let client = fleet.client();
    let nightly = |name: &str| {
        format!("snapshot create --all --to shared --since latest --keep 2 --name {name}")
    };
    assert_eq!(fleet.ok(&nightly("empty"))["catalogue"], true);
    for name in ["t", "red/t", "gone"] {
        fleet.ok(&format!("table create {name} {SMALL}"));
        train(&client, name, 0..10, 1);
    }
    fleet.ok("cache create hot --bytes 8MiB");
    assert_eq!(
        client.table("t").unwrap().last_snapshot().unwrap(),
        LastSnapshot::Never
    );
    fleet.ok("snapshot create gone --to shared --name by-hand");
    let last = client.table("gone").unwrap().last_snapshot().unwrap();
    assert_matches!(last, LastSnapshot::Taken { .. });
    let first = fleet.ok(&nightly("a"));
    assert_eq!(first["tables"], json!(["gone", "t", "red/t"]));
    assert_eq!(first["caches"], json!(["default/hot"]));

    fleet.ok("table drop gone");
    fleet.ok(&format!("table create new {SMALL}"));
    train(&client, "new", 0..3, 1);
    let second = fleet.ok(&nightly("b"));
    assert_eq!(
        (&second["since"], &second["written_rows"]),
        (&json!("a"), &json!(3))
    );
    assert_eq!(names(&fleet), ["by-hand", "a", "b"]);
    fleet.refused("snapshot restore shared --table t", &["default/t, red/t"]);

    // While backups leave a table out, pruning keeps the older snapshots that hold it.
    fleet.ok("table set new --opt restoring=true");
    for name in ["c", "d", "e"] {
        let line = nightly(name);
        let failed = fleet.mneme().run(&line);
        assert!(
            failed.code == 1 && failed.stderr.contains("it lacks default/new"),
            "{failed:?}"
        );
    }
    assert_eq!(names(&fleet), ["by-hand", "b", "d", "e"]);
    assert_eq!(
        fleet.ok("snapshot prune shared --keep 1")["removed"],
        json!(["d"])
    );
    assert_eq!(files(&fleet.path("shared"), "catalogue").len(), 2);
    assert_eq!(
        fleet.ok("snapshot restore shared --table new --replace")["name"],
        "b"
    );

    // A writer notices damage in a file's last chunk. Only a verification checks earlier chunks.
    fleet.ok("table create wide --kind dense --rows 600 --dtype f32 --dim 1024 --shards 1");
    let damage = |least_bytes: usize| {
        for file in files(&fleet.path("shared"), "rows") {
            let mut bytes = std::fs::read(&file).unwrap();
            if bytes.len() >= least_bytes {
                bytes[20] ^= 1;
                std::fs::write(file, bytes).unwrap();
            }
        }
    };
    damage(21);
    let healed = fleet.ok(&nightly("f"));
    assert_eq!(healed["written_rows"], healed["rows"]);
    damage(2 << 20);
    assert_eq!(fleet.ok(&nightly("g"))["since"], Value::Null);
    fleet.ok("snapshot restore shared --table red/t --as copy");
    assert_eq!(contents(&client, "copy"), contents(&client, "red/t"));
}

#[test]
fn a_restore_refuses_an_ambiguous_table_or_snapshot() {
    let fleet = cluster(&[256]);
    for line in [
        &format!("table create t {SMALL}"),
        &format!("table create red/t {SMALL}"),
        "table set red/t --protect",
        "snapshot create --all --to shared --name a",
        "table drop t",
        "snapshot create --all --to shared --name b",
        "snapshot create --all --to shared --name c",
        "table set red/t --no-protect",
    ] {
        fleet.ok(line);
    }
    fleet.refused(
        "snapshot restore shared --table t --replace",
        &["shared@a has 't' in several"],
    );
    fleet.refused(
        "snapshot restore shared@c --table t --replace",
        &["write red/t"],
    );
    // A restore was killed, and is repeated.
    fleet.ok("table set red/t --opt restoring=true");
    fleet.ok("snapshot restore shared --table red/t --replace");
    fleet.refused("table drop red/t", &["protected"]);

    let other = Fleet::start(&[256]);
    other.ok(&format!(
        "snapshot restore {} --all --replicas 2",
        fleet.path("shared").display()
    ));
    assert_eq!(
        other
            .client()
            .table("red/t")
            .unwrap()
            .map()
            .options
            .copies(),
        1
    );

    let change = |name: &str, change: fn(&mut Coverage)| {
        let file = fleet.path(&format!("shared/{name}.snapshot"));
        let mut manifest = Manifest::decode(name, &std::fs::read(&file).unwrap()).unwrap();
        change(manifest.all.as_mut().unwrap());
        std::fs::write(file, manifest.encode().unwrap()).unwrap();
    };
    change("b", |all| all.cluster.clear());
    fleet.refused(
        "snapshot restore shared --all",
        &["'b' is of another cluster"],
    );
    fleet.ok("snapshot delete shared@b");
    change("c", |all| all.catalogue = None);
    assert_eq!(
        fleet.ok("snapshot prune shared --keep 1")["removed"],
        json!([])
    );
    fleet.refused("snapshot restore shared --all", &["'a' has the catalogue"]);
}

#[test]
fn a_node_that_dies_meanwhile_costs_only_the_tables_that_it_had_alone() {
    let mut fleet = cluster(&[256; 3]);
    let client = fleet.client();
    for (name, replicas) in [("single", 1), ("twice", 2)] {
        let options = "--kind hashed --dtype f32 --dim 2 --optimizer sgd --shards 4";
        fleet.ok(&format!(
            "table create {name} {options} --replicas {replicas}"
        ));
        train(&client, name, 0..100, 1);
    }
    let mut node = fleet.nodes.first_mut();
    let mut kill = |_| {
        node.take().into_iter().for_each(Process::kill);
        ControlFlow::Continue(())
    };
    let outcome = SnapshotAll::new("shared".parse().unwrap()).run_with(&client, &mut kill);
    let Err(SnapshotError::Incomplete(report)) = outcome else {
        panic!("{outcome:?}");
    };
    assert_eq!(report.created.tables, ["twice"]);
    assert_eq!(report.left_out[0].table, "default/single");
    assert_eq!(fleet.ok("snapshot verify shared")["rows"], 100);
}

/// The metrics of the member that leads and hears this many voters, and its id.
fn leader(fleet: &mut Fleet, members: &[u64], answering: f64) -> (u64, String) {
    wait_for(Duration::from_secs(30), "a leader", || {
        let mut all = members.iter().map(|&id| (id, fleet.member(id).metrics()));
        all.find(|(_, text)| total(text, "mneme_catalogue_voters_answering") == answering)
    })
}

#[test]
fn a_new_leader_reports_snapshot_ages_and_the_tables_left_out() {
    let mut fleet = Fleet::with_three_members(&[256]);
    fleet.ok(&format!("table create lost {SMALL} --durability memory"));
    fleet.ok(&format!("table create t {SMALL}"));
    train(&fleet.client(), "lost", 0..3, 1);
    fleet.restart(0).line("ready");
    let (first, before) = leader(&mut fleet, &[1, 2, 3], 3.0);
    assert!(!before.contains("_age_seconds{"), "{before}");
    let failed = fleet.mneme().run("snapshot create --all --to ./all --json");
    assert_eq!(failed.code, 1, "{failed:?}");
    assert_eq!(failed.json()["left_out"][0]["table"], "default/lost");
    let taken = fleet.ok("table describe t")["last_snapshot_ms"].clone();

    fleet.member(first).kill();
    let (_, after) = leader(&mut fleet, &[first % 3 + 1, (first + 1) % 3 + 1], 2.0);
    let of = |metric, table| {
        let name = format!(r#"mneme_catalogue_{metric}{{tenant="default",table="{table}"}}"#);
        series(&after, &name).is_some()
    };
    assert!(of("snapshot_age_seconds", "t") && !of("snapshot_age_seconds", "lost"));
    assert!(of("backup_left_out", "lost") && !of("backup_left_out", "t"));
    assert_contains!(after, "\nmneme_catalogue_backup_age_seconds");
    assert_eq!(series(&after, "mneme_catalogue_voters"), Some(3.0));
    assert!(taken.is_u64() && fleet.ok("table describe t")["last_snapshot_ms"] == taken);
    assert_eq!(
        fleet.ok("table describe lost").get("last_snapshot_age_s"),
        Some(&Value::Null)
    );
}

#[test]
fn more_tables_than_a_node_has_lanes_are_taken_in_rounds() {
    let fleet = cluster(&[256]);
    let client = fleet.client();
    fleet.ok(&format!("table create t {SMALL} --durability memory"));
    let mut spec = (*client.table("t").unwrap().spec()).clone();
    for number in 0..260 {
        spec.name = format!("t{number}");
        client.create_table(spec.clone()).unwrap();
    }
    for name in ["t", "t99"] {
        train(&client, name, 0..name.len() as u64, 1);
    }
    let created = fleet.ok("snapshot create --all --to shared --keep 1");
    assert_eq!(
        (&created["points"], &created["rows"]),
        (&json!(5), &json!(4))
    );
    fleet.ok("snapshot restore shared --table t99 --as copy");
    assert_eq!(contents(&client, "copy"), contents(&client, "t99"));
}

/// I-13: a client's `--all` snapshot has only the tables that it may read, and no catalogue backup.
#[test]
fn a_client_takes_what_it_may_read_and_never_the_catalogue() {
    let trio = Trio::start();
    let config = trio.principal("ann");
    let (admin, ann) = (trio.mneme(), Mneme::on(&config));
    let folder = trio.path("shared");
    std::fs::create_dir(&folder).unwrap();
    for line in [
        &format!("repository add shared {}", folder.display()),
        &format!("table create t {SMALL}"),
        &format!("table create secret {SMALL}"),
        "grant t ann read",
        "repository grant shared ann admin",
        "snapshot create --all --to shared --name whole",
    ] {
        admin.ok(line);
    }
    let own = ann.json("snapshot create --all --to shared --since latest --keep 1");
    assert_eq!(
        (&own["tables"], &own["catalogue"]),
        (&json!(["t"]), &json!(false))
    );
    assert_eq!(
        (&own["since"], &own["pruned"]["removed"]),
        (&Value::Null, &json!([]))
    );
    ann.ok("snapshot verify shared@whole");

    let backup = files(&folder, "catalogue").remove(0);
    let id = SnapshotId::parse(&backup.file_name().unwrap().to_str().unwrap()[..16]).unwrap();
    let client = Client::connect(mneme_client::ClientConfig::load(&config).unwrap()).unwrap();
    let read = PlaceRequest::Read {
        file: StoredFile::Catalogue(id),
        offset: 0,
        bytes: 100,
    };
    let manifest = std::fs::read(folder.join("whole.snapshot")).unwrap();
    let write = PlaceRequest::WriteCatalogue { id, backup: vec![] };
    for request in [read, write, PlaceRequest::Commit { manifest }] {
        let (node, name) = (&client.live_nodes().unwrap()[0], "shared".into());
        let asked = [(node, NodeRequest::Repository { name, request })];
        let answer = client.ask_nodes(&asked, Duration::from_secs(30)).unwrap();
        let answer: &Result<NodeResponse, _> = &answer[0];
        assert!(
            format!("{answer:?}").contains("PermissionDenied"),
            "{answer:?}"
        );
    }
    std::fs::write(&backup, "damaged").unwrap();
    admin.refused(1, "snapshot verify shared@whole", &["catalogue is damaged"]);
}
