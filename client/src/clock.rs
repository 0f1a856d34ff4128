//! The clock for leases, and shares of the time until a deadline.

use std::time::Instant;

use mneme_host::clock;
pub(crate) use mneme_host::clock::boot_ns as now_ns;

/// The midpoint between now and `deadline`. One path may use the time until then, which leaves the
/// rest for the next path.
pub(crate) fn halfway(deadline: Instant) -> Instant {
    deadline - deadline.saturating_duration_since(clock::now()) / 2
}
