//! Busy polling: a thread that expects a packet soon polls for it instead of sleeping.
//!
//! Waking a sleeping thread takes tens of microseconds, especially on virtual machines, which is as
//! long as a small exchange itself. A waiting thread therefore polls for a bounded time, as long as
//! its recent waits were shorter than that bound. It yields to other threads between polls. When
//! waits grow longer, for example because all processors are busy, it sleeps at once.
//!
//! A yield hands a whole time slice to any CPU-bound thread on the same core, whatever its
//! priority. An arriving packet does not end that slice, whereas it wakes a sleeping thread.
//! Polling therefore pauses after a slow yield.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mneme_host::clock;
use tokio::sync::Notify;

use crate::limits::{POLLING_PAUSE_FACTOR, POLLING_PAUSE_MAX, YIELD_SLOW};

/// Busy polling for one thread, or one single-threaded runtime.
#[derive(Debug)]
#[repr(align(128))]
pub struct BusyPoll {
    waits: Waits,
    begun: Notify,
    origin: Instant,
}

/// Decides when to poll, from the lengths of recent waits. Times are nanoseconds of any clock.
#[derive(Debug, Default)]
struct Waits {
    bound_ns: u64,
    /// Moving average of the lengths of recent waits.
    usual_ns: AtomicU64,
    /// When the current wait began, or [`NOT_WAITING`].
    began_ns: AtomicU64,
    /// When the pause after a slow yield ends.
    paused_until_ns: AtomicU64,
}

const NOT_WAITING: u64 = u64::MAX;

impl BusyPoll {
    /// Creates a poller that polls for at most `bound` in each wait. Zero disables polling.
    #[must_use]
    pub fn new(bound: Duration) -> Arc<Self> {
        Arc::new(Self {
            waits: Waits::new(bound.as_nanos() as u64),
            begun: Notify::new(),
            origin: clock::now(),
        })
    }

    /// Marks the start of a wait, and starts polling if recent waits were short.
    pub fn begin(&self) {
        self.waits.begin(self.now_ns());
        if self.waits.is_short() {
            self.begun.notify_one();
        }
    }

    /// Like [`BusyPoll::begin`], for a caller that polls its socket itself. The polling task stays
    /// asleep, or it would make another thread that drives the runtime give its core away.
    #[inline]
    pub fn begin_direct(&self) {
        if self.waits.bound_ns > 0 {
            self.waits.begin(self.now_ns());
        }
    }

    /// Marks the end of the wait: the expected event has arrived.
    #[inline]
    pub fn end(&self) {
        if self.waits.bound_ns > 0 {
            self.waits.end(self.now_ns());
        }
    }

    /// The polling loop. Spawn it on the thread's runtime; it never returns.
    pub async fn run(self: Arc<Self>) {
        loop {
            self.begun.notified().await;
            while self.poll_again(|| 0) {
                // If no other task is ready, the runtime polls for I/O events without sleeping.
                tokio::task::yield_now().await;
            }
        }
    }

    /// Whether the thread should poll again instead of sleeping.
    pub fn may_poll(&self) -> bool {
        let now_ns = self.now_ns();
        self.waits.is_short() && self.waits.is_polling(now_ns)
    }

    /// If the thread should poll again instead of sleeping, lets other threads run and returns
    /// true. `progress` counts the short pieces of work of its peers, whose sum makes neither the
    /// yield slow nor the wait long.
    pub fn poll_again(&self, progress: impl Fn() -> u64) -> bool {
        if !self.waits.is_short() {
            return false;
        }
        let began_ns = self.now_ns();
        if !self.waits.is_polling(began_ns) {
            return false;
        }
        let before = progress();
        std::thread::yield_now();
        let now_ns = self.now_ns();
        let own_ns = (now_ns - began_ns) / (1 + progress() - before);
        self.waits.note_yield(now_ns - own_ns, now_ns);
        if let peers_ns @ 1.. = now_ns - began_ns - own_ns {
            let later = |began: u64| began.checked_add(peers_ns);
            let _ = (self.waits.began_ns).try_update(Ordering::Relaxed, Ordering::Relaxed, later);
        }
        true
    }

    fn now_ns(&self) -> u64 {
        clock::since(self.origin).as_nanos() as u64
    }
}

