//! Pulls that fail at once because their node answers too slowly, and calls that never do.

use futures::future::join_all;
use mneme_client::{Client, ClientSettings, Keys, Missing, PathChoice, PullOptions, TablePull};
use tokio::time::Instant;

use super::*;

/// Enough for a near node, but not for a distant one.
const SHORT: Duration = Duration::from_millis(30);

/// Shedding begins only after some dozens of them.
const STEPS: usize = 300;

async fn pull_in(table: &Table, time: Duration) -> Result<(), ClientError> {
    let (keys, mut out, options) = (keys(), [0; 4 * KEYS], pull_within(time));
    table.pull(&keys, &mut out, &options).await.map(drop)
}

async fn fails_at_once(call: impl Future<Output = Result<(), ClientError>>) -> bool {
    let begun = Instant::now();
    let error = call.await.err().filter(|_| begun.elapsed().is_zero());
    error.is_some_and(|error| error.is_deadline() || panic!("{error}"))
}

/// In each of [`STEPS`] makes two short pulls, then `call`, and then a patient pull whose answer
/// shows that the node works. Returns how often each of the first three has failed at once.
async fn shed(table: &Table, call: impl AsyncFn() -> Result<(), ClientError>) -> [usize; 3] {
    let step = async |number| {
        sleep(Duration::from_millis(4 * number as u64)).await;
        let short = || fails_at_once(pull_in(table, SHORT));
        let patient = pull_in(table, 10 * SHORT);
        let all = futures::future::join4(short(), short(), fails_at_once(call()), patient);
        let (first, second, third, _) = all.await;
        [first, second, third]
    };
    let steps = join_all((0..STEPS).map(step)).await;
    [0, 1, 2].map(|at| steps.iter().filter(|own| own[at]).count())
}

async fn shed_pulls(table: &Table) -> [usize; 3] {
    shed(table, async || pull_in(table, SHORT).await).await
}

/// A new client that has read the table `t`.
async fn reader(scene: &Scene, edit: impl FnOnce(&mut ClientSettings)) -> (Client, Table) {
    let mut settings = ClientSettings::from(scene.client.config().clone());
    edit(&mut settings);
    let client = Client::connect_with_settings(settings).await.unwrap();
    let table = client.table("t").await.unwrap();
    pull(&table).await.unwrap();
    (client, table)
}

#[test]
fn pulls_are_shed_until_a_slow_node_recovers_or_is_silent() {
    play(1, 1, async |scene| {
        let table = create(scene, "t", 1, 1).await;
        for silence in [None, Some(Fault::Pause)] {
            scene.strike("node1", Fault::Distance).await;
            let [first, second, _] = shed_pulls(&table).await;
            assert!(first > STEPS / 2 && second > STEPS / 2, "{first}, {second}");
            match silence {
                None => scene.mend("node1").await,
                Some(fault) => scene.strike("node1", fault).await,
            }
            // A recovery shows once a probe is answered, and silence once an answer is overdue.
            let most = silence.map_or(10, |_| STEPS / 5);
            let shed = shed_pulls(&table).await;
            assert!(shed.iter().all(|own| *own <= most), "{silence:?}: {shed:?}");
        }
    });
}

#[test]
fn a_pull_that_is_shed_sends_nothing_and_counts_as_failed() {
    play(1, 1, async |scene| {
        create(scene, "t", 1, 1).await;
        let (client, table) = reader(scene, |own| {
            (own.config.path, own.config.coalesce_us) = (PathChoice::Quic, 0);
        })
        .await;
        scene.strike("node1", Fault::Distance).await;
        let sent = || client.stats().nodes["node1"].quic_requests as usize;
        let before = sent();
        let shed: usize = shed_pulls(&table).await.iter().sum();
        assert!(shed > STEPS, "{shed}");
        // The gate may also refuse a patient pull, while it learns their time.
        let patient = client.stats().tables["t"].pulls.failures as usize - 3 * STEPS;
        assert!(patient <= STEPS / 100, "{patient}");
        assert_eq!(sent() - before, 4 * STEPS - shed - patient);
    });
}

