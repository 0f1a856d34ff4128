//! Damaged files, and processes that die or pause during a snapshot.

use std::collections::BTreeSet;
use std::path::PathBuf;

use mneme_admin::snapshots::{Place, Snapshot, Snapshots};
use mneme_tests::limits::SOON;
use mneme_tests::process::Process;
use mneme_tests::rows::Rows;
use mneme_tests::wait_until;

use super::*;

#[test]
fn a_damaged_snapshot_changes_no_table() {
    let fleet = cluster(&[256; 2]);
    let client = fleet.client();
    fleet.ok(&format!("table create t {} --shards 4", KINDS[0].1));
    train(&client, "t", 0..1000, 1);
    fleet.ok("snapshot create t --to shared --name old");
    train(&client, "t", 0..1000, 2);
    let files = || {
        let entries = std::fs::read_dir(fleet.path("shared/data")).unwrap();
        BTreeSet::from_iter(entries.map(|entry| entry.unwrap().path()))
    };
    let before = files();
    fleet.ok("snapshot create t --to shared --name new");
    let is_new_rows =
        |path: &PathBuf| !before.contains(path) && path.extension().unwrap() == "rows";
    let path = files().into_iter().find(is_new_rows).unwrap();
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[100] ^= 4;
    std::fs::write(&path, bytes).unwrap();
    let (rows, file) = (
        contents(&client, "t"),
        path.file_name().unwrap().to_str().unwrap(),
    );
    for place in ["shared", "./shared"] {
        for line in [
            "verify PLACE",
            "restore PLACE --as u",
            "restore PLACE --replace",
            "restore PLACE --as u --seal",
        ] {
            let line = format!("snapshot {}", line.replace("PLACE", place));
            fleet.refused(&line, &[file, "the chunk at offset 0 fails its checksum"]);
        }
    }
    assert!(client.list_tables().unwrap().len() == 1 && contents(&client, "t") == rows);
    std::fs::write(fleet.path("shared/new.snapshot"), "{").unwrap();
    fleet.refused(
        "snapshot restore shared --as u",
        &["new.snapshot is damaged", "shared@NAME"],
    );
    fleet.ok("snapshot restore shared@old --as u");
    fleet.ok("snapshot delete shared@new");
    assert_eq!(files(), before);
}

/// 128 MiB in two shards, so that a snapshot takes many requests.
const LARGE: &str =
    "--kind dense --rows 2048 --dtype f32 --dim 16384 --shards 2 --durability memory --deadline 1m";

#[test]
fn a_fail_over_aborts_a_snapshot_that_was_begun() {
    let mut fleet = cluster(&[512; 2]);
    fleet.ok(&format!("table create t {LARGE} --replicas 2"));
    let client = fleet.client();
    let snapshot = Snapshot::new(["t"], Place::Directory(fleet.path("local")));
    let map = client.table("t").unwrap().map();
    let primary = &map.nodes[map.shards[0].replicas[0].node as usize].name;
    let primary: usize = primary[1..].parse().unwrap();
    let pending = snapshot.begin(&client).unwrap();
    fleet.nodes[primary].pause();
    let line = pending.wait().unwrap_err().to_string();
    assert_contains!(line, "was aborted", &format!("node 'n{primary}'"));
    assert_eq!(
        fleet.ok("snapshot list ./local").as_array().unwrap().len(),
        0
    );
    fleet.nodes[primary].kill();
    assert_eq!(snapshot.run(&client).unwrap().rows, 2048);
}

const TAKEN_AGAIN: &str = "warning: the snapshot was taken again";

/// Starts `mneme snapshot create t`, and pauses it when it has begun to write.
fn paused_job(fleet: &Fleet) -> Process {
    let (config, place) = (fleet.path("client.toml"), fleet.path("local"));
    let (config, place) = (config.to_str().unwrap(), place.to_str().unwrap());
    let arguments = ["--config", config, "snapshot", "create", "t", "--to", place];
    let job = Process::start("mneme snapshot", arguments);
    wait_until(SOON, "the snapshot's first file", || {
        fleet.path("local/data").exists()
    });
    job.pause();
    job
}

#[test]
fn the_command_takes_a_snapshot_again_after_a_fail_over() {
    let mut fleet = cluster(&[512; 2]);
    fleet.ok(&format!("table create t {LARGE} --replicas 2"));
    let client = fleet.client();
    let shared = Snapshots::open(&client, &Place::Repository("shared".into())).unwrap();
    fleet.ok("table create small --kind dense --rows 8 --dtype f32 --dim 1 --shards 2");
    fleet.ok("snapshot create small --to shared");
    let mut job = paused_job(&fleet);
    fleet.nodes[0].kill();
    job.resume();
    // One of the two shards is first given to the node that has died.
    assert_eq!(shared.verify(None).unwrap().rows, 8);
    assert!(job.line(TAKEN_AGAIN).contains("node 'n0'"));
    assert!(job.wait(SOON).success(), "{}", job.stderr());
    assert_eq!(fleet.ok("snapshot verify ./local")["rows"], 2048);
    assert_eq!(
        fleet.ok("snapshot list ./local").as_array().unwrap().len(),
        1
    );
}

#[test]
fn a_paused_backup_job_fails_no_push() {
    let fleet = cluster(&[512]);
    fleet.ok(&format!(
        "table create t {}",
        LARGE.replace("--shards 2", "--shards 1")
    ));
    let mut job = paused_job(&fleet);
    let (rows, values) = (Rows::open(&fleet.client(), "t"), vec![1.0; 32 * 16384]);
    for first in (1024..2048).step_by(32) {
        rows.assign(&Vec::from_iter(first..first + 32), &values);
    }
    assert_eq!(fleet.ok("snapshot list ./local")[0]["state"], "unfinished");
    job.resume();
    assert!(job.line(TAKEN_AGAIN).contains("its client was silent"));
    assert!(job.wait(SOON).success(), "{}", job.stderr());
    let files = std::fs::read_dir(fleet.path("local/data")).unwrap();
    assert_eq!(files.count(), 2, "those of the first attempt are gone");
}
