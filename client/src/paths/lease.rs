//! A client's lease on a node's mapped memory, as its holder counts it (DESIGN 10, I-7).
//!
//! Pure: times are nanoseconds of `crate::clock`, handed in. The holder counts from when it
//! *sent* the renewal and stops a tenth early, so that however long the answer took, and however
//! the two clocks drift, the node counts longer. There is no timer: the call that finds
//! less than half of the lease left renews it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::limits::RENEWALS_APART;

/// What a lease is on: a node promises mutable regions no longer than the catalogue promises them
/// to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rows {
    /// They never change.
    Sealed,
    /// They do.
    Mutable,
}

/// A lease on both kinds. Read by many threads, renewed by one at a time.
#[derive(Debug, Default)]
pub struct Lease {
    sealed: Term,
    mutable: Term,
    /// Before this no renewal is tried, whatever the last one brought.
    next_ns: AtomicU64,
}

/// What a session knows that reads in place: its lease, and what the node wants back.
#[derive(Debug, Default)]
pub(crate) struct Holder {
    pub(crate) lease: Lease,
    /// The newest list of regions that the node wanted back.
    pub(crate) drained: AtomicU64,
    /// Held while the lease is renewed: the newest of these lists of which nothing is read any
    /// more.
    pub(crate) applied: tokio::sync::Mutex<u64>,
}

#[derive(Debug, Default)]
struct Term {
    until_ns: AtomicU64,
    /// Half of it is over.
    half_ns: AtomicU64,
}

impl Lease {
    /// Whether bytes that arrived before `now_ns` may be returned.
    #[inline]
    #[must_use]
    pub fn is_valid(&self, rows: Rows, now_ns: u64) -> bool {
        now_ns < self.term(rows).until_ns.load(Ordering::Acquire)
    }

    /// Whether the call that asks shall renew the lease.
    #[inline]
    #[must_use]
    pub fn is_due(&self, rows: Rows, now_ns: u64) -> bool {
        now_ns >= self.term(rows).half_ns.load(Ordering::Relaxed)
            && now_ns >= self.next_ns.load(Ordering::Relaxed)
    }

    /// A renewal that was sent at `sent_ns` has been answered. The newest answer counts, also
    /// where it names less than the one before: a grant may be gone.
    pub fn renewed(&self, sent_ns: u64, sealed: Duration, mutable: Duration) {
        self.sealed.set(sent_ns, sealed);
        self.mutable.set(sent_ns, mutable);
        self.tried(sent_ns);
    }

    /// A renewal that began at `sent_ns` has come to its end, in whatever way.
    pub fn tried(&self, sent_ns: u64) {
        let next_ns = sent_ns + RENEWALS_APART.as_nanos() as u64;
        self.next_ns.store(next_ns, Ordering::Relaxed);
    }

    fn term(&self, rows: Rows) -> &Term {
        match rows {
            Rows::Sealed => &self.sealed,
            Rows::Mutable => &self.mutable,
        }
    }
}

impl Term {
    fn set(&self, sent_ns: u64, time: Duration) {
        let held_ns = time.as_nanos() as u64 / 10 * 9;
        // The end first: who reads between the two renews once too often, never too late. Whoever
        // sees it also sees which regions it does not hold for.
        self.until_ns.store(sent_ns + held_ns, Ordering::Release);
        self.half_ns.store(sent_ns + held_ns / 2, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::Rows::{Mutable, Sealed};
    use super::*;

    const MS: u64 = 1_000_000;
    const TWO_S: Duration = Duration::from_secs(2);

    /// I-7: counted from the sending, a tenth short, renewed from its half on.
    #[test]
    fn ends_early_and_is_renewed_at_half() {
        let lease = Lease::default();
        assert!(!lease.is_valid(Sealed, 0) && lease.is_due(Sealed, 0));
        lease.renewed(1000 * MS, TWO_S, Duration::from_millis(500));
        assert!(lease.is_valid(Sealed, 2800 * MS - 1) && !lease.is_valid(Sealed, 2800 * MS));
        assert!(!lease.is_due(Sealed, 1900 * MS - 1) && lease.is_due(Sealed, 1900 * MS));
        assert!(lease.is_valid(Mutable, 1450 * MS - 1) && !lease.is_valid(Mutable, 1450 * MS));
    }

    /// I-7: a holder that is stopped between the copy and the check, or whose machine sleeps,
    /// finds the lease over.
    #[test]
    fn a_pause_past_the_end_is_noticed() {
        let lease = Lease::default();
        lease.renewed(0, TWO_S, TWO_S);
        let begun = 100 * MS;
        assert!(lease.is_valid(Sealed, begun) && !lease.is_due(Sealed, begun));
        let woken = begun + 3_600_000 * MS;
        assert!(!lease.is_valid(Sealed, woken) && lease.is_due(Sealed, woken));
    }

    /// An answer that took longer than the lease brings none.
    #[test]
    fn a_late_answer_is_counted_from_its_question() {
        let lease = Lease::default();
        let (sent, answered) = (1000 * MS, 4000 * MS);
        lease.renewed(sent, TWO_S, TWO_S);
        assert!(!lease.is_valid(Sealed, answered) && lease.is_due(Sealed, answered));
    }

    /// A node without a lease of its own gives none on mutable rows; it is not asked at every call.
    #[test]
    fn the_newest_answer_counts() {
        let lease = Lease::default();
        lease.renewed(0, TWO_S, TWO_S);
        lease.renewed(1000 * MS, TWO_S, Duration::ZERO);
        assert!(lease.is_valid(Sealed, 1001 * MS) && !lease.is_valid(Mutable, 1001 * MS));
        let apart = RENEWALS_APART.as_nanos() as u64;
        assert!(!lease.is_due(Mutable, 1000 * MS + apart - 1));
        assert!(lease.is_due(Mutable, 1000 * MS + apart));
        lease.renewed(2000 * MS, Duration::ZERO, Duration::ZERO);
        assert!(!lease.is_valid(Sealed, 2001 * MS));
    }
}