impl Waits {
    fn new(bound_ns: u64) -> Self {
        Self {
            bound_ns,
            began_ns: AtomicU64::new(NOT_WAITING),
            ..Self::default()
        }
    }

    fn begin(&self, now_ns: u64) {
        self.began_ns.store(now_ns, Ordering::Relaxed);
    }

    fn end(&self, now_ns: u64) {
        let began = self.began_ns.swap(NOT_WAITING, Ordering::Relaxed);
        if began == NOT_WAITING {
            return;
        }
        // Cap the sample, so that the average recovers quickly after one long sleep.
        let waited = now_ns.saturating_sub(began).min(4 * self.bound_ns);
        let usual = self.usual_ns.load(Ordering::Relaxed);
        self.usual_ns
            .store(usual - usual / 8 + waited / 8, Ordering::Relaxed);
    }

    fn note_yield(&self, began_ns: u64, now_ns: u64) {
        let took_ns = now_ns.saturating_sub(began_ns);
        if took_ns >= YIELD_SLOW.as_nanos() as u64 {
            let pause_ns =
                (took_ns * POLLING_PAUSE_FACTOR).min(POLLING_PAUSE_MAX.as_nanos() as u64);
            self.paused_until_ns
                .store(now_ns + pause_ns, Ordering::Relaxed);
        }
    }

    /// Whether recent waits were short enough to poll for.
    fn is_short(&self) -> bool {
        self.usual_ns.load(Ordering::Relaxed) < self.bound_ns
    }

    fn is_polling(&self, now_ns: u64) -> bool {
        let began = self.began_ns.load(Ordering::Relaxed);
        began != NOT_WAITING
            && now_ns.saturating_sub(began) < self.bound_ns
            && now_ns >= self.paused_until_ns.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Polling lasts at most the bound. Long waits turn it off, and short ones turn it on again.
    #[test]
    fn polls_while_waits_are_short() {
        let waits = Waits::new(1000);
        let mut now = 0;
        let mut wait = |ns: u64| {
            waits.begin(now);
            let polled = waits.is_short();
            assert_eq!(waits.is_polling(now + 999), ns > 0);
            assert!(!waits.is_polling(now + 1000));
            now += ns;
            waits.end(now);
            assert!(!waits.is_polling(now));
            polled
        };
        assert!(wait(500));
        assert!(wait(1_000_000));
        let off = (0..20).position(|_| !wait(100_000)).expect("turned off");
        assert!(off <= 2, "{off}");
        let on = (0..100).position(|_| wait(100)).expect("turned on");
        assert!(on <= 20, "{on}");
    }

    #[test]
    fn polling_pauses_after_a_slow_yield() {
        const MS: u64 = 1_000_000;
        let waits = Waits::new(MS);
        let polls_at = |now_ns| {
            waits.begin(now_ns);
            waits.is_polling(now_ns)
        };
        waits.note_yield(0, MS / 10);
        assert!(polls_at(MS));
        waits.note_yield(MS, 4 * MS);
        assert!(!polls_at(99 * MS) && polls_at(100 * MS));
        waits.note_yield(100 * MS, 60_000 * MS);
        assert!(!polls_at(60_249 * MS) && polls_at(60_250 * MS));
    }

    #[test]
    fn a_zero_bound_never_polls() {
        let waits = Waits::new(0);
        waits.begin(5);
        assert!(!waits.is_short() && !waits.is_polling(5));
        waits.end(6);
        waits.end(7);
        assert!(!waits.is_short());
    }

    #[test]
    fn a_direct_wait_polls_without_waking_the_task() {
        let poll = BusyPoll::new(Duration::from_hours(1));
        let is_woken = || std::pin::pin!(poll.begun.notified()).enable();
        poll.begin_direct();
        assert!(poll.may_poll() && !is_woken());
        poll.begin();
        assert!(is_woken());
    }

    /// The polling task lets other tasks run, and stops polling when the wait ends.
    #[test]
    fn a_runtime_polls_and_ends() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .expect("a runtime");
        let poll = BusyPoll::new(Duration::from_hours(1));
        let polling = runtime.spawn(Arc::clone(&poll).run());
        poll.begin();
        runtime.block_on(async {
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
        });
        poll.end();
        runtime.block_on(tokio::task::yield_now());
        assert!(!poll.waits.is_polling(poll.now_ns()));
        polling.abort();
    }
}
