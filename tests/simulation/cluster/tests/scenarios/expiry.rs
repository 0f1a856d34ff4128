//! What must wait for the end of a lease, and what must not outlive a push session.

use tokio::time::Instant;

use super::*;

/// A node holds a lease for 2.25 s, and renews it every 0.5 s.
const LEASE_LEFT_MIN: Duration = Duration::from_millis(1750);

/// I-3: a primary that does not hear that it was deposed serves until its lease ends.
#[test]
fn no_other_copy_serves_within_the_lease_of_a_deposed_primary() {
    play(1, 2, async |scene| {
        let table = create(scene, "t", 2, 1).await;
        scene.strike("node1", Fault::HungDisk).await;
        while !scene.has_reached("a primary was deposed") {
            sleep(Duration::from_millis(1)).await;
        }
        let deposed = Instant::now();
        scene.strike("node1", Fault::Isolation).await;
        let is_served = async || {
            let pulled = timeout(Duration::from_millis(200), pull(&table)).await;
            matches!(pulled, Ok(Ok(_)))
        };
        scene.within(15, "a new primary", is_served).await;
        let outage = deposed.elapsed();
        assert!(outage >= LEASE_LEFT_MIN, "{outage:?}");
    });
}

/// I-3: clients on the host of a killed primary may read its memory until its lease ends, however
/// soon its next process registers.
#[test]
fn no_backup_is_promoted_within_the_lease_of_a_restarted_primary() {
    play(1, 2, async |scene| {
        let table = create(scene, "t", 2, 1).await;
        let killed = Instant::now();
        scene.strike("node1", Fault::Kill).await;
        scene.mend("node1").await;
        // A push would also wait for the removal of backups, which can hide an early promotion.
        let is_promoted = async || {
            let map = table.map();
            let mut primaries = map.shards.iter().map(ShardEntry::primary);
            primaries.all(|own| own.is_some_and(|own| map.nodes[own.node as usize].name == "node2"))
        };
        scene.within(15, "a new primary", is_promoted).await;
        let outage = killed.elapsed();
        assert!(outage >= LEASE_LEFT_MIN, "{outage:?}");
        assert_eq!(count(&table).await, 2.0);
    });
}

/// I-2: a push is applied, its answer is lost, and its session expires. Neither a retry before the
/// deadline nor a `resume` after it may apply the push again.
#[test]
fn a_push_stays_in_doubt_once_its_session_has_expired() {
    let limits = [
        ("SESSION_IDLE_MS_MAX", 5000),
        ("SESSIONS_EXPIRED_EVERY_MS", 1000),
    ];
    for deadline in [120, 2].map(Duration::from_secs) {
        play_with_limits(1, 1, &limits, async move |scene| {
            let table = create(scene, "t", 1, 1).await;
            scene.strike("operator1", Fault::Deafness).await;
            let outage = async {
                // The link times out meanwhile, so the answer is never sent again.
                sleep(Duration::from_mins(1)).await;
                scene.mend("operator1").await;
            };
            let (pushed, ()) = tokio::join!(add(&table, deadline), outage);
            let error = pushed.expect_err("nobody knows the outcome");
            let failure = error.push_failure().expect("a push has failed");
            assert_eq!(failure.keys_in_doubt().len(), KEYS, "{error}");
            assert!(table.resume(failure, Some(TAKEN_OVER)).await.is_err());
            assert_eq!(count(&table).await, 3.0);
        });
    }
}
