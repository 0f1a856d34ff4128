//! Pushes of a job whose table another has reset.

use mneme_client::{PushReport, PushSettings, Refusal};

use super::*;

/// Adds 1 to every key, unless the table has a later reset than `last_reset`.
async fn add_fenced(table: &Table, last_reset: u64) -> Result<PushReport, ClientError> {
    let options = PushOptions {
        deadline: Some(Duration::from_mins(1)),
        ..PushOptions::default()
    };
    let settings = PushSettings::from(options).with_fence(Some(last_reset));
    (table.push_with_settings(PushMode::Add, &keys(), &[1.0; KEYS], &settings)).await
}

#[test]
fn a_fenced_push_does_not_reach_the_rows_of_a_later_reset() {
    for fault in [None, Some(Fault::Kill), Some(Fault::Pause)] {
        play(1, 3, async move |scene| {
            let table = create(scene, "t", 2, 1).await;
            let before = table.last_reset();
            add_fenced(&table, before).await.unwrap();
            scene.client.reset_table("t").await.unwrap();
            assert_eq!(count(&table).await, 1.0);
            if let Some(fault) = fault {
                scene.strike("node1", fault).await;
            }
            let error = add_fenced(&table, before).await.expect_err("it is fenced");
            assert!(
                matches!(error.refusal(), Some(Refusal::Fenced { .. })),
                "{error}"
            );
            assert_eq!(count(&table).await, 2.0);
            add_fenced(&table, table.last_reset()).await.unwrap();
            assert_eq!(pull(&table).await.unwrap(), 3.0);
        });
    }
}

/// I-2: the fence does not change what a repeat is told.
#[test]
fn a_fenced_push_outlasts_its_primary_and_applies_once() {
    for after_ms in [0, 1, 3, 10] {
        play(1, 3, async move |scene| {
            let table = create(scene, "t", 2, 1).await;
            scene.client.reset_table("t").await.unwrap();
            assert_eq!(count(&table).await, 1.0);
            let kill = async {
                sleep(Duration::from_millis(after_ms)).await;
                scene.strike("node1", Fault::Kill).await;
            };
            let (added, ()) = tokio::join!(add_fenced(&table, table.last_reset()), kill);
            assert_eq!(added.unwrap().rows, KEYS as u64);
            assert_eq!(count(&table).await, 3.0);
        });
    }
}
