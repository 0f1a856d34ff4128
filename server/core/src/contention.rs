//! Contention between serving threads: striped counters that avoid it, and a lock function that
//! measures it. It also has the loop in which a task waits for a condition.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mneme_host::clock;
use prometheus_client::metrics::counter::Atomic;
use tokio::sync::Notify;

use crate::limits::COUNTER_STRIPES;

thread_local! {
    static STRIPE: usize = {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        THREADS.fetch_add(1, Ordering::Relaxed) % COUNTER_STRIPES
    };
    static WAITS: Cell<(u64, Duration)> = const { Cell::new((0, Duration::ZERO)) };
}

/// The calling thread's stripe, below [`COUNTER_STRIPES`].
pub(crate) fn stripe() -> usize {
    STRIPE.with(|stripe| *stripe)
}

/// A sum to which each thread adds in a cache line of its own.
#[derive(Debug)]
pub struct Striped([Stripe; COUNTER_STRIPES]);

/// One thread's part of the sum, aligned to two cache lines because processors fetch them in pairs.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Stripe(AtomicU64);

impl Default for Striped {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Stripe::default()))
    }
}

impl Striped {
    /// Adds one. The same thread must later call [`Striped::leave`].
    pub fn enter(&self) {
        self.inc();
    }

    /// Subtracts one.
    pub fn leave(&self) {
        self.own().fetch_sub(1, Ordering::Relaxed);
    }

    fn own(&self) -> &AtomicU64 {
        &self.0[stripe()].0
    }
}

/// `inc` and `inc_by` return the previous value of this thread's stripe, not of the sum.
impl Atomic<u64> for Striped {
    fn inc(&self) -> u64 {
        self.inc_by(1)
    }

    fn inc_by(&self, more: u64) -> u64 {
        self.own().fetch_add(more, Ordering::Relaxed)
    }

    fn get(&self) -> u64 {
        self.0
            .iter()
            .map(|part| part.0.load(Ordering::Relaxed))
            .sum()
    }
}

/// Locks `mutex`, even if it is poisoned, and records any wait for `take_waits`.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    if let Ok(free) = mutex.try_lock() {
        return free;
    }
    let begun = clock::now();
    let held = mutex.lock().unwrap_or_else(PoisonError::into_inner);
    let (waits, waited) = WAITS.get();
    WAITS.set((waits + 1, waited + clock::since(begun)));
    held
}

/// How often and how long this thread has waited in [`lock`] since it last asked.
pub(crate) fn take_waits() -> (u64, Duration) {
    WAITS.take()
}

/// Calls `find` now and after each notification of `changed`, until it returns a value.
pub(crate) async fn wait_for<T>(changed: &Notify, mut find: impl FnMut() -> Option<T>) -> T {
    loop {
        let notified = changed.notified();
        if let Some(found) = find() {
            return found;
        }
        notified.await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_threads_than_stripes_lose_nothing() {
        let sum = Striped::default();
        std::thread::scope(|scope| {
            for _ in 0..2 * COUNTER_STRIPES {
                scope.spawn(|| {
                    sum.inc_by(4);
                    sum.leave();
                });
            }
        });
        assert_eq!(sum.get(), 6 * COUNTER_STRIPES as u64);
    }

    #[test]
    fn only_a_lock_that_is_held_counts_as_a_wait() {
        let mutex = Mutex::new(());
        drop(lock(&mutex));
        assert_eq!(take_waits(), (0, Duration::ZERO));
        std::thread::scope(|scope| {
            let waiter = scope.spawn(|| {
                let waits = std::iter::repeat_with(|| {
                    drop(lock(&mutex));
                    take_waits()
                });
                waits.take(1 << 30).find(|(waits, _)| *waits > 0)
            });
            while !waiter.is_finished() {
                let _held = mutex.lock();
                std::thread::yield_now();
            }
            let (waits, waited) = waiter.join().unwrap().expect("a wait");
            assert!(waits == 1 && !waited.is_zero());
        });
    }
}
