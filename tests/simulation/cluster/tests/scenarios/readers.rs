//! The pulls of clients beside slow nodes, faults and fleets.

use super::*;

/// Makes 16 pulls at once, and returns how many have succeeded. None may overrun its deadline.
async fn served_within(table: &Table, within: Duration) -> usize {
    let options = pull_within(within);
    let call = async |_| {
        let (keys, mut counts) = (keys(), [0.0; KEYS]);
        let pulling = table.pull_f32(&keys, &mut counts, &options);
        let pulled = timeout(within + Duration::from_millis(2), pulling).await;
        usize::from(
            pulled.expect("it ends in time").is_ok() && counts.iter().all(|count| *count >= 1.0),
        )
    };
    futures::future::join_all((0..16).map(call))
        .await
        .iter()
        .sum()
}

#[test]
fn a_slow_answer_is_accepted_until_the_deadline_even_if_it_was_hedged() {
    play(1, 2, async |scene| {
        let (mutable, sealed) = (
            create(scene, "m", 1, 1).await,
            create(scene, "s", 2, 1).await,
        );
        sealed.seal(None).await.unwrap();
        for _ in 0..50 {
            assert_eq!(served_within(&sealed, TAKEN_OVER).await, 16);
        }
        for node in &NODES[..2] {
            scene.strike(node, Fault::Distance).await;
        }
        let begun = tokio::time::Instant::now();
        pull(&mutable).await.unwrap();
        let round_trip = begun.elapsed();
        for table in [&mutable, &sealed].repeat(3) {
            assert_eq!(served_within(table, round_trip * 3 / 2).await, 16);
            assert_eq!(served_within(table, round_trip / 2).await, 0);
            sleep(round_trip).await;
        }
        add(&mutable, round_trip * 3 / 2).await.unwrap();
    });
}

#[test]
fn a_frozen_copy_fails_no_pull_with_a_short_deadline() {
    play(1, 2, async |scene| {
        let table = create(scene, "t", 2, 1).await;
        table.seal(None).await.unwrap();
        // Many pulls that wait for a handshake would spend the client's budget for hedges.
        pull(&table).await.unwrap();
        assert_eq!(served_within(&table, TAKEN_OVER).await, 16);
        let node = table.where_key(0).await.unwrap().node;
        scene.strike(&node, Fault::Pause).await;
        assert_eq!(served_within(&table, Duration::from_millis(60)).await, 16);
    });
}

#[test]
fn a_partial_pull_does_not_wait_for_a_dead_node() {
    play(1, 2, async |scene| {
        let tables = [
            create(scene, "m", 1, 1).await,
            create(scene, "s", 1, 1).await,
        ];
        tables[1].seal(None).await.unwrap();
        scene.strike("node1", Fault::Isolation).await;
        for table in tables {
            let is_dead = async || table.map().nodes.iter().any(|node| node.dead);
            scene.within(15, "its death", is_dead).await;
            let (keys, mut out, options) = (keys(), [0; 4 * KEYS], PullOptions::default());
            let pulling = table.pull_partial(&keys, &mut out, &options);
            let pulled = timeout(Duration::from_millis(30), pulling)
                .await
                .expect("at once")
                .unwrap();
            assert_eq!(
                Vec::from_iter(pulled.unavailable.iter().map(|own| &own.node)),
                ["node1"]
            );
        }
    });
}

#[test]
fn a_slow_node_is_waited_for_if_some_of_its_shards_have_no_other_copy() {
    play(1, 3, async |scene| {
        let table = create(scene, "t", 2, 1).await;
        table.seal(None).await.unwrap();
        scene.strike("node3", Fault::Isolation).await;
        let is_dead = async || table.map().nodes.iter().any(|node| node.dead);
        scene.within(15, "its death", is_dead).await;
        for node in &NODES[..2] {
            scene.strike(node, Fault::Distance).await;
        }
        for _ in 0..20 {
            served_within(&table, TAKEN_OVER).await;
        }
        let begun = tokio::time::Instant::now();
        pull(&table).await.unwrap();
        assert_eq!(served_within(&table, begun.elapsed() * 5 / 4).await, 16);
    });
}

#[test]
fn a_pull_that_waits_for_a_silent_catalogue_ends_at_its_deadline() {
    play(1, 1, async |scene| {
        let table = scene.client.create_table_to_load(spec("t")).await.unwrap();
        scene.strike("member1", Fault::Pause).await;
        assert_eq!(served_within(&table, Duration::from_millis(20)).await, 0);
    });
}

