//! Counts of the rows that a client reads in place or by RDMA READ, which no node sees.
//!
//! Counting must cost little beside a read of a hundred nanoseconds. Threads therefore count in
//! different cache lines, and only a sample of the keys is attributed to shards.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use mneme_proto::ids::ShardIndex;
use mneme_proto::limits::LATENCY_BUCKETS;
use mneme_proto::traffic::{DirectReads, latency_bucket};

use crate::limits::{READ_SAMPLE_KEYS, READS_PER_COST_SAMPLE, THREAD_STRIPES};
use crate::router::Router;

/// A number below [`THREAD_STRIPES`] that few other threads have.
#[inline]
pub(crate) fn stripe() -> usize {
    static THREADS: AtomicUsize = AtomicUsize::new(0);
    thread_local!(static STRIPE: usize = THREADS.fetch_add(1, Ordering::Relaxed) % THREAD_STRIPES);
    STRIPE.with(|stripe| *stripe)
}

/// The reads of one table on one path since the last report.
#[derive(Debug)]
pub(crate) struct ReadCounts([OnceLock<Box<Stripe>>; THREAD_STRIPES]);

#[derive(Debug)]
#[repr(align(128))]
struct Stripe {
    total_ns: AtomicU64,
    latencies: [AtomicU64; LATENCY_BUCKETS],
    /// Rows by shard index.
    shards: Box<[AtomicU64]>,
}

fn take(count: &AtomicU64) -> u64 {
    match count.load(Ordering::Relaxed) {
        0 => 0,
        _ => count.swap(0, Ordering::Relaxed),
    }
}

impl ReadCounts {
    pub(crate) const fn new() -> Self {
        Self([const { OnceLock::new() }; THREAD_STRIPES])
    }

    /// Counts one direct read of `keys` keys. `key_at` returns the key at a position, or `None` if
    /// that key was not read directly and must be requested from its node. Returns whether it is
    /// one of the few that are also recorded as the path's cost.
    #[inline]
    pub(crate) fn count(
        &self,
        router: &Router,
        keys: usize,
        key_at: impl Fn(usize) -> Option<u64>,
        took_ns: u64,
    ) -> bool {
        let own = self.0[stripe()].get_or_init(|| {
            Box::new(Stripe {
                total_ns: AtomicU64::new(0),
                latencies: std::array::from_fn(|_| AtomicU64::new(0)),
                shards: (0..router.shards()).map(|_| AtomicU64::new(0)).collect(),
            })
        });
        own.latencies[latency_bucket(took_ns)].fetch_add(1, Ordering::Relaxed);
        // Seed the sample with the running time total, so that key patterns cannot bias it.
        let turn = own.total_ns.fetch_add(took_ns, Ordering::Relaxed);
        let fraction = (turn.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48) as usize;
        for first in (0..keys).step_by(READ_SAMPLE_KEYS) {
            let run = (keys - first).min(READ_SAMPLE_KEYS);
            let shard = key_at(first + ((fraction * run) >> 16)).and_then(|k| router.shard(k).ok());
            if let Some(rows) = shard.and_then(|shard| own.shards.get(shard as usize)) {
                rows.fetch_add(run as u64, Ordering::Relaxed);
            }
        }
        turn == 0 || fraction < (1 << 16) / READS_PER_COST_SAMPLE
    }

    /// Takes the counts, as one report for each node, by its index in `router`.
    pub(crate) fn take(&self, router: &Router, by_rdma: bool) -> BTreeMap<u32, DirectReads> {
        let stripes: Vec<_> = self.0.iter().filter_map(OnceLock::get).collect();
        let mut reports = BTreeMap::new();
        for shard in (0..router.shards()).take_while(|_| !stripes.is_empty()) {
            let counts = stripes.iter().filter_map(|s| s.shards.get(shard as usize));
            if let rows @ 1.. = counts.map(take).sum::<u64>() {
                let empty = || DirectReads {
                    table: router.table,
                    by_rdma,
                    ..DirectReads::default()
                };
                let report = reports.entry(router.node_of(shard)).or_insert_with(empty);
                report.shards.push((ShardIndex(shard), rows));
            }
        }
        if let Some(first) = reports.values_mut().next() {
            let bucket = |at: usize| stripes.iter().map(|s| take(&s.latencies[at])).sum::<u64>();
            first.latencies = (0..LATENCY_BUCKETS).map(bucket).collect();
            let used = first.latencies.iter().rposition(|count| *count > 0);
            first.latencies.truncate(used.map_or(0, |last| last + 1));
            first.total_ns = stripes.iter().map(|s| take(&s.total_ns)).sum();
        }
        reports
    }
}
