//! What released versions left on disk, and what they promised to scripts, holds today.
//!
//! `released/VERSION` was recorded by the binary of that version (`scripts/record_release.py`): the
//! files of a cluster, and what commands answered over them. The same commands must answer the same
//! over the same files. Names may be added; none may go, or change its type.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use mneme_tests::limits::short_or_soak;
use mneme_tests::{Dev, Fleet};
use mneme_tests::{Mneme, Process, http};
use serde_json::Value;
use tempfile::TempDir;

const NEWEST: &str = "0.7.0";

/// Keys whose values differ from run to run: only their types are compared.
const VARYING: [&str; 29] = [
    "address",
    "age_s",
    "bytes_per_s",
    "calls",
    "certificate_expires",
    "chosen",
    "expires",
    "free_bytes",
    "generation",
    "incarnation",
    "last_snapshot_age_s",
    "leader",
    "observed_us",
    "p50_us",
    "p99_us",
    "predicted_us",
    "pull_idle_s",
    "push_idle_s",
    "recovering_shards",
    "region",
    "release",
    "revision",
    "role",
    "rows_per_s",
    "silent_ms",
    "staged_age_s",
    "used_bytes",
    "version_age_s",
    "why",
];

/// Keys whose values are the memory of tables.
const MEMORY: [&str; 4] = ["bytes", "mutable_bytes", "sealed_bytes", "usage_bytes"];

/// The records of the clusters with replicas and tenants.
const SHARED: [&str; 5] = [
    "shared.json",
    "on_disk.json",
    "restored.json",
    "catch_up.json",
    "returned.json",
];

/// The records of new clusters. Their ids are random.
const NEW_CLUSTERS: [&str; 3] = ["rebuilt.json", "shipped.json", "labels.json"];

/// Further keys that vary in the `SHARED` records. Any copy may be the primary after a restart,
/// and a tenant's usage arrives with heartbeats.
const VARYING_IF_SHARED: [&str; 7] = [
    ".epoch",
    ".index",
    ".live",
    ".node",
    ".primary",
    ".queued_s",
    ".used.bytes",
];

fn released(version: &str, file: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("released");
    folder.join(version).join(file)
}

fn recorded(version: &str, file: &str) -> Value {
    let text = std::fs::read_to_string(released(version, file)).expect("it was recorded");
    serde_json::from_str(&text).expect("JSON")
}

/// One recorded folder, from its own archive or else from `cluster.tar.gz`.
fn unpack(version: &str, folder: &str) -> TempDir {
    let target = TempDir::new().expect("a temporary directory");
    let mut tar = Command::new("tar");
    let own = released(version, &format!("{folder}.tar.gz"));
    tar.arg("-xzf").arg(if own.exists() {
        own
    } else {
        released(version, "cluster.tar.gz")
    });
    tar.args(["--strip-components=1", "-C"])
        .arg(target.path())
        .arg(folder);
    assert!(tar.status().expect("tar").success());
    target
}

/// Collects the places where `now` differs from `then`. Keys that only `now` has are allowed.
fn differences(at: &str, then: &Value, now: &Value, found: &mut Vec<String>) {
    let key = at.rsplit('.').next().unwrap_or_default();
    // The demo makes its tables anew, in a cluster of its own: any node may get their first shard.
    // Its loss depends on initial rows, which releases up to 0.2.0 computed from the table's id.
    let of_demo =
        at.starts_with("answers.json: demo ") && (key == "node" || key.starts_with("loss_"));
    let of_shared = SHARED.iter().any(|record| at.starts_with(record))
        && VARYING_IF_SHARED.iter().any(|end| at.ends_with(end));
    // A later release speaks later cluster versions.
    let is_version = ["finalizable_version", "cluster_version"].contains(&key)
        || at.ends_with(".processes.min")
        || at.ends_with(".processes.max");
    let is_new_cluster = NEW_CLUSTERS.iter().any(|record| at.starts_with(record))
        && ["cluster", "id"].contains(&key);
    // A new table is placed by free memory, and a heartbeat may not have told of the last drop yet.
    let is_new_place = at.contains(": table create ") && at.ends_with(".placement.node");
    let varies = VARYING.contains(&key)
        || is_new_place
        || is_new_cluster
        || is_version
        || of_demo
        || of_shared;
    // The same rows may take less memory than they did.
    let commands = [": table ", ": status", ": bundle describe "];
    let is_memory = MEMORY.contains(&key) && commands.iter().any(|own| at.contains(own));
    match (then, now) {
        (Value::Object(then), Value::Object(now)) => {
            for (key, value) in then {
                let at = format!("{at}.{key}");
                match now.get(key) {
                    Some(now) => differences(&at, value, now, found),
                    None => found.push(format!("{at} is gone")),
                }
            }
        }
        // A new path or warning is listed behind the others.
        (Value::Array(then), Value::Array(now))
            if then.len() == now.len()
                || ["paths", "warnings"].contains(&key) && then.len() < now.len() =>
        {
            for (value, now) in then.iter().zip(now) {
                differences(at, value, now, found);
            }
        }
        _ if then == now => {}
        // An erasure of 0.7.0 also warned of a copy that has none of the keys.
        _ if at.ends_with(": table erase users --keys 2.warnings") => {}
        _ if is_memory
            && now
                .as_u64()
                .is_some_and(|now| now > 0 && Some(now) < then.as_u64()) => {}
        (Value::Number(_), Value::Number(_))
        | (Value::String(_), Value::String(_))
        | (Value::Bool(_), Value::Bool(_))
            if varies => {}
        _ => found.push(format!("{at}: {then} was {now}")),
    }
}

