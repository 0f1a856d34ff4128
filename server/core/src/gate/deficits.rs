//! Deficit round-robin over the queues of tenants (Shreedhar and Varghese, 1996). There is no I/O
//! and no clock.
//!
//! A queue is served while its deficit is positive. Work may cost more than is left, which the next
//! rounds pay back. An empty queue keeps some deficit, so a tenant that asks little never waits.

use std::collections::VecDeque;

use crate::limits::{GATE_BURST_BYTES, GATE_DEBT_BYTES_MAX, GATE_QUANTUM_BYTES};

/// Work that waits for its turn.
#[derive(Debug)]
pub(super) struct Waiting<T> {
    pub(super) cost_bytes: usize,
    /// Whether the work sends bytes, so that it must also wait until the link can take more.
    pub(super) is_send: bool,
    pub(super) item: T,
}

#[derive(Debug)]
struct Queue<T> {
    quantum: i64,
    deficit: i64,
    waiting: VecDeque<Waiting<T>>,
}

/// One queue for each tenant, known by its index.
#[derive(Debug)]
pub(super) struct Deficits<T> {
    queues: Vec<Queue<T>>,
    /// The queue whose turn it is.
    current: usize,
}

impl<T> Default for Deficits<T> {
    fn default() -> Self {
        Self {
            queues: Vec::new(),
            current: 0,
        }
    }
}

impl<T> Deficits<T> {
    /// Adds a queue of weight 1, and returns its index.
    pub(super) fn add_queue(&mut self) -> usize {
        self.queues.push(Queue {
            quantum: GATE_QUANTUM_BYTES,
            deficit: GATE_BURST_BYTES,
            waiting: VecDeque::new(),
        });
        self.queues.len() - 1
    }

    pub(super) fn set_weight(&mut self, queue: usize, weight: u32) {
        self.queues[queue].quantum = GATE_QUANTUM_BYTES * i64::from(weight.max(1));
    }

    /// Takes a cost from a queue's deficit.
    pub(super) fn charge(&mut self, queue: usize, cost_bytes: usize) {
        let deficit = &mut self.queues[queue].deficit;
        *deficit = (*deficit - cost_bytes as i64).max(-GATE_DEBT_BYTES_MAX);
    }

    /// Charges the cost and returns true if the queue is empty and has a positive deficit.
    pub(super) fn try_pass(&mut self, queue: usize, cost_bytes: usize) -> bool {
        let own = &self.queues[queue];
        let passes = own.waiting.is_empty() && own.deficit > 0;
        if passes {
            self.charge(queue, cost_bytes);
        }
        passes
    }

    /// Queues work. Work of a request that `has_begun` goes first, so that a tenant's requests end
    /// one after the other, and few hold memory at a time.
    pub(super) fn push(&mut self, queue: usize, waiting: Waiting<T>, has_begun: bool) {
        let own = &mut self.queues[queue].waiting;
        if has_begun {
            own.push_front(waiting)
        } else {
            own.push_back(waiting)
        }
    }

    /// Whether no work waits.
    pub(super) fn is_empty(&self) -> bool {
        self.queues.iter().all(|queue| queue.waiting.is_empty())
    }

    /// Dequeues the next work and charges its cost. A queue's sends are skipped unless it
    /// `may_send`. A queue that has only skipped sends keeps its deficit.
    pub(super) fn pop(&mut self, may_send: impl Fn(usize) -> bool) -> Option<Waiting<T>> {
        let next_of = |at: usize, queue: &Queue<T>| {
            let may_run = |next: &Waiting<T>| !next.is_send || may_send(at);
            queue.waiting.iter().position(may_run)
        };
        let is_ready = |at: usize, queue: &Queue<T>| next_of(at, queue).is_some();
        let queues = self.queues.iter().enumerate();
        let ready = queues.filter(|(at, queue)| is_ready(*at, queue));
        let needed = |queue: &Queue<T>| (queue.quantum - queue.deficit).max(0) / queue.quantum;
        // The rounds in which no queue could be served are skipped.
        let rounds = ready.map(|(_, queue)| needed(queue)).min()?;
        if rounds > 0 {
            for (at, queue) in self.queues.iter_mut().enumerate() {
                if queue.waiting.is_empty() || is_ready(at, queue) {
                    let most = queue.quantum.max(GATE_BURST_BYTES);
                    queue.deficit = (queue.deficit + rounds * queue.quantum).min(most);
                }
            }
            self.current += 1;
        }
        let count = self.queues.len();
        let mut order = (0..count).map(|step| (self.current + step) % count);
        let at =
            order.find(|at| self.queues[*at].deficit > 0 && is_ready(*at, &self.queues[*at]))?;
        let position = next_of(at, &self.queues[at])?;
        let next = self.queues[at].waiting.remove(position)?;
        self.current = at;
        self.charge(at, next.cost_bytes);
        Some(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Queues that always have work of these costs, with these weights.
    fn backlog(tenants: &[(u32, usize)], is_send: bool) -> Deficits<usize> {
        let mut deficits = Deficits::default();
        for &(weight, cost_bytes) in tenants {
            let item = deficits.add_queue();
            deficits.set_weight(item, weight);
            for _ in 0..10_000 {
                let waiting = Waiting {
                    cost_bytes,
                    is_send,
                    item,
                };
                deficits.push(item, waiting, false);
            }
        }
        deficits
    }

    /// I-13: bytes follow the weights, whatever the sizes of the requests.
    #[test]
    fn busy_tenants_are_served_by_their_weights() {
        for costs in [
            [64 << 10, 64 << 10],
            [8 << 10, 1 << 20],
            [1 << 20, 16 << 10],
        ] {
            let mut deficits = backlog(&[(1, costs[0]), (3, costs[1])], false);
            let mut bytes = [0.0; 2];
            for _ in 0..9_000 {
                let next = deficits.pop(|_| true).unwrap();
                bytes[next.item] += next.cost_bytes as f64;
            }
            let ratio = bytes[1] / bytes[0];
            assert!((2.9..3.1).contains(&ratio), "{costs:?}: {ratio}");
        }
    }

    /// I-13: a tenant that asks for less than its share never waits behind a flood.
    #[test]
    fn a_light_tenant_does_not_wait_behind_a_busy_one() {
        let mut deficits = backlog(&[(1, 64 << 10)], true);
        let light = deficits.add_queue();
        for _ in 0..1_000 {
            assert!(deficits.try_pass(light, 20 << 10));
            assert!(!deficits.try_pass(0, 1));
            deficits.pop(|_| true).unwrap();
        }
    }

    #[test]
    fn a_tenant_that_cannot_send_does_not_block_others() {
        let mut deficits = backlog(&[(1000, 64 << 10), (1, 64 << 10)], true);
        assert!(deficits.pop(|_| false).is_none());
        for _ in 0..100 {
            assert_eq!(deficits.pop(|queue| queue == 1).unwrap().item, 1);
        }
        assert_eq!(deficits.pop(|_| true).unwrap().item, 0);
    }
}
