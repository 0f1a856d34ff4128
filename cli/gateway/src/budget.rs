//! One budget for the buffers of all connections: commands that have arrived, and replies.
//!
//! A connection that finds the budget exhausted waits. One connection at a time may exceed the
//! budget instead, so that connections never wait only for each other, and any command fits any
//! budget. While one waits, connections that hold memory for a slow client are closed. The first
//! [`OWN_BYTES`] of each connection are outside the budget, so small commands never wait.

use std::cell::Cell;
use std::sync::Mutex;
use std::time::Duration;

use mneme_host::sync::lock;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use crate::limits::{OWN_BYTES, SLOW_CLIENT_BYTES_PER_S, SLOW_CLIENT_GRACE};

#[derive(Debug)]
pub(crate) struct Budget {
    pub(crate) limit: usize,
    account: Mutex<Account>,
    freed: Notify,
    /// The number of connections that wait for memory.
    waiting: watch::Sender<usize>,
}

#[derive(Debug, Default)]
struct Account {
    used: usize,
    /// The bytes of the connection that exceeds the budget. They are not part of `used`.
    overdraft: usize,
}

impl Budget {
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            limit,
            account: Mutex::default(),
            freed: Notify::new(),
            waiting: watch::Sender::new(0),
        }
    }

    pub(crate) fn used(&self) -> usize {
        let account = lock(&self.account);
        account.used + account.overdraft
    }

    pub(crate) fn waiting(&self) -> usize {
        *self.waiting.borrow()
    }

    /// Resolves once any connection is waiting for memory.
    pub(crate) async fn shortage(&self) {
        // The sender lives as long as `self`.
        drop(self.waiting.subscribe().wait_for(|count| *count > 0).await);
    }
}

/// What a connection takes memory for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Use {
    Input,
    Transaction,
    /// Replies, and the keys and rows of the commands being answered.
    Output,
}

/// One connection's part of the budget.
#[derive(Debug)]
pub(crate) struct Share<'a> {
    pub(crate) budget: &'a Budget,
    /// The bytes of each [`Use`].
    held: Cell<[usize; 3]>,
    has_overdraft: Cell<bool>,
    /// How long the connection has waited for its client since the client last caught up.
    waited: Cell<Duration>,
    /// The start of the part of the current wait that is not yet added to `waited`.
    waits_since: Cell<Option<Instant>>,
}

fn charge(held: [usize; 3]) -> usize {
    held.iter().sum::<usize>().saturating_sub(OWN_BYTES)
}

impl<'a> Share<'a> {
    pub(crate) fn new(budget: &'a Budget) -> Self {
        Self {
            budget,
            held: Cell::default(),
            has_overdraft: Cell::default(),
            waited: Cell::default(),
            waits_since: Cell::default(),
        }
    }

    /// Whether the connection holds any of the budget.
    pub(crate) fn is_charged(&self) -> bool {
        charge(self.held.get()) > 0
    }

    /// Raises the bytes of one use to `bytes`. Returns false if the budget is exhausted.
    #[inline]
    pub(crate) fn try_reserve(&self, what: Use, bytes: usize) -> bool {
        let mut held = self.held.get();
        if bytes <= held[what as usize] {
            return true;
        }
        held[what as usize] = bytes;
        self.change(held, false)
    }

    /// Like [`Share::try_reserve`], but waits until the memory is available.
    #[inline]
    pub(crate) async fn reserve(&self, what: Use, bytes: usize) {
        if !self.try_reserve(what, bytes) {
            Box::pin(self.wait_for_capacity(what, bytes)).await;
        }
    }

    async fn wait_for_capacity(&self, what: Use, bytes: usize) {
        let waiting = &self.budget.waiting;
        waiting.send_modify(|count| *count += 1);
        let _counted = OnDrop(|| waiting.send_modify(|count| *count -= 1));
        loop {
            let freed = self.budget.freed.notified();
            if self.try_reserve(what, bytes) {
                return;
            }
            freed.await;
        }
    }