/// Runs every recorded command, in its order.
fn ask_again(version: &str, record: &str, dev: &Fleet) -> Vec<String> {
    ask_again_in(&unpack(version, "files"), version, record, dev)
}

/// Runs every recorded command in the folder `files`.
fn ask_again_in(files: &TempDir, version: &str, record: &str, dev: &Fleet) -> Vec<String> {
    let mneme = dev.mneme().in_folder(files.path());
    let mut found = Vec::new();
    let answers = recorded(version, record);
    for answer in answers.as_array().expect("a list") {
        let command = answer["command"].as_str().expect("a text");
        // These take seconds and check no recorded row. The newest answers have all earlier names.
        let is_slow = command.starts_with("demo ") || command.starts_with("bench ");
        if is_slow && short_or_soak(version != NEWEST, false) {
            continue;
        }
        let words: Vec<&str> = command.split(' ').chain(["--json"]).collect();
        let output = mneme.run(&words);
        if answer["code"] != output.code {
            found.push(format!("{command}: code {} was {output:?}", answer["code"]));
        } else if !answer["printed"].is_null() {
            let at = format!("{record}: {command}");
            differences(&at, &answer["printed"], &output.json(), &mut found);
        }
    }
    found
}

fn missing_metrics(recorded: &Value, text: &str) -> Vec<String> {
    let parts: BTreeMap<String, BTreeMap<String, Vec<String>>> =
        serde_json::from_value(recorded.clone()).expect("names");
    let mut missing = Vec::new();
    for (name, words) in parts.values().flatten() {
        let (kind, words) = words.split_first().expect("a type");
        if !text.contains(&format!("# TYPE {name} {kind}\n")) {
            missing.push(format!("metric {name}, a {kind}"));
        }
        let samples: Vec<_> = text.lines().filter(|line| line.starts_with(name)).collect();
        let there = |word: &&String| samples.iter().any(|line| line.contains(word.as_str()));
        missing.extend(
            words
                .iter()
                .filter(|w| !there(w))
                .map(|w| format!("{w} of {name}")),
        );
    }
    missing
}

#[test]
fn options_of_releases_exist() {
    let mut commands = BTreeMap::<String, BTreeSet<String>>::new();
    for version in [
        "0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0",
    ] {
        let options = recorded(version, "names.json")["options"].take();
        let options: BTreeMap<String, Vec<String>> = serde_json::from_value(options).unwrap();
        for (command, options) in options {
            commands.entry(command).or_default().extend(options);
        }
    }
    assert!(commands["table create"].contains("--dim"));
    let mut missing = Vec::new();
    for (command, mut options) in commands {
        let words = command.split_whitespace().chain(["--help"]);
        let help = Mneme::new().run(&words.collect::<Vec<_>>()).stdout;
        for word in help.split(|c: char| !c.is_alphanumeric() && c != '-') {
            options.remove(word);
        }
        missing.extend(options.iter().map(|option| format!("{command} {option}")));
    }
    assert!(missing.is_empty(), "{missing:#?}");
}

/// Starts a recorded cluster without node-2, and then again with it.
fn start_with_a_late_node(data: TempDir, options: &[&str]) -> Fleet {
    let (node, away) = (data.path().join("nodes/node-2"), data.path().join("away"));
    std::fs::rename(&node, &away).unwrap();
    let mut dev = Dev::over(data, options);
    assert_eq!(dev.ok("cluster show")["cluster_version"], 5);
    dev.stop_all();
    std::fs::rename(away, node).unwrap();
    dev.start_all();
    dev
}

