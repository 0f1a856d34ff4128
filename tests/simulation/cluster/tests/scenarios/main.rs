//! Faults one at a time, with what must follow from each. Most of it is waiting for leases and
//! timeouts, which takes no real time here. `MNEME_SIM_LOG=info` prints the logs.

mod bundles;
mod catch_up;
mod expiry;
mod fence;
mod first_attempts;
mod node_checks;
mod optimizers;
mod readers;
mod restarts;
mod shedding;
mod time_bounds;

use std::collections::BTreeSet;
use std::time::Duration;

use mneme_client::{
    ClientError, CreateOptions, Dtype, Initializer, LoadAt, LoadRows, PullOptions, PushMode,
    PushOptions, RowSchema, Table, TableKind, TableSpec, TableState,
};
use mneme_cluster_simulation::{Fault, Scene, play, play_with_limits, play_with_shared_pools};
use mneme_proto::maintenance::Maintenance;
use mneme_proto::map::ShardEntry;
use mneme_proto::medium::TierChoice;
use tokio::time::{sleep, timeout};

/// Enough keys to have rows in every shard.
const KEYS: usize = 64;

/// The time within which a healthy copy takes over.
const TAKEN_OVER: Duration = Duration::from_secs(15);

const NODES: [&str; 3] = ["node1", "node2", "node3"];

fn keys() -> Vec<u64> {
    Vec::from_iter(0..KEYS as u64)
}

fn spec(name: &str) -> TableSpec {
    let mut spec = TableSpec::new(name, TableKind::Hashed, RowSchema::single(Dtype::F32, 1));
    (spec.shards, spec.init) = (8, Initializer::Zeros);
    spec
}

/// Creates a table on disk in which every key counts 1.
async fn create(scene: &Scene, name: &str, replicas: u32, min_replicas: u32) -> Table {
    let options = CreateOptions::default().replicas(replicas);
    let created = (scene.client).create_table_with(spec(name), options.min_replicas(min_replicas));
    let table = created.await.unwrap();
    assert_eq!(count(&table).await, 1.0);
    table
}

/// Adds 1 to every key.
async fn add(table: &Table, deadline: Duration) -> Result<(), ClientError> {
    let options = PushOptions {
        deadline: Some(deadline),
        ..PushOptions::default()
    };
    let pushed = table
        .push(PushMode::Add, &keys(), &[1.0; KEYS], &options)
        .await;
    pushed.map(drop)
}

fn pull_within(deadline: Duration) -> PullOptions {
    PullOptions {
        deadline: Some(deadline),
        ..PullOptions::default()
    }
}

/// The count that all keys have.
async fn pull(table: &Table) -> Result<f32, ClientError> {
    let mut counts = [f32::NAN; KEYS];
    (table.pull_f32(&keys(), &mut counts, &PullOptions::default())).await?;
    assert_eq!(counts, [counts[0]; KEYS]);
    Ok(counts[0])
}

async fn count(table: &Table) -> f32 {
    add(table, TAKEN_OVER).await.expect("a copy takes over");
    pull(table).await.unwrap()
}

async fn causes(scene: &Scene) -> Vec<String> {
    let problems = scene.client.health().await.unwrap().nodes.into_iter();
    Vec::from_iter(problems.map(|problem| format!("{} {}", problem.node, problem.cause)))
}

/// The names of the nodes of each shard's copies, the primary first. The copies must be equal.
async fn sets(table: &Table) -> Vec<Vec<String>> {
    assert!(table.verify(None).await.unwrap().is_equal());
    let map = table.map();
    let name = |node: u32| map.nodes[node as usize].name.clone();
    let names = |set: &ShardEntry| Vec::from_iter(set.replicas.iter().map(|copy| name(copy.node)));
    map.shards.iter().map(names).collect()
}

async fn has_all_copies(scene: &Scene) -> bool {
    let mut tables = scene.client.list_copies().await.unwrap().into_iter();
    let moves = scene.client.maintenance_status().await.unwrap().moves;
    moves.is_empty() && tables.all(|table| table.under_replicated_shards == 0)
}

