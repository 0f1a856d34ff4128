//! Removed copies that return.

use super::*;

const CAUGHT_UP: &str = "a removed copy caught up";

/// One row in each piece, so that a catch-up takes a while.
const SLOW: [(&str, u64); 1] = [("COPY_PIECE_BYTES", 1)];

async fn heal(scene: &Scene, table: &Table) {
    scene
        .within(90, "all copies", async || has_all_copies(scene).await)
        .await;
    assert!(sets(table).await.iter().all(|set| set.len() == 2));
}

/// Returns while `node2` catches up with the second push.
async fn halfway(scene: &Scene, fault: Fault) -> Table {
    let table = create(scene, "t", 2, 1).await;
    scene.strike("node2", fault).await;
    assert_eq!(count(&table).await, 2.0);
    let more = Vec::from_iter(1000..5000);
    table
        .push(PushMode::Add, &more, &[1.0; 4000], &PushOptions::default())
        .await
        .unwrap();
    scene.mend("node2").await;
    scene
        .within(30, "a catch-up", async || {
            scene.has_reached("a catch-up has begun")
        })
        .await;
    sleep(Duration::from_secs(1)).await;
    assert!(!scene.has_reached(CAUGHT_UP));
    table
}

/// I-1: a copy that has caught up has every push on its disk.
#[test]
fn a_copy_that_has_caught_up_has_every_push() {
    for fault in [Fault::Kill, Fault::Isolation] {
        play(1, 2, async move |scene| {
            let table = create(scene, "t", 2, 1).await;
            scene.strike("node2", fault).await;
            assert_eq!(count(&table).await, 2.0);
            scene.mend("node2").await;
            heal(scene, &table).await;
            assert!(scene.has_reached(CAUGHT_UP) && !scene.has_reached("a copy was made whole"));
            scene.strike("node1", Fault::Kill).await;
            scene.strike("node2", Fault::Kill).await;
            scene.mend("node2").await;
            sleep(TAKEN_OVER).await;
            assert_eq!(count(&table).await, 3.0);
        });
    }
}

#[test]
fn a_node_that_stalls_twice_in_its_catch_up_keeps_its_copies_beside_a_spare_node() {
    play_with_limits(1, 3, &SLOW, async |scene| {
        let table = halfway(scene, Fault::Kill).await;
        for _ in 0..2 {
            scene.strike("node2", Fault::Pause).await;
            add(&table, TAKEN_OVER).await.unwrap();
            sleep(Duration::from_millis(500)).await;
            scene.mend("node2").await;
            sleep(Duration::from_secs(7)).await;
        }
        heal(scene, &table).await;
        assert!(scene.has_reached("a catch-up was interrupted"));
        assert!(!scene.has_reached("a copy was made whole"));
    });
}

#[test]
fn a_catch_up_becomes_a_full_copy_if_its_primary_restarts() {
    play_with_limits(1, 2, &SLOW, async |scene| {
        let table = halfway(scene, Fault::Kill).await;
        scene.strike("node1", Fault::Kill).await;
        scene.mend("node1").await;
        heal(scene, &table).await;
        assert!(scene.has_reached("a copy was made whole"));
        assert_eq!(count(&table).await, 3.0);
    });
}

/// The old rows are in the log of either an earlier process or the running one.
#[test]
fn the_old_rows_can_be_recovered_after_an_interrupted_catch_up() {
    for fault in [Fault::Kill, Fault::Isolation] {
        play_with_limits(1, 2, &SLOW, async move |scene| {
            let table = halfway(scene, fault).await;
            scene.strike("node1", Fault::Kill).await;
            sleep(TAKEN_OVER).await;
            assert!(scene.has_reached("a catch-up was interrupted"));
            scene.client.remove_node("node1").await.unwrap();
            let report = table
                .recover_accepting_loss(Some(TAKEN_OVER))
                .await
                .unwrap();
            assert_eq!(
                report.shards.iter().map(|shard| shard.rows).sum::<u64>(),
                KEYS as u64
            );
            assert_eq!(count(&table).await, 2.0);
        });
    }
}

#[test]
fn a_catch_up_ends_before_its_log_fills_the_disk() {
    let limits = [SLOW[0], ("FREE_PERCENT_OF_LOG_MIN", 25_600)];
    play_with_limits(1, 2, &limits, async |scene| {
        let table = halfway(scene, Fault::Kill).await;
        scene.strike("node2", Fault::TightDisk).await;
        heal(scene, &table).await;
        assert!(scene.has_reached("a catch-up was interrupted"));
        assert!(scene.has_reached("a copy was made whole") && !scene.has_reached(CAUGHT_UP));
        assert_eq!(count(&table).await, 3.0);
    });
}