/// A pull that asks a second copy takes a few round trips of 8 ms, and may need a handshake.
const UNDISTURBED: Duration = Duration::from_millis(120);

/// Makes a call every 20 ms while `event` runs, and returns their times, the longest first.
async fn times_during(event: impl Future, call: impl AsyncFn()) -> Vec<Duration> {
    let is_over = std::cell::Cell::new(false);
    let calls = async {
        let mut times = Vec::new();
        while !is_over.get() {
            let begun = tokio::time::Instant::now();
            call().await;
            times.push(begun.elapsed());
            sleep(Duration::from_millis(20)).await;
        }
        times.sort_by(|a, b| b.cmp(a));
        times
    };
    let event = async {
        event.await;
        is_over.set(true);
    };
    tokio::join!(calls, event).0
}

async fn pulls_during(table: &Table, event: impl Future) -> Vec<Duration> {
    let call = async || assert_eq!(served_within(table, TAKEN_OVER).await, 16);
    times_during(sleep(Duration::from_secs(2)), call).await;
    times_during(event, call).await
}

fn within_seconds(table: &Table, bound: u64) -> Table {
    table
        .with_max_staleness(Some(Duration::from_secs(bound)))
        .unwrap()
}

#[test]
fn no_fault_of_one_machine_delays_a_pull_with_max_staleness() {
    play(1, 3, async |scene| {
        let sealed = create(scene, "s", 2, 1).await;
        sealed.seal(None).await.unwrap();
        let mutable = within_seconds(&create(scene, "m", 2, 1).await, 10);
        let faults = async {
            for (machine, fault, seconds) in [
                ("node1", Fault::Kill, 12),
                ("node2", Fault::Pause, 4),
                ("member1", Fault::Kill, 6),
            ] {
                // The fault comes before the backups learn that this push is committed.
                add(&mutable, TAKEN_OVER).await.unwrap();
                scene.strike(machine, fault).await;
                sleep(Duration::from_secs(seconds)).await;
                scene.mend(machine).await;
                sleep(Duration::from_secs(5)).await;
                scene
                    .within(60, "a repair", async || has_all_copies(scene).await)
                    .await;
            }
        };
        let both = async {
            let longest = pulls_during(&mutable, faults).await[0];
            assert!(longest < UNDISTURBED, "{longest:?}");
        };
        let longest = pulls_during(&sealed, both).await[0];
        assert!(longest < UNDISTURBED, "{longest:?}");
    });
}

#[test]
fn a_node_that_stalls_is_avoided_until_it_has_recovered() {
    play(1, 2, async |scene| {
        let table = create(scene, "t", 2, 1).await;
        table.seal(None).await.unwrap();
        let first = async || table.where_key(0).await.unwrap().node;
        let node = first().await;
        let stalls = async {
            for _ in 0..40 {
                scene.strike(&node, Fault::Pause).await;
                sleep(Duration::from_millis(80)).await;
                scene.mend(&node).await;
            }
        };
        let times = pulls_during(&table, stalls).await;
        assert!(
            times[10] <= times[times.len() / 2] * 3 / 2,
            "{:?}",
            &times[..20]
        );
        scene
            .within(10, "its return", async || first().await == node)
            .await;
    });
}

/// I-15
#[test]
fn without_a_catalogue_copies_answer_within_the_staleness_bound_of_each_pull() {
    play(1, 2, async |scene| {
        let table = create(scene, "t", 2, 1).await;
        let [short, long] = [3, 30].map(|bound| within_seconds(&table, bound));
        scene.strike("member1", Fault::Isolation).await;
        sleep(Duration::from_secs(3)).await;
        // All but the first share a frame.
        let (_, short, long, current) =
            tokio::join!(pull(&long), pull(&short), pull(&long), pull(&table));
        let refusal = short.unwrap_err().to_string();
        let nodes = refusal.matches("older than max_staleness").count();
        assert!((1..=2).contains(&nodes), "{refusal}");
        assert_eq!((long.ok(), current.ok()), (Some(1.0), None));
    });
}

#[test]
fn a_drain_does_not_disturb_the_readers_of_a_sealed_table_with_one_copy() {
    play(1, 2, async |scene| {
        let table = create(scene, "t", 1, 1).await;
        table.seal(None).await.unwrap();
        let drain = async {
            let drain = Maintenance::Drain {
                node: "node1".into(),
                drains: true,
            };
            scene.client.maintain(drain).await.unwrap();
            scene
                .within(60, "the drain", async || table.map().nodes.len() == 1)
                .await;
        };
        let times = pulls_during(&table, drain).await;
        assert!(times[0] < 3 * times[times.len() / 2], "{times:?}");
    });
}

