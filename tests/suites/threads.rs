//! Nodes with many serving threads, and clients with many threads of their own.

use std::time::{Duration, Instant};

use mneme_client::blocking::Client;
use mneme_client::{ClientConfig, Missing, PathChoice, PushMode};
use mneme_proto::schema::Optimizer;
use mneme_tests::limits::{SOON, short_or_soak};
use mneme_tests::rows::{Rows, hashed, sgd};
use mneme_tests::{Dev, Fleet, http, wait_until};

const THREADS: usize = 4;

fn node() -> Fleet {
    Dev::start_with(&["--nodes", "1", "--threads", &THREADS.to_string()])
}

/// A series of the node's metrics.
fn metric(dev: &Fleet, name: &str) -> f64 {
    http::series(&dev.metrics(), name).expect(name)
}

fn answered(dev: &Fleet) -> [f64; THREADS] {
    std::array::from_fn(|n| {
        metric(
            dev,
            &format!("mneme_thread_answered_total{{thread=\"{n}\"}}"),
        )
    })
}

fn side_by_side(threads: u64, work: impl Fn(u64) + Sync) {
    std::thread::scope(|scope| {
        for (number, work) in (0..threads).zip(std::iter::repeat(&work)) {
            scope.spawn(move || work(number));
        }
    });
}

/// I-2, I-4, I-5: pushes of all threads meet in the same rows, by both paths.
#[test]
fn all_threads_serve_and_no_push_is_lost() {
    let dev = node();
    let keys: Vec<u64> = (0..32).collect();
    let rounds = short_or_soak(6_u16, 20);
    let pushes = 48 * rounds;
    for (name, path) in [("quic", PathChoice::Quic), ("local", PathChoice::Local)] {
        let rows = Rows::create(&dev.client_by(path), hashed(name, 64, sgd(1.0)));
        let before = answered(&dev);
        side_by_side(48, |_| {
            let own = Rows::open(&dev.client_by(path), name);
            let mut least = 0.0;
            for _ in 0..rounds {
                own.gradient(&keys, &[-1.0; 32 * 64]);
                let row = own.pull(&[7]);
                assert!(row[0] > least && row == [row[0]; 64], "{row:?}");
                least = row[0];
            }
        });
        assert_eq!(rows.pull(&keys), [f32::from(pushes); 32 * 64]);
        let after = answered(&dev);
        assert!(
            (0..THREADS).all(|n| after[n] >= before[n] + f64::from(rounds)),
            "{name}: {after:?}"
        );
    }
    assert_eq!(
        metric(&dev, "mneme_pushed_rows_total"),
        2.0 * f64::from(pushes) * 32.0
    );
    wait_until(SOON, "nothing under way", || {
        metric(&dev, "mneme_requests") + metric(&dev, "mneme_reply_bytes") == 0.0
    });
}

#[test]
fn links_go_to_the_threads_in_turn() {
    let dev = node();
    let _ = Rows::create(&dev.client(), hashed("t", 1, Optimizer::None));
    // Retry, because a retransmitted first packet advances the round-robin twice.
    wait_until(SOON, "every thread once, twice in the same order", || {
        let threads: [_; 2 * THREADS] = std::array::from_fn(|_| {
            let before = answered(&dev);
            let own = Rows::open(&dev.client_by(PathChoice::Quic), "t");
            assert_eq!(own.lane(1), 0.0);
            let after = answered(&dev);
            (0..THREADS)
                .find(|n| after[*n] > before[*n])
                .expect("one answered")
        });
        threads
            .windows(2)
            .all(|two| two[1] == (two[0] + 1) % THREADS)
    });
}

/// I-12: threads that insert at once, by pushes and by pulls, fill a table exactly.
#[test]
fn a_limit_of_rows_is_exact() {
    let dev = node();
    dev.mneme()
        .ok("table create t --kind hashed --dtype f32 --dim 1 --max-rows 1000");
    side_by_side(8, |number| {
        let own = Rows::open(&dev.client_by(PathChoice::Quic), "t");
        let refusal = (number << 32..)
            .take(1001)
            .find_map(|key| match number % 2 {
                0 => own.push(PushMode::Assign, &[key], &[1.0]).err(),
                _ => own.pull_with(&[key], Missing::Init).err(),
            });
        let refusal = refusal.expect("the limit").to_string();
        assert_contains!(refusal, "max-rows");
    });
    assert_eq!(Rows::open(&dev.client(), "t").count(), 1000);
}

#[test]
fn io_threads_add_links_as_work_needs_them() {
    let dev = node();
    let mut config = ClientConfig::load(dev.config()).expect("dev wrote it");
    (config.path, config.io_threads) = (PathChoice::Quic, 3);
    let client = Client::connect(config).expect("dev is ready");
    let rows = Rows::create(&client, hashed("t", 1024, sgd(1.0)));
    assert!((0..20).all(|key| rows.lane(key) == 0.0));
    assert_eq!(metric(&dev, "mneme_links"), 1.0);
    // Several frames, of one caller.
    let keys: Vec<u64> = (0..1024).collect();
    let values = Vec::from_iter(keys.iter().map(|key| [*key as f32; 1024])).into_flattened();
    rows.assign(&keys, &values);
    wait_until(SOON, "a link for each I/O thread", || {
        assert!(rows.pull(&keys) == values);
        metric(&dev, "mneme_links") == 3.0
    });
    side_by_side(8, |own| {
        for step in 1..=100 {
            rows.gradient(&[0, 5000 + own], &[-1.0; 2048]);
            assert_eq!(rows.lane(5000 + own), step as f32);
        }
    });
    assert_eq!(rows.lane(0), 800.0);
    client.close();
    wait_until(SOON, "all links closed", || {
        metric(&dev, "mneme_links") == 0.0
    });
}

/// The link survives a training step that is longer than a node waits for an acknowledgement.
#[test]
fn a_blocking_client_keeps_its_link_between_calls() {
    const STEP: Duration = Duration::from_secs(9);
    let dev = node();
    let rows = Rows::create(
        &dev.client_by(PathChoice::Quic),
        hashed("t", 1, Optimizer::None),
    );
    assert_eq!(rows.lane(1), 0.0);
    let begun = Instant::now();
    wait_until(2 * STEP, "the end of the step", || begun.elapsed() > STEP);
    assert_eq!(rows.lane(1), 0.0);
    assert_eq!(metric(&dev, "mneme_handshakes_total"), 1.0);
}
