//! Passes the client's log to Python's `logging` whenever a call returns, on the caller's thread.

use std::cell::Cell;

use mneme_client::log_queue::{self, Level};
use pyo3::exceptions::PyException;
use pyo3::marker::Ungil;
use pyo3::prelude::*;

use crate::callbacks;

thread_local! {
    static IS_FORWARDING: Cell<bool> = const { Cell::new(false) };
}

/// Runs a call of the client without the GIL, and then logs the events that wait.
///
/// # Errors
/// As [`forward`].
pub fn detached<T: Ungil>(py: Python<'_>, call: impl Ungil + FnOnce() -> T) -> PyResult<T> {
    let done = py.detach(call);
    forward(py).map(|()| done)
}

/// Logs the events that wait. A failure of a log handler is printed, and does not fail the call.
///
/// # Errors
/// `KeyboardInterrupt` or `SystemExit`, as from the handler of a signal.
#[inline]
pub fn forward(py: Python<'_>) -> PyResult<()> {
    // A log handler may call mneme. The events of that call wait for the next one.
    if IS_FORWARDING.get() {
        return Ok(());
    }
    log_queue::next().map_or(Ok(()), |first| log_from(py, first))
}

#[cold]
fn log_from(py: Python<'_>, first: (Level, String)) -> PyResult<()> {
    let events = Vec::from_iter(std::iter::successors(Some(first), |_| log_queue::next()));
    IS_FORWARDING.set(true);
    let logged = events.into_iter().try_for_each(|(level, line)| {
        let level = match level {
            Level::ERROR => 40,
            Level::WARN => 30,
            _ => 20,
        };
        match callbacks::call(py, "mneme.notices", "of_client", (level, line)) {
            Err(error) if error.is_instance_of::<PyException>(py) => {
                callbacks::run(py, || error.write_unraisable(py, None));
                Ok(())
            }
            logged => logged.map(drop),
        }
    });
    IS_FORWARDING.set(false);
    logged
}
