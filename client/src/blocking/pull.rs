//! The blocking driver of pulls. While a call needs only mapped memory, the row cache and open TCP
//! connections, the caller's thread does all its work and never enters the runtime.

use std::cell::Cell;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use futures::FutureExt;
use mneme_host::clock;
use mneme_net::tcp::readable;
use tokio::time::timeout;

use super::Table;
use super::driver::Driver;
use crate::limits::{
    DIRECT_WAIT, FRAME_ROWS_BYTES, IN_PLACE_PIECE_BYTES, REFUSALS_PER_YIELD, THREAD_SWITCH,
};
use crate::paths::frames::coalescer::Coalescer;
use crate::pull::call::{Call, DrivenBy, Slot};
use crate::pull::reused::Pooled;
use crate::pull::{Outcome, PullArgs};
use crate::signal::Signal;
use crate::{PullOptions, Status};

/// What a thread keeps from call to call.
struct Caller {
    /// The thread sleeps on this while another one reads its answers.
    signal: Arc<Signal>,
    waker: Waker,
    /// The number of consecutive calls that were refused in an overload.
    refusals: Cell<u32>,
}

impl Caller {
    fn new() -> Self {
        let signal = Arc::<Signal>::default();
        Self {
            waker: Arc::clone(&signal).into(),
            signal,
            refusals: Cell::new(0),
        }
    }
}

impl Driver {
    pub(super) fn pull(&self, tables: &mut [Slot<'_>]) {
        thread_local!(static CALLER: Caller = Caller::new());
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
        let refusals = (caller.refusals.get() + 1) * u32::from(call.was_refused());
        caller.refusals.set(refusals % REFUSALS_PER_YIELD);
        if refusals == REFUSALS_PER_YIELD {
            std::thread::yield_now();
        }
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
    /// Reads rows in place, and passes them to `take` in pieces, each with its first position. If
    /// this returns false, the caller must discard all pieces and make an ordinary pull.
    #[doc(hidden)]
    #[must_use]
    pub fn read_in_place(
        &self,
        keys: &[u64],
        options: &PullOptions,
        take: &mut dyn FnMut(usize, &mut [&[u8]]),
    ) -> bool {
        thread_local!(static PIECE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) });
        let row_bytes = self.inner.pulled_row_bytes(options);
        let count = (IN_PLACE_PIECE_BYTES / row_bytes).min(keys.len()).max(1);
        let mut rows = PIECE.take();
        rows.resize(rows.len().max(count * row_bytes), 0);
        let mut statuses = vec![Status::Found; count];
        let mut args = (self.inner).pull_args(keys, &mut rows, &mut statuses, options);
        let is_read = args.read_pieces(take);
        drop(args);
        PIECE.set(rows);
        is_read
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
