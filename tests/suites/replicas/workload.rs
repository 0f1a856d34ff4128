//! Pushes whose effects can be counted, and readers that must never see a count go back.
//!
//! Every push adds 1 to some keys of one shard and to a marker key of its own in that shard. A push
//! is atomic in a shard, so the markers tell which pushes each key must have counted.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mneme_client::ClientError;
use mneme_proto::frame::PushMode;
use mneme_proto::mix64::mix64;
use mneme_tests::limits::{SOON, pace};
use mneme_tests::rows::{Rows, push_within};
use mneme_tests::wait_until;

pub const KEYS: u64 = 10_000;
const SHARD_BITS: u32 = 3;

/// The deadline of every call. No call may fail within it while one node fails.
pub const DEADLINE: Duration = Duration::from_secs(20);

/// One push; its first key is the marker.
struct Push {
    keys: Vec<u64>,
    result: Result<(), ClientError>,
    took: Duration,
}

/// Lets a test wait for the clients.
pub struct Progress {
    /// The calls that each pusher and each reader has completed.
    calls: Vec<AtomicU64>,
    /// The clients run at full speed while this is set. A wait sets it, so that the fault that
    /// follows finds a push of each in flight.
    is_hurried: AtomicBool,
    is_over: AtomicBool,
}

impl Progress {
    /// Waits until every client has completed enough calls to have met every shard.
    pub fn wait(&self) {
        let calls = || self.calls.iter().map(|calls| calls.load(Ordering::Relaxed));
        let before: Vec<u64> = calls().collect();
        self.hurry();
        wait_until(SOON, "calls of every client", || {
            calls().zip(&before).all(|(now, before)| now > before + 16)
        });
        self.is_hurried.store(false, Ordering::Relaxed);
    }

    /// Lets the clients run at full speed until the next wait has ended.
    pub fn hurry(&self) {
        self.is_hurried.store(true, Ordering::Relaxed);
    }

    fn goes_on(&self, client: usize) -> bool {
        self.calls[client].fetch_add(1, Ordering::Relaxed);
        if !self.is_hurried.load(Ordering::Relaxed) {
            pace();
        }
        !self.is_over.load(Ordering::Relaxed)
    }
}

/// Ends the clients, also when the test panics.
struct EndOnDrop<'a>(&'a Progress);

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, Ordering::Relaxed);
    }
}

const fn shard_of(key: u64) -> u64 {
    mix64(key) >> (64 - SHARD_BITS)
}

fn push_all_shards(rows: &Rows, client: usize, progress: &Progress) -> Vec<Push> {
    let options = push_within(DEADLINE);
    let mut pushes = Vec::new();
    while progress.goes_on(client) {
        let is_in_shard = |key: &u64| shard_of(*key) == pushes.len() as u64 % (1 << SHARD_BITS);
        let mut markers = std::iter::repeat_with(|| rand::random::<u64>() | 1 << 63);
        let drawn = (0..256).map(|_| rand::random::<u64>() % KEYS);
        let counted: BTreeSet<u64> = drawn.filter(is_in_shard).collect();
        let keys = Vec::from_iter(markers.find(is_in_shard).into_iter().chain(counted));
        let (gradients, began) = (vec![-1.0; keys.len()], Instant::now());
        let pushed = rows
            .table
            .push(PushMode::Gradient, &keys, &gradients, &options);
        pushes.push(Push {
            keys,
            result: pushed.map(drop),
            took: began.elapsed(),
        });
    }
    pushes
}

pub fn pull(rows: &Rows, keys: &[u64]) -> Vec<f32> {
    let pulled = rows.pull_within(keys, DEADLINE);
    pulled.unwrap_or_else(|error| panic!("a pull failed: {error}"))
}

/// I-4, I-7: no count goes back, whichever copy serves it.
fn watch_counts(rows: &Rows, client: usize, progress: &Progress) {
    let keys: Vec<u64> = (0..KEYS).step_by(20).collect();
    let mut seen = vec![0.0; keys.len()];
    while progress.goes_on(client) {
        let counts = pull(rows, &keys);
        let back = counts.iter().zip(&seen).position(|(now, seen)| now < seen);
        assert_eq!(back.map(|at| (keys[at], seen[at], counts[at])), None);
        seen = counts;
        // A reader in place would take a processor from the nodes.
        std::thread::park_timeout(Duration::from_millis(1));
    }
}

/// Runs `fault` under the pushes of `pushers` and the pulls of `readers`, all of one empty table.
/// Returns the time of the slowest push, which is how long the fault held pushes up.
///
/// I-1, I-2: afterwards every acknowledged push has counted exactly once.
pub fn run(pushers: &[Rows], readers: &[Rows], fault: impl FnOnce(&Progress)) -> Duration {
    let clients = pushers.len() + readers.len();
    let progress = &Progress {
        calls: (0..clients).map(|_| AtomicU64::new(0)).collect(),
        is_hurried: AtomicBool::new(false),
        is_over: AtomicBool::new(false),
    };
    let pushes: Vec<Push> = std::thread::scope(|scope| {
        let end = EndOnDrop(progress);
        for (client, rows) in (pushers.len()..).zip(readers) {
            scope.spawn(move || watch_counts(rows, client, progress));
        }
        let start = |(client, rows)| scope.spawn(move || push_all_shards(rows, client, progress));
        let pushing: Vec<_> = pushers.iter().enumerate().map(start).collect();
        progress.wait();
        fault(progress);
        progress.wait();
        drop(end);
        pushing
            .into_iter()
            .flat_map(|p| p.join().unwrap())
            .collect()
    });
    let markers: Vec<u64> = pushes.iter().map(|push| push.keys[0]).collect();
    let mut expected = vec![0.0; KEYS as usize];
    for (push, marker) in pushes.iter().zip(pull(&pushers[0], &markers)) {
        let is_right = marker == 1.0 || marker == 0.0 && push.result.is_err();
        assert!(is_right, "the marker is {marker} after {:?}", push.result);
        push.keys[1..]
            .iter()
            .for_each(|key| expected[*key as usize] += marker);
    }
    let keys: Vec<u64> = (0..KEYS).collect();
    for rows in readers.iter().chain(&pushers[..1]) {
        assert!(pull(rows, &keys) == expected, "sums differ from markers");
    }
    if let Some(error) = pushes.iter().find_map(|push| push.result.as_ref().err()) {
        panic!("a push failed: {error}");
    }
    pushes.iter().map(|push| push.took).max().unwrap()
}