fn check_release(version: &str) {
    let options = ["--memory", "dram:256MiB"];
    let dev = start_with_a_late_node(unpack(version, "cluster"), &options);
    assert_eq!(dev.ok("cluster show")["cluster_version"], 5);
    let mut files = std::fs::read_dir(dev.path("catalogue")).unwrap().flatten();
    let has_backup = files.any(|file| file.file_name().to_string_lossy().contains(".revision-"));
    assert_eq!(has_backup, version != NEWEST);
    let names = recorded(version, "names.json");
    for route in names["routes"].as_array().expect("a list") {
        let route = route.as_str().expect("a text");
        for port in dev.http_ports() {
            assert_ne!(
                http::get(port, route).expect("an answer").status,
                404,
                "{route}"
            );
        }
    }
    let mut found = ask_again(version, "answers.json", &dev);
    // A new leader has these gauges only after it has asked the other members.
    let metrics =
        mneme_tests::wait::wait_for(mneme_tests::limits::SOON, "a leader's gauges", || {
            let missing = missing_metrics(&names["metrics"], &dev.metrics());
            let gauges = ["voters_answering", "members_unhealthy"];
            let is_late = |line: &String| gauges.iter().any(|gauge| line.contains(gauge));
            (!missing.iter().any(is_late)).then_some(missing)
        });
    found.extend(metrics);
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn version_0_1_0() {
    check_release("0.1.0");
}

/// I-1: the recorded nodes were killed with rows and string ids in checkpoints and in the log.
#[test]
fn version_0_2_0() {
    check_release("0.2.0");
}

#[test]
fn version_0_3_0() {
    check_release("0.3.0");
}

#[test]
fn version_0_4_0() {
    check_release("0.4.0");
}

#[test]
fn version_0_5_0() {
    check_release("0.5.0");
}

#[test]
fn version_0_6_0() {
    check_release("0.6.0");
}

#[test]
fn version_0_7_0() {
    check_release("0.7.0");
}

/// The recorded node was killed after an import. Its catalogue knows the erasures of a table, of a
/// copy, and of a table that was dropped since.
#[test]
fn incomplete_tables_and_erasures_of_version_0_7_0_stay_known() {
    let dev = Dev::over(unpack("0.7.0", "erasures"), &["--memory", "dram:256MiB"]);
    let found = ask_again_in(&unpack("0.7.0", "erased"), "0.7.0", "erasures.json", &dev);
    assert!(found.is_empty(), "{found:#?}");
}

/// The other member stands for one of release 0.6.0, and only greets.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_changes_no_file_while_an_older_process_runs() {
    let dev = tokio::task::block_in_place(Dev::start);
    let cert = dev.path("certs/catalogue");
    let older = mneme_tests::raw::listener(&cert, b"mneme/6");
    let address = older.local_addr().unwrap();
    tokio::spawn(async move {
        while let Some(dialer) = older.accept().await {
            let connection = dialer.await.unwrap();
            let mut greeting = connection.open_uni().await.unwrap();
            greeting.write_all(b"MNEM\x06\0\0\0").await.unwrap();
            tokio::spawn(async move { (connection.closed().await, greeting) });
        }
    });
    let recorded = unpack("0.6.0", "shared");
    let data = recorded.path().join("catalogue");
    let files = || {
        let paths = std::fs::read_dir(&data)
            .unwrap()
            .flatten()
            .map(|file| file.path());
        BTreeMap::from_iter(paths.map(|path| (path.clone(), std::fs::read(path).unwrap())))
    };
    let before = files();
    let (data, cert) = (data.display(), cert.display());
    let line =
        format!("meta --id 1 --listen 127.0.0.1:0 --data {data} --cert {cert} --join {address}");
    let parts = ["version 4", "older release", "mneme cluster finalize"];
    tokio::task::block_in_place(|| Mneme::new().refused(1, &line, &parts));
    assert!(files() == before);
}