#[test]
fn only_whole_pulls_without_a_fast_copy_are_shed() {
    play(1, 2, async |scene| {
        create(scene, "t", 1, 1).await;
        create(scene, "s", 2, 1).await.seal(None).await.unwrap();
        // Unlike TCP, QUIC has no short writes, so the near node is never slow.
        let (client, table) = reader(scene, |own| own.config.path = PathChoice::Quic).await;
        let (_, unshed) = reader(scene, |own| own.shed_load = false).await;
        let copied = client.table("s").await.unwrap();
        let first = copied.where_key(0).await.unwrap().node;
        scene.strike(&first, Fault::Distance).await;
        let partial = async || {
            let (keys, mut out, options) = (keys(), [0; 4 * KEYS], pull_within(SHORT));
            let pulled = table.pull_partial(&keys, &mut out, &options).await;
            pulled.map(drop)
        };
        let all = [
            shed(&table, async || add(&table, SHORT).await).await,
            shed(&table, partial).await,
            shed(&table, async || pull_in(&copied, SHORT).await).await,
        ];
        let is_right = |[_, whole, other]: &[usize; 3]| *whole > STEPS / 2 && *other == 0;
        assert!(all.iter().all(is_right), "{all:?}");
        assert_eq!(shed_pulls(&unshed).await, [0; 3]);
    });
}

#[test]
fn a_call_is_refused_as_a_whole_and_only_if_it_needs_the_slow_node() {
    play(1, 2, async |scene| {
        create(scene, "t", 1, 1).await;
        let (client, table) = reader(scene, |own| own.config.path = PathChoice::Quic).await;
        let slow = table.where_key(0).await.unwrap().node;
        let mut near = [1];
        while table.where_key(near[0]).await.unwrap().node == slow {
            near[0] += 1;
            assert!(near[0] < KEYS as u64, "the table is on both nodes");
        }
        scene.strike(&slow, Fault::Distance).await;
        let both = async || {
            let (mut first, mut second, options) = ([0; 4], [0; 4], pull_within(SHORT));
            let first = TablePull::new(&table, &near, &mut first).options(options);
            let second = TablePull::new(&table, &[0], &mut second).options(options);
            let mut all = client.pull_many(vec![first, second]).await;
            let is_refused = |own: &_| matches!(own, Err(ClientError::Overloaded { .. }));
            assert_eq!(is_refused(&all[0]), is_refused(&all[1]));
            all.remove(0).map(drop)
        };
        assert!(shed(&table, both).await[2] > STEPS / 2);
        // Sums with these options make it a call of several steps.
        let with_sums = async || {
            let (mut sum, mut row, options) = ([0.0], [0; 4], pull_within(SHORT));
            let options = PullOptions {
                with_state: true,
                ..options
            };
            let sums = TablePull::sums(&table, &near, &[0], &mut sum).options(options);
            let row = TablePull::new(&table, &[0], &mut row).options(pull_within(SHORT));
            client.pull_many(vec![sums, row]).await.remove(0).map(drop)
        };
        assert!(shed(&table, with_sums).await[2] > STEPS / 2);
        let alone = async || {
            let (mut row, options) = ([0; 4], pull_within(SHORT));
            table.pull(&near, &mut row, &options).await.map(drop)
        };
        let [_, refused, others] = shed(&table, alone).await;
        assert!(refused > STEPS / 2 && others == 0, "{refused}, {others}");
    });
}

/// Such pulls wait for the log, so their latency says nothing about that of other pulls.
#[test]
fn pulls_that_create_rows_are_not_shed_and_cause_no_shedding() {
    play(1, 1, async |scene| {
        let table = create(scene, "t", 1, 1).await;
        scene.strike("node1", Fault::Distance).await;
        let creating = async || {
            let (keys, mut out, mut options) = (keys(), [0; 4 * KEYS], pull_within(SHORT));
            options.missing = Missing::Init;
            table.pull(&keys, &mut out, &options).await.map(drop)
        };
        let step = async |number| {
            sleep(Duration::from_millis(4 * number as u64)).await;
            let others = futures::future::join(creating(), pull_in(&table, 10 * SHORT));
            let plain =
                async { number == STEPS - 1 && fails_at_once(pull_in(&table, SHORT)).await };
            futures::future::join(others, plain).await.1
        };
        assert!(!join_all((0..STEPS).map(step)).await.contains(&true));
        let [_, whole, creating] = shed(&table, creating).await;
        assert!(whole > STEPS / 2 && creating == 0, "{whole}, {creating}");
    });
}

async fn wide_table(scene: &Scene, dim: u32) -> Table {
    let mut spec = spec("wide");
    spec.schema = RowSchema::single(Dtype::F32, dim);
    let created = (scene.client).create_table_with(spec, CreateOptions::default());
    created.await.unwrap()
}

/// Makes a call and a patient one in each of so many steps. Returns how many of the former have
/// failed at once.
async fn shed_alone(steps: u64, call: impl AsyncFn(Duration) -> Result<(), ClientError>) -> usize {
    let step = async |number| {
        sleep(Duration::from_millis(4 * number)).await;
        futures::future::join(fails_at_once(call(SHORT)), call(20 * SHORT))
            .await
            .0
    };
    let steps = join_all((0..steps).map(step)).await;
    steps.into_iter().filter(|own| *own).count()
}

