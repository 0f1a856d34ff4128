//! Counts of pulls and pushes by table, path and shard. Clients report their direct reads (mapped
//! memory and RDMA), which no node sees. Nodes report their rates over the last seconds.

use mneme_macros::Word;
use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::{ShardIndex, TableId};
use crate::limits::LATENCY_BUCKETS;

/// The first bucket of a latency histogram ends at 2 to this power, in nanoseconds.
const FIRST_BOUND_LOG2: u32 = 6;

/// How rows have travelled.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize, Word,
)]
#[non_exhaustive]
pub enum TrafficPath {
    /// The client read them from mapped memory.
    #[word = "in-place"]
    InPlace,
    /// The client fetched them by one-sided RDMA.
    #[word = "rdma-read"]
    RdmaRead,
    /// Frames over the node's Unix socket.
    Local,
    /// Frames over queue pairs.
    Rdma,
    /// Frames over TCP with TLS.
    Tcp,
    /// Frames over TCP without encryption.
    #[word = "tcp-clear"]
    TcpClear,
    /// Frames over QUIC.
    Quic,
}

/// Whether rows were read or written.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize, Word,
)]
pub enum Operation {
    /// They were read.
    Pull,
    /// They were written or deleted.
    Push,
}

/// The histogram bucket of a latency. Each power of two has two buckets.
#[inline]
#[must_use]
pub fn latency_bucket(nanoseconds: u64) -> usize {
    let Some(octave) = (nanoseconds | 1).ilog2().checked_sub(FIRST_BOUND_LOG2) else {
        return 0;
    };
    let upper_half = (nanoseconds >> (octave + FIRST_BOUND_LOG2 - 1)) & 1;
    (1 + 2 * octave as usize + upper_half as usize).min(LATENCY_BUCKETS - 1)
}

/// The latency in nanoseconds at which a bucket ends. The last bucket also has all longer ones.
#[must_use]
pub const fn latency_bound_ns(bucket: usize) -> u64 {
    (2 + bucket as u64 % 2) << (bucket / 2 + FIRST_BOUND_LOG2 as usize - 1)
}

/// Sums over some requests. They are floats because a rate is such a sum divided by a time.
#[derive(Debug, Clone, Default, PartialEq, Archive, Serialize, Deserialize)]
pub struct Tally {
    /// The number of keys in the requests.
    pub rows: f64,
    /// The bytes of the rows or gradients.
    pub bytes: f64,
    /// The sum of the latencies.
    pub seconds: f64,
    /// The requests in each [`latency_bucket`], without empty buckets at the end.
    pub latencies: Vec<f64>,
}

impl Tally {
    /// Counts one request.
    pub fn count(&mut self, rows: usize, bytes: usize, took_ns: u64) {
        self.rows += rows as f64;
        self.bytes += bytes as f64;
        self.seconds += took_ns as f64 * 1e-9;
        let bucket = latency_bucket(took_ns);
        self.extend_to(bucket + 1);
        self.latencies[bucket] += 1.0;
    }

    /// Adds `weight` times another tally.
    pub fn add(&mut self, other: &Self, weight: f64) {
        self.rows += weight * other.rows;
        self.bytes += weight * other.bytes;
        self.seconds += weight * other.seconds;
        self.extend_to(other.latencies.len().min(LATENCY_BUCKETS));
        for (own, more) in self.latencies.iter_mut().zip(&other.latencies) {
            *own += weight * more;
        }
    }

    fn extend_to(&mut self, buckets: usize) {
        if self.latencies.len() < buckets {
            self.latencies.resize(buckets, 0.0);
        }
    }

    /// The number of requests.
    #[must_use]
    pub fn requests(&self) -> f64 {
        // An empty sum of floats is -0.0, which adding 0.0 turns into 0.0.
        self.latencies.iter().sum::<f64>() + 0.0
    }

    /// The latency that this fraction of the requests stayed below, interpolated within its bucket.
    /// `None` if there was no request.
    #[must_use]
    pub fn quantile_ns(&self, fraction: f64) -> Option<f64> {
        let mut left = fraction * self.requests();
        let mut from = 0.0;
        for (bucket, &count) in self.latencies.iter().enumerate().take(LATENCY_BUCKETS) {
            let to = latency_bound_ns(bucket) as f64;
            if count > 0.0 && left <= count {
                return Some(from + (to - from) * left / count);
            }
            left -= count;
            from = to;
        }
        None
    }
}

/// One tally for each operation and path that has occurred, sorted by operation and then path.
#[derive(Debug, Clone, Default, PartialEq, Archive, Serialize, Deserialize)]
pub struct Flows(pub Vec<(Operation, TrafficPath, Tally)>);