    /// Records the bytes that each use has now, even if they exceed the budget.
    pub(crate) fn settle(&self, held: [usize; 3]) {
        self.change(held, true);
    }

    fn change(&self, held: [usize; 3], is_taken: bool) -> bool {
        let before = charge(self.held.get());
        let after = charge(held);
        if before != after {
            let mut account = lock(&self.budget.account);
            let had_overdraft = self.has_overdraft.get();
            let others = account.used - if had_overdraft { 0 } else { before };
            let fits = after == 0 || others + after <= self.budget.limit;
            let overdraws = !fits && (had_overdraft || account.overdraft == 0);
            if !(fits || overdraws || is_taken) {
                return false;
            }
            account.used = others + if overdraws { 0 } else { after };
            if overdraws || had_overdraft {
                account.overdraft = if overdraws { after } else { 0 };
            }
            drop(account);
            self.has_overdraft.set(overdraws);
            if after < before || overdraws != had_overdraft {
                self.budget.freed.notify_waiters();
            }
        }
        self.held.set(held);
        true
    }

    /// Resolves when the connection should be closed as too slow: it holds memory that another one
    /// awaits, and has waited `SLOW_CLIENT_GRACE` for its client. Poll it during each such wait.
    pub(crate) async fn overdue(&self) {
        self.waits_since.set(Some(Instant::now()));
        let _counted = OnDrop(|| {
            self.count_wait();
            self.waits_since.take();
        });
        loop {
            sleep(SLOW_CLIENT_GRACE.saturating_sub(self.count_wait())).await;
            self.budget.shortage().await;
            if !self.is_charged() {
                sleep(SLOW_CLIENT_GRACE).await;
            } else if self.count_wait() >= SLOW_CLIENT_GRACE {
                return;
            }
        }
    }

    /// Adds the present wait to `waited`, and returns the sum.
    fn count_wait(&self) -> Duration {
        if let Some(since) = self.waits_since.get() {
            let now = Instant::now();
            self.waited.set(self.waited.get() + (now - since));
            self.waits_since.set(Some(now));
        }
        self.waited.get()
    }

    /// Reduces `waited` by the time that moving `bytes` takes at the slowest acceptable rate.
    pub(crate) fn credit(&self, bytes: usize) {
        let earned = Duration::from_micros(bytes as u64 * 1_000_000 / SLOW_CLIENT_BYTES_PER_S);
        self.waited.set(self.count_wait().saturating_sub(earned));
    }

    /// Forgets the waits for the client, which has caught up.
    pub(crate) fn reset_waits(&self) {
        self.waited.take();
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        self.settle([0; 3]);
    }
}

struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    /// I-12: at most one connection exceeds the budget.
    #[test]
    fn only_one_connection_exceeds_the_budget() {
        let budget = Budget::new(100);
        let [first, large, last] = [(); 3].map(|()| Share::new(&budget));
        assert!(first.try_reserve(Use::Input, OWN_BYTES + 60));
        assert!(large.try_reserve(Use::Output, OWN_BYTES + 1000));
        assert!(last.try_reserve(Use::Output, OWN_BYTES + 40));
        let mut more = Box::pin(last.reserve(Use::Input, 1));
        assert_eq!(((&mut more).now_or_never(), budget.waiting()), (None, 1));
        assert!(large.try_reserve(Use::Input, 1000));
        assert_eq!(budget.used(), 2100);
        drop(large);
        assert_eq!((more.now_or_never(), budget.waiting()), (Some(()), 0));
        drop((first, last));
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn a_client_that_moves_bytes_steadily_is_not_slow() {
        let budget = Budget::new(100);
        let share = Share::new(&budget);
        share.waited.set(SLOW_CLIENT_GRACE);
        share.credit(1);
        assert!(share.count_wait() > SLOW_CLIENT_GRACE / 2);
        share.credit(60 << 20);
        assert_eq!(share.count_wait(), Duration::ZERO);
    }
}
