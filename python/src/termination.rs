//! Lets a worker process finish its background pushes before SIGTERM ends it.
//!
//! A handler in Python would not do. It does not run while the main thread is in native code or has
//! just begun to wait for a lock, and a pool would then wait for its worker for ever.

use std::ffi::c_int;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use pyo3::prelude::*;

/// The calls of background pushes that have not ended.
static RUNNING: AtomicUsize = AtomicUsize::new(0);
/// The background pushes whose error nobody has taken.
static UNREPORTED: AtomicUsize = AtomicUsize::new(0);
static IS_TERMINATED: AtomicBool = AtomicBool::new(false);

/// Postpones the effect of SIGTERM until it is dropped.
#[derive(Debug)]
pub struct Postponed(());

impl Postponed {
    /// After SIGTERM this does not return, as if the process had ended already.
    pub fn new(py: Python<'_>) -> Self {
        RUNNING.fetch_add(1, SeqCst);
        let own = Self(());
        if !IS_TERMINATED.load(SeqCst) {
            return own;
        }
        drop(own);
        loop {
            py.detach(std::thread::park);
        }
    }
}

impl Drop for Postponed {
    fn drop(&mut self) {
        if RUNNING.fetch_sub(1, SeqCst) == 1 && IS_TERMINATED.load(SeqCst) {
            terminate();
        }
    }
}

pub fn push_has_failed() {
    UNREPORTED.fetch_add(1, SeqCst);
}

pub fn failure_is_reported() {
    UNREPORTED.fetch_sub(1, SeqCst);
}

/// The pushes of a forked child's parent are not its own. It only changes atomics.
pub fn forget_parent() {
    RUNNING.store(0, SeqCst);
    UNREPORTED.store(0, SeqCst);
    IS_TERMINATED.store(false, SeqCst);
}

/// Handles SIGTERM, unless the program handles or ignores it. A later handler replaces this one.
#[pyfunction]
#[allow(unsafe_code)]
pub fn finish_pushes_at_sigterm() {
    extern "C" fn on_signal(_: c_int) {
        IS_TERMINATED.store(true, SeqCst);
        if RUNNING.load(SeqCst) == 0 {
            terminate();
        }
    }
    // SAFETY: zeros are a valid `sigaction`, and both calls get valid pointers. The handler is
    // async-signal-safe, and the module is never unloaded.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        let is_read = libc::sigaction(libc::SIGTERM, std::ptr::null(), &raw mut action) == 0;
        if is_read && action.sa_sigaction == libc::SIG_DFL {
            action.sa_sigaction = on_signal as extern "C" fn(c_int) as libc::sighandler_t;
            action.sa_flags = libc::SA_RESTART;
            libc::sigaction(libc::SIGTERM, &raw const action, std::ptr::null_mut());
        }
    }
}

/// Ends the process as SIGTERM would have.
#[allow(unsafe_code)]
fn terminate() {
    let line = "mneme: a background push of this worker has failed: call flush to get its error\n";
    // SAFETY: these calls are async-signal-safe, and `line` has the given length.
    unsafe {
        if UNREPORTED.load(SeqCst) > 0 {
            libc::write(libc::STDERR_FILENO, line.as_ptr().cast(), line.len());
        }
        libc::signal(libc::SIGTERM, libc::SIG_DFL);
        libc::kill(libc::getpid(), libc::SIGTERM);
    }
}