impl Flows {
    /// The tally of an operation on a path. It is added if it is not there.
    pub fn of(&mut self, operation: Operation, path: TrafficPath) -> &mut Tally {
        let found = (self.0).binary_search_by_key(&(operation, path), |flow| (flow.0, flow.1));
        let at = found.unwrap_or_else(|at| {
            self.0.insert(at, (operation, path, Tally::default()));
            at
        });
        &mut self.0[at].2
    }

    /// The rows of an operation on all paths.
    #[must_use]
    pub fn rows(&self, operation: Operation) -> f64 {
        let flows = self.0.iter().filter(|flow| flow.0 == operation);
        flows.fold(0.0, |rows, flow| rows + flow.2.rows)
    }

    /// Adds `weight` times other flows.
    pub fn add(&mut self, other: &Self, weight: f64) {
        for (operation, path, tally) in &other.0 {
            self.of(*operation, *path).add(tally, weight);
        }
    }
}

/// The traffic of one table at one node.
#[derive(Debug, Clone, Default, PartialEq, Archive, Serialize, Deserialize)]
pub struct TableTraffic {
    /// The table.
    pub table: TableId,
    /// Its requests.
    pub flows: Flows,
    /// The rows pulled or pushed, for each shard that had traffic.
    pub shards: Vec<(ShardIndex, f64)>,
}

/// One client's connections and traffic at one node, over all processes with its certificate name.
#[derive(Debug, Clone, Default, PartialEq, Archive, Serialize, Deserialize)]
pub struct ClientTraffic {
    /// The name in the certificate, as `TENANT/NAME` if it has a tenant.
    pub name: String,
    /// The role in the certificate.
    pub role: String,
    /// The number of open links. It is 0 if the principal that asked may not know it.
    pub links: u32,
    /// The first IP addresses that these links come from.
    pub hosts: Vec<String>,
    /// The requests.
    pub flows: Flows,
    /// The busiest tables, each with the rows pulled and the rows pushed.
    pub tables: Vec<(TableId, f64, f64)>,
}

/// For how long a table has not been used. A node knows nothing of the time before it started or
/// got the table, so that counts as a pull and a push.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct LastUse {
    /// The time since the last pull, on any path.
    pub pull_idle_ms: u64,
    /// The time since the last push.
    pub push_idle_ms: u64,
    /// The time since a client last said that it has the table open as part of a bundle.
    pub handle_idle_ms: u64,
    /// Whether a client has a view of it.
    pub has_views: bool,
}

impl LastUse {
    /// The later of two nodes' uses.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self {
            pull_idle_ms: self.pull_idle_ms.min(other.pull_idle_ms),
            push_idle_ms: self.push_idle_ms.min(other.push_idle_ms),
            handle_idle_ms: self.handle_idle_ms.min(other.handle_idle_ms),
            has_views: self.has_views || other.has_views,
        }
    }
}

/// What a client has read of one table at one node without a request. A report without shards says
/// that the client has the table open as part of a bundle.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct DirectReads {
    /// The table.
    pub table: TableId,
    /// Whether the rows came by RDMA READ, or else from mapped memory.
    pub by_rdma: bool,
    /// The rows read from each shard. The total is exact; its split is estimated from a sample.
    pub shards: Vec<(ShardIndex, u64)>,
    /// The reads in each [`latency_bucket`]. A read that spans nodes is reported to only one.
    pub latencies: Vec<u64>,
    /// The sum of these latencies.
    pub total_ns: u64,
}

/// A request about traffic. It concerns only the tables that the principal may read (I-13).
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum TrafficRequest {
    /// Count what the client has read since its last report. The answer is `Done`.
    Report(Vec<DirectReads>),
    /// Get the recent per-second traffic of each active table. The answer is `Traffic`.
    Rates,
    /// Get the connected clients and their recent per-second traffic. The answer is `Clients`.
    Clients,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_latency_lies_within_the_bounds_of_its_bucket() {
        for bucket in 0..LATENCY_BUCKETS - 1 {
            let bound = latency_bound_ns(bucket);
            assert_eq!(latency_bucket(bound - 1), bucket);
            assert_eq!(latency_bucket(bound), bucket + 1);
        }
        assert_eq!(latency_bucket(0), 0);
        assert_eq!(latency_bucket(u64::MAX), LATENCY_BUCKETS - 1);
    }

    #[test]
    fn quantiles_survive_weights() {
        let (mut tally, mut rate) = (Tally::default(), Tally::default());
        assert_eq!(tally.quantile_ns(0.5), None);
        (1..=1000).for_each(|us| tally.count(2, 16, us * 1000));
        rate.add(&tally, 0.25);
        assert_eq!((rate.rows, rate.requests()), (500.0, 250.0));
        for (fraction, exact) in [(0.5, 500e3), (0.99, 990e3)] {
            let found = rate.quantile_ns(fraction).unwrap();
            assert!((found / exact - 1.0).abs() < 0.1, "{found}");
        }
    }
}
