//! Other commands during a restore, and other callers in the same place.

use std::ops::ControlFlow;

use mneme_admin::NewBundleVersion;
use mneme_admin::limits::SNAPSHOT_REQUESTS_PER_NODE;
use mneme_admin::snapshots::{Place, Restore, Restored, Snapshot, SnapshotError};
use mneme_client::blocking::Table;
use mneme_client::{ClientConfig, ClientError, LoadRows, PathChoice, PullOptions, Refusal};
use mneme_proto::control::NodeRequest;
use mneme_proto::snapshot::SnapshotRequest;
use mneme_snapshot::{Manifest, Store};
use mneme_tests::limits::SOON;
use mneme_tests::wait_until;

use super::*;

/// Starts a cluster with the table `t`, and its snapshot `shared@a`.
fn saved() -> (Fleet, Client) {
    let fleet = cluster(&[256]);
    let client = fleet.client();
    fleet.ok(&format!("table create t {} --shards 2", KINDS[0].1));
    train(&client, "t", 0..100, 1);
    fleet.ok("snapshot create t --to shared --name a");
    (fleet, client)
}

fn restore_a() -> Restore {
    Restore::new(Place::Repository("shared".into()).at("a"))
}

/// Runs a restore, and calls `meanwhile` with its first report of progress.
fn during(
    client: &Client,
    restore: &Restore,
    meanwhile: impl FnOnce() -> ControlFlow<()>,
) -> Result<Restored, SnapshotError> {
    let mut meanwhile = Some(meanwhile);
    let mut once = |_| meanwhile.take().map_or(ControlFlow::Continue(()), |f| f());
    restore.run_with(client, &mut once)
}

#[test]
fn a_table_that_is_being_restored_does_not_pass_for_complete() {
    let (fleet, client) = saved();
    let restore = restore_a().rename(None, "u");
    let restored = during(&client, &restore, || {
        assert_eq!(fleet.ok("table describe u")["restoring"], true);
        for line in ["restore shared --as u", "create u --to shared"] {
            fleet.refused(
                &format!("snapshot {line}"),
                &["being restored", "wait if it is still running", "--replace"],
            );
        }
        ControlFlow::Continue(())
    });
    restored.unwrap();
    fleet.ok("snapshot create u --to shared");
    // A restore that was killed leaves the option behind.
    fleet.ok("table set t --opt restoring=true");
    for line in ["table seal t", "table publish v --from t", "export t t.npz"] {
        fleet.refused(line, &["being restored"]);
    }
    fleet.ok("snapshot restore shared@a --replace");
    fleet.refused("snapshot restore shared@a", &["exists already"]);
}

#[test]
fn a_dry_run_refuses_what_the_restore_would_and_changes_nothing() {
    let (fleet, client) = saved();
    train(&client, "t", 0..200, 2);
    let before = contents(&client, "t");
    fleet.refused("snapshot restore shared@a --dry-run", &["exists already"]);
    for options in ["--replace", "--as u --seal"] {
        let planned = fleet.ok(&format!("snapshot restore shared@a {options} --dry-run"));
        assert_eq!(planned["tables"][0]["rows"], 100);
    }
    let bundle = NewBundleVersion::new("ranker").publish(&client, restore_a().dry_run(true));
    assert_contains!(bundle.unwrap_err().to_string(), "no dry run");
    assert_eq!(client.list_tables().unwrap().len(), 1);
    assert!(contents(&client, "t") == before);

    fleet.ok("tenant create red");
    let all = fleet.path("all").display().to_string();
    fleet.ok(&format!("snapshot create --all --to {all}"));
    let new = cluster(&[256]);
    let planned = new.ok(&format!("snapshot restore {all} --all --dry-run"));
    assert_eq!(planned["catalogue"], true);
    assert!(!new.ok("tenant list").to_string().contains("red"));
}