/// Such a catalogue would not record the erasure, so a job that overlaps it could undo it.
#[test]
#[ignore = "needs released binaries"]
fn a_cluster_that_was_never_finalized_takes_no_erasure_or_version() {
    let binary = PathBuf::from(std::env::var_os("MNEME_RELEASED").unwrap());
    let data = unpack("0.6.0", "cluster");
    let arguments = Dev::arguments(data.path(), &["--memory".into(), "dram:256MiB".into()]);
    let mut dev = Process::of(&binary, "a released cluster", arguments);
    dev.line("ready");
    let config = data.path().join("client.toml");
    for line in [
        "table erase hashed --keys 1",
        "table publish new --from hashed",
    ] {
        let line = format!("{line} --config {}", config.display());
        Mneme::new().refused(1, &line, &["cluster version 5", "mneme cluster finalize"]);
    }
}

/// Starts a node that can hold a cache on disk, and asks the commands of a record about bundles.
fn ask_about_bundles(version: &str, data: TempDir, record: &str) {
    let files = unpack(version, "shipped");
    let cache_dir = files.path().to_str().unwrap();
    let dev = Dev::over(data, &["--memory", "dram:256MiB", "--cache-dir", cache_dir]);
    let found = ask_again_in(&files, version, record, &dev);
    assert!(found.is_empty(), "{found:#?}");
}

/// I-1: the recorded node was killed with rows of `step=catch_up` in checkpoints and in a renewed
/// log. Its tables have all options of cluster version 4.
#[test]
fn bundles_and_merged_and_erased_versions_of_releases_open() {
    for version in ["0.6.0", "0.7.0"] {
        ask_about_bundles(version, unpack(version, "shipping"), "shipping.json");
    }
}

/// A snapshot of all tables, a chain of snapshots, exports, and a backup of the catalogue alone.
#[test]
fn backups_with_bundles_of_releases_fill_a_new_cluster() {
    for version in ["0.6.0", "0.7.0"] {
        for record in ["shipped.json", "labels.json"] {
            ask_about_bundles(version, TempDir::new().unwrap(), record);
        }
    }
}

/// The releases that have catch-ups and manifests in parts. All write the same formats.
fn with_catch_ups() -> &'static [&'static str] {
    short_or_soak(&["0.5.0"][..], &["0.5.0", "0.6.0", "0.7.0"])
}

/// I-1: the recorded nodes were killed while node-1 caught up. Their files also have tagged fields,
/// ended sessions, and entries that are older than their table's optimizer.
#[test]
fn clusters_of_releases_repair_the_copy_whose_catch_up_was_interrupted() {
    for version in with_catch_ups() {
        let dev = Dev::over(unpack(version, "catch_up"), &["--memory", "dram:256MiB"]);
        dev.ok("cluster set --copy-bandwidth 64MiB");
        dev.ok("cluster wait");
        let found = ask_again(version, "catch_up.json", &dev);
        assert!(found.is_empty(), "{version}: {found:#?}");
    }
}

/// I-1: without node-2, all rows come from the log of node-1. It has one finished catch-up, and the
/// first rows of another.
#[test]
fn a_catch_up_of_a_release_counts_whole_or_not_at_all() {
    for version in with_catch_ups() {
        let data = unpack(version, "catch_up");
        std::fs::remove_dir_all(data.path().join("nodes/node-2")).expect("it was recorded");
        let dev = Dev::over(data, &["--memory", "dram:256MiB"]);
        mneme_tests::wait_until(mneme_tests::limits::SOON, "node-2 to be dead", || {
            dev.mneme().run("node remove node-2").code == 0
        });
        let found = ask_again(version, "returned.json", &dev);
        assert!(found.is_empty(), "{version}: {found:#?}");
    }
}

