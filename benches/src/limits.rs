//! Bounds of a benchmark run.

use std::time::Duration;

/// Unmeasured time before each measurement, to warm up connections, memory and processor clocks.
pub const WARM_UP: Duration = Duration::from_millis(500);

/// Keys that are drawn before a measurement: 16 MiB, comparable to a real caller's ids.
pub const KEYS_DRAWN: usize = 2 << 20;

/// Most keys of one call.
pub const BATCH_MAX: usize = 1 << 16;

/// Rows of one push, and of one pull beside it, while a table grows.
pub const GROWTH_BATCH: usize = 1024;

/// Keys per call in the benchmark with a concurrent writer.
pub const BESIDE_BATCH: usize = 1024;

/// Unmeasured time for reader and writer: until the table has had one round of idle maintenance.
pub const BESIDE_WARM_UP: Duration = Duration::from_secs(3);

/// How long a peer's server may take to answer its first request.
pub const PEER_START: Duration = Duration::from_secs(10);

/// Latencies kept per measurement. Further calls are only counted, which bounds the memory used.
pub const CALLS_KEPT_MAX: usize = 4_000_000;

const _: () = assert!(BATCH_MAX < KEYS_DRAWN);
