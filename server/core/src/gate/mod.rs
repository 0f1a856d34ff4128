//! The gate of one serving thread, which shares the thread among tenants by their weights (I-13).
//!
//! While only one tenant is active, its requests bypass the gate: [`Gate::enter`] then compares two
//! numbers. Otherwise requests do their work in pieces, and take a turn for each. The gate gives
//! out about one piece's worth of turns, and then lets the runtime poll its sockets. So a small
//! request waits for a piece of a large one, not for all of it.
//!
//! Costs are in bytes: a piece that is received, stored or sent counts in full, and one that is
//! gathered for an answer counts a quarter.

mod deficits;
mod unsent;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use mneme_host::clock;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;

use crate::limits::{GATE_ROUND_BYTES, GATE_YIELDS, TENANT_ACTIVE, UNSENT_RECENT};
use deficits::{Deficits, Waiting};
use unsent::Unsent;

/// A tenant's weight and waiting time, shared by the gates of all serving threads.
#[derive(Debug, Default)]
pub(crate) struct Share {
    pub(crate) weight: AtomicU32,
    /// The total time for which its requests have waited for turns.
    pub(crate) queued_ns: AtomicU64,
}

/// A tenant's queue at one gate.
#[derive(Debug, Clone)]
pub(crate) struct Queue {
    index: usize,
    share: Arc<Share>,
}

/// A serving thread's gate.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    deficits: RefCell<Deficits<oneshot::Sender<()>>>,
    unsent: RefCell<Unsent>,
    /// The queue of the latest request.
    latest: Cell<Option<usize>>,
    /// Whether several tenants have been active lately.
    is_contended: Cell<bool>,
    /// Whether several tenants were active since [`Gate::run`] last checked.
    was_contended: Cell<bool>,
    wake: Arc<Notify>,
}

/// Schedules the pieces of one request: each waits for a turn in its tenant's queue at the gate.
#[derive(Debug)]
pub(crate) struct RequestScheduler {
    gate: Rc<Gate>,
    queue: Queue,
    /// Whether the request has had a turn to be received, and so has waited in line already.
    was_queued: Cell<bool>,
}

impl Gate {
    /// Adds the queue of a tenant.
    pub(crate) fn add_queue(&self, share: Arc<Share>) -> Queue {
        let index = self.deficits.borrow_mut().add_queue();
        Queue { index, share }
    }

    /// Notes a request of a tenant. Returns `None` if it bypasses the gate.
    pub(crate) fn enter(self: &Rc<Self>, queue: &Queue) -> Option<RequestScheduler> {
        let latest = self.latest.replace(Some(queue.index));
        if latest.is_some_and(|latest| latest != queue.index) {
            self.was_contended.set(true);
            if !self.is_contended.replace(true) {
                self.wake.notify_one();
            }
        }
        if !self.is_contended.get() {
            return None;
        }
        let weight = queue.share.weight.load(Ordering::Relaxed);
        self.deficits.borrow_mut().set_weight(queue.index, weight);
        Some(RequestScheduler {
            gate: Rc::clone(self),
            queue: queue.clone(),
            was_queued: Cell::new(false),
        })
    }

    /// Gives out the turns. Spawn it on the gate's thread; it never returns.
    pub(crate) async fn run(self: Rc<Self>) {
        let mut looked = clock::now();
        loop {
            let now = clock::now();
            if now >= looked + TENANT_ACTIVE {
                self.is_contended.set(self.was_contended.take());
                looked = now;
            }
            if self.give_turns(now) {
                for _ in 0..GATE_YIELDS {
                    tokio::task::yield_now().await;
                }
                continue;
            }
            let is_idle = self.deficits.borrow().is_empty();
            let woken = self.wake.notified();
            match (is_idle, self.is_contended.get()) {
                (true, false) => woken.await,
                (true, true) => drop(timeout(TENANT_ACTIVE, woken).await),
                // Sends wait until earlier pieces are acknowledged or too old to count.
                (false, _) => drop(timeout(UNSENT_RECENT / 2, woken).await),
            }
        }
    }

    /// Wakes queued requests worth about `GATE_ROUND_BYTES`. Returns whether it woke any.
    fn give_turns(&self, now: Instant) -> bool {
        let mut deficits = self.deficits.borrow_mut();
        let mut unsent = self.unsent.borrow_mut();
        unsent.forget(now);
        let mut given_bytes = 0;
        while given_bytes < GATE_ROUND_BYTES
            && let Some(next) = deficits.pop(|queue| unsent.has_room(queue, now))
        {
            given_bytes += next.cost_bytes.max(1);
            // The request may have ended with its link.
            let _ = next.item.send(());
        }
        given_bytes > 0
    }
}

impl RequestScheduler {
    /// Waits for the turn to read a piece of the request.
    pub(crate) async fn receive(&self, bytes: usize) {
        self.wait(bytes, false, self.was_queued.replace(true)).await;
    }

    /// Waits for the first turn of a request's work.
    pub(crate) async fn begin(&self, cost_bytes: usize) {
        if !self.try_begin(cost_bytes) {
            self.wait(cost_bytes, false, self.was_queued.get()).await;
        }
    }

    /// Takes the first turn of a request's work, unless the request would have to wait for it.
    pub(crate) fn try_begin(&self, cost_bytes: usize) -> bool {
        (self.gate.deficits.borrow_mut()).try_pass(self.queue.index, cost_bytes)
    }

    /// Waits for the turn of a further piece of work.
    pub(crate) async fn resume(&self, cost_bytes: usize) {
        self.wait(cost_bytes, false, true).await;
    }

    /// Waits for the turn to send a piece of the answer, and until few bytes are unacknowledged.
    pub(crate) async fn send(&self, piece: &mut [Bytes]) {
        let bytes = piece.iter().map(Bytes::len).sum();
        self.wait(bytes, true, true).await;
        let mut unsent = self.gate.unsent.borrow_mut();
        unsent.track(self.queue.index, piece, clock::now(), &self.gate.wake);
    }

    /// Charges the tenant for work that did not queue, which delays its next turn accordingly.
    pub(crate) fn charge(&self, cost_bytes: usize) {
        let mut deficits = self.gate.deficits.borrow_mut();
        deficits.charge(self.queue.index, cost_bytes);
    }

    async fn wait(&self, cost_bytes: usize, is_send: bool, has_begun: bool) {
        let (item, turn) = oneshot::channel();
        let since = clock::now();
        let waiting = Waiting {
            cost_bytes,
            is_send,
            item,
        };
        (self.gate.deficits.borrow_mut()).push(self.queue.index, waiting, has_begun);
        self.gate.wake.notify_one();
        // The sender is dropped unused only with the thread.
        let _ = turn.await;
        let waited_ns = clock::since(since).as_nanos() as u64;
        (self.queue.share.queued_ns).fetch_add(waited_ns, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_tenant_bypasses_the_gate() {
        let gate = Rc::new(Gate::default());
        let [red, blue] = [(); 2].map(|()| gate.add_queue(Arc::default()));
        assert!((0..3).all(|_| gate.enter(&red).is_none()));
        assert!(gate.enter(&blue).is_some() && gate.enter(&red).is_some());
    }
}