#[test]
fn calls_whose_bags_the_nodes_pool_are_shed() {
    play(1, 1, async |scene| {
        const DIM: usize = 80;
        let table = wide_table(scene, DIM as u32).await;
        scene.strike("node1", Fault::Distance).await;
        let sums = async |time| {
            let (keys, mut outs) = (keys(), [[0.0; DIM]; 2]);
            let bag =
                |out| TablePull::sums(&table, &keys[..], &[0], out).options(pull_within(time));
            let pulls = Vec::from_iter(outs.iter_mut().map(|out| bag(&mut out[..])));
            scene.client.pull_many(pulls).await.remove(0).map(drop)
        };
        let shed = shed_alone(STEPS as u64, sums).await;
        assert!(shed > STEPS / 2, "{shed}");
    });
}

/// Its large table has requests of its own, whose time alone would count as load.
#[test]
fn a_call_that_also_waits_for_the_log_causes_no_shedding() {
    play(1, 1, async |scene| {
        const DIM: usize = 4200;
        let (small, wide) = (
            create(scene, "t", 1, 1).await,
            wide_table(scene, DIM as u32).await,
        );
        scene.strike("node1", Fault::Distance).await;
        let call = async |missing, time| {
            let (keys, mut row, mut rows) = (keys(), [0; 4], vec![0; 4 * DIM * KEYS]);
            let options = pull_within(time);
            let first = TablePull::new(&small, &[0], &mut row);
            let first = first.options(PullOptions { missing, ..options });
            let second = TablePull::new(&wide, &keys[..], &mut rows).options(options);
            let mut all = scene.client.pull_many(vec![first, second]).await;
            all.remove(1).map(drop)
        };
        let creating = shed_alone(40, async |time| match time {
            SHORT => call(Missing::Init, time).await,
            _ => pull_in(&small, time).await,
        });
        let plain = async {
            sleep(Duration::from_millis(4 * 39)).await;
            fails_at_once(call(Missing::default(), SHORT)).await
        };
        assert_eq!(futures::future::join(creating, plain).await, (0, false));
    });
}

#[test]
fn calls_that_wait_for_a_silent_node_are_no_load_on_the_others() {
    play(1, 2, async |scene| {
        create(scene, "t", 1, 1).await;
        let (_client, table) = reader(scene, |own| own.config.path = PathChoice::Quic).await;
        let slow = table.where_key(0).await.unwrap().node;
        let silent = NODES[usize::from(slow == NODES[0])];
        scene.strike(&slow, Fault::Distance).await;
        assert!(shed_pulls(&table).await[0] > STEPS / 2);
        scene.strike(silent, Fault::Pause).await;
        // They are of another size than the last pull, whose expected time they thus do not lower.
        let many = Vec::from_iter(0..4096);
        let waiting = (0..300).map(async |_| {
            let (mut out, options) = (vec![0; 4 * many.len()], pull_within(100 * SHORT));
            table.pull(&many, &mut out, &options).await.is_err()
        });
        let alone = async {
            sleep(50 * SHORT).await;
            let (mut row, options) = ([0; 4], pull_within(4 * SHORT));
            table.pull(&[0], &mut row, &options).await.unwrap();
            table.pull(&[0], &mut row, &options).await.unwrap();
        };
        let (failed, ()) = futures::future::join(join_all(waiting), alone).await;
        assert!(!failed.contains(&false));
    });
}

#[test]
fn a_program_that_is_overloaded_itself_still_sends_its_calls_to_a_silent_node() {
    play(1, 1, async |scene| {
        create(scene, "t", 1, 1).await;
        let (_client, table) = reader(scene, |own| own.config.path = PathChoice::Quic).await;
        let gate = table.gate().unwrap();
        let admit =
            |time| gate.admit([(&table, Keys::from(&[0][..]), &pull_within(time))].into_iter());
        let overload = || {
            for time in (1..200).map(|at| SHORT / 10 * (1 + at % 10)) {
                gate.delivered(admit(100 * SHORT).unwrap(), 2 * SHORT, Some(time), false);
            }
        };
        overload();
        assert!(admit(SHORT).is_err());
        scene.strike("node1", Fault::Pause).await;
        sleep(SHORT).await;
        assert!(!fails_at_once(pull_in(&table, SHORT)).await);
        overload();
        assert!(admit(SHORT).is_ok());
    });
}
