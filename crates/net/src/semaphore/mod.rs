//! A fair semaphore that bounds the number of handshakes, links or other work.
//!
//! Each permit is charged to one or more [parties](Party). A party that is alone may
//! hold nearly all permits, but never so many that none is left for others (I-13).

mod shares;

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex};

use mneme_host::sync::lock;
use tokio::sync::oneshot;

use crate::cert::Principal;
use shares::Shares;

/// An owner that permits are charged to.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Party {
    /// A host: an IPv4 address, or the /64 network of an IPv6 address, since one host may own all
    /// of it.
    Host(IpAddr),
    /// A certificate's principal, [with its tenant](crate::Certificate::qualified).
    Principal(Principal),
    /// A user of this host.
    User(u32),
}

impl Party {
    /// The host at an address.
    #[must_use]
    pub fn at(addr: IpAddr) -> Self {
        Self::Host(match addr.to_canonical() {
            IpAddr::V4(v4) => v4.into(),
            IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64).into(),
        })
    }
}

/// A semaphore whose permits are shared fairly among parties. Clones share the permits.
#[derive(Debug, Clone)]
pub struct FairSemaphore(Arc<Mutex<Inner>>);

#[derive(Debug)]
struct Inner {
    permits: usize,
    shares: Shares<Party>,
    /// The slots of the wait queue, which are shared among parties by the same rule.
    queue: Shares<Party>,
    waiting: VecDeque<Waiting>,
}

#[derive(Debug)]
struct Waiting {
    parties: Vec<Party>,
    turn: oneshot::Sender<FairPermit>,
}

/// A permit. Dropping it releases it.
#[derive(Debug)]
pub struct FairPermit {
    of: FairSemaphore,
    parties: Vec<Party>,
}

impl FairSemaphore {
    /// Creates a semaphore with `permits` free permits. Up to `waiting` callers may wait in
    /// [`FairSemaphore::take`].
    #[must_use]
    pub fn new(permits: usize, waiting: usize) -> Self {
        Self(Arc::new(Mutex::new(Inner {
            permits,
            shares: Shares::new(permits),
            queue: Shares::new(waiting),
            waiting: VecDeque::new(),
        })))
    }

    /// Takes one permit and charges it to all of `parties`, if each is below its share.
    #[must_use]
    pub fn try_take(&self, parties: Vec<Party>) -> Option<FairPermit> {
        let taken = lock(&self.0).shares.try_take(&parties);
        taken.then(|| self.permit(parties))
    }

    /// Whether [`FairSemaphore::try_take`] would succeed at this moment.
    #[must_use]
    pub fn has_capacity(&self, parties: &[Party]) -> bool {
        lock(&self.0).shares.has_capacity(parties)
    }

    /// Waits for a permit. A released permit goes to the first waiter that is below its share.
    /// Returns `None` immediately if `parties` have used up their share of the wait queue.
    pub async fn take(self, parties: Vec<Party>) -> Option<FairPermit> {
        let (turn, called) = oneshot::channel();
        {
            let mut inner = lock(&self.0);
            if inner.shares.try_take(&parties) {
                drop(inner);
                return Some(self.permit(parties));
            }
            if !inner.queue.try_take(&parties) {
                return None;
            }
            inner.waiting.push_back(Waiting { parties, turn });
        }
        called.await.ok()
    }

    /// The number of permits that are taken.
    #[must_use]
    pub fn taken(&self) -> usize {
        let inner = lock(&self.0);
        inner.permits - inner.shares.free()
    }

    #[cfg(test)]
    fn waiting(&self) -> usize {
        lock(&self.0).waiting.len()
    }

    fn permit(&self, parties: Vec<Party>) -> FairPermit {
        FairPermit {
            of: self.clone(),
            parties,
        }
    }
}

impl Inner {
    /// Takes a permit for each waiter that may have one, and returns those waiters. Cancelled
    /// waiters are removed from the queue.
    fn called(&mut self) -> Vec<Waiting> {
        let mut called = Vec::new();
        let mut at = 0;
        let mut refused = None;
        while at < self.waiting.len() && self.shares.free() > 0 {
            let next = &self.waiting[at];
            let gone = next.turn.is_closed();
            // Waiters of the same parties often queue in a row. If one is refused, all are.
            let again = refused.is_some_and(|at: usize| self.waiting[at].parties == next.parties);
            if !gone && (again || !self.shares.try_take(&next.parties)) {
                refused = Some(at);
                at += 1;
                continue;
            }
            if let Some(next) = self.waiting.remove(at) {
                self.queue.give_back(&next.parties);
                called.extend((!gone).then_some(next));
            }
        }
        called
    }
}

impl Drop for FairPermit {
    fn drop(&mut self) {
        let called = {
            let mut inner = lock(&self.of.0);
            inner.shares.give_back(&self.parties);
            inner.called()
        };
        for Waiting { parties, turn } in called {
            // If the waiter was just cancelled, the permit is dropped and goes to the next one.
            let _ = turn.send(self.of.permit(parties));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(last: u8) -> Vec<Party> {
        vec![Party::at([10, 0, 0, last].into())]
    }

    #[test]
    fn a_host_is_its_ipv4_address_or_its_ipv6_network() {
        let at = |text: &str| Party::at(text.parse().expect("an address"));
        assert_eq!(at("::ffff:10.0.0.1"), at("10.0.0.1"));
        assert_ne!(at("10.0.0.1"), at("10.0.0.2"));
        assert_eq!(at("2001:db8::1"), at("2001:db8::ffff:2"));
        assert_ne!(at("2001:db8::1"), at("2001:db8:0:1::1"));
    }

    /// I-13: a host that holds its whole share and waits for more does not block other hosts. Its
    /// own waiters proceed as permits are released.
    #[tokio::test]
    async fn waiters_are_served_in_turn_and_none_starves() {
        let permits = FairSemaphore::new(18, 100);
        let mut held: Vec<FairPermit> = std::iter::from_fn(|| permits.try_take(host(1))).collect();
        assert_eq!(held.len(), 16);
        let waits = |last| tokio::spawn(permits.clone().take(host(last)));
        let first = waits(1);
        while permits.waiting() == 0 {
            tokio::task::yield_now().await;
        }
        let other = waits(2).await.expect("no panic");
        assert!(other.is_some(), "another host passes those who wait");
        held.truncate(8);
        assert!(first.await.expect("no panic").is_some());
        assert_eq!(permits.waiting(), 0);
    }

    #[tokio::test]
    async fn a_cancelled_waiter_holds_no_permit() {
        let permits = FairSemaphore::new(1, 8);
        let held = permits.try_take(host(1)).expect("a free permit");
        let gives_up = permits.clone().take(host(2));
        let at_once = std::time::Duration::ZERO;
        assert!(tokio::time::timeout(at_once, gives_up).await.is_err());
        assert_eq!(permits.waiting(), 1);
        drop(held);
        assert_eq!(permits.waiting(), 0);
        assert!(permits.try_take(host(3)).is_some());
    }

    #[tokio::test]
    async fn the_number_of_waiters_is_bounded() {
        let permits = FairSemaphore::new(1, 0);
        let _held = permits.try_take(host(1)).expect("a free permit");
        assert!(permits.clone().take(host(2)).await.is_none());
    }
}
