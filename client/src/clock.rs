//! The clock of leases: `CLOCK_BOOTTIME` runs on while the machine sleeps, so that a lease that
//! ended during a suspend is over when the client wakes (DESIGN 10).

use std::time::Instant;

use rustix::time::{ClockId, clock_gettime};

/// Nanoseconds since the machine started. Asks no system call: the kernel's page answers it.
#[inline]
pub(crate) fn now_ns() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    // Neither is negative: the machine started before this process.
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Until when one path may take of a call's time: the rest is for the next.
pub(crate) fn halfway(deadline: Instant) -> Instant {
    deadline - deadline.saturating_duration_since(Instant::now()) / 2
}
