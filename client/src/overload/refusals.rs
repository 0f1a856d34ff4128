//! Decides when a thread whose call was refused lets other threads run first.

use std::time::Duration;

use super::ns;
use crate::limits::{REFUSALS_PER_YIELD, SLEEP_BETWEEN_REFUSALS};

/// The calls of one thread that were refused in a row.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Refusals {
    count: u32,
    /// The timeout of the last, and when it returned.
    within: Duration,
    pub(crate) last_ns: u64,
}

impl Refusals {
    pub(crate) const NONE: Self = Self {
        count: 0,
        within: Duration::ZERO,
        last_ns: 0,
    };

    /// Adds a refusal, and returns whether the thread should let others run first.
    ///
    /// It should if it has slept since the last one, because a wake-up for each request would take
    /// the core from the calls in flight. So would a loop of retries. But timeouts that grow show
    /// that it works off its program's queue, which must not be delayed.
    #[inline]
    pub(crate) fn after(self, now_ns: u64, within: Duration) -> (Self, bool) {
        let has_slept = self.last_ns > 0 && now_ns > self.last_ns + ns(SLEEP_BETWEEN_REFUSALS);
        let count = self.count * u32::from(within <= self.within) + 1;
        let next = Self {
            count: count % REFUSALS_PER_YIELD,
            within,
            last_ns: now_ns,
        };
        (next, has_slept || count == REFUSALS_PER_YIELD)
    }
}