/// The restored tables are in the first and the last part.
#[test]
fn manifests_in_parts_of_releases_are_restored() {
    for version in with_catch_ups() {
        let place = unpack(version, "parts");
        let manifest = std::fs::read(place.path().join("large.snapshot")).expect("it was recorded");
        assert!(manifest.starts_with(br#"{"format":3,"#));
        let dev = Dev::start_with(&["--memory", "dram:256MiB"]);
        let found = ask_again_in(&place, version, "parts.json", &dev);
        assert!(found.is_empty(), "{version}: {found:#?}");
    }
}

/// I-1: replicas, tenants, retention, a cache, a replaced table, a chain of snapshots and a delta.
#[test]
fn shared_clusters_of_releases() {
    for version in ["0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0"] {
        let dev = Dev::over(unpack(version, "shared"), &["--memory", "dram:256MiB"]);
        let mut found = ask_again(version, "shared.json", &dev);
        let names = recorded(version, "names.json");
        found.extend(missing_metrics(&names["shared_metrics"], &dev.metrics()));
        assert!(found.is_empty(), "{version}: {found:#?}");
    }
}

/// I-1: the recorded backups were killed before they knew that the table's only push was committed.
/// Release 0.4.0 took the table for empty, so its answers to these commands are not in the record.
#[test]
fn a_rollback_finds_mutable_rows_that_backups_hold_uncommitted() {
    let dev = Dev::over(unpack("0.4.0", "shared"), &["--memory", "dram:256MiB"]);
    dev.ok("cluster wait");
    dev.ok("table rollback replaced");
    let rows = mneme_tests::rows::Rows::open(&dev.client(), "replaced");
    assert_eq!(rows.pull(&[1, 2]), [-0.01, -0.02, -0.03, -0.04]);
    dev.ok("table verify replaced");
}

#[test]
fn quantized_tables_and_tables_on_disk_of_releases() {
    for version in ["0.4.0", "0.5.0", "0.6.0", "0.7.0"] {
        let dev = Dev::over(unpack(version, "on_disk"), &["--memory", "dram:256MiB"]);
        let found = ask_again(version, "on_disk.json", &dev);
        assert!(found.is_empty(), "{version}: {found:#?}");
    }
}

/// A snapshot of all tables, and a backup of the catalogue alone.
#[test]
fn backups_of_releases_fill_a_new_cluster() {
    for version in ["0.4.0", "0.5.0", "0.6.0", "0.7.0"] {
        for record in ["restored.json", "rebuilt.json"] {
            let dev = Dev::start_with(&["--nodes", "2", "--memory", "dram:256MiB"]);
            let found = ask_again(version, record, &dev);
            assert!(found.is_empty(), "{version}: {found:#?}");
        }
    }
}

#[test]
fn devices_of_releases() {
    for version in ["0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0"] {
        let device = unpack(version, "device");
        let pool = format!("dax:{}", device.path().join("dax").display());
        let dev = Dev::over(unpack(version, "on_device"), &["--memory", &pool]);
        let found = ask_again(version, "on_device.json", &dev);
        assert!(found.is_empty(), "{version}: {found:#?}");
    }
}

/// The keys of a file of chart values, each with those above it, such as `nodes.storage.size`.
fn chart_values(file: &Path) -> Vec<String> {
    let text = std::fs::read_to_string(file).expect("a file of values");
    let (mut above, mut all) = (Vec::new(), Vec::new());
    for line in text.lines().filter(|l| !l.trim_start().starts_with('#')) {
        if let Some((key, _)) = line.split_once(':') {
            above.truncate((key.len() - key.trim_start().len()) / 2);
            above.push(key.trim_start());
            all.push(above.join("."));
        }
    }
    all
}

#[test]
fn chart_values_of_releases_exist() {
    let chart = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/helm");
    let mut gone = ["0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0"]
        .map(|version| chart_values(&released(version, "values.yaml")))
        .concat();
    assert!(gone.contains(&"nodes.storage.size".to_owned()));
    let today = chart_values(&chart.join("values.yaml"));
    gone.retain(|key| !today.contains(key));
    assert!(gone.is_empty(), "{gone:#?}");
}

/// Every key that a client's file could have.
#[test]
fn configurations_of_releases_are_read() {
    let dev = Dev::start();
    let written = std::fs::read_to_string(dev.config()).expect("dev wrote it");
    let of_dev = |key: &str| {
        let line = written.lines().find(|line| line.starts_with(key));
        line.expect("dev wrote it").to_owned()
    };
    let keys = [
        of_dev("catalogue"),
        of_dev("identity"),
        "tenant = \"default\"".into(),
        "deadline = \"5s\"".into(),
        "connect_timeout = \"3s\"".into(),
        "coalesce_us = 20".into(),
        "busy_poll_us = 1000".into(),
        "path = \"auto\"".into(),
        "segmentation_offload = true".into(),
    ];
    let config = dev.path("old.toml");
    let added_until_0_3_0 = r#"
        io_threads = 1
        rdma = "off"
        rdma_hints = 1000
        devices = []
        tcp = "tls"
        cache_bytes = "1MiB"
    "#;
    let added_in_0_5_0 = "\nmax_staleness = \"1s\"";
    let added_in_0_6_0 = "\nslow_after = \"100ms\"";
    for added in ["", added_until_0_3_0, added_in_0_5_0, added_in_0_6_0] {
        std::fs::write(&config, keys.join("\n") + added).expect("writable");
        Mneme::on(&config).ok("status");
    }
}
