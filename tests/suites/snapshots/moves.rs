//! Snapshots and restores while shards get new regions, nodes and copies.

use std::sync::atomic::{AtomicBool, Ordering};

use mneme_client::blocking::Node;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::ids::TableId;
use mneme_proto::snapshot::{SnapshotRequest, SnapshotResponse};
use mneme_tests::limits::SOON;
use mneme_tests::{http, wait_until};

use super::*;

/// Rows of 4 KiB with their state, so that a thousand of them take several pieces.
const WIDE: &str = "--kind hashed --dtype f32 --dim 512 --optimizer adagrad";

/// A snapshot of the first node's shards of table `t`, which the test reads piece by piece.
struct TestLane {
    client: Client,
    table: TableId,
    node: Node,
    taken: Contents,
}

impl TestLane {
    /// Begins the snapshot at each shard's current log position, and reads the first piece.
    fn begin(client: &Client) -> Self {
        let (map, nodes) = client.table("t").unwrap().serving_nodes().unwrap();
        let mut lane = Self {
            client: client.clone(),
            table: map.table,
            node: nodes[0].clone(),
            taken: Contents::new(),
        };
        let begin = SnapshotRequest::Begin {
            with_usage: false,
            state_bytes: 0,
            lane: 1,
            generation: map.generation,
            shards: lane.node.shards().to_vec(),
        };
        lane.ask(begin).unwrap();
        assert_eq!(lane.read(), Ok(true));
        lane
    }

    fn ask(&self, request: SnapshotRequest) -> Result<NodeResponse, String> {
        let table = self.table;
        let requests = [(&self.node, NodeRequest::Snapshot { table, request })];
        let answer = self.client.ask_nodes(&requests, SOON).unwrap().remove(0);
        answer.map_err(|fault| fault.to_string())
    }

    /// Reads a piece. Returns false after the last.
    fn read(&mut self) -> Result<bool, String> {
        let answer = self.ask(SnapshotRequest::Read { lane: 1 })?;
        let NodeResponse::Snapshot(SnapshotResponse::Piece(Some(piece))) = answer else {
            return Ok(false);
        };
        for (key, record) in piece.rows.keys.iter().zip(piece.rows.records.chunks(4096)) {
            let earlier = self.taken.insert((*key, String::new()), record.to_vec());
            assert!(earlier.is_none(), "key {key} came twice");
        }
        Ok(true)
    }
}

/// I-11: a compaction waits for a running snapshot, because closing gaps moves rows to other slots.
#[test]
fn a_compaction_waits_for_a_snapshot_of_its_shard() {
    let fleet = Fleet::start(&[256]);
    let client = fleet.client();
    fleet.ok(&format!("table create t {WIDE} --shards 1"));
    train(&client, "t", 0..2000, 1);
    train(&client, "t", (0..2000).step_by(2), 0);
    let used = || fleet.node(0)["used_bytes"].as_u64().unwrap();
    let shard = || {
        client
            .table("t")
            .unwrap()
            .describe()
            .unwrap()
            .shards
            .remove(0)
    };
    let (at_point, region) = (contents(&client, "t"), shard().region);
    let mut lane = TestLane::begin(&client);
    fleet.ok("table compact t");
    wait_until(SOON, "all rows in a new region", || {
        used() >= region.bytes + 1000 * 4096 || shard().region.generation != region.generation
    });
    train(&client, "t", 1500..1600, 2);
    let later = contents(&client, "t");
    while lane.read().unwrap() {}
    assert!(lane.taken == at_point);
    fleet.ok("cluster wait");
    assert_ne!(shard().region.generation, region.generation);
    assert!(contents(&client, "t") == later);
}

#[test]
fn a_hand_over_aborts_a_snapshot_and_a_new_copy_does_not() {
    let fleet = cluster(&[256; 2]);
    let client = fleet.client();
    fleet.ok(&format!("table create t {WIDE} --shards 1"));
    train(&client, "t", 0..1000, 1);
    let at_point = contents(&client, "t");
    let mut lane = TestLane::begin(&client);
    fleet.ok("table set t --replicas 2 --wait");
    train(&client, "t", 900..1000, 2);
    while lane.read().unwrap() {}
    assert!(lane.taken == at_point);
    lane.ask(SnapshotRequest::End { lane: 1 }).unwrap();

    fleet.ok("table set t --replicas 1 --wait");
    let mut lane = TestLane::begin(&client);
    fleet.ok(&format!("node drain {} --wait", lane.node.name()));
    let line = lane.read().unwrap_err();
    assert_contains!(line, "shard 0 has changed its primary or moved");
    assert_eq!(fleet.ok("snapshot create t --to shared")["rows"], 1000);
}

