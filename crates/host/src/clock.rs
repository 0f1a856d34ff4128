//! The clocks of the host. Timers are tokio's, whose clock the simulation drives too.

use std::time::{Duration, Instant, SystemTime};

/// The monotonic time, for deadlines and measurements.
#[inline]
#[must_use]
pub fn now() -> Instant {
    if_simulated!(|host| host.now());
    Instant::now()
}

/// The time that has passed since `earlier`; zero if `earlier` is in the future.
#[inline]
#[must_use]
pub fn since(earlier: Instant) -> Duration {
    now().saturating_duration_since(earlier)
}

/// Nanoseconds since the host started, for leases. `CLOCK_BOOTTIME` keeps running while the machine
/// is suspended, so a process that wakes up sees that its lease has expired. The vDSO answers
/// without a system call.
#[inline]
#[must_use]
pub fn boot_ns() -> u64 {
    if_simulated!(|host| host.boot_ns());
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    // Neither field is negative, because the time counts from boot.
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// The date and the time of day, which may jump.
#[inline]
#[must_use]
pub fn wall() -> SystemTime {
    if_simulated!(|host| host.wall());
    SystemTime::now()
}
