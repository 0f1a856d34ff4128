//! Calls from this module into Python code.
//!
//! Once the interpreter finalizes, it ends a daemon thread with `pthread_exit` when that next wants
//! the GIL. If that is in Python code which Rust has called, the process aborts. So the exiting
//! thread first waits for such calls, and the other threads stop before they begin one.

use std::cell::Cell;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Instant;

use pyo3::call::PyCallArgs;
use pyo3::prelude::*;

use crate::limits::{CALLBACKS_AWAITED, CALLBACKS_CHECKED_EVERY};

/// The number of threads that are within [`run`]. The GIL orders the changes of both.
static THREADS: AtomicUsize = AtomicUsize::new(0);
static IS_EXITING: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// Whether this thread is within [`run`], or is the one that exits.
    static IS_ADMITTED: Cell<bool> = const { Cell::new(false) };
}

/// Runs `call`, which may run Python code. In a daemon thread at exit, it never returns.
pub fn run<T>(py: Python<'_>, call: impl FnOnce() -> T) -> T {
    struct Admission;
    impl Drop for Admission {
        fn drop(&mut self) {
            THREADS.fetch_sub(1, Relaxed);
            IS_ADMITTED.set(false);
        }
    }
    if IS_ADMITTED.get() {
        return call();
    }
    while IS_EXITING.load(Relaxed) {
        py.detach(std::thread::park);
    }
    THREADS.fetch_add(1, Relaxed);
    IS_ADMITTED.set(true);
    let _admission = Admission;
    call()
}

/// Calls a function of a Python module.
pub fn call<'py>(
    py: Python<'py>,
    module: &str,
    function: &str,
    arguments: impl PyCallArgs<'py>,
) -> PyResult<Bound<'py, PyAny>> {
    run(py, || py.import(module)?.call_method1(function, arguments))
}

/// Waits for the other threads' calls into Python, and lets them begin no more. It must follow all
/// exit handlers, since those may still wait for a daemon thread.
#[pyfunction]
pub fn end_callbacks(py: Python<'_>) {
    IS_EXITING.store(true, Relaxed);
    IS_ADMITTED.set(true);
    let until = Instant::now() + CALLBACKS_AWAITED;
    while THREADS.load(Relaxed) > 0 && Instant::now() < until {
        py.detach(|| std::thread::sleep(CALLBACKS_CHECKED_EVERY));
    }
}

/// A forked child has only the thread that has forked.
pub fn forget_other_threads() {
    THREADS.store(usize::from(IS_ADMITTED.get()), Relaxed);
}
