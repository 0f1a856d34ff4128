//! The statistics that a client reports about its calls.

use std::collections::BTreeMap;

use mneme_proto::limits::LATENCY_BUCKETS;
use mneme_proto::traffic::{Tally, latency_bound_ns};
use serde::Serialize;

/// A client's counts since it connected: see [`crate::Client::stats`].
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct ClientStats {
    /// By table name. That includes the tenant only if it is not the client's own.
    pub tables: BTreeMap<String, TableStats>,
    /// By node name.
    pub nodes: BTreeMap<String, NodeStats>,
}

/// The calls of one table. A call of several tables counts for each of them.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct TableStats {
    /// The sealed version that the client reads. `None` if the table is mutable, or not open.
    pub version: Option<u64>,
    /// Its pulls, on all paths.
    pub pulls: CallStats,
    /// Its pushes, deletes included.
    pub pushes: CallStats,
    /// Whether the client has it open, and has not heard that it was dropped.
    #[doc(hidden)]
    #[serde(skip)]
    pub is_open: bool,
}

/// The pulls or the pushes of one table.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct CallStats {
    /// The calls that have ended, in any way.
    pub calls: u64,
    /// Their keys.
    pub keys: u64,
    /// The keys of pulls that had no row, without the padding key.
    pub missing_keys: u64,
    /// The calls that have failed, or left keys unserved. A cancelled call has not failed.
    pub failures: u64,
    /// The calls that took longer than `slow_after`, or missed their deadline.
    pub slow_calls: u64,
    /// The time of all calls together.
    pub seconds: f64,
    /// The median latency, estimated from `latencies_ns`.
    pub p50_us: Option<f64>,
    /// The 99th percentile.
    pub p99_us: Option<f64>,
    /// The histogram's buckets that are not empty: the latency at which each ends, and its calls.
    /// There are two buckets for each power of two. Calls that an overload has refused are in none.
    pub latencies_ns: Vec<(u64, u64)>,
}

/// A client's requests to one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct NodeStats {
    /// The path of its latest pull or push request, as [`crate::Transport::word`] names it. Rows
    /// that are read in place or by RDMA READ need no request.
    pub path: Option<&'static str>,
    /// The pull and push requests that went over QUIC, the path of last resort.
    pub quic_requests: u64,
    /// The requests that failed or were late, and were repeated there or at another copy.
    pub retries: u64,
    /// The slow calls that waited longest for this node.
    pub slow_calls: u64,
}

/// The sums from which [`CallStats`] are made.
#[derive(Debug, Clone)]
pub(crate) struct Sums {
    pub(crate) keys: u64,
    pub(crate) missing_keys: u64,
    pub(crate) failures: u64,
    pub(crate) slow_calls: u64,
    pub(crate) refused: u64,
    pub(crate) total_ns: u64,
    pub(crate) latencies: [u64; LATENCY_BUCKETS],
}

impl Default for Sums {
    fn default() -> Self {
        Self {
            keys: 0,
            missing_keys: 0,
            failures: 0,
            slow_calls: 0,
            refused: 0,
            total_ns: 0,
            latencies: [0; _],
        }
    }
}

impl Sums {
    /// Adds the keys, the time and the latency histogram of some calls.
    pub(crate) fn add(&mut self, keys: u64, total_ns: u64, calls: impl IntoIterator<Item = u64>) {
        self.keys += keys;
        self.total_ns += total_ns;
        for (sum, calls) in self.latencies.iter_mut().zip(calls) {
            *sum += calls;
        }
    }
}

impl From<&Sums> for CallStats {
    fn from(sums: &Sums) -> Self {
        let tally = Tally {
            latencies: sums.latencies.iter().map(|calls| *calls as f64).collect(),
            ..Tally::default()
        };
        let quantile_us = |fraction| Some(tally.quantile_ns(fraction)?.round() / 1e3);
        let buckets = (0..).map(latency_bound_ns).take(LATENCY_BUCKETS);
        let buckets = buckets.zip(sums.latencies);
        Self {
            calls: sums.latencies.iter().sum::<u64>() + sums.refused,
            keys: sums.keys,
            missing_keys: sums.missing_keys,
            failures: sums.failures,
            slow_calls: sums.slow_calls,
            seconds: sums.total_ns as f64 / 1e9,
            p50_us: quantile_us(0.5),
            p99_us: quantile_us(0.99),
            latencies_ns: buckets.filter(|(_, calls)| *calls > 0).collect(),
        }
    }
}