#[test]
fn a_restore_that_cannot_succeed_destroys_no_table_and_no_open_version() {
    let (fleet, client) = saved();
    fleet.ok("bundle begin ranker --number 1");
    fleet.ok("snapshot restore shared --as ranker.1.t");
    let publish = "bundle publish ranker --from shared --replace-open --replicas 3";
    fleet.refused(publish, &["copies"]);
    assert!(contents(&client, "ranker.1.t") == contents(&client, "t"));

    fleet.ok("table create small --kind hashed --dtype f32 --dim 1");
    fleet.ok("snapshot create t small --to ./both");
    train(&client, "t", 0..200, 2);
    let before = contents(&client, "t");
    fleet.ok("bundle commit ranker@1");
    fleet.refused(
        "snapshot restore ./both --replace --as small=ranker.1.small",
        &["ranker"],
    );
    assert!(contents(&client, "t") == before);

    std::fs::remove_dir_all(fleet.path("both/data")).unwrap();
    fleet.refused(
        "snapshot restore ./both --table t --as u --dry-run",
        &["both"],
    );
}

#[test]
fn a_restore_that_another_takes_over_fails() {
    let (fleet, client) = saved();
    let table = client.table("t").unwrap();
    let mut is_taken = false;
    let mut take_over = |_| {
        if table.map().options.restoring && !std::mem::replace(&mut is_taken, true) {
            fleet.ok("snapshot restore shared@a --replace");
        }
        ControlFlow::Continue(())
    };
    let restored = restore_a().replace(true).run_with(&client, &mut take_over);
    let line = restored.unwrap_err().to_string();
    assert!(
        line.contains("taken it over") && !line.contains("repeat"),
        "{line}"
    );
    assert_ne!(fleet.ok("table describe t")["restoring"], true);
}

#[test]
fn a_restore_neither_completes_nor_drops_a_new_table_that_another_has_taken() {
    let (fleet, client) = saved();
    let restored = during(&client, &restore_a().rename(None, "u"), || {
        train(&client, "t", 0..200, 2);
        fleet.ok("snapshot create t --to shared --name b");
        fleet.ok("snapshot restore shared@b --as u --replace");
        client.table("u").unwrap();
        ControlFlow::Continue(())
    });
    let line = restored.unwrap_err().to_string();
    assert!(
        line.contains("taken it over") && !line.contains("repeat"),
        "{line}"
    );
    assert!(contents(&client, "u") == contents(&client, "t"));
}

#[test]
fn nodes_stop_restoring_into_a_table_that_another_has_taken() {
    let fleet = cluster(&[256]);
    let client = fleet.client();
    let kind = "--kind hashed --dtype f32 --dim 1 --optimizer sgd --durability memory";
    fleet.ok(&format!("table create t {kind} --shards 128"));
    train(&client, "t", 0..12_800, 1);
    fleet.ok("snapshot create t --to shared --name a");
    let restored = during(&client, &restore_a().rename(None, "u"), || {
        client.reset_and_mark("u", 7).unwrap();
        ControlFlow::Continue(())
    });
    assert_contains!(restored.unwrap_err().to_string(), "taken it over");
    // Only the steps that were under way have arrived, each with one shard.
    let rows = client.table("u").unwrap().describe().unwrap().rows;
    assert!(rows < 150 * SNAPSHOT_REQUESTS_PER_NODE as u64, "{rows}");
}

