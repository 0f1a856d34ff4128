//! kill -9 under pushes. `MNEME_KILLS=N` makes it longer, `MNEME_SEED=N` draws the same pushes.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mneme_client::{PathChoice, PullOptions};
use mneme_proto::frame::PushMode;
use mneme_proto::mix64::mix64;
use mneme_tests::limits::{env_number, short_or_soak};
use mneme_tests::rows::{Rows, adagrad, bits, hashed, in_memory, push_within, sgd, with_shards};
use mneme_tests::{Dev, Fleet, Trio, limits, wait_until};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const CLIENTS: u64 = 4;
const KEYS_EACH: u64 = 2048;
const DIM: usize = 32;
const SHARD_BITS: u32 = 3;

/// Gradients for keys of one client and one shard. The first key is a marker that no other push
/// has: its row is 1 after one step.
struct Push {
    keys: Vec<u64>,
    values: Vec<f32>,
    is_acknowledged: bool,
}

impl Push {
    fn draw(client: u64, rng: &mut StdRng) -> Self {
        let marker = rng.random::<u64>() | 1 << 63;
        let in_shard = |key: &u64| (mix64(*key) ^ mix64(marker)) >> (64 - SHARD_BITS) == 0;
        let own = (0..256).map(|_| client * KEYS_EACH + rng.random_range(0..KEYS_EACH));
        let keys: Vec<u64> = [marker].into_iter().chain(own.filter(in_shard)).collect();
        let mut values = vec![-1.0; DIM];
        values.resize_with(keys.len() * DIM, || rng.random_range(-1.0..1.0));
        Self {
            keys,
            values,
            is_acknowledged: false,
        }
    }
}

/// Has all clients push until the cluster is killed. Answers their pushes, each one's in order.
fn push_until_killed(dev: &mut Fleet, rng: &mut StdRng) -> Vec<Push> {
    let (done, killed) = (&AtomicU64::new(0), &AtomicBool::new(false));
    std::thread::scope(|scope| {
        let start = |client: u64| {
            let path = [PathChoice::Quic, PathChoice::Local][client as usize % 2];
            let (rows, mut rng) = (Rows::open(&dev.client_by(path), "t"), StdRng::from_rng(rng));
            scope.spawn(move || {
                let (mut pushes, options) = (Vec::new(), push_within(Duration::from_secs(1)));
                while !killed.load(Ordering::Relaxed) && pushes.len() < 10_000 {
                    let mut push = Push::draw(client, &mut rng);
                    let (keys, values) = (&push.keys, &push.values);
                    let pushed = rows.table.push(PushMode::Gradient, keys, values, &options);
                    push.is_acknowledged = pushed.is_ok();
                    done.fetch_add(pushed.is_ok().into(), Ordering::Relaxed);
                    pushes.push(push);
                }
                pushes
            })
        };
        let clients: Vec<_> = (0..CLIENTS).map(start).collect();
        let point = rng.random_range(short_or_soak(300..400, 200..1000));
        wait_until(limits::SOON, "pushes", || {
            done.load(Ordering::Relaxed) >= point
        });
        dev.kill_all();
        killed.store(true, Ordering::Relaxed);
        let ended = clients.into_iter().map(|client| client.join());
        ended.flat_map(|pushes| pushes.expect("no panic")).collect()
    })
}

fn rows_and_state(rows: &Rows, keys: &[u64]) -> Vec<u32> {
    let options = PullOptions {
        with_state: true,
        ..PullOptions::default()
    };
    let mut out = vec![0.0; keys.len() * 2 * DIM];
    rows.table.pull_f32(keys, &mut out, &options).expect("rows");
    bits(&out)
}

/// I-1, I-2, I-10: rows and optimizer state are those of a cluster that was never killed.
#[test]
fn every_acknowledged_push_is_there_once() {
    let seed = env_number::<u64>("MNEME_SEED").unwrap_or_else(rand::random);
    println!("MNEME_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let (mut dev, other) = (
        Dev::start_with(&["--checkpoint-after", "1MiB"]),
        Dev::start(),
    );
    let spec = with_shards(
        1 << SHARD_BITS,
        hashed("t", DIM as u32, adagrad(1.0, 1e-10, 0.0)),
    );
    let reference = Rows::create(&other.client(), in_memory(spec.clone()));
    let _ = Rows::create(&dev.client(), spec);
    let mut keys: Vec<u64> = (0..CLIENTS * KEYS_EACH).collect();
    let (mut acknowledged, mut failed) = (0, [0, 0]);
    for round in 0..env_number::<u64>("MNEME_KILLS").unwrap_or(4) {
        let pushes = push_until_killed(&mut dev, &mut rng);
        dev.start_all();
        let rows = Rows::open(&dev.client(), "t");
        for push in pushes {
            let marker = rows.lane(push.keys[0]);
            match (push.is_acknowledged, marker) {
                (true, 1.0) => acknowledged += 1,
                (false, 0.0 | 1.0) => failed[marker as usize] += 1,
                wrong => panic!("kill {round}: acknowledged and marker are {wrong:?}"),
            }
            if marker == 1.0 {
                reference.gradient(&push.keys, &push.values);
            }
            keys.push(push.keys[0]);
        }
        let same = rows_and_state(&rows, &keys) == rows_and_state(&reference, &keys);
        assert!(same, "rows and state after kill {round}");
        assert_eq!(rows.count(), reference.count());
    }
    println!(
        "{acknowledged} acknowledged; of those that failed, not applied and applied: {failed:?}"
    );
    assert!(!super::files(&dev.path("nodes/node-1"), "checkpoint").is_empty());
}

/// I-2: sessions are recovered too. A push that the kill has left without an answer is repeated at
/// the next process and gets its outcome.
#[test]
fn a_push_with_a_long_deadline_outlasts_a_restart() {
    let mut trio = Trio::start();
    let rows = Rows::create(&trio.client(), hashed("t", 1, sgd(1.0)));
    let keys: Vec<u64> = (0..256).collect();
    let (done, last) = (AtomicU64::new(0), AtomicU64::new(100_000));
    let count = || done.load(Ordering::Relaxed);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while count() < last.load(Ordering::Relaxed) {
                let options = push_within(limits::SOON);
                let pushed = rows.table.push(PushMode::Add, &keys, &[1.0; 256], &options);
                pushed.expect("no push fails");
                done.fetch_add(1, Ordering::Relaxed);
            }
        });
        for node in 0..2 {
            let before = count();
            wait_until(limits::SOON, "pushes", || count() > before + 20);
            trio.restart(node).line("ready");
        }
        last.store(count() + 20, Ordering::Relaxed);
    });
    assert_eq!(rows.pull(&keys), [count() as f32; 256]);
}
