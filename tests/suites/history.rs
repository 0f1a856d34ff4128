//! Catalogues that are started from old copies, backups of the catalogue, and rows that a catalogue
//! does not know.

use std::fs;
use std::process::Command;

use mneme_tests::fleet::{Fleet, NodeSetup};
use mneme_tests::limits::SOON;
use mneme_tests::rows::Rows;
use mneme_tests::wait_until;

const ROW: &str = "--kind hashed --dtype f32 --dim 1 --optimizer sgd --opt lr=1 --shards 2";

/// Two nodes with the table `t`, which has two copies and has taken one push.
fn pair() -> Fleet {
    let fleet = Fleet::start(&[128; 2]);
    fleet.ok(&format!("table create t {ROW} --replicas 2"));
    add(&fleet, "t");
    fleet
}

fn add(fleet: &Fleet, table: &str) {
    Rows::open(&fleet.client(), table).gradient(&Vec::from_iter(0..16), &[-1.0; 16]);
}

fn count(fleet: &Fleet, table: &str) -> f32 {
    let counts = Rows::open(&fleet.client(), table).pull(&Vec::from_iter(0..16));
    assert_eq!(counts, [counts[0]; 16]);
    counts[0]
}

/// Replaces the folder `to` by a copy of `from`.
fn copy(fleet: &Fleet, from: &str, to: &str) {
    let _ = fs::remove_dir_all(fleet.path(to));
    let paths = [from, to].map(|name| fleet.path(name));
    assert!(
        Command::new("cp")
            .arg("-a")
            .args(paths)
            .status()
            .unwrap()
            .success()
    );
}

/// Starts the catalogue over a copy of the folder `from`, or anew.
fn swap_catalogue(fleet: &mut Fleet, from: Option<&str>) {
    fleet.meta.kill();
    match from {
        Some(from) => copy(fleet, from, "m1"),
        None => fs::remove_dir_all(fleet.path("m1")).unwrap(),
    }
    fleet.start_meta();
}

fn until_awaited(fleet: &Fleet, nodes: usize) {
    wait_until(SOON, "nodes that await a rebuild", || {
        fleet.client().status().unwrap().waiting.len() == nodes
    });
}

fn until_refused(fleet: &mut Fleet, node: usize) {
    let process = fleet.start_again(node);
    process.assert_fails(&["the catalogue is older than this node"]);
}

/// A pair of which `n0` has stopped with one push, and `n1` with two. The folder `old` has the
/// catalogue as `n0` knows it, and `new` as `n1` does. The catalogue runs over `old`.
fn forked() -> Fleet {
    let mut fleet = pair();
    fleet.nodes[0].kill();
    fleet.meta.pause();
    copy(&fleet, "m1", "old");
    fleet.meta.resume();
    add(&fleet, "t");
    fleet.stop(1);
    fleet.meta.kill();
    copy(&fleet, "m1", "new");
    swap_catalogue(&mut fleet, Some("old"));
    fleet
}

/// Raises the catalogue's revision beyond all that a node has seen.
fn catch_up(fleet: &Fleet) {
    for seconds in 400..420 {
        fleet.ok(&format!("cluster set --repair-after {seconds}s"));
    }
}

/// I-1, I-4: a catalogue started from old files exposes no stale rows, however high its revision.
#[test]
fn an_old_catalogue_serves_no_stale_rows_however_high_its_revision() {
    let mut fleet = forked();
    catch_up(&fleet);
    until_refused(&mut fleet, 1);
    fleet.start_again(0).line("ready");
    assert_eq!(fleet.problems(), ["n1 refuses_catalogue"]);
    fleet.refused("pull t --keys 1 --deadline 5s", &[]);

    // `n0` has now followed the wrong catalogue, and keeps running under the right one.
    swap_catalogue(&mut fleet, Some("new"));
    fleet.start_again(1).line("ready");
    assert_eq!(count(&fleet, "t"), 2.0);
    wait_until(SOON, "a refusal", || {
        fleet.problems() == ["n0 refuses_catalogue"]
    });
    fleet.refused("node rejoin n1", &["node 'n1'", "has not refused"]);
    fleet.ok("node rejoin n0");
    wait_until(SOON, "its return", || {
        fleet.problems() == ["n0 files_aside"]
    });
    assert!(
        fleet
            .path(&fleet.table_folder("n0/aside/data", "t"))
            .join("table")
            .exists()
    );
    fleet.ok("cluster wait");
    fleet.ok("table verify t");
    fleet.lose(1);
    assert_eq!(count(&fleet, "t"), 2.0);
}