#[test]
fn no_replica_set_changes_when_the_disks_of_all_copies_hang() {
    play(1, 3, async |scene| {
        let table = create(scene, "t", 3, 1).await;
        let epochs = || Vec::from_iter(table.map().shards.iter().map(|set| set.epoch));
        let before = epochs();
        for node in NODES {
            scene.strike(node, Fault::HungDisk).await;
        }
        let hang = async {
            let hung = NODES.map(|node| format!("{node} disk_hung"));
            let are_hung = async || causes(scene).await == hung;
            scene.within(10, "three hung disks", are_hung).await;
            for node in NODES {
                scene.mend(node).await;
            }
        };
        assert_eq!(tokio::join!(count(&table), hang).0, 2.0);
        assert_eq!((count(&table).await, epochs()), (3.0, before));
    });
}

/// I-3: a shard has at most one primary, also in a partition.
#[test]
fn a_primary_that_is_cut_off_drops_no_backups() {
    play(1, 3, async |scene| {
        let tables = [
            create(scene, "t", 3, 2).await,
            create(scene, "u", 3, 1).await,
        ];
        scene.strike("node1", Fault::CutFromNodes).await;
        for table in &tables {
            assert_eq!(count(table).await, 2.0);
            for mut set in sets(table).await {
                set.sort();
                assert_eq!(set, NODES[1..]);
            }
        }
        assert_eq!(causes(scene).await, ["node1 cut_off"]);
        scene.mend("node1").await;
        let is_whole = async || causes(scene).await.is_empty() && has_all_copies(scene).await;
        scene.within(60, "a recovery", is_whole).await;
        assert!(sets(&tables[0]).await.iter().all(|set| set.len() == 3));
    });
}

/// A primary that is cut off cannot fill the copy that its shard lacks. Its backup can.
#[test]
fn a_partitioned_primary_hands_over_to_its_only_backup_for_a_repair() {
    play(1, 3, async |scene| {
        let (short, whole) = (
            create(scene, "t", 2, 2).await,
            create(scene, "u", 2, 2).await,
        );
        let witness = create(scene, "v", 3, 1).await;
        let before = sets(&whole).await;
        assert!(before.iter().any(|set| set[0] == "node1"));
        assert!(sets(&short).await.iter().any(|set| set[0] == "node1"));
        scene.strike("node1", Fault::CutFromNodes).await;
        let replicas = ("replicas".into(), "3".into());
        scene.client.set_table("t", &[replicas]).await.unwrap();
        assert_eq!(count(&witness).await, 2.0);
        assert_eq!(count(&short).await, 2.0);
        // No repair would follow a fail-over of these sets, so it would not help their pushes.
        assert_eq!(sets(&whole).await, before);
    });
}

#[test]
fn a_partitioned_primary_does_not_hand_over_to_another_partitioned_node() {
    play(1, 4, async |scene| {
        let table = create(scene, "t", 3, 2).await;
        scene.strike("node1", Fault::CutFromNodes).await;
        scene.strike("node2", Fault::CutFromNodes).await;
        assert!(add(&table, 2 * TAKEN_OVER).await.is_err());
        let map = scene.client.table("t").await.unwrap().map();
        for set in &map.shards {
            let mut names = (set.replicas.iter()).map(|copy| &map.nodes[copy.node as usize].name);
            assert!(names.any(|name| name == "node3" || name == "node4"));
        }
    });
}

#[test]
fn a_restart_of_the_whole_cluster_keeps_all_copies() {
    play(1, 3, async |scene| {
        let table = create(scene, "t", 3, 1).await;
        let machines = ["member1", "node1", "node2", "node3"];
        for machine in machines {
            scene.strike(machine, Fault::Kill).await;
        }
        for machine in machines {
            scene.mend(machine).await;
        }
        assert_eq!(count(&table).await, 2.0);
        assert!(sets(&table).await.iter().all(|set| set.len() == 3));
    });
}

/// I-2: one push waits for a node that is declared dead meanwhile. Another one fails, and is
/// resumed after that node was killed and started again.
#[test]
fn pushes_outlast_their_node_and_apply_once() {
    play(1, 2, async |scene| {
        let (table, minute) = (create(scene, "t", 1, 1).await, Duration::from_mins(1));
        scene.strike("node1", Fault::Pause).await;
        let outage = async {
            let is_dead = async || {
                let nodes = scene.client.status().await.unwrap().nodes;
                nodes.iter().any(|node| !node.alive)
            };
            scene.within(10, "a dead node", is_dead).await;
            scene.mend("node1").await;
        };
        tokio::join!(add(&table, minute), outage).0.unwrap();
        assert_eq!(pull(&table).await.unwrap(), 2.0);

        scene.strike("node1", Fault::Pause).await;
        let error = add(&table, minute / 120)
            .await
            .expect_err("a node is paused");
        let failure = error.push_failure().expect("it can be resumed");
        assert!(!failure.keys_in_doubt().is_empty(), "{error}");
        scene.strike("node1", Fault::Kill).await;
        scene.mend("node1").await;
        for _ in 0..2 {
            let report = table.resume(failure, Some(minute)).await.unwrap();
            assert_eq!(
                (report.rows, pull(&table).await.unwrap()),
                (KEYS as u64, 3.0)
            );
        }
    });
}

