//! How work on rows in bulk gives way to pulls. On a node without pulls it runs at full speed.

use std::time::{Duration, Instant};

use mneme_host::blocking::{block_in_place, cores};
use mneme_host::sync::lock;
use mneme_host::{clock, yielding};

use super::Engine;
use crate::limits::{
    BULK_CORES_PART, BUSY_BYTES_PER_S, BUSY_SNAPSHOT_BYTES_PER_S, LANE_MEMORY_PAUSE,
    PULLS_MEASURED_FOR, RATE_HOLD_MIN, REQUEST_COST_BYTES, TICK_INTERVAL,
};
use crate::parallel::map_on_threads;
use crate::snapshots::Lane;

/// How busy a node is with pulls, and when snapshots may go on.
#[derive(Debug, Default)]
pub(super) struct BulkPace {
    /// When the pulls were last counted, and their cost until then.
    counted: Option<(Instant, f64)>,
    /// From 0 without pulls to 1.
    load: f64,
    next_piece: Option<Instant>,
}

impl BulkPace {
    /// Updates and returns the load. `cost_bytes` is the cost of all pulls so far per thread.
    fn measure(&mut self, cost_bytes: f64, now: Instant) -> f64 {
        let (at, before) = *self.counted.get_or_insert((now, cost_bytes));
        if now >= at + PULLS_MEASURED_FOR {
            self.load =
                ((cost_bytes - before) / (now - at).as_secs_f64() / BUSY_BYTES_PER_S).min(1.0);
            self.counted = Some((now, cost_bytes));
        }
        self.load
    }

    /// Counts a piece of a snapshot, and returns when its lane may read the next.
    fn pay(&mut self, bytes_per_thread: f64, now: Instant) -> Instant {
        let cost =
            Duration::from_secs_f64(self.load * bytes_per_thread / BUSY_SNAPSHOT_BYTES_PER_S);
        // A lane skips its pauses while pushes wait for it, so the accumulated delay is capped.
        let due = self.next_piece.unwrap_or(now);
        let start = due.clamp(now, now + TICK_INTERVAL);
        *self.next_piece.insert(start + cost)
    }
}

impl Engine {
    /// Measures the recent pulls. Returns whether there were any.
    pub fn has_pulls(&self) -> bool {
        let cost =
            self.metrics.pulls.get() * REQUEST_COST_BYTES as u64 + self.metrics.pulled_bytes.get();
        let per_thread = cost as f64 / self.budget.serving_threads as f64;
        lock(&self.bulk_pace).measure(per_thread, clock::now()) > 0.0
    }

    /// Whether the node serves pulls, and has too few cores to keep bulk work apart from them.
    pub fn shares_core(&self) -> bool {
        self.has_pulls() && cores() < BULK_CORES_PART
    }

    /// Applies `work` to many shards in parallel, on few cores if the node serves pulls.
    pub fn in_bulk<I, A: Send, E: Send>(
        &self,
        items: impl IntoIterator<Item = I, IntoIter: Send>,
        work: impl Fn(I) -> Result<A, E> + Sync,
    ) -> Result<Vec<A>, E> {
        let has_pulls = self.has_pulls();
        let shares_core = self.shares_core();
        let threads = if has_pulls {
            cores().div_ceil(BULK_CORES_PART)
        } else {
            cores()
        };
        block_in_place(|| {
            map_on_threads(threads, items, |item| {
                yielding::scope_sharing(shares_core, || work(item))
            })
        })
    }

    /// Pauses a lane for the rows that it has walked, unless pushes would soon wait for it.
    pub async fn pace_lane(&self, lane: &Lane) {
        let bytes = lane.take_walked_bytes() as f64 / self.budget.serving_threads as f64;
        if self.has_pulls() {
            let until = lock(&self.bulk_pace).pay(bytes, clock::now());
            while clock::now() + RATE_HOLD_MIN < until && !lane.has_saved_due() {
                tokio::time::sleep_until(until.min(clock::now() + LANE_MEMORY_PAUSE).into()).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_slowed_in_proportion_to_the_pulls() {
        let (start, second) = (clock::now(), Duration::from_secs(1));
        for (load, pause_ms) in [(0.0, 0), (0.25, 250), (9.0, 1000)] {
            let mut pace = BulkPace::default();
            pace.measure(0.0, start);
            pace.measure(load * BUSY_BYTES_PER_S, start + second);
            let next = pace.pay(BUSY_SNAPSHOT_BYTES_PER_S, start + second);
            assert_eq!((next - start - second).as_millis(), pause_ms);
        }
    }
}
