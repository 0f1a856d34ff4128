//! Every bound of this crate, with its reason.

use std::time::Duration;

/// Keys drawn beforehand for each thread of a bench, so that drawing is not measured.
pub const BENCH_KEYS_DRAWN: usize = 1 << 18;

/// The rows of each table that `mneme bench connect` creates.
pub const BENCH_CONNECT_ROWS: u64 = 1000;

/// The last pull of each client that `mneme bench connect` times. By then everything is warm.
pub const BENCH_LAST_PULL: u32 = 1000;

/// The initial time of a benchmark that is not measured, while connections open and caches fill.
pub const BENCH_WARM_UP: Duration = Duration::from_secs(1);

/// The number of a row's values that text output shows. `--json` shows all of them.
pub const VALUES_SHOWN_MAX: usize = 8;
