//! The waker of a future that a thread polls outside the runtime. There its computation, such as
//! merging a push, holds up no socket, timer or other caller.

use std::future::poll_fn;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::task::{Poll, Wake, Waker};
use std::time::Instant;

use mneme_host::clock;
use mneme_host::sync::lock;

#[derive(Default)]
pub(crate) struct Signal {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
enum State {
    #[default]
    Unset,
    Set,
    Sleeping,
    Awaited(Waker),
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        let before = std::mem::replace(&mut *lock(&self.state), State::Set);
        match before {
            State::Sleeping => self.changed.notify_one(),
            State::Awaited(task) => task.wake(),
            State::Unset | State::Set => {}
        }
    }
}

impl Signal {
    pub(crate) fn is_set(&self) -> bool {
        matches!(*lock(&self.state), State::Set)
    }

    /// Sleeps until the signal is set, at most until `until`, and clears it.
    pub(crate) fn sleep(&self, until: Instant) {
        let mut state = lock(&self.state);
        let left = until.saturating_duration_since(clock::now());
        if !matches!(*state, State::Set) && !left.is_zero() {
            *state = State::Sleeping;
            let woken = self.changed.wait_timeout(state, left);
            state = woken.unwrap_or_else(PoisonError::into_inner).0;
        }
        *state = State::Unset;
    }

    /// Waits within the runtime until the signal is set, and clears it.
    pub(crate) async fn wait(&self) {
        if self.is_set() {
            // Sockets and timers get a turn even if the future is always ready.
            tokio::task::yield_now().await;
        }
        let set = poll_fn(|task| {
            let mut state = lock(&self.state);
            if matches!(std::mem::take(&mut *state), State::Set) {
                return Poll::Ready(());
            }
            *state = State::Awaited(task.waker().clone());
            Poll::Pending
        });
        set.await;
    }
}