#[test]
fn a_failed_restore_keeps_the_version_that_another_has_given_its_table() {
    let (fleet, client) = saved();
    for (name, seal) in [("sealed", true), ("mutable", false)] {
        let restore = restore_a().rename(None, name).seal(seal);
        let mut is_done = false;
        let restored = restore.run_with(&client, &mut |_| {
            if client.table(name).is_ok() && !std::mem::replace(&mut is_done, true) {
                fleet.ok(&format!(
                    "snapshot restore shared --as {name} --seal --replace"
                ));
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        });
        restored.unwrap_err();
        assert_eq!(contents(&client, name).len(), 100);
    }
}

#[test]
fn a_staged_restore_leaves_the_mark_of_another_command() {
    let (fleet, client) = saved();
    let restore = restore_a().replace(true).seal(true).no_publish(true);
    let restored = during(&client, &restore, || {
        fleet.ok("table set t --opt restoring=true");
        ControlFlow::Continue(())
    });
    restored.unwrap();
    assert_eq!(fleet.ok("table describe t")["restoring"], true);
}

#[test]
fn no_rollback_serves_the_incomplete_rows_that_a_version_has_replaced() {
    let (fleet, _client) = saved();
    fleet.ok("table set t --opt restoring=true");
    fleet.ok("snapshot restore shared --replace --seal");
    fleet.ok("pull t --keys 7");
    let rolled_back = fleet.mneme().run("table rollback t");
    assert_contains!(rolled_back.stderr, "incomplete", "mneme table publish");
    fleet.refused("pull t --keys 7", &["restor"]);
    fleet.ok("table set t --opt restoring=false");
    fleet.ok("pull t --keys 7");
}

#[test]
fn a_restore_fails_if_its_source_is_erased_meanwhile() {
    let (fleet, client) = saved();
    let restore = restore_a().rename(None, "u");
    let restored = during(&client, &restore, || {
        fleet.ok("table erase t --keys 7");
        ControlFlow::Continue(())
    });
    assert_contains!(restored.unwrap_err().to_string(), "erased");
    assert!(client.table("u").is_err());
}

#[test]
fn a_faulty_publish_keeps_the_open_version_even_at_a_full_quota() {
    let (fleet, client) = saved();
    fleet.ok("tenant create red");
    fleet.ok("snapshot create t --to ./own");
    fleet.ok("bundle begin red/ranker --number 1");
    fleet.ok("snapshot restore ./own --as red/ranker.1.t");
    fleet.ok("tenant set red --max-bytes 1KiB");
    let publish = "bundle publish red/ranker --from ./own --replace-open";
    fleet.refused(&format!("{publish} --replicas 3"), &["copies"]);
    fleet.refused(publish, &["quota"]);
    fleet.ok("tenant set red --max-bytes none");
    std::fs::remove_dir_all(fleet.path("own/data")).unwrap();
    fleet.refused(publish, &["own"]);
    assert_eq!(contents(&client, "red/ranker.1.t").len(), 100);
}

#[test]
fn a_replacement_by_far_fewer_mutable_rows_is_noticed() {
    let (fleet, client) = saved();
    fleet.ok("export t t.npz");
    train(&client, "t", 0..1000, 2);
    let planned = fleet.ok("snapshot restore shared --replace --dry-run");
    assert_contains!(planned["warnings"], "100 rows, and had 1,000");
    for line in [
        "import t t.npz --replace --dry-run",
        "import t t.npz --replace",
    ] {
        fleet.refused(line, &["100 rows, under half of its 1000"]);
        assert_contains!(fleet.ok(&format!("{line} --force"))["warnings"], "100 rows");
    }
}

#[test]
fn a_failed_restore_drops_only_the_table_that_it_created() {
    let (fleet, client) = saved();
    let restore = restore_a().rename(None, "u");
    let restored = during(&client, &restore, || {
        fleet.ok("table drop u");
        fleet.ok(&format!("table create u {}", KINDS[0].1));
        train(&client, "u", 0..3, 1);
        ControlFlow::Break(())
    });
    assert!(restored.is_err());
    assert_eq!(contents(&client, "u").len(), 3);
}

#[test]
fn a_snapshot_that_is_pruned_meanwhile_still_replaces_the_table() {
    let (fleet, client) = saved();
    let at_a = contents(&client, "t");
    train(&client, "t", 0..200, 2);
    fleet.ok("snapshot create t --to shared --name b");
    let restored = during(&client, &restore_a().replace(true), || {
        assert_eq!(
            fleet.ok("snapshot prune shared --keep 1")["removed"][0],
            "a"
        );
        ControlFlow::Continue(())
    });
    restored.unwrap();
    assert!(contents(&client, "t") == at_a);
    assert_eq!(
        fleet.ok("snapshot list shared").as_array().unwrap().len(),
        1
    );
}

#[test]
fn the_newest_snapshot_is_the_last_one_of_the_own_tenant_whatever_the_clocks_say() {
    let (fleet, client) = saved();
    let store = Store::directory(&fleet.path("shared"));
    let mut ahead = Manifest::read(&store, "a").unwrap().unwrap();
    ahead.created_ms += 3_600_000;
    std::fs::write(fleet.path("shared/a.snapshot"), ahead.encode().unwrap()).unwrap();
    fleet.ok("snapshot create t --to shared --name b");

    let (tenant, own) = ("other".to_owned(), client.config().clone());
    let other = Client::connect(ClientConfig { tenant, ..own }).unwrap();
    let place = Place::Repository("shared".into());
    let restore = Restore::new(place.clone()).rename(None, "t");
    assert_eq!(restore.run(&other).unwrap().name, "b");
    Snapshot::new(["t"], place).name("c").run(&other).unwrap();
    assert_eq!(fleet.ok("snapshot restore shared --replace")["name"], "b");
}

#[test]
fn a_node_renews_a_load_that_is_open() {
    let (_fleet, client) = saved();
    let table = client.table("t").unwrap();
    let loader = table.load(LoadRows::PerShard(&[1, 1]), None).unwrap();
    let renews = |generation: u64| {
        let (table, generation) = (table.id(), generation.into());
        let request = SnapshotRequest::RenewLoad { generation };
        let requests = [(&loader.nodes()[0], NodeRequest::Snapshot { table, request })];
        client.ask_nodes(&requests, SOON).unwrap()[0].is_ok()
    };
    assert!(renews(loader.generation().0) && !renews(loader.generation().0 + 1));
}

#[test]
fn a_half_restored_table_takes_only_assigns_and_is_marked() {
    let (fleet, client) = saved();
    let clients = [PathChoice::Local, PathChoice::Quic].map(|path| fleet.client_by(path));
    let tables = clients.each_ref().map(|client| client.table("t").unwrap());
    let pull = |table: &Table| table.pull(&[1], &mut [0; 20], &PullOptions::default());
    assert!(tables.iter().all(|table| pull(table).is_ok()));
    fleet.ok("export t t.npz");
    fleet.ok("table set t --opt restoring=true");
    let is_refused = |error: ClientError| {
        let is_state = matches!(error.refusal(), Some(Refusal::TableState { .. }));
        is_state
            && error
                .to_string()
                .contains("set default/t --opt restoring=false")
    };
    for table in &tables {
        // Rows that are mapped already are read until the client has the new map.
        wait_until(SOON, "a refused pull", || {
            pull(table).is_err_and(is_refused)
        });
    }
    let push = |mode, values| tables[1].push(mode, &[1], values, &PushOptions::default());
    let row = Values::F32(&[1.0; 5]);
    for (mode, values) in [
        (PushMode::Gradient, row),
        (PushMode::Add, row),
        (PushMode::Delete, Values::None),
    ] {
        assert!(push(mode, values).is_err_and(is_refused), "{mode}");
    }
    push(PushMode::Assign, row).unwrap();
    fleet.refused("import t t.npz", &["being restored"]);
    assert_eq!(fleet.ok("table list")["tables"][0]["restoring"], true);
    let status = fleet.mneme().ok("status").stdout;
    assert_contains!(status, "restore incomplete");
    fleet.ok("snapshot restore shared@a --replace");
    assert!(tables.iter().all(|table| pull(table).is_ok()));
    train(&client, "t", 0..100, 2);
}