/// I-3, I-9: without a catalogue, sealed rows stay readable, and mutable ones until the lease ends.
#[test]
fn no_warm_pull_waits_for_the_catalogue() {
    play(1, 2, async |scene| {
        let (sealed, mutable) = (
            create(scene, "t", 1, 1).await,
            create(scene, "u", 1, 1).await,
        );
        sealed.seal(None).await.unwrap();
        pull(&sealed).await.unwrap();
        scene.strike("member1", Fault::Isolation).await;
        assert_eq!(pull(&mutable).await.unwrap(), 1.0);
        for _ in 0..60 {
            let pulled = timeout(Duration::from_millis(50), pull(&sealed)).await;
            assert_eq!(pulled.expect("it does not wait").unwrap(), 1.0);
            sleep(Duration::from_secs(1)).await;
        }
        assert!(pull(&mutable).await.is_err());
        scene.mend("member1").await;
        assert_eq!(count(&mutable).await, 2.0);
    });
}

#[test]
fn a_dead_node_is_replaced_after_five_minutes() {
    play(1, 3, async |scene| {
        let table = create(scene, "t", 2, 1).await;
        scene.strike("node1", Fault::Kill).await;
        assert_eq!(count(&table).await, 2.0);
        sleep(Duration::from_secs(280)).await;
        assert!(!has_all_copies(scene).await);
        let is_whole = async || has_all_copies(scene).await;
        scene.within(40, "new copies", is_whole).await;
        scene.strike("node2", Fault::Kill).await;
        assert_eq!(count(&table).await, 3.0);
    });
}

/// I-7: a client that is cut off reads a shared pool only while its lease runs.
#[test]
fn reads_in_place_end_with_their_lease() {
    play_with_shared_pools(1, 1, async |scene| {
        let mut spec = spec("t");
        spec.tier = TierChoice::Cxl;
        let table = scene.client.create_table(spec).await.unwrap();
        assert_eq!(count(&table).await, 1.0);
        scene.strike("operator1", Fault::Isolation).await;
        assert_eq!(pull(&table).await.expect("it needs no network"), 1.0);
        sleep(Duration::from_secs(2)).await;
        assert!(pull(&table).await.is_err());
        scene.mend("operator1").await;
        assert_eq!(count(&table).await, 2.0);
    });
}

#[test]
fn a_table_is_sealed_without_its_copies_on_a_full_disk() {
    play(1, 3, async |scene| {
        let table = create(scene, "t", 3, 1).await;
        scene.strike("node1", Fault::FullDisk).await;
        sleep(TAKEN_OVER).await;
        assert_eq!(causes(scene).await, ["node1 disk_full"]);
        table.seal(None).await.unwrap();
        assert_eq!(pull(&table).await.unwrap(), 1.0);
    });
}

#[test]
fn a_load_that_failed_beside_a_dead_node_stops_no_drain() {
    play(1, 2, async |scene| {
        let table = create(scene, "t", 1, 1).await;
        table.seal(None).await.unwrap();
        scene.strike("node1", Fault::Kill).await;
        sleep(TAKEN_OVER).await;
        let loader = table
            .load(LoadRows::Keys(&[1, 2, 3, 4, 5, 6, 7, 8]), None)
            .await;
        // Neither the loader nor the node that loads in place of the dead one reports an abort.
        std::mem::forget(loader.unwrap());
        scene.strike("node2", Fault::Kill).await;
        scene.mend("node2").await;
        scene.mend("node1").await;
        sleep(TAKEN_OVER).await;
        let (node, drains) = ("node1".into(), true);
        let drain = scene.client.maintain(Maintenance::Drain { node, drains });
        drain.await.unwrap();
        let is_drained = async || has_all_copies(scene).await;
        scene.within(400, "the drain", is_drained).await;
        scene.strike("node1", Fault::Kill).await;
        assert_eq!(pull(&table).await.unwrap(), 1.0);
    });
}

