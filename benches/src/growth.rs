//! Grows a hashed table from empty while readers run. Measures the worst push latency, and the
//! memory used compared with the plan that `table create --dry-run` prints.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use mneme_memory::{MutableReader, plan};
use mneme_proto::frame::PushMode;
use mneme_proto::schema::TableSpec;
use mneme_server::shard::Shard;
use mneme_server::shard::rules::TableRules;
use rustix::time::{ClockId, clock_gettime};

use crate::cores;
use crate::engine::{self, Pusher};
use crate::limits::GROWTH_BATCH;
use crate::workload::{Keys, fill_row, is_row};

/// The results of one step, which inserts or deletes rows.
#[derive(Debug)]
pub struct Step {
    /// The step's name.
    pub name: &'static str,
    /// Rows in the table afterwards.
    pub rows: u64,
    /// Rows per second of the one writer, readers beside it.
    pub rows_per_s: f64,
    /// The median latency of a push.
    pub p50: Duration,
    /// The 99.9th percentile of push latency.
    pub p999: Duration,
    /// The longest push, including time spent waiting for a processor. Readers and writer together
    /// are more threads than a small machine has cores.
    pub longest: Duration,
    /// The most processor time that one push used.
    pub longest_work: Duration,
    /// Rows that readers found and compared meanwhile.
    pub reads: u64,
    /// Bytes that the table has taken, rows, state and index.
    pub bytes: u64,
    /// The bytes that `table create --dry-run` predicts for these rows.
    pub planned: u64,
    /// Bytes per key beyond its row and its state.
    pub overhead: f64,
}

/// Threads that pull existing keys while the table grows.
#[derive(Debug, Clone, Copy)]
pub struct Readers {
    /// The number of threads.
    pub threads: u64,
    /// The interval between the starts of two pulls. With zero the threads read at full speed, and
    /// compete with the writer for processors.
    pub every: Duration,
}

/// Grows a table of `dim` f32 with adagrad state from nothing to `rows` keys in one shard, deletes
/// half of them and inserts as many new keys, while `readers` pull.
///
/// # Errors
/// If a push is refused, or a reader misses an existing row or gets a wrong one.
pub fn run(rows: u64, dim: u32, readers: Readers) -> Result<Vec<Step>> {
    let spec = engine::spec("adagrad", dim)?;
    let writer = engine::empty(&spec, rows)?;
    let rules = Arc::new(TableRules::new(engine::TABLE, &spec));
    let reader = writer.reader();
    let mut growth = Growth {
        pusher: Pusher::new(Shard::new(rules, 0, engine::EPOCH, writer))?,
        spec,
    };
    // Readers pull keys of `live_keys[0]..live_keys[1]`.
    let live_keys = [AtomicU64::new(0), AtomicU64::new(0)];
    let (reads, stop) = (AtomicU64::new(0), AtomicU64::new(0));
    std::thread::scope(|scope| {
        cores::pin_clients();
        let reading: Vec<_> = (0..readers.threads)
            .map(|seed| {
                let (live_keys, reads, stop) = (&live_keys, &reads, &stop);
                let reading = Reading {
                    reader: reader.clone(),
                    every: readers.every,
                    seed,
                };
                scope.spawn(move || reading.run(live_keys, reads, stop))
            })
            .collect();
        cores::pin_servers();
        let half = rows / 2;
        let steps = [
            ("insert all", PushMode::Assign, 0..rows),
            ("delete half", PushMode::Delete, 0..half),
            ("insert half", PushMode::Assign, rows..rows + half),
        ]
        .into_iter()
        .map(|(name, mode, keys)| growth.step(name, mode, keys, &live_keys, &reads))
        .collect();
        stop.store(1, Ordering::Release);
        for reader in reading {
            reader.join().map_err(|_| anyhow!("a reader panicked"))??;
        }
        steps
    })
}

struct Growth {
    pusher: Pusher,
    spec: TableSpec,
}

