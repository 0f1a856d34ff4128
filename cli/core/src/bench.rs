//! The threads of a bench. They have a client each or share one, and measure over the same period.

use std::sync::Barrier;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientError, ClientSettings, PullOptions, PushOptions, Transport, Values};
use mneme_proto::frame::{PushMode, Status};
use mneme_proto::schema::{Optimizer, TableSpec};
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::draw::{Distribution, KeySpace};
use crate::figures::record;
use crate::limits::{BENCH_KEYS_DRAWN, BENCH_WARM_UP};

/// What each call does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// Pulls.
    Pull,
    /// Pushes gradients.
    Gradient,
    /// Assigns rows.
    Assign,
}

impl Work {
    /// The kind of push for a table: gradients if it has an optimizer, and otherwise assignments.
    #[must_use]
    pub fn push_to(spec: &TableSpec) -> Self {
        match spec.optimizer {
            Optimizer::None => Self::Assign,
            _ => Self::Gradient,
        }
    }

    /// Bytes moved for each key.
    #[must_use]
    pub fn value_bytes(self, spec: &TableSpec) -> u32 {
        match self {
            Self::Pull | Self::Assign => spec.row_bytes(),
            Self::Gradient => spec.schema.dim() * 4,
        }
    }
}

/// The parameters of a bench.
#[derive(Debug)]
pub struct Job {
    /// How threads reach the cluster.
    pub settings: ClientSettings,
    /// The table.
    pub table: String,
    /// What each call does.
    pub work: Work,
    /// Keys of a call.
    pub batch: usize,
    /// Threads.
    pub threads: usize,
    /// Whether all threads use one client.
    pub shared_client: bool,
    /// How long to measure.
    pub time: Duration,
}

/// The results of the threads.
#[derive(Debug)]
pub struct Measured {
    /// Times of calls that succeeded, ns.
    pub times: Histogram<u64>,
    /// Calls that failed.
    pub errors: u64,
    /// The first of their errors.
    pub error: Option<ClientError>,
    /// The path that calls took in the end.
    pub path: &'static str,
}

impl Measured {
    fn new() -> Self {
        Self {
            times: Histogram::new(3).expect("three digits are legal"),
            errors: 0,
            error: None,
            path: "none",
        }
    }

    fn merge(&mut self, other: Self) {
        self.times
            .add(other.times)
            .expect("histograms that resize themselves can be added");
        self.errors += other.errors;
        self.error = self.error.take().or(other.error);
        self.path = other.path;
    }
}

impl Job {
    /// Runs all threads and sums up.
    ///
    /// # Errors
    /// If a client cannot connect or open the table.
    pub fn run(&self, space: &KeySpace, keys: Distribution) -> anyhow::Result<Measured> {
        let start = Barrier::new(self.threads);
        let connect = || Client::connect_with_settings(self.settings.clone());
        let shared = self.shared_client.then(connect).transpose()?;
        let results: Vec<Result<Measured, ClientError>> = std::thread::scope(|scope| {
            let thread = |_| {
                let start = &start;
                let shared = &shared;
                scope.spawn(move || {
                    // Seed randomly: for a table on disk, an earlier run's rows may still be
                    // cached.
                    let mut rng = StdRng::seed_from_u64(rand::random());
                    let drawn = BENCH_KEYS_DRAWN.next_multiple_of(self.batch);
                    let keys = keys.draw(space, drawn, &mut rng);
                    let opened = shared
                        .clone()
                        .map_or_else(connect, Ok)
                        .and_then(|client| client.table(&self.table).map(|table| (client, table)));
                    // Threads that failed must reach the barrier too, or the others would wait for
                    // ever.
                    start.wait();
                    let (client, table) = opened?;
                    let measured = self.measure(&client, &table, &keys);
                    if shared.is_none() {
                        client.close();
                    }
                    Ok(measured)
                })
            };
            let threads: Vec<_> = (0..self.threads).map(thread).collect();
            let join = |thread: std::thread::ScopedJoinHandle<'_, _>| {
                thread
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            };
            threads.into_iter().map(join).collect()
        });
        if let Some(client) = shared {
            client.close();
        }
        let mut all = Measured::new();
        for result in results {
            all.merge(result?);
        }
        Ok(all)
    }

    fn measure(&self, client: &Client, table: &Table, keys: &[u64]) -> Measured {
        let mut call = Call::new(self.work, table, self.batch);
        let mut batches = keys.chunks_exact(self.batch).cycle();
        let mut next = || batches.next().expect("at least one batch was drawn");
        let warm = Instant::now();
        while warm.elapsed() < BENCH_WARM_UP {
            // Ignore errors of the warm-up: they recur below, where they are counted.
            let _ = call.run(table, next());
        }
        let mut measured = Measured::new();
        let begin = Instant::now();
        let mut over_rdma = 0;
        let rdma_work = || {
            let stats = client.rdma_stats();
            stats.rows_read + stats.frames
        };
        while begin.elapsed() < self.time {
            let before = rdma_work();
            let sent = Instant::now();
            match call.run(table, next()) {
                Ok(()) => record(&mut measured.times, sent.elapsed()),
                Err(error) => {
                    measured.errors += 1;
                    measured.error.get_or_insert(error);
                }
            }
            over_rdma += u64::from(rdma_work() > before);
        }
        // No path is chosen if RDMA is required and calls have fallen back.
        if let Ok(place) = table.where_key(keys[0])
            && let mut paths = place.paths.iter()
            && let Some(path) = (paths.clone().find(|path| path.chosen))
                .or_else(|| paths.find(|path| path.transport == Transport::Rdma))
        {
            // Whether RDMA is chosen depends on a call's size: report the majority. TCP is listed
            // last, and is measured only if it was used.
            let used = place.paths.last().filter(|last| last.observed_us.is_some());
            let path = match path.transport {
                _ if 2 * over_rdma > measured.times.len() => Transport::Rdma,
                Transport::Rdma => used.map_or(Transport::Quic, |last| last.transport),
                other => other,
            };
            measured.path = path.word();
        }
        measured
    }
}

/// One thread's calls, with the buffers that they share.
struct Call {
    work: Work,
    bytes: Vec<u8>,
    statuses: Vec<Status>,
}

impl Call {
    fn new(work: Work, table: &Table, batch: usize) -> Self {
        let spec = table.spec();
        let bytes = work.value_bytes(&spec) as usize * batch;
        let bytes = match work {
            // Small enough that rows stay finite however long it runs.
            Work::Gradient => 1e-6f32.to_le_bytes().repeat(bytes / 4),
            Work::Pull | Work::Assign => vec![0; bytes],
        };
        Self {
            work,
            bytes,
            statuses: vec![Status::Missing; batch],
        }
    }

    fn run(&mut self, table: &Table, keys: &[u64]) -> Result<(), ClientError> {
        let push = |mode, bytes: &[u8]| {
            let wants_step = mode == PushMode::Gradient && table.spec().optimizer.wants_step();
            let options = PushOptions {
                step: u64::from(wants_step),
                ..PushOptions::default()
            };
            table
                .push(mode, keys, Values::Rows(bytes), &options)
                .map(drop)
        };
        match self.work {
            Work::Pull => {
                let options = PullOptions::default();
                table.pull_into(keys, &mut self.bytes, &mut self.statuses, &options)
            }
            Work::Gradient => push(PushMode::Gradient, &self.bytes),
            Work::Assign => push(PushMode::Assign, &self.bytes),
        }
    }
}
