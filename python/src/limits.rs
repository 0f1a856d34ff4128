//! Every bound of the Python module, with its reason.

use std::time::Duration;

/// The most axes of a key array. Batches of token texts have three, and many more suggest a
/// mistake.
pub const KEY_AXES_MAX: usize = 7;

/// The memory for a copy of an integer key and its status.
pub const KEY_COPY_BYTES: usize = 9;

/// The memory for a copy of a string id, besides its text.
pub const STRING_COPY_BYTES: usize = 80;

/// The most working memory of a lookup for each id, besides its row.
pub const LOOKUP_BYTES_PER_ID: usize = 64;

/// The largest key buffer, in keys, that a thread keeps for its next call. A larger one is freed.
pub const KEYS_KEPT: usize = 1 << 20;

/// The most memory of string ids that a thread keeps for its next call.
pub const STRING_BYTES_KEPT: usize = 4 << 20;

/// How often a thread that waits for a background call looks for signals: as often as the client
/// does (`mneme_client::limits::INTERRUPT_EVERY`).
pub const SIGNALS_EVERY: Duration = mneme_client::limits::INTERRUPT_EVERY;

/// The longest deadline that a call may be given: one day.
pub const DEADLINE_MAX_S: f64 = 86_400.0;

/// Ids are deduplicated in a bitmap if it needs at most this many bits per id. For sparser ids,
/// sorting is faster.
pub const SPAN_PER_ID_MAX: u64 = 256;

/// How many tables a client keeps open for calls by name. Each costs a map, and a place in the
/// client's watch of the catalogue.
pub const NAMES_KEPT: usize = 4096;

/// How long a pull by name that has failed asks whether its table was made again. Without a
/// catalogue, a wrong key must not take the whole deadline to be reported.
pub const RECHECK_WITHIN: Duration = Duration::from_secs(1);

/// Rows of a background pull up to this size are copied into a new array. That is cheaper than to
/// hand their buffer to numpy.
pub const COPIED_BYTES_MAX: usize = 32 << 10;

/// An event loop polls a pull itself if its rows take at most this. Decrypting and copying them
/// holds the loop up for some tens of microseconds.
pub const LOOP_PULL_BYTES_MAX: usize = 64 << 10;

/// An event loop has at least this long to poll a pull again before a job takes it over. The
/// timers of a job are no finer.
pub const LOOP_WAIT_MIN: Duration = Duration::from_millis(1);

/// A job takes a pull over that its event loop has not polled for this long. The loop may have
/// stalled, and an unread answer occupies a connection.
pub const LOOP_WAIT_MAX: Duration = Duration::from_millis(10);

/// How long an interpreter that exits waits for daemon threads in Python code that this module has
/// called, such as a slow log handler, and how often it polls. A stuck thread is abandoned.
pub const CALLBACKS_AWAITED: Duration = Duration::from_secs(3);
pub const CALLBACKS_CHECKED_EVERY: Duration = Duration::from_millis(1);

/// Work on rows shows its progress once it has taken this long, so that short calls print nothing.
/// It then draws the line at this interval.
pub const PROGRESS_AFTER: Duration = Duration::from_secs(1);
pub const PROGRESS_EVERY: Duration = Duration::from_millis(100);

const _: () = assert!(LOOP_WAIT_MIN.as_nanos() <= LOOP_WAIT_MAX.as_nanos());

/// With this many ids in an average bag, a push has the gradients of bags, and not those of keys.
pub const LONG_BAG_IDS_MIN: usize = 3;