/// A new copy would displace the node that staged the version in place of a dead one.
#[test]
fn a_repair_that_waits_for_a_staged_version_says_so() {
    play(1, 2, async |scene| {
        let table = create(scene, "t", 1, 1).await;
        table.seal(None).await.unwrap();
        scene.strike("node1", Fault::Kill).await;
        sleep(TAKEN_OVER).await;
        let keys = keys();
        let mut loader = table.load(LoadRows::Keys(&keys), None).await.unwrap();
        let rows = [0; 4 * KEYS];
        loader.put(LoadAt::Keys(&keys), &rows).await.unwrap();
        loader.stage().await.unwrap();
        scene.mend("node1").await;
        let replicas = ("replicas".into(), "2".into());
        sleep(TAKEN_OVER).await;
        scene.client.set_table("t", &[replicas]).await.unwrap();
        sleep(TAKEN_OVER).await;

        let moves = scene.client.maintenance_status().await.unwrap().moves;
        let reasons = Vec::from_iter(moves.into_iter().filter_map(|one| one.waits_for));
        let advises = |why: &String| why.contains("mneme table release default/t --staged");
        assert!(
            !reasons.is_empty() && reasons.iter().all(advises),
            "{reasons:?}"
        );
        table.release_staged().await.unwrap();
        let is_repaired = async || has_all_copies(scene).await;
        scene.within(30, "all copies", is_repaired).await;
        assert_eq!(pull(&table).await.unwrap(), 1.0);
    });
}

#[test]
fn a_new_region_is_reported_when_the_catalogue_is_back() {
    play(1, 1, async |scene| {
        let table = create(scene, "t", 1, 1).await;
        // After this first relocation the node has region generations in stock for the next.
        scene.client.relocate_table("t").await.unwrap();
        let has_moved = async || has_all_copies(scene).await;
        scene.within(10, "new regions", has_moved).await;
        scene.client.relocate_table("t").await.unwrap();
        scene.strike("member1", Fault::Kill).await;
        sleep(Duration::from_mins(2)).await;
        scene.mend("member1").await;
        assert_eq!(count(&table).await, 2.0);
        scene.within(10, "the report", has_moved).await;
    });
}

#[test]
fn sealed_pulls_use_all_near_copies_and_fall_back_to_a_far_one() {
    play(1, 3, async |scene| {
        let mut spec = spec("t");
        spec.shards = 32;
        let options = CreateOptions::default().replicas(3);
        let table = scene.client.create_table_with(spec, options).await.unwrap();
        add(&table, TAKEN_OVER).await.unwrap();
        table.seal(None).await.unwrap();
        let reads_from = async |wanted: &[&str]| {
            assert_eq!(pull(&table).await.unwrap(), 1.0);
            let mut nodes = BTreeSet::new();
            for key in keys() {
                nodes.insert(table.where_key(key).await.unwrap().node);
            }
            Vec::from_iter(nodes) == wanted
        };
        scene.strike("node3", Fault::Distance).await;
        let are_near = async || reads_from(&NODES[..2]).await;
        scene.within(5, "near copies", are_near).await;
        let near = timeout(Duration::from_millis(20), pull(&table)).await;
        assert_eq!(near.expect("no far round trip").unwrap(), 1.0);

        for node in &NODES[..2] {
            scene.strike(node, Fault::Isolation).await;
        }
        let is_far = async || reads_from(&NODES[2..]).await;
        scene.within(3, "the far copy", is_far).await;
        for node in NODES {
            scene.mend(node).await;
        }
        let are_spread = async || reads_from(&NODES).await;
        scene.within(30, "all copies", are_spread).await;
    });
}

#[test]
fn verify_finds_no_difference_while_a_publish_has_not_reached_a_node() {
    play(1, 3, async |scene| {
        let table = create(scene, "t", 3, 1).await;
        scene.strike("node3", Fault::Distance).await;
        let keys = keys();
        for version in 1..3 {
            let mut loader = table.load(LoadRows::Keys(&keys), None).await.unwrap();
            let rows = [version; 4 * KEYS];
            loader.put(LoadAt::Keys(&keys), &rows).await.unwrap();
            loader.publish().await.unwrap();
            assert!(table.verify(None).await.unwrap().is_equal());
        }
    });
}