#[test]
fn a_restore_outlasts_new_epochs_under_one_primary() {
    let fleet = cluster(&[256; 4]);
    let client = fleet.client();
    fleet.ok(&format!("table create source {WIDE} --shards 1"));
    train(&client, "source", 0..12_000, 1);
    fleet.ok("snapshot create source --to shared --name a");
    fleet.ok(&format!("table create t {WIDE} --shards 1 --replicas 4"));
    let table = client.table("t").unwrap();
    let syncs = || {
        let nodes = fleet.nodes.iter();
        let of_nodes = nodes.map(|node| http::total(&node.metrics(), "mneme_log_syncs_total"));
        of_nodes.sum::<f64>()
    };
    std::thread::scope(|scope| {
        let admin = fleet.mneme();
        let restore = scope.spawn(move || admin.ok("snapshot restore shared@a --as t --replace"));
        wait_until(SOON, "the first rows", || {
            restore.is_finished() || table.describe().is_ok_and(|own| own.rows > 0)
        });
        // Each try of the restore's step gets under way, and then meets a new epoch.
        for replicas in ["3", "2", "1"] {
            let before = syncs();
            wait_until(SOON, "a step", || {
                restore.is_finished() || syncs() > before + 8.0
            });
            let epoch = table.map().shards[0].epoch;
            let fewer = [("replicas".into(), replicas.into())];
            client.set_table("t", &fewer).unwrap();
            wait_until(SOON, "a new epoch", || table.map().shards[0].epoch != epoch);
        }
    });
    assert_eq!(table.describe().unwrap().rows, 12_000);
}

/// I-1: restored rows and deltas reach every copy, including those that a move is still filling.
#[test]
fn a_restore_and_a_delta_reach_joiners_and_backups() {
    let mut fleet = cluster(&[256; 3]);
    let client = fleet.client();
    fleet.ok(&format!("table create source {WIDE} --shards 2"));
    train(&client, "source", 0..400, 1);
    fleet.ok("snapshot create source --to shared --name a");
    train(&client, "source", 300..500, 2);
    train(&client, "source", 0..50, 0);
    fleet.ok("snapshot create source --to shared --name b");
    fleet.ok("export source d.parquet --since shared@a --until shared@b --state");
    let expected = contents(&client, "source");
    fleet.ok("table drop source");

    // Every shard changes its nodes again and again, while rows are assigned to it.
    fleet.ok(&format!("table create t {WIDE} --shards 2 --replicas 2"));
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let admin = fleet.mneme();
        let is_over = &is_over;
        scope.spawn(move || {
            // The bound ends the test if the main thread panics.
            for turn in (0..12).take_while(|_| !is_over.load(Ordering::SeqCst)) {
                let node = format!("n{}", turn % 3);
                admin.ok(&["node", "drain", &node, "--wait"]);
                admin.ok(&["node", "undrain", &node]);
            }
        });
        for place in ["shared", "./shared", "shared"] {
            fleet.ok(&format!("snapshot restore {place}@a --as t --replace"));
        }
        is_over.store(true, Ordering::SeqCst);
    });

    // The joiners have copied some rows before the delta changes them.
    fleet.ok("cluster set --copy-bandwidth 128KiB");
    fleet.ok("table set t --replicas 3");
    wait_until(SOON, "a joiner with rows", || {
        fleet.ok("status")["copied_bytes_per_s"].as_u64() > Some(0)
    });
    fleet.ok("import t d.parquet --delta");
    assert_ne!(fleet.ok("table describe t")["under_replicated_shards"], 0);
    fleet.ok("cluster set --copy-bandwidth 64MiB");
    fleet.ok("cluster wait");
    let verified = fleet.ok("table verify t");
    assert_eq!(verified["shards"][0]["copies"].as_array().unwrap().len(), 3);
    fleet.stop(0);
    assert!(contents(&client, "t") == expected);
}
