//! Long work that yields its core between pieces, so that a serving thread on that core waits for
//! one piece instead of a time slice of milliseconds.
//!
//! A lower priority would do that too. But a thread cannot raise its priority again, and on a busy
//! host the work would miss its client's deadline. Here the time that it gives away is bounded.

use std::cell::Cell;

use crate::clock;

/// The work between two yields, which takes some tens of microseconds.
pub const PIECE_BYTES: usize = 128 << 10;

/// The longest time spent yielding per byte of work. A client's deadline for a load allows 15 ns
/// per byte, and a load makes up to three passes over its bytes.
const YIELDED_NS_PER_BYTE: i64 = 2;

thread_local! {
    static IS_IN_SCOPE: Cell<bool> = const { Cell::new(false) };
    static SHARES_CORE: Cell<bool> = const { Cell::new(false) };
    static BUDGET: Cell<Budget> = const { Cell::new(Budget { bytes: 0, left_ns: 0 }) };
}

#[derive(Debug, Clone, Copy, Default)]
struct Budget {
    /// The bytes since the last yield.
    bytes: usize,
    /// The remaining time budget for yields. It is negative after a long yield.
    left_ns: i64,
}

impl Budget {
    /// Counts work. If a yield is due, calls `yield_ns`, which yields and returns the time taken.
    fn count(&mut self, bytes: usize, yield_ns: impl FnOnce() -> i64) {
        self.bytes += bytes;
        self.left_ns += bytes as i64 * YIELDED_NS_PER_BYTE;
        if self.bytes >= PIECE_BYTES && self.left_ns > 0 {
            self.bytes = 0;
            self.left_ns -= yield_ns();
        }
    }
}

/// Does `work`, whose calls of [`count`] yield the core.
pub fn scope<T>(work: impl FnOnce() -> T) -> T {
    if_simulated!(|_host| work());
    // Carry a negative budget over, since each frame of a load is a separate scope.
    let left_ns = BUDGET.get().left_ns.min(0);
    BUDGET.set(Budget { bytes: 0, left_ns });
    let outer = IS_IN_SCOPE.replace(true);
    let done = work();
    IS_IN_SCOPE.set(outer);
    done
}

/// Like [`scope`]. Set `shares_core` if requests must run on this same core. Work that cannot yield
/// should then be deferred.
pub fn scope_sharing<T>(shares_core: bool, work: impl FnOnce() -> T) -> T {
    if_simulated!(|_host| work());
    let outer = SHARES_CORE.replace(shares_core);
    let done = scope(work);
    SHARES_CORE.set(outer);
    done
}

/// See [`scope_sharing`].
#[must_use]
pub fn shares_core() -> bool {
    SHARES_CORE.get()
}

/// Counts bytes that were worked on. It does nothing outside a [`scope`].
#[inline]
pub fn count(bytes: usize) {
    if IS_IN_SCOPE.get() {
        let mut budget = BUDGET.get();
        budget.count(bytes, || {
            let began = clock::now();
            std::thread::yield_now();
            clock::since(began).as_nanos() as i64
        });
        BUDGET.set(budget);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The yields in 1 GiB of work, if each takes `each_ns`.
    fn yields(each_ns: i64) -> i64 {
        let mut budget = Budget::default();
        let mut yields = 0;
        for _ in 0..1 << 16 {
            budget.count(1 << 14, || {
                yields += 1;
                each_ns
            });
        }
        yields
    }

    #[test]
    fn only_a_negative_budget_carries_over_to_the_next_scope() {
        for (left_ns, kept_ns) in [(-9, -9), (9, 0)] {
            scope(|| BUDGET.set(Budget { bytes: 0, left_ns }));
            assert_eq!(scope(|| BUDGET.get().left_ns), kept_ns);
        }
    }

    #[test]
    fn work_yields_after_each_piece_unless_that_starves_it() {
        assert_eq!(yields(20_000), (1 << 30) / PIECE_BYTES as i64);
        assert_eq!(yields(1 << 22) << 22, YIELDED_NS_PER_BYTE << 30);
    }
}
