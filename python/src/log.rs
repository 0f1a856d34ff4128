//! Passes the client's log to Python's `logging` whenever a call returns, on the caller's thread.

use mneme_client::log_queue::{self, Level};
use pyo3::marker::Ungil;
use pyo3::prelude::*;

/// Runs a call of the client without the GIL, and then logs the events that wait.
///
/// # Errors
/// As [`forward`].
pub fn detached<T: Ungil>(py: Python<'_>, call: impl Ungil + FnOnce() -> T) -> PyResult<T> {
    let done = py.detach(call);
    forward(py).map(|()| done)
}

/// Logs the events that wait.
///
/// # Errors
/// What the handler of a signal raises meanwhile.
#[inline]
pub fn forward(py: Python<'_>) -> PyResult<()> {
    while let Some((level, line)) = log_queue::next() {
        let level = match level {
            Level::ERROR => 40,
            Level::WARN => 30,
            _ => 20,
        };
        // An interpreter that is shutting down imports nothing.
        if let Ok(notices) = py.import("mneme.notices") {
            notices.call_method1("of_client", (level, line))?;
        }
    }
    Ok(())
}