#[test]
fn a_stopping_node_serves_until_it_has_reached_a_leader() {
    play(3, 3, async |scene| {
        let table = create(scene, "t", 2, 1).await;
        sleep(Duration::from_secs(5)).await;
        let stop = async {
            scene.strike("member1", Fault::Restart).await;
            scene.strike("node1", Fault::Restart).await;
            sleep(Duration::from_secs(5)).await;
        };
        let longest = times_during(stop, async || _ = count(&table).await).await[0];
        assert!(longest < Duration::from_millis(450), "{longest:?}");
    });
}

#[test]
fn idle_copies_answer_stale_pulls_in_a_second_outage_of_the_catalogue() {
    play(1, 2, async |scene| {
        let table = within_seconds(&create(scene, "t", 2, 1).await, 10);
        scene.strike("member1", Fault::Kill).await;
        sleep(Duration::from_secs(3)).await;
        scene.mend("member1").await;
        sleep(Duration::from_secs(20)).await;
        scene.strike("member1", Fault::Kill).await;
        assert_eq!(pull(&table).await.unwrap(), 1.0);
    });
}

/// Starts 400 clients at once beside slow members, kills the leader, and changes their table.
/// Returns the longest pull meanwhile, which waits only if the node has lost its lease.
async fn longest_pull_beside_a_fleet(scene: &Scene) -> Duration {
    let table = create(scene, "t", 1, 1).await;
    sleep(Duration::from_secs(5)).await;
    for member in ["member1", "member2", "member3"] {
        scene.strike(member, Fault::SlowProcessor).await;
    }
    let minute = Duration::from_mins(1);
    let mut config = scene.client.config().clone();
    (config.connect_timeout, config.deadline) = (minute, minute);
    let fleet = async {
        let mut starts = tokio::task::JoinSet::new();
        for config in vec![config; 400] {
            starts.spawn(async {
                mneme_client::Client::connect(config)
                    .await?
                    .table("t")
                    .await
            });
        }
        let handles = Vec::from_iter(starts.join_all().await.into_iter().map(Result::unwrap));
        scene.strike("member1", Fault::Kill).await;
        let limit = [("max-rows".into(), "1000000".into())];
        scene.client.set_table("t", &limit).await.unwrap();
        let has_heard = |own: &Table| own.spec().rows_max().is_some();
        scene
            .within(60, "all are back", async || handles.iter().all(has_heard))
            .await;
    };
    let call = async || _ = pull(&table).await.expect("the node has its lease");
    times_during(fleet, call).await[0]
}

#[test]
fn no_node_loses_its_lease_to_a_fleet_of_clients() {
    play(3, 1, async |scene| {
        let longest = longest_pull_beside_a_fleet(scene).await;
        assert!(longest < Duration::from_millis(50), "{longest:?}");
    });
}

#[test]
#[should_panic = "lease"]
fn a_fleet_whose_handshakes_are_not_paced_ends_a_lease() {
    play_with_limits(3, 1, &[("HANDSHAKES_BURST", 4096)], async |scene| {
        let longest = longest_pull_beside_a_fleet(scene).await;
        assert!(
            longest < Duration::from_millis(50),
            "no lease for {longest:?}"
        );
    });
}

/// A read of no bytes reaches no disk, so it finds no bad block that the node would try to mend.
#[test]
fn an_empty_shard_is_scanned_on_a_failed_disk() {
    play(1, 1, async |scene| {
        let mut spec = spec("t");
        (spec.shards, spec.tier) = (2, TierChoice::Disk);
        let options = CreateOptions::default().to_load(true);
        let table = scene.client.create_table_with(spec, options).await.unwrap();
        let mut loader = table.load(LoadRows::Keys(&[7]), None).await.unwrap();
        loader.put(LoadAt::Keys(&[7]), &[0; 4]).await.unwrap();
        loader.publish().await.unwrap();
        let empty = u32::from(table.rows_per_shard(&[7]).unwrap()[0] > 0);

        scene.strike("node1", Fault::FailedDisk).await;
        let step = async |shard| table.scan_shard(shard, None).next(1).await;
        assert!(step(1 - empty).await.is_err());
        assert!(step(empty).await.unwrap().is_none());
    });
}