#[test]
fn a_running_node_keeps_its_memory_until_its_catalogue_is_back() {
    let mut fleet = Fleet::start(&[128]);
    fleet.meta.pause();
    copy(&fleet, "m1", "old");
    fleet.meta.resume();
    fleet.ok(&format!("table create m {ROW} --durability memory"));
    add(&fleet, "m");
    fleet.meta.kill();
    copy(&fleet, "m1", "new");
    swap_catalogue(&mut fleet, Some("old"));
    catch_up(&fleet);
    wait_until(SOON, "a refusal", || {
        fleet.problems() == ["n0 refuses_catalogue"]
    });
    swap_catalogue(&mut fleet, Some("new"));
    assert_eq!(count(&fleet, "m"), 1.0);
}

/// I-4: a catalogue started from old files serves no replaced version and overwrites no backup.
#[test]
fn an_old_catalogue_gives_out_no_replaced_version_and_replaces_no_backup() {
    let mut fleet = pair();
    fleet.ok("table publish s --from t");
    fleet.meta.pause();
    copy(&fleet, "m1", "old");
    fleet.meta.resume();
    add(&fleet, "t");
    fleet.ok("table publish s --from t");
    fleet.ok("catalogue backup file");
    swap_catalogue(&mut fleet, Some("old"));
    wait_until(SOON, "two refusals", || fleet.problems().len() == 2);
    fleet.refused("pull s --keys 1", &["'default/s' refuse this catalogue"]);
    catch_up(&fleet);
    fleet.refused("catalogue backup file", &["not replaced", "old copy"]);
    fleet.refused("node rejoin n9", &["no node of this name"]);
}

#[test]
fn a_rebuild_names_the_tables_of_the_backup_that_do_not_come_back() {
    let mut fleet = pair();
    fleet.ok(&format!("table create gone {ROW}"));
    fleet.ok("catalogue backup file");
    let folders = ["n0", "n1"].map(|node| fleet.table_folder(node, "gone"));
    fleet.ok("table drop gone");
    wait_until(SOON, "removed files", || {
        folders.iter().all(|folder| !fleet.path(folder).exists())
    });
    swap_catalogue(&mut fleet, None);
    until_awaited(&fleet, 2);
    let plan = fleet.ok("catalogue rebuild --from file --dry-run");
    assert_eq!(plan["not_found"], serde_json::json!(["default/gone"]));
}

/// I-1: a rebuild refuses nodes of two histories. Here `n0` has the higher revision but older rows.
#[test]
fn a_rebuild_refuses_nodes_of_two_histories() {
    let mut fleet = forked();
    catch_up(&fleet);
    fleet.start_again(0).line("ready");
    swap_catalogue(&mut fleet, None);
    fleet.start_again(1);
    until_awaited(&fleet, 2);
    fleet.refused("catalogue rebuild --yes", &["n0", "n1", "followed another"]);
    fleet.nodes[0].kill();
    let rebuild = "catalogue rebuild --yes";
    wait_until(SOON, "a rebuild", || {
        fleet.mneme().run(rebuild).stdout.contains("rebuilt")
    });
    assert_eq!(count(&fleet, "t"), 2.0);
    until_refused(&mut fleet, 0);
}

