//! Nodes that stop and return, and what the cluster does meanwhile and afterwards.

use std::cell::Cell;

use mneme_proto::retention::Retention;

use super::*;

const BEGUN: &str = "a catch-up has begun";

/// How many primaries each node has that has any, in ascending order.
async fn primaries(table: &Table) -> Vec<usize> {
    let sets = sets(table).await;
    let nodes = BTreeSet::from_iter(sets.iter().map(|set| &set[0]));
    let led = |node| sets.iter().filter(|set| &set[0] == node).count();
    let mut counts = Vec::from_iter(nodes.into_iter().map(led));
    counts.sort_unstable();
    counts
}

async fn heal(scene: &Scene) {
    sleep(TAKEN_OVER).await;
    let is_whole = async || has_all_copies(scene).await;
    scene.within(90, "all copies", is_whole).await;
}

/// The procedure of the manual, with a stall in each catch-up.
#[test]
fn a_rolling_restart_of_full_nodes_needs_no_full_copy() {
    const ROWS: u64 = 60_000;
    const DIM: usize = 64;
    let limits = [("COPY_PIECE_BYTES", 1), ("POOL_MIB", 16)];
    play_with_limits(1, 4, &limits, async |scene| {
        let mut spec = spec("t");
        (spec.kind, spec.shards) = (TableKind::Dense { rows: ROWS }, 16);
        spec.schema = RowSchema::single(Dtype::F32, DIM as u32);
        let options = CreateOptions::default().replicas(3);
        let table = scene.client.create_table_with(spec, options).await.unwrap();
        let keys = Vec::from_iter((0..ROWS).step_by(233));
        let (is_over, pushes) = (Cell::new(false), Cell::new(0.0));
        let load = async {
            let options = PushOptions {
                deadline: Some(TAKEN_OVER),
                ..PushOptions::default()
            };
            let ones = vec![1.0; keys.len() * DIM];
            while !is_over.get() {
                (table.push(PushMode::Add, &keys, &ones, &options).await).unwrap();
                pushes.update(|pushes| pushes + 1.0);
                let map = table.map();
                assert!(map.shards.iter().all(|s| map.live_copies(s).count() >= 2));
                sleep(Duration::from_millis(400)).await;
            }
        };
        let restarts = async {
            for node in ["node1", "node2", "node3", "node4"] {
                let can_stop = async || scene.client.stop_obstacles(node).await.unwrap().is_empty();
                scene.within(60, "a node that can stop", can_stop).await;
                let before = scene.times(BEGUN);
                scene.strike(node, Fault::Restart).await;
                let has_begun = async || scene.times(BEGUN) > before;
                scene.within(30, "a catch-up", has_begun).await;
                scene.strike(node, Fault::Pause).await;
                sleep(Duration::from_millis(1900)).await;
                scene.mend(node).await;
            }
            heal(scene).await;
            is_over.set(true);
        };
        tokio::join!(load, restarts);
        assert!(scene.has_reached("a catch-up was interrupted"));
        assert!(!scene.has_reached("a copy was made whole"));
        for node in scene.client.status().await.unwrap().nodes {
            let pool = &node.pools[0];
            assert!(pool.used_bytes * 4 >= pool.limit_bytes * 3, "{pool:?}");
        }
        let led = primaries(&table).await;
        assert!(led.len() == 4 && led[3] - led[0] <= 2, "{led:?}");
        let mut rows = vec![0.0; keys.len() * DIM];
        (table
            .pull_f32(&keys, &mut rows, &PullOptions::default())
            .await)
            .unwrap();
        assert!(rows.iter().all(|value| *value == pushes.get()));
    });
}

#[test]
fn the_primaries_even_out_around_a_scan_unless_that_is_switched_off() {
    for evens in [true, false] {
        play(1, 2, async move |scene| {
            let table = create(scene, "t", 2, 1).await;
            scene.client.set_even_primaries(evens).await.unwrap();
            scene.strike("node1", Fault::Kill).await;
            assert_eq!(count(&table).await, 2.0);
            let mut scan = table.scan(None).await.unwrap();
            let mut scanned = scan.next(1).await.unwrap().expect("a page").keys;
            scene.mend("node1").await;
            heal(scene).await;
            assert_eq!(sets(&table).await[0][0], "node2");
            while let Some(page) = scan.next(1).await.unwrap() {
                scanned.extend(page.keys);
            }
            scanned.sort_unstable();
            assert_eq!(scanned, keys());
            heal(scene).await;
            let expected: &[_] = if evens { &[4, 4] } else { &[8] };
            assert_eq!(primaries(&table).await, expected);

            // A new table and a new leader are no returns.
            scene.client.set_even_primaries(true).await.unwrap();
            scene.strike("member1", Fault::Restart).await;
            sleep(TAKEN_OVER).await;
            create(scene, "u", 2, 1).await;
            heal(scene).await;
            assert_eq!(primaries(&table).await, expected);
            scene.client.drop_table("u").await.unwrap();

            let mut scan = table.scan(None).await.unwrap();
            scan.next(1).await.unwrap();
            let rebalance = Maintenance::Rebalance { runs: true };
            scene.client.maintain(rebalance).await.unwrap();
            sleep(TAKEN_OVER).await;
            let status = scene.client.maintenance_status().await.unwrap();
            assert_eq!(status.is_rebalancing, !evens, "it waits for the scan");
            // The scan is abandoned.
            sleep(Duration::from_mins(1)).await;
            assert_eq!(primaries(&table).await, [4, 4]);
        });
    }
}

