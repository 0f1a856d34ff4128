//! Shares the work of a large call among the host's cores.
//!
//! The caller works on the pieces itself, beside helper threads that last as long as the call. A
//! thread starts in a small part of the time that its share takes. So no thread is left that could
//! spin or be lost in a fork, and a caller never waits for the helpers of another.

use std::num::NonZero;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::{Builder, scope};

use crate::sync::lock;

/// The variable of the environment that sets the number of threads.
pub const THREADS_VARIABLE: &str = "MNEME_CALL_THREADS";

/// The name of a thread that lasts only for one call.
pub const HELPER_NAME: &str = "mneme-helper";

/// The threads by default, if there are as many cores. Several ranks usually share a host.
const THREADS_MAX: usize = 8;

/// The least that a thread has to copy. It takes about ten times as long as starting the thread.
const THREAD_BYTES: usize = 1 << 20;

/// The size of a piece. Each thread takes several, so that all end at about the same time.
const PIECE_BYTES: usize = 256 << 10;

/// The id of the process in the upper half, and the helpers that it may still start in the lower.
/// A forked child finds another id, and counts anew.
static FREE: AtomicU64 = AtomicU64::new(0);

/// The most threads that work on one call.
///
/// # Errors
/// [`THREADS_VARIABLE`] is set to something else than a positive number.
pub fn threads() -> Result<usize, String> {
    let Some(text) = crate::variable(THREADS_VARIABLE).filter(|text| !text.is_empty()) else {
        return Ok(crate::blocking::cores().min(THREADS_MAX));
    };
    let threads = text.parse::<NonZero<u8>>().map(|own| own.get().into());
    threads.map_err(|_| format!("'{text}' is not a number from 1 to 255"))
}

/// Whether work on so many bytes may be shared.
#[inline]
#[must_use]
pub const fn is_large(bytes: usize) -> bool {
    bytes >= 2 * THREAD_BYTES
}

/// How many of `count` items make a piece, if all have so many `bytes`. It is at least 1.
#[inline]
#[must_use]
pub fn step(bytes: usize, count: usize) -> usize {
    let pieces = if is_large(bytes) {
        bytes / PIECE_BYTES
    } else {
        1
    };
    count.div_ceil(pieces).max(1)
}

/// Does `work` on each of `pieces`, which have so many `bytes` together, in any order.
#[inline]
pub fn share<T>(bytes: usize, pieces: impl Iterator<Item = T> + Send, work: impl Fn(T) + Sync) {
    if !is_large(bytes) {
        return pieces.for_each(work);
    }
    let helpers = Helpers::take(bytes, pieces.size_hint().1.unwrap_or(usize::MAX));
    let pieces = Mutex::new(pieces);
    let next = || lock(&pieces).next();
    let work_off = || std::iter::from_fn(next).for_each(&work);
    helpers.run(&work_off, &mut || work_off());
}

/// The right to start some threads.
#[derive(Debug)]
pub struct Helpers(usize);

impl Helpers {
    /// Takes the free helpers that are worth starting for so many `bytes` and `pieces`.
    #[must_use]
    pub fn take(bytes: usize, pieces: usize) -> Self {
        let wanted = (bytes / THREAD_BYTES).min(pieces).saturating_sub(1) as u64;
        let process = u64::from(std::process::id());
        let mut taken = 0;
        FREE.update(Relaxed, Relaxed, |mut free| {
            if free >> 32 != process {
                free = process << 32 | (threads().unwrap_or(1) - 1) as u64;
            }
            taken = wanted.min(free & u64::from(u32::MAX));
            free - taken
        });
        Self(taken as usize)
    }

    /// Their number.
    #[must_use]
    pub const fn count(&self) -> usize {
        self.0
    }

    /// Runs `help` on each helper and `own` on this thread, and waits for all. `own` must be able
    /// to do all the work, because the system may refuse a thread.
    pub fn run(self, help: &(dyn Fn() + Sync), own: &mut dyn FnMut()) {
        scope(|threads| {
            for _ in 0..self.0 {
                let helper = Builder::new().name(HELPER_NAME.into());
                let _ = helper.spawn_scoped(threads, help);
            }
            own();
        });
    }
}

impl Drop for Helpers {
    fn drop(&mut self) {
        FREE.fetch_add(self.0 as u64, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    /// One test, because the helpers are those of the process.
    #[test]
    fn helpers_work_beside_the_caller_and_are_bounded_for_the_process() {
        let all = threads().unwrap();
        let (bytes, together) = (1 << 30, Barrier::new(all));
        share(bytes, 0..all, |_| {
            together.wait();
            // None is free, so this thread does it all.
            let caller = std::thread::current().id();
            share(bytes, 0..9, |_| {
                assert_eq!(std::thread::current().id(), caller)
            });
        });
        assert_eq!(Helpers::take(2 * THREAD_BYTES - 1, 99).count(), 0);
        let taken = Helpers::take(bytes, 999);
        assert_eq!(taken.count(), all - 1);
        // As a child finds it that was forked during a call.
        FREE.fetch_add(1 << 32, Relaxed);
        assert_eq!(Helpers::take(bytes, 999).count(), all - 1);
    }
}