#[test]
fn a_rebuild_takes_from_a_backup_what_nodes_do_not_record() {
    let mut fleet = Fleet::start(&[128]);
    fleet.ok(&format!("table create dropped {ROW}"));
    add(&fleet, "dropped");
    fleet.stop(0);
    let folder = fleet.table_folder("n0", "dropped");
    copy(&fleet, &folder, "dropped");
    fleet.start_again(0).line("ready");
    fleet.ok("table drop dropped");
    fleet.ok("tenant create red --max-tables 3 --admin ann --admin bob");
    fleet.ok(&format!(
        "repository add shelf {}",
        fleet.path("certs").display()
    ));
    fleet.ok("cluster set --repair-after 7s");
    assert_eq!(fleet.ok("catalogue backup file")["tenants"], 1);
    fleet.ok("catalogue backup file");
    fleet.refused(
        "catalogue backup client.toml",
        &["client.toml", "not replaced"],
    );
    fleet.ok("tenant set red --remove-admin bob");
    fleet.ok(&format!("table create red/newer {ROW}"));
    add(&fleet, "red/newer");
    fleet.ok("grant red/newer red/ann read");
    // As if the node had missed the drop.
    fleet.stop(0);
    copy(&fleet, "dropped", &folder);

    swap_catalogue(&mut fleet, None);
    fleet.refused("catalogue backup file", &["another cluster"]);
    fleet.start_again(0);
    until_awaited(&fleet, 1);
    let text = fs::read_to_string(fleet.path("file")).unwrap();
    fs::write(fleet.path("edited"), text.replace("shelf", "shell")).unwrap();
    fleet.refused("catalogue rebuild --from edited", &["edited", "damaged"]);
    fleet.ok("catalogue rebuild --from file");
    assert_eq!(count(&fleet, "red/newer"), 1.0);
    let grants = fleet.client().grants("red/newer").unwrap();
    assert_eq!(grants[0].principal, "red/ann");
    assert_eq!(
        fleet.ok("table list")["tables"].as_array().unwrap().len(),
        1
    );
    assert_eq!(fleet.ok("cluster show")["repair_after_s"], 7.0);
    assert_eq!(fleet.client().tenant("red").unwrap().admins, ["ann"]);
    let shown = |what| fleet.mneme().ok(&[what, "list"]).stdout;
    assert!(shown("repository").contains("shelf") && shown("tenant").contains("red"));
    wait_until(SOON, "files aside", || {
        fleet.problems() == ["n0 files_aside"]
    });
}

#[test]
fn a_backup_fills_an_empty_cluster_and_leaves_the_grants() {
    let (old, new) = (Fleet::start(&[128]), Fleet::start(&[128]));
    old.ok("tenant create red");
    old.ok(&format!("table create red/t {ROW}"));
    old.ok("grant red/t ann write");
    old.ok("grant red/t red/bob read");
    let (file, place) = (old.path("file"), old.path("snapshots"));
    let (file, place) = (file.display(), place.display());
    old.ok(&format!("snapshot create red/t --to {place}"));
    old.ok(&format!("catalogue backup {file}"));
    new.ok(&format!("catalogue rebuild --from {file}"));
    // A restore that fails drops its table, and is repeated.
    let (spec, client) = (old.client().table("red/t").unwrap().spec(), new.client());
    let restoring = mneme_client::CreateOptions::default().restoring(true);
    client
        .create_table_with((*spec).clone(), restoring)
        .unwrap();
    new.ok("table drop red/t");
    new.ok(&format!("snapshot restore {place} --as red/t"));
    let grants = |fleet: &Fleet| fleet.client().grants("red/t").unwrap();
    assert_eq!(grants(&new), grants(&old));
    new.refused(
        &format!("catalogue rebuild --from {file}"),
        &["nothing to rebuild"],
    );
}

/// At the new catalogue's version, a cluster whose upgrade is unfinished would shut out its nodes.
#[test]
fn a_rebuild_does_not_finalize_an_upgrade() {
    let older = "export MNEME_TEST_CLUSTER_VERSION=5";
    let mut fleet = Fleet::start(&[]);
    fleet.meta.kill();
    fleet.wipe_member(1);
    fleet.start_member_after(1, older);
    fleet.add_ready(NodeSetup::with_mib(128));
    fleet.ok(&format!("table create t {ROW}"));
    fleet.stop(0);
    fleet.lose_catalogue();
    fleet.start_again(0);
    until_awaited(&fleet, 1);
    fleet.ok("catalogue rebuild");
    assert_eq!(fleet.ok("cluster show")["cluster_version"], 5);
    fleet.nodes[0].line("ready");
    wait_until(SOON, "cluster version 6", || {
        let finalized = fleet.mneme().run("cluster finalize --json");
        finalized.code == 0 && finalized.json()["cluster_version"] == 6
    });
}