#[test]
fn a_count_after_a_publish_is_that_of_the_new_version() {
    for replicas in [1, 2] {
        play(1, 2, async move |scene| {
            let table = create(scene, "t", replicas, 1).await;
            scene.strike("node2", Fault::Distance).await;
            // The first rollback returns to the mutable rows.
            for (rows, rolled_back) in [(10, Some(KEYS)), (40, None), (20, Some(40))] {
                let keys = &keys()[..rows];
                let mut loader = table.load(LoadRows::Keys(keys), None).await.unwrap();
                let values = vec![0; 4 * rows];
                loader.put(LoadAt::Keys(keys), &values).await.unwrap();
                let checks = mneme_client::VersionChecks::default().min_rows(1);
                loader.publish_with(checks).await.unwrap();
                assert_eq!(table.describe().await.unwrap().rows, rows as u64);
                if let Some(rows) = rolled_back {
                    table.rollback(None).await.unwrap();
                    assert_eq!(table.describe().await.unwrap().rows, rows as u64);
                }
            }
        });
    }
}

#[test]
fn a_hung_disk_blocks_only_pulls_of_rows_that_have_no_other_source() {
    play(1, 2, async |scene| {
        let in_memory = create(scene, "memory", 1, 1).await;
        in_memory.seal(None).await.unwrap();
        let on_disk = async |name: &str, replicas: u32| {
            let table = create(scene, name, replicas, 1).await;
            table.seal(None).await.unwrap();
            let tier = ("tier".into(), "disk".into());
            scene.client.set_table(name, &[tier]).await.unwrap();
            let has_moved = async || has_all_copies(scene).await;
            scene.within(30, "rows on disk", has_moved).await;
            table
        };
        let single = on_disk("single", 1).await;
        let replicated = on_disk("replicated", 2).await;
        pull(&in_memory).await.unwrap();
        scene.strike("node1", Fault::HungDisk).await;
        let meanwhile = async {
            for _ in 0..50 {
                let pulled = timeout(Duration::from_millis(50), pull(&in_memory)).await;
                assert_eq!(pulled.expect("it does not wait").unwrap(), 1.0);
                sleep(Duration::from_millis(100)).await;
            }
        };
        let (one, two, ()) = tokio::join!(pull(&single), pull(&replicated), meanwhile);
        let error = one.expect_err("the only copy hangs").to_string();
        assert!(error.contains("node1"), "{error}");
        assert_eq!(two.unwrap(), 1.0);
        scene.mend("node1").await;
        assert_eq!(pull(&single).await.unwrap(), 1.0);
    });
}

#[test]
fn a_backup_with_a_hung_disk_takes_large_entries_of_a_table_in_memory() {
    play_with_limits(1, 2, &[("REPLICATION_FRAME_BYTES", 128)], async |scene| {
        let mut spec = spec("t");
        spec.durability = mneme_proto::schema::Durability::Memory;
        let options = CreateOptions::default().replicas(2).min_replicas(2);
        let table = scene.client.create_table_with(spec, options).await.unwrap();
        assert_eq!(count(&table).await, 1.0);
        scene.strike("node2", Fault::HungDisk).await;
        sleep(2 * TAKEN_OVER).await;
        assert_eq!(count(&table).await, 2.0);
    });
}

/// I-1: the only copy of a shard loses its record, which the node writes anew for other shards.
#[test]
fn a_last_copy_is_recovered_without_its_record() {
    play(1, 3, async |scene| {
        let table = create(scene, "t", 2, 1).await;
        scene.strike("node2", Fault::Kill).await;
        assert_eq!(count(&table).await, 2.0);
        scene.strike("node1", Fault::DamagedRecord).await;
        sleep(TAKEN_OVER).await;
        scene.mend("node1").await;
        scene.mend("node2").await;
        assert!(scene.has_reached("a damaged record was replaced"));
        sleep(TAKEN_OVER).await;
        let tables = scene.client.list_tables().await.unwrap();
        assert_eq!(tables[0].state, TableState::Lost);
        table.recover_accepting_loss(None).await.unwrap();
        assert_eq!(count(&table).await, 3.0);
        scene
            .within(60, "all copies", async || has_all_copies(scene).await)
            .await;
    });
}

