//! Every bound of the Python module, with its reason.

use std::time::Duration;

/// The most axes of a key array. Batches of token texts have three, and many more suggest a
/// mistake.
pub const KEY_AXES_MAX: usize = 7;

/// The largest key buffer, in keys, that a thread keeps for its next call. A larger one is freed.
pub const KEYS_KEPT: usize = 1 << 20;

/// How often a thread that waits for a background call looks for signals: as often as the client
/// does (`mneme_client::limits::INTERRUPT_EVERY`).
pub const SIGNALS_EVERY: Duration = mneme_client::limits::INTERRUPT_EVERY;

/// The longest deadline that a call may be given: one day.
pub const DEADLINE_MAX_S: f64 = 86_400.0;

/// Ids are deduplicated in a bitmap if it needs at most this many bits per id. For sparser ids,
/// sorting is faster.
pub const SPAN_PER_ID_MAX: u64 = 256;

/// How many bags ahead a backward pass prefetches a gradient: about the latency of memory.
pub const GRADIENTS_AHEAD: usize = 8;
