//! The blocking driver of pulls. While a call needs only mapped memory, the row cache and open TCP
//! connections, the caller's thread does all its work and never enters the runtime.

use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use futures::FutureExt;
use mneme_host::clock;
use mneme_host::pieces::is_large;
use mneme_net::tcp::readable;
use tokio::time::timeout;

use super::Table;
use super::driver::Driver;
use crate::limits::{DIRECT_WAIT, FRAME_ROWS_BYTES, THREAD_SWITCH};
use crate::paths::frames::coalescer::Coalescer;
use crate::pull::call::{Call, DrivenBy, Slot};
use crate::pull::reused::Pooled;
use crate::pull::{Outcome, PullArgs};
use crate::signal::Signal;
use crate::{InPlace, PullOptions};

/// What a thread keeps from call to call.
struct Caller {
    /// The thread sleeps on this while another one reads its answers.
    signal: Arc<Signal>,
    waker: Waker,
}

impl Caller {
    fn new() -> Self {
        let signal = Arc::<Signal>::default();
        Self {
            waker: Arc::clone(&signal).into(),
            signal,
        }
    }
}

impl Driver {
    pub(super) fn pull(&self, tables: &mut [Slot<'_>]) {
        thread_local!(static CALLER: Caller = Caller::new());
        let bytes = tables.iter().map(|own| own.args.out.rows.len()).sum();
        if is_large(bytes) && self.spread(tables, bytes) {
            return;
        }
        if CALLER.try_with(|own| self.pull_by(tables, own)).is_err() {
            self.pull_by(tables, &Caller::new());
        }
    }

    fn pull_by(&self, tables: &mut [Slot<'_>], caller: &Caller) {
        let Caller { signal, waker, .. } = caller;
        let callers = Arc::clone(&self.waiting);
        let is_crowded = Arc::strong_count(&callers) - 1 > self.cores;
        let driven_by = [DrivenBy::Thread, DrivenBy::Crowd][usize::from(is_crowded)];
        let mut work = Pooled::take();
        let mut _within = None;
        let mut call = Call::new(tables, &mut work, driven_by);
        let busy = self.polling_of_thread();
        let mut has_given_way = false;
        busy.begin_direct();
        while call.poll(&mut Context::from_waker(waker)).is_pending() {
            let now = clock::now();
            let Some(wait) = call.direct_wait(now) else {
                tracing::debug!("the pull goes on with the runtime");
                drop(callers);
                _within = Some(self.runtime.enter());
                self.pull_with_runtime(&mut call);
                break;
            };
            let spins = || wait.spins_until.is_some_and(|at| now < at) && busy.may_poll();
            // If a yield lets other callers run, more polls would only take the core from them.
            let mut polls = || {
                let began = is_crowded.then(clock::now);
                let arrivals = || call.coalescer().map_or(0, Coalescer::arrivals);
                let polled = !has_given_way && busy.poll_again(arrivals);
                has_given_way |= polled && began.is_some_and(|at| clock::since(at) > THREAD_SWITCH);
                polled
            };
            if wait.sockets == 0 {
                while !signal.is_set() && polls() && clock::now() < wait.until {}
                signal.sleep(wait.until);
                continue;
            }
            let ready = if !(spins() || polls()) {
                readable(call.sockets(), wait.until.saturating_duration_since(now))
            } else if wait.sockets > 1 {
                readable(call.sockets(), Duration::ZERO)
            } else {
                // Polling the socket by reading it saves a system call.
                1
            };
            call.mark_readable(ready);
        }
        busy.end();
        if call.end() {
            // Other callers wait for a shared frame, and the jobs' thread may be too busy for it.
            self.wake_background_thread();
        }
    }

    fn pull_with_runtime(&self, call: &mut Call<'_, '_>) {
        // A small call computes too little to hold others up, and wakes tasks faster from within.
        if call.bytes <= FRAME_ROWS_BYTES {
            self.pause.end();
            self.busy.begin();
            let ended = self.runtime.block_on(timeout(DIRECT_WAIT, call.run()));
            self.busy.end();
            if ended.is_ok() {
                return self.hand_over_tasks();
            }
        }
        // After an interrupt, the outcomes say so.
        let _ = self.busy_poll(call.run().map(Ok));
    }

    fn pull_one(&self, args: PullArgs<'_>) -> Outcome {
        let mut table = [Slot::new(args, 0)];
        self.pull(&mut table);
        table[0].outcome()
    }
}

impl Table {
    /// Lets `work` read the rows of `keys` in place. If this returns false, the caller must discard
    /// what it has read, and make an ordinary pull.
    #[doc(hidden)]
    #[must_use]
    pub fn read_in_place(
        &self,
        keys: &[u64],
        options: &PullOptions,
        work: &mut dyn FnMut(&InPlace<'_>),
    ) -> bool {
        let mut args = self.inner.pull_args(keys, &mut [], &mut [], options);
        args.read_pieces(work).is_some()
    }

    #[inline(always)]
    pub(crate) fn run_pull(&self, mut args: PullArgs<'_>) -> Outcome {
        let _span = self.inner.pull_span(args.keys).entered();
        match args.read_in_place(&mut None) {
            Some(result) => result.map(|()| Vec::new()),
            None => self.driver.pull_one(args),
        }
    }
}
