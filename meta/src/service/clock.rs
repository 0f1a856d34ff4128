//! The clock for leases: monotonic time since boot, including time spent suspended. Ages
//! that outlive a leader are counted by the wall clock.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

/// The wall clock, in milliseconds since 1970.
pub(super) fn now_ms() -> u64 {
    let since = mneme_host::clock::wall().duration_since(UNIX_EPOCH);
    since.unwrap_or_default().as_millis() as u64
}

/// A clock that only goes forward; injected, so that tests choose the time.
#[derive(Clone)]
pub struct Clock(Arc<dyn Fn() -> Duration + Send + Sync>);

impl Clock {
    /// `CLOCK_BOOTTIME`, so that the time for which the host was suspended counts against leases.
    #[must_use]
    pub fn boot() -> Self {
        Self::from_fn(|| Duration::from_nanos(mneme_host::clock::boot_ns()))
    }

    /// A clock that reads `now`.
    pub fn from_fn(now: impl Fn() -> Duration + Send + Sync + 'static) -> Self {
        Self(Arc::new(now))
    }

    /// Time since some fixed moment.
    #[must_use]
    pub fn now(&self) -> Duration {
        (self.0)()
    }
}

impl std::fmt::Debug for Clock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Clock({:?})", self.now())
    }
}
