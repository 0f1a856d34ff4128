//! Every bound of the console, with its reason.

use std::time::Duration;

/// How often the cluster is asked.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// How long nodes may take to report traffic. A node that just died must not delay the sample.
pub const TRAFFIC_WAIT: Duration = Duration::from_millis(800);

/// The time in each round for reading maps, to find the tables that a dead node has cut off.
pub const OUTAGE_SEARCH: Duration = Duration::from_millis(200);

/// An on-demand console keeps polling the cluster for this long after the last request.
pub const UNWATCHED_AFTER: Duration = Duration::from_secs(10 * 60);

/// How far back the charts reach, in milliseconds.
pub const HISTORY_MS: u64 = 5 * 60 * 1000;

/// Lines in one chart. More cannot be told apart.
pub const CHART_SERIES_MAX: usize = 6;

/// Events that are kept.
pub const EVENTS_MAX: usize = 50;

/// Groups of moves that are listed.
pub const MOVES_LISTED_MAX: usize = 50;

/// Names in one sentence. The others are counted.
pub const NAMES_LISTED_MAX: usize = 4;

/// Problems of one kind that are listed singly, such as the faults of disks.
pub const PROBLEMS_OF_A_KIND_MAX: usize = 5;

/// Tables on one page of the list.
pub const TABLES_PER_PAGE: usize = 50;

/// Clients that the page lists. The others are counted.
pub(crate) const CLIENTS_LISTED_MAX: usize = 100;

/// A node that has missed three heartbeats is shown as silent, a second before it is dead.
pub const SILENT_AFTER_MS: u64 = 1500;

/// A pool that is fuller than this is a problem.
pub const POOL_FULL_PERCENT: u64 = 90;

/// A tenant that uses more than this of its `max-bytes` is a problem.
pub const QUOTA_FULL_PERCENT: u64 = 90;

/// Values of a row that are shown.
pub const VALUES_SHOWN_MAX: usize = 1024;

/// Keys that are offered as examples of a table.
pub const EXAMPLE_KEYS: u32 = 8;

/// How long a request waits for the next sample before it gets the last one.
pub const NEXT_SAMPLE_WAIT: Duration = Duration::from_secs(4);

/// A sample that is older than this is not given to a page that has just been opened.
pub const SAMPLE_FRESH_MS: u64 = 3000;

/// Requests that ask the cluster at the same time. Further ones wait.
pub const QUESTIONS_MAX: usize = 16;

/// How long a TLS handshake or the headers of a request may take.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The lengths that a user's own token may have.
pub const TOKEN_BYTES: std::ops::RangeInclusive<usize> = 16..=256;

/// How long `top` waits for a key before it looks for a new sample or a signal.
pub const KEY_WAIT: Duration = Duration::from_millis(100);
