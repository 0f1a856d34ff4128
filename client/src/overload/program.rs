//! The load of the program itself. A binding's caller may get a result long after its node has
//! answered, because it waits for an interpreter's lock or for an event loop. No node's [`Load`]
//! shows that, so the program has one of its own.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use super::{Ended, Load, lasts};

/// The calls of one client, from their beginning until the caller has their rows.
#[derive(Debug, Default)]
pub(crate) struct Program {
    pub(crate) load: Arc<Load>,
    /// As that of [`super::Overloads`].
    watched_until_ns: AtomicU64,
    /// Whether a result has been timely since shedding last began. If none is, the program is late
    /// for a reason of its own, and late rows serve it better than refusals.
    was_timely: AtomicBool,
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

    /// Records that the caller has the rows of a call that could take `within`.
    #[inline]
    pub(crate) fn delivered(&self, call: Ended, within: Duration, now_ns: impl FnOnce() -> u64) {
        if call.took > within {
            return self.missed(now_ns(), call);
        }
        if !self.was_timely.load(Relaxed) {
            self.was_timely.store(true, Relaxed);
        }
        if call.entry.is_some() {
            self.load.answered(now_ns(), call);
        }
    }

    #[cold]
    fn missed(&self, now_ns: u64, call: Ended) {
        let load = &self.load;
        // A call that is alone has not waited for others, so no refusal would have helped it.
        let is_alone = call.entry.is_some_and(|own| own.ahead == 0);
        if !load.sheds(now_ns) && (is_alone || !self.was_timely.load(Relaxed)) {
            return;
        }
        if load.missed(now_ns, call, true) {
            self.was_timely.store(false, Relaxed);
        }
        (self.watched_until_ns).fetch_max(load.watched_until_ns.load(Relaxed), Relaxed);
    }
}
