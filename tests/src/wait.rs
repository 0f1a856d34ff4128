//! Waits for a condition until a deadline, and names the condition if it times out.

use std::time::{Duration, Instant};

use crate::limits::{GUEST_SLOWDOWN, POLL, POLL_MAX};

/// Whether this process runs in an emulated guest, whose `init` sets the variable.
pub(crate) fn in_guest() -> bool {
    std::env::var_os("GUEST_ID").is_some()
}

/// Looks at `condition` until it holds.
///
/// # Panics
/// After `within` (in a guest [`GUEST_SLOWDOWN`] times that), naming `what`.
pub fn wait_until(within: Duration, what: &str, mut condition: impl FnMut() -> bool) {
    wait_for(within, what, || condition().then_some(()));
}

/// Polls `look` until it returns a value. A look that takes long, as a command does, is repeated
/// less and less often, so that waiting takes little processor time.
///
/// # Panics
/// After `within`, naming `what`.
pub fn wait_for<T>(within: Duration, what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let slowdown = if in_guest() { GUEST_SLOWDOWN } else { 1 };
    let within = within * slowdown;
    let began = Instant::now();
    loop {
        let looked = Instant::now();
        if let Some(found) = look() {
            return found;
        }
        assert!(
            began.elapsed() < within,
            "did not come to be within {within:?}: {what}"
        );
        let pause = (looked.elapsed() * 10).min(began.elapsed() / 2);
        std::thread::park_timeout(pause.clamp(POLL, POLL_MAX) * slowdown);
    }
}