/// I-1: both copies of a shard go on from earlier directories. The directories that are put back
/// then lack entries, but no rows.
#[test]
fn a_shard_whose_copies_are_both_too_old_is_recovered() {
    play(1, 2, async |scene| {
        let table = create(scene, "t", 2, 1).await;
        for node in &NODES[..2] {
            scene.copy_directory(node).await;
            scene.strike(node, Fault::OldDirectory).await;
        }
        sleep(TAKEN_OVER).await;
        for node in &NODES[..2] {
            scene.mend(node).await;
        }
        sleep(Duration::from_mins(1)).await;
        let moves = scene.client.maintenance_status().await.unwrap().moves;
        assert!(moves.iter().any(|one| one.waits_for.is_some()), "{moves:?}");
        assert!(pull(&table).await.is_err());
        table.recover_accepting_loss(None).await.unwrap();
        assert_eq!(count(&table).await, 2.0);
        scene
            .within(60, "all copies", async || has_all_copies(scene).await)
            .await;
    });
}

/// Each member in turn is needed for a quorum right after its power cut.
#[test]
fn a_member_that_loses_power_in_a_raft_snapshot_votes_again() {
    let limits = [("SNAPSHOT_EVERY_ENTRIES", 2), ("ENTRIES_KEPT", 0)];
    play_with_limits(3, 1, &limits, async |scene| {
        for round in 0..15 {
            let member = format!("member{}", round % 3 + 1);
            scene.strike(&member, Fault::PowerCutInSnapshot).await;
            sleep(Duration::from_secs(3)).await;
            create(scene, "t", 1, 1).await;
            scene.client.drop_table("t").await.unwrap();
            scene.mend(&member).await;
            sleep(Duration::from_secs(5)).await;
        }
        assert!(scene.has_reached("a power cut in a Raft snapshot"));
    });
}

/// The frames of a message that is refused in the end are no sign that the backup works.
#[test]
fn a_backup_that_refuses_large_messages_is_removed_in_time() {
    play_with_limits(1, 3, &[("REPLICATION_FRAME_BYTES", 64)], async |scene| {
        let table = create(scene, "t", 3, 1).await;
        scene.strike("node1", Fault::HungDisk).await;
        assert_eq!(count(&table).await, 2.0);
        assert!(scene.has_reached("replication in several frames"));
    });
}

#[test]
fn a_handle_reaches_no_table_of_a_new_cluster_at_the_same_addresses() {
    play(1, 1, async |scene| {
        let old = create(scene, "users", 1, 1).await;
        scene.strike("member1", Fault::LostCluster).await;
        sleep(TAKEN_OVER).await;
        let client = mneme_client::Client::connect(scene.client.config().clone())
            .await
            .unwrap();
        let new = client.create_table(spec("items")).await.unwrap();
        assert!(pull(&old).await.is_err());
        assert!(add(&old, TAKEN_OVER).await.is_err());
        assert_eq!(pull(&new).await.unwrap(), 0.0);
    });
}

#[test]
fn a_release_at_the_moment_of_a_publish_leaves_the_published_version_alone() {
    play(1, 1, async |scene| {
        let table = scene.client.create_table_to_load(spec("t")).await.unwrap();
        let mut published = 0.0;
        for round in 0..40_u8 {
            let mut loader = table.load(LoadRows::Keys(&keys()), None).await.unwrap();
            let rows = f32::from(round).to_le_bytes().repeat(KEYS);
            loader.put(LoadAt::Keys(&keys()), &rows).await.unwrap();
            loader.finish().await.unwrap();
            sleep(Duration::from_secs(1)).await;
            let publish = async {
                sleep(Duration::from_millis(2 * u64::from(round))).await;
                loader.publish().await
            };
            if tokio::join!(publish, table.release_staged()).0.is_ok() {
                published = round.into();
            }
            assert_eq!(pull(&table).await.unwrap(), published);
        }
        assert!((1.0..39.0).contains(&published), "each has come first");
    });
}

#[test]
fn rows_stay_in_memory_until_the_disk_that_they_move_to_works() {
    play(1, 1, async |scene| {
        let table = create(scene, "t", 1, 1).await;
        table.seal(None).await.unwrap();
        scene.strike("node1", Fault::HungDisk).await;
        sleep(TAKEN_OVER).await;
        scene
            .client
            .set_table("t", &[("tier".into(), "disk".into())])
            .await
            .unwrap();
        sleep(TAKEN_OVER).await;
        assert_eq!(pull(&table).await.unwrap(), 1.0);
        scene.mend("node1").await;
        scene
            .within(60, "the move", async || {
                scene
                    .client
                    .maintenance_status()
                    .await
                    .unwrap()
                    .moves
                    .is_empty()
            })
            .await;
    });
}
