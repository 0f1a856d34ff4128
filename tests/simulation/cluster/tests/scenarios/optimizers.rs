//! Tables that are given an optimizer.

use super::*;

async fn give(scene: &Scene) -> Result<(), ClientError> {
    let options = [("optimizer", "adagrad"), ("acc0", "9"), ("lr", "5")];
    scene
        .client
        .set_table(
            "t",
            &options.map(|(name, value)| (name.into(), value.into())),
        )
        .await
}

async fn step(table: &Table, gradient: f32) {
    let options = PushOptions {
        deadline: Some(TAKEN_OVER),
        ..PushOptions::default()
    };
    table
        .push(PushMode::Gradient, &keys(), &[gradient; KEYS], &options)
        .await
        .unwrap();
}

/// I-1: a node that is killed at any moment of the change loses neither rows nor state.
#[test]
fn rows_and_state_survive_a_kill_while_the_optimizer_is_set() {
    for (replicas, after_ms) in [
        (1, 0),
        (1, 40),
        (1, 80),
        (1, 300),
        (2, 20),
        (2, 60),
        (2, 300),
    ] {
        play(1, 2, async move |scene| {
            let table = create(scene, "t", replicas, 1).await;
            let restart = async |node| {
                sleep(Duration::from_millis(after_ms)).await;
                scene.strike(node, Fault::Kill).await;
                scene.mend(node).await;
            };
            let (_, (), added) =
                tokio::join!(give(scene), restart("node2"), add(&table, TAKEN_OVER));
            added.unwrap();
            scene
                .within(30, "the optimizer", async || give(scene).await.is_ok())
                .await;
            step(&table, 4.0).await;
            assert_eq!(pull(&table).await.unwrap(), 2.0 - 5.0 * 4.0 / 5.0);

            scene
                .within(90, "all copies", async || has_all_copies(scene).await)
                .await;
            restart("node1").await;
            restart("node2").await;
            step(&table, 12.0).await;
            assert!((pull(&table).await.unwrap() + 2.0 + 5.0 * 12.0 / 13.0).abs() < 1e-5);
            scene
                .within(90, "all copies", async || has_all_copies(scene).await)
                .await;
            assert!(
                sets(&table)
                    .await
                    .iter()
                    .all(|set| set.len() == replicas as usize)
            );
        });
    }
}

#[test]
fn a_copy_that_was_away_gets_the_optimizer_state() {
    for fault in [Fault::Kill, Fault::Isolation] {
        play(1, 2, async move |scene| {
            let table = create(scene, "t", 2, 1).await;
            scene.strike("node2", fault).await;
            assert_eq!(count(&table).await, 2.0);
            give(scene).await.unwrap();
            step(&table, 4.0).await;
            scene.mend("node2").await;
            scene
                .within(90, "all copies", async || has_all_copies(scene).await)
                .await;
            assert!(sets(&table).await.iter().all(|set| set.len() == 2));
        });
    }
}

/// The backup cannot store the record that the state needs, so its primary must go on without it.
#[test]
fn a_faulty_disk_does_not_stop_the_first_gradients() {
    for fault in [Fault::HungDisk, Fault::FailedDisk] {
        play(1, 2, async move |scene| {
            let table = create(scene, "t", 2, 1).await;
            sleep(Duration::from_secs(5)).await;
            scene.strike("node2", fault).await;
            sleep(Duration::from_secs(20)).await;
            // The catalogue stores the change even if node2 does not confirm it.
            let _ = give(scene).await;
            step(&scene.client.table("t").await.unwrap(), 4.0).await;
            assert_eq!(pull(&table).await.unwrap(), 1.0 - 5.0 * 4.0 / 5.0);
        });
    }
}

/// The distant node reads its copies later than the other one, and by then they have their state.
#[test]
fn a_comparison_finds_no_difference_while_the_optimizer_is_set() {
    play(1, 2, async |scene| {
        scene.strike("node2", Fault::Distance).await;
        for after_ms in (0..160).step_by(16) {
            let table = create(scene, "t", 2, 1).await;
            let compare = async {
                sleep(Duration::from_millis(after_ms)).await;
                table.verify(None).await.unwrap()
            };
            let (given, report) = tokio::join!(give(scene), compare);
            given.unwrap();
            assert!(report.is_equal(), "after {after_ms} ms: {report:?}");
            scene.client.drop_table("t").await.unwrap();
        }
    });
}

/// I-10: no log entry has the initial rows of a dense table, nor FTRL's state for them, which
/// depends on the learning rate.
#[test]
fn initial_rows_stay_the_same_after_a_new_seed_or_learning_rate() {
    for change in [("row_seed", "5:6"), ("lr", "0.01")] {
        play(1, 3, async move |scene| {
            let mut spec = spec("t");
            (spec.kind, spec.shards) = (TableKind::Dense { rows: KEYS as u64 }, 1);
            spec.init = Initializer::Normal {
                mean: 0.0,
                std: 1.0,
            };
            spec.optimizer = mneme_client::Optimizer::ftrl(0.5);
            let options = CreateOptions::default().replicas(2);
            let table = scene.client.create_table_with(spec, options).await.unwrap();
            let rows = async || {
                let mut rows = [f32::NAN; KEYS];
                let options = PullOptions::default();
                table.pull_f32(&keys(), &mut rows, &options).await.unwrap();
                rows
            };
            let before = rows().await;
            let change = [(change.0.into(), change.1.into())];
            scene.client.set_table("t", &change).await.unwrap();
            let node = sets(&table).await[0][0].clone();
            let drain = Maintenance::Drain { node, drains: true };
            // The second round restarts a copy that was made after the change.
            for drain in [None, Some(drain)] {
                if let Some(drain) = drain {
                    scene.client.maintain(drain).await.unwrap();
                }
                for node in NODES {
                    sleep(TAKEN_OVER).await;
                    scene.strike(node, Fault::Kill).await;
                    scene.mend(node).await;
                    sleep(TAKEN_OVER).await;
                    scene
                        .within(60, "all copies", async || has_all_copies(scene).await)
                        .await;
                    assert_eq!((rows().await, sets(&table).await[0].len()), (before, 2));
                }
            }
            scene.client.reset_table("t").await.unwrap();
            assert_eq!(rows().await == before, change[0].0 == "lr");
        });
    }
}

#[test]
fn a_promotion_finishes_while_a_job_of_the_table_hangs() {
    play(1, 2, async |scene| {
        let table = create(scene, "t", 2, 1).await;
        scene.strike("node2", Fault::HungJobs).await;
        let given = timeout(Duration::from_secs(3), give(scene)).await;
        assert!(given.is_err(), "node2 has yet to add the state");
        scene.strike("node1", Fault::Kill).await;
        assert_eq!(count(&table).await, 2.0);
        scene.mend("node2").await;
        step(&scene.client.table("t").await.unwrap(), 4.0).await;
        assert_eq!(pull(&table).await.unwrap(), 2.0 - 5.0 * 4.0 / 5.0);
    });
}
