//! At the exit of the process, waits for background pushes, and reports those that have failed.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use crate::limits::EXIT_POLL_INTERVAL;

/// The exit status after a failure that no flush has returned. The Python package has the same.
const FAILED: i32 = 120;

static HAS_BEGUN: AtomicBool = AtomicBool::new(false);
static RUNNING: AtomicUsize = AtomicUsize::new(0);
static UNREPORTED: AtomicUsize = AtomicUsize::new(0);

// This section runs after the program's `atexit` handlers and C++ destructors, which may flush.
// SAFETY: the loader calls each entry of this section once, as a C function.
#[unsafe(link_section = ".fini_array")]
#[used]
static AT_EXIT: extern "C" fn() = finish;

/// The exit waits until this is dropped.
pub struct Awaited(());

impl Awaited {
    pub fn new() -> Self {
        // A linker takes from a static library only what is referred to.
        std::hint::black_box(&AT_EXIT);
        RUNNING.fetch_add(1, SeqCst);
        Self(())
    }
}

impl Drop for Awaited {
    fn drop(&mut self) {
        RUNNING.fetch_sub(1, SeqCst);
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
}

/// Whether the process is exiting, so that other threads must begin no more pushes.
pub fn has_begun() -> bool {
    HAS_BEGUN.load(SeqCst)
}

extern "C" fn finish() {
    HAS_BEGUN.store(true, SeqCst);
    while RUNNING.load(SeqCst) > 0 {
        std::thread::sleep(EXIT_POLL_INTERVAL);
    }
    if UNREPORTED.load(SeqCst) > 0 {
        let line = "mneme: a background push has failed: call mneme_flush to get its error\n";
        // SAFETY: `line` has the given length, and a null stream stands for all streams.
        unsafe {
            libc::fflush(std::ptr::null_mut());
            libc::write(libc::STDERR_FILENO, line.as_ptr().cast(), line.len());
            libc::_exit(FAILED);
        }
    }
}
