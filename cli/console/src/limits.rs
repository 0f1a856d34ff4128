//! Every bound of the console, with its reason.

use std::time::Duration;

/// How often the console polls the cluster for a new sample of its state.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// How long nodes may take to report traffic. A node that just died must not delay the sample.
pub const TRAFFIC_WAIT: Duration = Duration::from_millis(800);

/// The time per sample for reading table maps, to find shards that dead nodes made unavailable.
pub const OUTAGE_SEARCH: Duration = Duration::from_millis(200);

/// An on-demand console keeps polling the cluster for this long after the last request.
pub const UNWATCHED_AFTER: Duration = Duration::from_mins(10);

/// How far back the charts reach, in milliseconds.
pub const HISTORY_MS: u64 = 5 * 60 * 1000;

/// The most lines in one chart. More could not be told apart.
pub const CHART_SERIES_MAX: usize = 6;

/// The most recent events that the console keeps.
pub const EVENTS_MAX: usize = 50;

/// The most groups of shard moves that the console lists.
pub const MOVES_LISTED_MAX: usize = 50;

/// The most names that one message lists. The rest appear as "and N more".
pub const NAMES_LISTED_MAX: usize = 4;

/// The most problems of one kind, such as disk faults, that are listed individually.
pub const PROBLEMS_OF_A_KIND_MAX: usize = 5;

/// Tables on one page of the list.
pub const TABLES_PER_PAGE: usize = 50;

/// The most clients that the page lists. Of the rest it shows only the number.
pub(crate) const CLIENTS_LISTED_MAX: usize = 100;

/// A node that has missed three heartbeats is shown as silent, a second before it is dead.
pub const SILENT_AFTER_MS: u64 = 1500;

/// A pool that is fuller than this is a problem.
pub const POOL_FULL_PERCENT: u64 = 90;

/// A tenant that uses more than this of its `max-bytes` is a problem.
pub const QUOTA_FULL_PERCENT: u64 = 90;

/// The most values of one row that the page shows.
pub const VALUES_SHOWN_MAX: usize = 1024;

/// How many of a table's keys the page offers as examples.
pub const EXAMPLE_KEYS: u32 = 8;

/// How long a request waits for the next sample before it gets the last one.
pub const NEXT_SAMPLE_WAIT: Duration = Duration::from_secs(4);

/// A sample that is older than this is not given to a page that has just been opened.
pub const SAMPLE_FRESH_MS: u64 = 3000;

/// The most HTTP requests that query the cluster concurrently. Further requests wait.
pub const QUESTIONS_MAX: usize = 16;

/// How long a TLS handshake or the headers of a request may take.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The lengths that a user's own token may have.
pub const TOKEN_BYTES: std::ops::RangeInclusive<usize> = 16..=256;

/// How long `top` waits for a key press before it checks for a new sample or a signal.
pub const KEY_WAIT: Duration = Duration::from_millis(100);
