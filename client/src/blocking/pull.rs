//! The blocking driver of pulls. While a call needs only mapped memory, the row cache and open TCP
//! connections, the caller's thread does all its work and never enters the runtime.

use std::cell::Cell;
use std::sync::Arc;
use std::task::{Context, Waker};

use futures::FutureExt;
use mneme_host::clock;
use mneme_net::tcp::SentCall;
use tokio::time::timeout;

use super::Table;
use super::driver::Driver;
use crate::limits::{DIRECT_WAIT, FRAME_ROWS_BYTES, IN_PLACE_PIECE_BYTES, THREAD_SWITCH};
use crate::pull::call::Call;
use crate::pull::{Outcome, PullArgs};
use crate::signal::Signal;
use crate::{PullOptions, Status};

impl Driver {
    pub(super) fn pull(&self, call: &mut Call<'_>) -> Vec<Outcome> {
        let signal = Arc::<Signal>::default();
        let waker = Waker::from(Arc::clone(&signal));
        let busy = self.polling_of_thread();
        let mut _within = None;
        let mut waiting = None;
        let has_given_way = Cell::new(false);
        busy.begin_direct();
        while call.poll(&mut Context::from_waker(&waker)).is_pending() {
            let Some(mut wait) = call.direct_wait() else {
                tracing::debug!("the pull goes on with the runtime");
                drop(waiting.take());
                _within = Some(self.runtime.enter());
                self.pull_with_runtime(call);
                break;
            };
            let spins = || wait.spins_until.is_some_and(|at| clock::now() < at) && busy.may_poll();
            let callers = waiting.get_or_insert_with(|| Arc::clone(&self.waiting));
            let is_crowded = Arc::strong_count(callers) - 1 > self.cores;
            // If a yield lets other callers run, more polls would only take the core from them.
            let polls = || {
                let began = is_crowded.then(clock::now);
                let polled = !has_given_way.get() && busy.poll_again(|| wait.coalescer.arrivals());
                if polled && began.is_some_and(|began| clock::since(began) > THREAD_SWITCH) {
                    has_given_way.set(true);
                }
                polled
            };
            if !wait.sockets.is_empty() {
                SentCall::wait_for_any(&mut wait.sockets, || spins() || polls(), wait.until);
                continue;
            }
            while !signal.is_set() && polls() && clock::now() < wait.until {}
            signal.sleep(wait.until);
        }
        busy.end();
        if call.abandon_requests() {
            // Not left to the jobs' thread, which may be busy: other callers wait for a shared
            // frame.
            self.wake_background_thread();
        }
        call.outcomes().collect()
    }

    fn pull_with_runtime(&self, call: &mut Call<'_>) {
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
        let mut call = Call::new(1);
        call.add(args);
        self.pull(&mut call).swap_remove(0)
    }
}

impl Table {
    /// Reads rows in place, and gives them to `take` in pieces that stay in the processor's cache,
    /// each with its first position. Unless it returns true, the caller must discard them all, and
    /// pull.
    #[doc(hidden)]
    #[must_use]
    pub fn read_in_place(&self, keys: &[u64], take: impl FnMut(usize, &[u8])) -> bool {
        let row_bytes = self.spec().row_bytes() as usize;
        let count = (IN_PLACE_PIECE_BYTES / row_bytes).min(keys.len()).max(1);
        let mut rows = vec![0; count * row_bytes];
        let mut statuses = vec![Status::Found; count];
        self.inner
            .pull_args(keys, &mut rows, &mut statuses, &PullOptions::default())
            .read_pieces(take)
    }

    #[inline(always)]
    pub(crate) fn run_pull(&self, mut args: PullArgs<'_>) -> Outcome {
        let _span = self.inner.pull_span(args.keys).entered();
        args.read_in_place()
            .unwrap_or_else(|| self.driver.pull_one(args))
    }
}
