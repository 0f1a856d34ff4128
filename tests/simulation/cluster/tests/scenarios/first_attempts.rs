//! What a client checks in the first attempt of a pull, and when it reads in place.

use futures::FutureExt;
use mneme_client::{Client, PathChoice, TablePull};
use tokio::time::Instant;

use super::node_checks::{granted_reader, one_shard};
use super::*;

const ADOPTED: &str = "a first attempt that a machine has adopted";
const READ_IN_PLACE: &str = "rows were read in place";

/// The value of key 0 in each table, by one call.
async fn values<const N: usize>(scene: &Scene, tables: [&Table; N]) -> [Option<f32>; N] {
    let mut rows = [[f32::NAN]; N];
    let pulls = (tables.iter().zip(&mut rows)).map(|(own, row)| TablePull::f32(*own, &[0], row));
    let results = scene.client.pull_many(pulls.collect()).await;
    std::array::from_fn(|at| results[at].is_ok().then_some(rows[at][0]))
}

async fn publish(table: &Table, value: f32) {
    let (keys, rows) = (keys(), value.to_le_bytes().repeat(KEYS));
    let mut loader = table.load(LoadRows::Keys(&keys), None).await.unwrap();
    loader.put(LoadAt::Keys(&keys), &rows).await.unwrap();
    loader.publish().await.unwrap();
}

/// I-8: the node still has the previous version, and the thread still has the maps of its last
/// call.
#[test]
fn a_first_attempt_follows_a_publish() {
    play(1, 1, async |scene| {
        let (table, other) = (&one_shard(scene).await, &create(scene, "u", 1, 1).await);
        table.seal(None).await.unwrap();
        for value in [2.0, 3.0] {
            publish(table, value).await;
            let value = Some(value);
            assert_eq!(values(scene, [table, other]).await, [value, Some(1.0)]);
            let adopted = scene.times(ADOPTED);
            assert_eq!(values(scene, [other, table]).await, [Some(1.0), value]);
            assert_eq!(values(scene, [table]).await, [value]);
            assert_eq!(scene.times(ADOPTED), adopted);
        }
    });
}

/// I-3
#[test]
fn a_first_attempt_after_the_lease_fails() {
    play(1, 1, async |scene| {
        let table = one_shard(scene).await;
        scene.strike("member1", Fault::Isolation).await;
        sleep(Duration::from_secs(3)).await;
        assert_eq!(values(scene, [&table]).await, [None]);
    });
}

/// I-13
#[test]
fn a_first_attempt_after_a_revocation_fails() {
    play(1, 1, async |scene| {
        let own = one_shard(scene).await;
        let mut config = scene.client.config().clone();
        config.identity = granted_reader(scene).await;
        let reader = Client::connect(config).await.unwrap();
        let table = reader.table("default/t").await.unwrap();
        assert_eq!(values(scene, [&table, &own]).await, [Some(1.0); 2]);
        scene.client.grant("t", "tenant:red", None).await.unwrap();
        assert_eq!(values(scene, [&table, &own]).await, [None, Some(1.0)]);
    });
}

/// I-8: one node answers before a publish, and the other's process has ended by then.
#[test]
fn an_adopted_attempt_starts_again_with_a_new_version() {
    play(1, 2, async |scene| {
        let table = create(scene, "t", 1, 1).await;
        table.seal(None).await.unwrap();
        assert_eq!(pull(&table).await.unwrap(), 1.0);
        scene.strike("node2", Fault::Pause).await;
        let (keys, mut rows) = (keys(), [0.0; KEYS]);
        let options = pull_within(TAKEN_OVER);
        let mut pulling = Box::pin(table.pull_f32(&keys, &mut rows, &options));
        assert!(pulling.as_mut().now_or_never().is_none());
        scene.strike("node2", Fault::Kill).await;
        scene.mend("node2").await;
        assert_eq!(pull(&table).await.unwrap(), 1.0);
        publish(&table, 2.0).await;
        let adopted = scene.times(ADOPTED);
        pulling.await.unwrap();
        assert_eq!((rows, scene.times(ADOPTED)), ([2.0; KEYS], adopted + 1));
    });
}

/// I-7
#[test]
fn a_read_in_place_during_which_the_lease_ends_is_discarded() {
    play_with_shared_pools(1, 1, async |scene| {
        let mut spec = spec("t");
        spec.tier = TierChoice::Cxl;
        let table = scene.client.create_table(spec).await.unwrap();
        assert_eq!(count(&table).await, 1.0);
        scene.strike("operator1", Fault::Isolation).await;
        assert_eq!(values(scene, [&table]).await, [Some(1.0)]);
        scene.stall_at(READ_IN_PLACE, Duration::from_secs(3));
        assert_eq!(values(scene, [&table]).await, [None]);
    });
}

#[test]
fn a_frozen_copy_delays_a_call_by_less_than_50_ms() {
    play(1, 2, async |scene| {
        let tables = [
            &create(scene, "t", 2, 1).await,
            &create(scene, "u", 2, 1).await,
        ];
        for table in tables {
            table.seal(None).await.unwrap();
        }
        for frozen in [None, Some(tables[0].where_key(0).await.unwrap().node)] {
            if let Some(node) = &frozen {
                scene.strike(node, Fault::Pause).await;
            }
            for _ in 0..50 {
                let begun = Instant::now();
                let (many, one) = tokio::join!(values(scene, tables), pull(tables[0]));
                assert_eq!((many, one.unwrap()), ([Some(1.0); 2], 1.0));
                let took = begun.elapsed();
                assert!(took < Duration::from_millis(50), "{frozen:?}: {took:?}");
            }
        }
        assert!(scene.has_reached("a frame that its hedges have settled"));
    });
}

/// A late answer over TCP shows that the node is the slow part. Trusting that may cost one pull.
#[test]
fn a_frame_on_a_stalled_connection_is_repeated_over_quic_in_time() {
    for was_late in [false, true] {
        play(1, 1, async move |scene| {
            let table = one_shard(scene).await;
            let is_served = async |ms| {
                let mut options = pull_within(Duration::from_millis(ms));
                options.path = Some(PathChoice::Tcp);
                table.pull(&[0], &mut [0; 4], &options).await.is_ok()
            };
            assert!(is_served(1000).await && is_served(30).await);
            if was_late {
                scene.strike("node1", Fault::Distance).await;
                assert!(!is_served(30).await);
                sleep(Duration::from_millis(100)).await;
            }
            scene.strike("node1", Fault::StalledTcp).await;
            assert!(is_served(200).await || was_late);
            for _ in 0..5 {
                assert!(is_served(200).await);
            }
        });
    }
}
