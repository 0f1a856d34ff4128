//! Counts the process's steps of bulk work, so that a client can tell a slow node from a stuck one.

use std::sync::atomic::{AtomicU64, Ordering};

static STEPS: AtomicU64 = AtomicU64::new(0);

/// Counts a step of long work, such as a batch of rows or a piece of a file.
pub fn note() {
    // Simulated processes would share the count.
    if !cfg!(mneme_simulation) {
        STEPS.fetch_add(1, Ordering::Relaxed);
    }
}

/// The steps so far.
#[must_use]
pub fn steps() -> u64 {
    STEPS.load(Ordering::Relaxed)
}
