//! The node's clock and its lease.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mneme_proto::refusal::Refusal;

use crate::limits::{CLIENT_LEASE, NODE_LEASE_HELD};

/// Milliseconds since the machine started.
#[must_use]
pub fn now_ms() -> u64 {
    mneme_host::clock::boot_ns() / 1_000_000
}

/// The node's lease with the catalogue. The node counts it from the time when it sent the renewal,
/// and ends it ten percent early.
#[derive(Debug, Default)]
pub struct Lease {
    /// The lease is not valid before this time.
    from_ms: AtomicU64,
    until_ms: AtomicU64,
}

impl Lease {
    /// The lease of a process whose predecessor is known to be dead at `now_ms`. It starts one
    /// client lease later, because clients may read the predecessor's mutable rows directly until
    /// then (I-3).
    #[must_use]
    pub const fn after_readers(now_ms: u64) -> Self {
        Self {
            from_ms: AtomicU64::new(now_ms + CLIENT_LEASE.as_millis() as u64),
            until_ms: AtomicU64::new(0),
        }
    }

    /// The time from `now_ms` until the lease may become valid.
    #[must_use]
    pub fn begins_in(&self, now_ms: u64) -> Duration {
        Duration::from_millis(self.from_ms.load(Ordering::Acquire).saturating_sub(now_ms))
    }

    /// Ends the lease for good, because the process stops.
    pub fn end(&self) {
        self.from_ms.store(u64::MAX, Ordering::SeqCst);
    }

    /// Whether [`Lease::end`] was called.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.from_ms.load(Ordering::Acquire) == u64::MAX
    }

    /// Extends the lease after the catalogue has answered a renewal sent at `sent_ms`.
    pub fn renewed(&self, sent_ms: u64) {
        let until = sent_ms + NODE_LEASE_HELD.as_millis() as u64;
        self.until_ms.fetch_max(until, Ordering::Release);
    }

    /// When the latest renewal that has taken effect was sent; 0 before the first.
    pub fn renewed_ms(&self) -> u64 {
        let until_ms = self.until_ms.load(Ordering::Acquire);
        until_ms.saturating_sub(NODE_LEASE_HELD.as_millis() as u64)
    }

    /// The current time, and whether the lease is valid.
    #[must_use]
    pub fn moment(&self) -> Moment {
        let now_ms = now_ms();
        Moment {
            now_ms,
            lease_live: self.is_live(now_ms),
            renewed_ms: self.renewed_ms(),
        }
    }

    /// The remaining time of the lease at `now_ms`; 0 if it is not valid.
    #[must_use]
    pub fn left_ms(&self, now_ms: u64) -> u64 {
        // `Acquire`: a thread that sees a renewal also sees the demotions that preceded it.
        let until_ms = self.until_ms.load(Ordering::Acquire);
        if now_ms < self.from_ms.load(Ordering::Acquire) {
            0
        } else {
            until_ms.saturating_sub(now_ms)
        }
    }

    /// Whether mutable shards may be served at `now_ms` (I-3).
    #[must_use]
    pub fn is_live(&self, now_ms: u64) -> bool {
        self.left_ms(now_ms) > 0
    }
}

/// The time at which a request is processed, and whether the node's lease is valid then.
#[derive(Debug, Clone, Copy)]
pub struct Moment {
    /// Milliseconds of the node's clock.
    pub now_ms: u64,
    /// Whether mutable shards may be served.
    pub lease_live: bool,
    /// When the latest renewal of the lease was sent; 0 before the first.
    pub renewed_ms: u64,
}

impl Moment {
    /// Refuses mutable work without a live lease (I-3).
    ///
    /// # Errors
    /// [`Refusal::Unavailable`].
    #[inline(always)]
    pub fn check_lease(&self) -> Result<(), Refusal> {
        if self.lease_live {
            return Ok(());
        }
        let why = "the node's lease with the catalogue is over, so it serves no mutable rows";
        Err(Refusal::unavailable(why))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// I-3: the lease counts from the renewal's sending, ends early, and is never shortened by a
    /// late answer.
    #[test]
    fn a_lease_expires_earlier_at_the_node_than_at_the_catalogue() {
        let lease = Lease::default();
        assert!(!lease.is_live(0));
        lease.renewed(1000);
        lease.renewed(500);
        assert!(lease.is_live(1000 + 2249));
        assert!(!lease.is_live(1000 + 2250));
        assert_eq!(lease.left_ms(1000 + 2150), 100);
        assert_eq!(lease.left_ms(1000 + 2350), 0);
        assert!(now_ms() > 0);
    }

    /// I-3: a client may read the dead process's rows directly until the client's lease ends.
    #[test]
    fn a_successor_waits_for_its_predecessors_readers() {
        let lease = Lease::after_readers(1000);
        lease.renewed(1500);
        assert_eq!(lease.begins_in(1500), Duration::from_millis(1500));
        assert!(!lease.is_live(2999) && lease.left_ms(2999) == 0);
        assert!(lease.is_live(3000) && lease.left_ms(3000) == 750);
    }
}
