//! The load of the program itself. A binding's caller may get a result long after its node has
//! answered, because it waits for an interpreter's lock or for an event loop. No node's [`Load`]
//! shows that, so the program has one of its own.
//!
//! It applies only if calls fail in the program's queue, or if the program gives each call the time
//! that its request has left. Otherwise a late result may be worth more than a refusal.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::{Demand, Ended, InFlight, Load, Timeouts, lasts, ns};
use crate::limits::{PROGRAM_PAUSE_MIN, PROGRAM_SLEEP};

/// What the caller of a binding has got.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivered {
    /// Its rows, which may be late.
    Rows,
    /// The error of a call that has spent its time in a queue of the binding.
    QueueError,
    /// Any other error.
    Error,
}

/// The calls of one client, from their beginning until the caller has their results.
#[derive(Debug, Default)]
pub(crate) struct Program {
    load: Arc<Load>,
    /// Until when calls are counted, or 0.
    watched_until_ns: AtomicU64,
    timeouts: Timeouts,
    /// When a call last began or ended, and the sum of all long times in which none did.
    active_ns: AtomicU64,
    paused_ns: AtomicU64,
}

impl Program {
    /// Whether [`Program::watched_at`] has to be asked.
    #[inline]
    pub(crate) fn may_be_watched(&self) -> bool {
        self.watched_until_ns.load(Relaxed) > 0
    }

    /// The time, if calls are to be counted.
    pub(crate) fn watched_at(&self, now_ns: impl FnOnce() -> u64) -> Option<u64> {
        lasts(&self.watched_until_ns, now_ns)
    }

    /// Whether there is no room for a call that begins now.
    pub(crate) fn is_full(&self, now_ns: u64, demand: Demand) -> bool {
        self.note_activity(now_ns);
        self.load.is_full(now_ns, demand)
    }

    /// For how long a thread should sleep before it raises a refusal. `None` if the program's queue
    /// does not shorten its timeouts, since that queue would then grow without end.
    ///
    /// A call that is refused with most of its time left shows that the program has more threads
    /// than it can use. Such a thread would go on to refuse each request as it arrives, and hold
    /// the interpreter while rows wait for it.
    pub(crate) fn sleep_after_refusal(&self, demand: Demand) -> Option<Duration> {
        let half = (demand.within / 2).min(*PROGRAM_SLEEP.end());
        let sleeps = !demand.is_shortened && PROGRAM_SLEEP.contains(&half);
        (self.timeouts.are_remainders()).then_some(half * u32::from(sleeps))
    }

    pub(crate) fn enter(&self, demand: Demand) -> InFlight {
        let mut call = InFlight::new(&self.load, demand);
        call.paused_ns = self.paused_ns.load(Relaxed);
        call
    }

    fn note_activity(&self, now_ns: u64) {
        let gap_ns = now_ns.saturating_sub(self.active_ns.swap(now_ns, Relaxed));
        if gap_ns >= ns(PROGRAM_PAUSE_MIN) {
            self.paused_ns.fetch_add(gap_ns, Relaxed);
        }
    }

    /// Records that the caller has the result of a call that could take `within`.
    #[inline]
    pub(crate) fn delivered(
        &self,
        call: Option<InFlight>,
        [took, within]: [Duration; 2],
        result: Delivered,
        now_ns: impl FnOnce() -> u64,
    ) {
        self.timeouts.add(within);
        if let Some(call) = call {
            self.ended(now_ns(), &call, took, within);
        } else if took > within
            && (result == Delivered::QueueError || self.timeouts.are_remainders())
        {
            self.load.watch(now_ns(), took);
            self.follow_watch();
        }
    }

    #[cold]
    fn ended(&self, now_ns: u64, call: &InFlight, took: Duration, within: Duration) {
        self.note_activity(now_ns);
        // No refusal would have shortened a pause, such as a garbage collection.
        let paused = Duration::from_nanos(self.paused_ns.load(Relaxed) - call.paused_ns);
        let call = Ended::of(Some(call), 0, took.saturating_sub(paused));
        if call.took <= within {
            self.load.answered(now_ns, call);
        } else {
            self.load.missed(now_ns, call, true);
            self.follow_watch();
        }
    }

    fn follow_watch(&self) {
        (self.watched_until_ns).fetch_max(self.load.watched_until_ns.load(Relaxed), Relaxed);
    }
}
