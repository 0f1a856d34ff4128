//! Values that belong to one process. A forked child inherits sockets, an epoll instance and locks
//! that its parent still uses. Using or even dropping them in the child would close the parent's
//! links, or wait for threads that the child does not have.

use std::sync::atomic::{AtomicU64, Ordering};

use pyo3::exceptions::PyOSError;
use pyo3::prelude::*;

use crate::errors;

/// The number of forks between the process that loaded the module and this process.
static FORKS: AtomicU64 = AtomicU64::new(0);

/// Installs a handler that counts every later fork, including those not made by Python.
///
/// # Errors
/// `pthread_atfork` is out of memory.
#[allow(unsafe_code)]
pub fn watch_forks() -> PyResult<()> {
    extern "C" fn in_child() {
        FORKS.fetch_add(1, Ordering::Relaxed);
        crate::termination::forget_parent();
    }
    // SAFETY: the module is never unloaded, so the handler lives as long as the process. It only
    // changes atomics, which is allowed in the child of a multi-threaded process.
    let failed = unsafe { libc::pthread_atfork(None, None, Some(in_child)) };
    match failed {
        0 => Ok(()),
        code => Err(PyOSError::new_err((code, "pthread_atfork"))),
    }
}

/// Reseeds this thread's random number generator after a fork. Otherwise the children of one
/// parent would choose the same connection and request ids, and peers would confuse them.
///
/// # Errors
/// The operating system's random source fails.
#[pyfunction]
pub fn reseed() -> PyResult<()> {
    crate::callbacks::forget_other_threads();
    let reseeded = rand::rng().reseed();
    reseeded.map_err(|error| PyOSError::new_err(error.to_string()))
}

/// A value that belongs to the process which created it. A forked child can neither access nor drop
/// it.
#[derive(Debug)]
pub struct ProcessLocal<T> {
    value: Option<T>,
    forks: u64,
}

impl<T> ProcessLocal<T> {
    pub fn new(value: T) -> Self {
        Self {
            value: Some(value),
            forks: FORKS.load(Ordering::Relaxed),
        }
    }

    /// The value, unless this process inherited it.
    pub fn get(&self) -> Option<&T> {
        self.value.as_ref().filter(|_| self.is_own())
    }

    /// The value, or a `MnemeError` if this process inherited it.
    #[inline(always)]
    pub fn own(&self, py: Python<'_>) -> PyResult<&T> {
        self.get().ok_or_else(|| forked(py))
    }

    fn is_own(&self) -> bool {
        self.forks == FORKS.load(Ordering::Relaxed)
    }
}

#[cold]
fn forked(py: Python<'_>) -> PyErr {
    errors::plain(
        py,
        "MnemeError",
        "the process was forked during this call, or after this object was made: make it anew",
    )
}

impl<T> Drop for ProcessLocal<T> {
    fn drop(&mut self) {
        if !self.is_own() {
            std::mem::forget(self.value.take());
        }
    }
}