impl Growth {
    fn step(
        &mut self,
        name: &'static str,
        mode: PushMode,
        keys: std::ops::Range<u64>,
        live_keys: &[AtomicU64; 2],
        reads: &AtomicU64,
    ) -> Result<Step> {
        let row_bytes = self.spec.row_bytes() as usize;
        let before = reads.load(Ordering::Relaxed);
        if mode == PushMode::Delete {
            live_keys[0].store(keys.end, Ordering::SeqCst);
        }
        let (mut took, mut values) = (Vec::new(), Vec::new());
        let mut longest_work = Duration::ZERO;
        let count = keys.end - keys.start;
        let start = Instant::now();
        for first in keys.clone().step_by(GROWTH_BATCH) {
            let batch: Vec<u64> = (first..keys.end.min(first + GROWTH_BATCH as u64)).collect();
            values.clear();
            if mode == PushMode::Assign {
                values.resize(batch.len() * row_bytes, 0);
                for (key, row) in batch.iter().zip(values.chunks_exact_mut(row_bytes)) {
                    fill_row(*key, row);
                }
            }
            let (pushed, worked) = (Instant::now(), thread_time());
            self.pusher.push(mode, &batch, &values)?;
            took.push(pushed.elapsed());
            longest_work = longest_work.max(thread_time() - worked);
            if mode == PushMode::Assign {
                live_keys[1].store(first + batch.len() as u64, Ordering::Release);
            }
        }
        let elapsed = start.elapsed();
        took.sort_unstable();
        let at = |q: f64| took[((took.len() - 1) as f64 * q) as usize];
        self.pusher.rest()?;
        let writer = self.pusher.rows();
        let (rows, bytes) = (writer.len(), writer.bytes());
        let state_bytes = self.spec.state_bytes();
        let payload = rows * (row_bytes as u64 + u64::from(state_bytes));
        Ok(Step {
            name,
            rows,
            rows_per_s: count as f64 / elapsed.as_secs_f64(),
            p50: at(0.5),
            p999: at(0.999),
            longest: at(1.0),
            longest_work,
            reads: reads.load(Ordering::Relaxed) - before,
            bytes,
            planned: plan::mutable_bytes(rows, row_bytes as u32, state_bytes, true),
            overhead: (bytes as f64 - payload as f64) / rows as f64,
        })
    }
}

/// The processor time that this thread has used.
fn thread_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// One thread that reads.
struct Reading {
    reader: MutableReader,
    every: Duration,
    seed: u64,
}

impl Reading {
    /// Pulls and verifies existing keys until `stop` is set.
    fn run(self, live_keys: &[AtomicU64; 2], reads: &AtomicU64, stop: &AtomicU64) -> Result<()> {
        let row_bytes = self.reader.row_bytes();
        let mut keys = vec![0; GROWTH_BATCH];
        let (mut out, mut status) = (vec![0; GROWTH_BATCH * row_bytes], vec![0; GROWTH_BATCH]);
        let mut draws = Keys::new(u64::MAX, self.seed);
        while stop.load(Ordering::Acquire) == 0 {
            let begun = Instant::now();
            let [from, to] = live_keys.each_ref().map(|s| s.load(Ordering::SeqCst));
            if from == to {
                std::thread::yield_now();
                continue;
            }
            draws.fill(&mut keys);
            keys.iter_mut()
                .for_each(|key| *key = from + *key % (to - from));
            let outcome = self.reader.read_batch(&keys, &mut out, &mut status)?;
            // A delete that started meanwhile may have removed these keys.
            if live_keys[0].load(Ordering::SeqCst) != from {
                continue;
            }
            ensure!(
                outcome.missing == 0,
                "{} keys that are there were missed",
                outcome.missing
            );
            for (key, row) in keys.iter().zip(out.chunks_exact(row_bytes)) {
                ensure!(is_row(*key, row), "key {key} was answered with another row");
            }
            reads.fetch_add(keys.len() as u64, Ordering::Relaxed);
            std::thread::sleep(self.every.saturating_sub(begun.elapsed()));
        }
        Ok(())
    }
}