#[test]
fn a_rebalancing_ends_although_a_table_is_always_scanned() {
    play_with_limits(1, 2, &[("HAND_OVER_WAIT_MS", 20_000)], async |scene| {
        let table = create(scene, "t", 2, 1).await;
        scene.client.set_even_primaries(false).await.unwrap();
        scene.strike("node1", Fault::Restart).await;
        heal(scene).await;
        let has_ended = async || {
            for partition in table.partitions().await.unwrap() {
                let mut scan = table.scan_partition(&partition, None).await.unwrap();
                scan.next(1).await.unwrap();
            }
            let status = scene.client.maintenance_status().await.unwrap();
            sleep(Duration::from_secs(5)).await;
            !status.is_rebalancing
        };
        assert!(has_ended().await);
        let rebalance = Maintenance::Rebalance { runs: true };
        scene.client.maintain(rebalance).await.unwrap();
        scene
            .within(60, "the end of the rebalancing", has_ended)
            .await;
        assert_eq!(primaries(&table).await, [8]);
    });
}

#[test]
fn rows_expire_beside_a_stopped_node_unless_its_copies_are_needed() {
    for (min_replicas, away_s) in [(1, 30), (1, 8), (2, 30)] {
        play(1, 2, async move |scene| {
            let retention = Retention::default().with_ttl(Duration::from_secs(4));
            let options = CreateOptions::default().replicas(2).retention(retention);
            let options = options.min_replicas(min_replicas);
            let created = scene.client.create_table_with(spec("t"), options);
            let table = created.await.unwrap();
            assert_eq!(count(&table).await, 1.0);
            // A new primary would wait for the copy if it had uncommitted entries.
            sleep(Duration::from_millis(200)).await;
            scene.strike("node2", Fault::Kill).await;
            sleep(Duration::from_secs(away_s)).await;
            let is_given_up = (min_replicas, away_s) == (1, 30);
            let is_empty = async || {
                let mut scan = table.scan(None).await.unwrap();
                scan.next(1).await.unwrap().is_none()
            };
            assert!(!is_given_up || is_empty().await);
            scene.mend("node2").await;
            heal(scene).await;
            let was_removed =
                scene.has_reached(BEGUN) || scene.has_reached("a copy was made whole");
            assert_eq!((was_removed, is_empty().await), (is_given_up, true));
        });
    }
}

#[test]
fn no_stop_waits_for_a_node_that_keeps_crashing() {
    play(1, 3, async |scene| {
        create(scene, "t", 3, 1).await;
        sleep(Duration::from_secs(1)).await;
        let mut waits = Vec::new();
        for _ in 0..6 {
            scene.strike("node3", Fault::Kill).await;
            sleep(Duration::from_secs(4)).await;
            waits.push(
                !scene
                    .client
                    .stop_obstacles("node1")
                    .await
                    .unwrap()
                    .is_empty(),
            );
            scene.mend("node3").await;
            sleep(Duration::from_millis(500)).await;
        }
        assert_eq!((waits[0], waits[5]), (true, false));
    });
}

/// I-1: a failed log takes no new journal, so the files are all that holds the rows.
#[test]
fn a_rollback_beside_a_failed_log_keeps_the_files_of_its_rows() {
    // The log fails shortly before or after the rows are read.
    for after_ms in [1000, 1012, 1024, 1036] {
        play(1, 1, async move |scene| {
            let table = create(scene, "t", 1, 1).await;
            let other = create(scene, "u", 1, 1).await;
            table.seal(None).await.unwrap();
            sleep(Duration::from_secs(5)).await;
            scene.strike("node1", Fault::HungJobs).await;
            let fail = async {
                sleep(Duration::from_millis(after_ms)).await;
                scene.strike("node1", Fault::UnnoticedDiskFailure).await;
                scene.mend("node1").await;
            };
            let push = async { while add(&other, Duration::from_secs(1)).await.is_ok() {} };
            let rollback = table.rollback_to_mutable(Some(Duration::from_secs(5)));
            let _ = tokio::join!(rollback, fail, timeout(Duration::from_secs(3), push));
            assert_ne!(table.state(), TableState::Sealed);
            sleep(Duration::from_secs(5)).await;
            scene.strike("node1", Fault::Kill).await;
            scene.mend("node1").await;
            let is_served = async || pull(&table).await.is_ok();
            scene.within(30, "the rows", is_served).await;
            assert_eq!(pull(&table).await.unwrap(), 1.0);
        });
    }
}