/// I-1: `n0` has a removed copy, which is the only one left when `n1` is lost after a rebuild.
#[test]
fn a_rebuild_keeps_removed_copies() {
    let mut fleet = pair();
    fleet.stop(0);
    add(&fleet, "t");
    swap_catalogue(&mut fleet, None);
    fleet.start_again(0);
    until_awaited(&fleet, 2);
    fleet.nodes[1].kill();
    fleet.ok("catalogue rebuild");
    wait_until(SOON, "a live and a dead node", || {
        fleet.node(0)["state"] == "alive" && fleet.node(1)["state"] == "dead"
    });
    fleet.ok("node remove n1");
    fleet.ok("table recover t --accept-loss");
    assert_eq!(count(&fleet, "t"), 1.0);
}

/// I-1: the catalogue has forgotten the copy on `n0`, and all copies that it lists are lost.
#[test]
fn a_node_keeps_an_old_copy_of_a_shard_that_has_no_live_one() {
    let mut fleet = pair();
    fleet.stop(0);
    fleet.ok("table set t --replicas 1");
    fleet.ok("cluster wait");
    fleet.lose(1);
    fleet.start_again(0).line("ready");
    wait_until(SOON, "files aside", || {
        fleet.problems() == ["n0 files_aside"]
    });
    let id = fleet.client().table("t").unwrap().id();
    assert!(
        fleet.path(&format!("n0/aside/{id}/mutable")).exists()
            && fleet.path("n0/aside/wal").exists()
    );
}

/// I-1: a paused node that missed the changes also sets its old copies aside. A table may take
/// pushes until its own map is applied, so each table needs its own copy of the log.
#[test]
fn a_paused_node_also_keeps_an_old_copy_of_a_shard_without_a_live_one() {
    let mut fleet = pair();
    fleet.ok(&format!("table create u {ROW} --replicas 2"));
    add(&fleet, "u");
    fleet.nodes[0].pause();
    wait_until(SOON, "a dead node", || fleet.node(0)["state"] == "dead");
    for table in ["t", "u"] {
        add(&fleet, table);
        fleet.ok(&format!("table set {table} --replicas 1"));
    }
    fleet.ok("cluster wait");
    fleet.lose(1);
    fleet.restart_meta();
    fleet.nodes[0].resume();
    let [t, u] = ["t", "u"].map(|name| fleet.client().table(name).unwrap().id());
    wait_until(SOON, "both tables aside", || {
        let is_aside = |table| fleet.path(&format!("n0/aside/{table}")).exists();
        is_aside(t) && is_aside(u) && fleet.problems() == ["n0 files_aside"]
    });
    let names = fs::read_dir(fleet.path("n0/aside")).unwrap().flatten();
    let logs = names.filter(|entry| entry.file_name().to_string_lossy().starts_with("wal"));
    assert_eq!(logs.count(), 2);
}

/// A rebuild cannot be undone, and the old directory has more than the nodes remember.
#[test]
fn advice_to_rebuild_begins_with_a_check_of_the_catalogues_directory() {
    let mut fleet = pair();
    fleet.ok("tenant create red");
    fleet.meta.kill();
    copy(&fleet, "m1", "right");
    swap_catalogue(&mut fleet, None);
    until_awaited(&fleet, 2);
    let check = "check the catalogue's --data";
    fleet.refused(&format!("table create u {ROW}"), &[check]);
    wait_until(SOON, "advice in the node's log", || {
        let log = fleet.nodes[0].stderr();
        let mut advice = log.lines().filter(|l| l.contains("catalogue rebuild"));
        advice.clone().count() > 0 && advice.all(|line| line.contains(check))
    });
    let plan = fleet.mneme().ok("catalogue rebuild --dry-run").stdout;
    assert!(plan.contains("without --from, tenants"), "{plan}");

    swap_catalogue(&mut fleet, Some("right"));
    add(&fleet, "t");
    assert_eq!(count(&fleet, "t"), 2.0);
    fleet.refused("tenant create red", &["exists"]);
    let again = format!("table create t {ROW}");
    fleet.refused(&again, &["choose another name, or drop it"]);
}
