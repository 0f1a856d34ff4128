//! The clock for leases. `CLOCK_BOOTTIME` keeps running while the machine is suspended, so a client
//! that wakes up sees that its lease has expired.

use std::time::Instant;

use rustix::time::{ClockId, clock_gettime};

/// Nanoseconds since boot. The vDSO answers this without a system call.
#[inline]
pub(crate) fn now_ns() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    // Neither field is negative, because the time counts from boot.
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// The midpoint between now and `deadline`. One path may use the time until then, which leaves the
/// rest for the next path.
pub(crate) fn halfway(deadline: Instant) -> Instant {
    deadline - deadline.saturating_duration_since(Instant::now()) / 2
}
