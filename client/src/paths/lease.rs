//! The client's side of its lease on a node's mapped memory (I-7).
//!
//! This module is pure: the caller passes times, in nanoseconds of `crate::clock`. The client
//! counts a lease from when it *sent* the renewal, and ends it a tenth early. The node's view of
//! the lease therefore lasts longer, despite network delay and clock drift. There is no timer: a
//! call that finds less than half of the lease left renews it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mneme_net::SingleFlight;

use crate::limits::RENEWALS_APART;

/// The kind of rows that a lease covers. The kinds expire separately, because a node cannot lease
/// mutable regions for longer than its own lease from the catalogue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rows {
    /// Rows of a sealed table, which never change.
    Sealed,
    /// Rows of a mutable table.
    Mutable,
}

/// A lease on sealed and on mutable rows. Many threads read it; one at a time renews it.
#[derive(Debug, Default)]
pub struct Lease {
    sealed: Term,
    mutable: Term,
    /// The earliest time of the next renewal, whatever the outcome of the last one.
    next_ns: AtomicU64,
}

/// The state of a session that reads in place: its lease, and its progress in giving back the
/// regions that the node is draining.
#[derive(Debug, Default)]
pub(crate) struct LeaseState {
    pub(crate) lease: Lease,
    /// The number of the newest drain list (regions to give back) that the node has sent.
    pub(crate) drained: AtomicU64,
    /// The number of the newest drain list whose regions are no longer read.
    pub(crate) applied: AtomicU64,
    pub(crate) renewing: SingleFlight<()>,
}

#[derive(Debug, Default)]
struct Term {
    until_ns: AtomicU64,
    /// The time at which half of the lease is over.
    half_ns: AtomicU64,
}

impl Lease {
    /// Whether bytes that arrived before `now_ns` may be returned.
    #[inline]
    #[must_use]
    pub fn is_valid(&self, rows: Rows, now_ns: u64) -> bool {
        now_ns < self.term(rows).until_ns.load(Ordering::Acquire)
    }

    /// Whether the caller should renew the lease.
    #[inline]
    #[must_use]
    pub fn is_due(&self, rows: Rows, now_ns: u64) -> bool {
        now_ns >= self.term(rows).half_ns.load(Ordering::Relaxed)
            && now_ns >= self.next_ns.load(Ordering::Relaxed)
    }

    /// Applies the answer to a renewal that was sent at `sent_ns`. The newest answer wins even if
    /// it shortens the lease, because a grant may have been revoked.
    pub fn renewed(&self, sent_ns: u64, sealed: Duration, mutable: Duration) {
        self.sealed.set(sent_ns, sealed);
        self.mutable.set(sent_ns, mutable);
        self.tried(sent_ns);
    }

    /// Records a renewal attempt from `sent_ns`, successful or not, which delays the next one.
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
        // Store the end first: a reader between the two stores then renews too early, never too
        // late. `Release` ensures that a reader of the new end also sees which regions were
        // detached.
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

    /// I-7: a lease counts from the request, ends a tenth early, and is due after half of it.
    #[test]
    fn ends_early_and_is_renewed_at_half() {
        let lease = Lease::default();
        assert!(!lease.is_valid(Sealed, 0) && lease.is_due(Sealed, 0));
        lease.renewed(1000 * MS, TWO_S, Duration::from_millis(500));
        assert!(lease.is_valid(Sealed, 2800 * MS - 1) && !lease.is_valid(Sealed, 2800 * MS));
        assert!(!lease.is_due(Sealed, 1900 * MS - 1) && lease.is_due(Sealed, 1900 * MS));
        assert!(lease.is_valid(Mutable, 1450 * MS - 1) && !lease.is_valid(Mutable, 1450 * MS));
    }

    /// I-7: a client that is paused between the copy and the check, or whose machine is suspended,
    /// finds the lease expired.
    #[test]
    fn a_pause_past_the_end_is_noticed() {
        let lease = Lease::default();
        lease.renewed(0, TWO_S, TWO_S);
        let begun = 100 * MS;
        assert!(lease.is_valid(Sealed, begun) && !lease.is_due(Sealed, begun));
        let woken = begun + 3_600_000 * MS;
        assert!(!lease.is_valid(Sealed, woken) && lease.is_due(Sealed, woken));
    }

    /// An answer that takes longer than the lease yields no valid lease.
    #[test]
    fn a_late_renewal_counts_from_when_it_was_sent() {
        let lease = Lease::default();
        let (sent, answered) = (1000 * MS, 4000 * MS);
        lease.renewed(sent, TWO_S, TWO_S);
        assert!(!lease.is_valid(Sealed, answered) && lease.is_due(Sealed, answered));
    }

    /// A node without a lease of its own grants none on mutable rows. Renewals are still spaced
    /// out.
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
