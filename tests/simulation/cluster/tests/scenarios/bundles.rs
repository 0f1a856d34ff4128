//! A reader of a bundle, while its versions change and machines fail.

use std::cell::Cell;
use std::time::Duration;

use mneme_client::{BundleVersion, ClientError, CreateOptions, LoadAt, LoadRows, PullOptions};
use mneme_cluster_simulation::{Fault, Scene, play};
use mneme_proto::bundle::BundleEdit;
use tokio::time::sleep;

use crate::{KEYS, TAKEN_OVER, has_all_copies, keys, spec};

const TABLES: [&str; 3] = ["users", "items", "shops"];

/// Commits a version whose every row is its number.
async fn publish(scene: &Scene, number: u64) -> Result<(), ClientError> {
    let begin = BundleEdit::Begin {
        number: Some(number),
        note: String::new(),
        writers: Vec::new(),
        replace_open: true,
        spare_ms: 0,
    };
    scene.client.edit_bundle("ranker", begin).await?;
    let (keys, rows) = (keys(), (number as f32).to_le_bytes().repeat(KEYS));
    for short in TABLES {
        let options = CreateOptions::default().to_load(true).replicas(2);
        let spec = spec(&format!("ranker.{number}.{short}"));
        let table = scene.client.create_table_with(spec, options).await?;
        let mut loader = table.load(LoadRows::Keys(&keys), None).await?;
        loader.put(LoadAt::Keys(&keys), &rows).await?;
        loader.publish().await?;
    }
    let commit = BundleEdit::Commit {
        number,
        reuse: Vec::new(),
        adopt: false,
    };
    scene.client.edit_bundle("ranker", commit).await.map(drop)
}

async fn request(version: &BundleVersion) {
    let options = PullOptions {
        deadline: Some(TAKEN_OVER),
        ..PullOptions::default()
    };
    for short in TABLES {
        let (table, mut rows) = (version.table(short).unwrap(), [f32::NAN; KEYS]);
        table.pull_f32(&keys(), &mut rows, &options).await.unwrap();
        assert_eq!(rows, [version.number() as f32; KEYS], "{short}");
        sleep(Duration::from_millis(20)).await;
    }
}

/// I-16
#[test]
fn no_request_mixes_two_versions_or_fails() {
    play(3, 3, async |scene| {
        let label = async |number| {
            let moved = async || {
                scene
                    .client
                    .label_bundle("ranker", "live", Some(number))
                    .await
            };
            scene
                .within(30, "the label", async || moved().await.is_ok())
                .await;
        };
        publish(scene, 1).await.unwrap();
        label(1).await;
        let live = scene.client.bundle("ranker@live").await.unwrap();
        let (seen, last, is_over) = (Cell::new(0), Cell::new(1), Cell::new(false));
        let requests = async {
            while !is_over.get() {
                let version = live.current();
                request(&version).await;
                seen.set(version.number());
            }
        };
        let follow = async |number| {
            label(number).await;
            scene
                .within(30, "the reader", async || seen.get() == number)
                .await;
        };
        let changes = async {
            for (machine, fault) in [
                ("node1", Fault::Kill),
                ("member1", Fault::Kill),
                ("node2", Fault::Pause),
                ("member2", Fault::Isolation),
                ("node3", Fault::Isolation),
                ("member3", Fault::Pause),
            ] {
                let old = last.get();
                let attempt = async || publish(scene, last.replace(last.get() + 1) + 1).await;
                let published = scene.within(120, "a version", async || attempt().await.is_ok());
                let strike = async {
                    sleep(Duration::from_millis(10)).await;
                    scene.strike(machine, fault).await;
                };
                tokio::join!(published, strike);
                for number in [last.get(), old, last.get()] {
                    follow(number).await;
                }
                scene.mend(machine).await;
                sleep(Duration::from_secs(5)).await;
                scene
                    .within(60, "a repair", async || has_all_copies(scene).await)
                    .await;
                scene
                    .client
                    .label_bundle("ranker", "previous", None)
                    .await
                    .unwrap();
                scene.client.drop_bundle("ranker", Some(old)).await.unwrap();
            }
            is_over.set(true);
        };
        tokio::join!(requests, changes);
        assert_eq!(
            scene.client.list_tables().await.unwrap().len(),
            TABLES.len()
        );
    });
}
