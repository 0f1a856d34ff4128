//! The thread for callbacks, and the count of the background calls in flight.
//!
//! The calls themselves are jobs of the blocking client, which never run the caller's code and
//! never own a handle. So a callback may block, wait for another job or close the last handle
//! without a deadlock.

#![forbid(unsafe_code)]

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::{self, JoinHandle};

use futures::FutureExt;
use mneme_host::sync::lock;

use crate::error::{Error, Result};

thread_local! {
    /// Whether this thread runs callbacks, and so must not wait for one.
    pub static RUNS_CALLBACKS: Cell<bool> = const { Cell::new(false) };
}

pub fn wait_until<'a, T>(
    mutex: &'a Mutex<T>,
    changed: &Condvar,
    holds: impl Fn(&T) -> bool,
) -> MutexGuard<'a, T> {
    let guard = changed.wait_while(lock(mutex), |state| !holds(state));
    guard.unwrap_or_else(PoisonError::into_inner)
}

/// Drops `value` on a new thread and waits for that. The client's destructors need thread-locals
/// of tokio and rand, which a thread loses before it runs `atexit` handlers or C++ destructors.
pub fn drop_on_new_thread(value: impl Send + 'static) {
    let runs_callbacks = RUNS_CALLBACKS.get();
    let dropping = move || {
        RUNS_CALLBACKS.set(runs_callbacks);
        drop(value);
    };
    // If no thread can be started, this one drops the value.
    if let Ok(thread) = thread::Builder::new().spawn(dropping) {
        let _ = thread.join();
    }
}

/// Turns a panic of `call` into an error. `call` is dropped before this returns.
pub async fn catch_panic<T>(call: impl Future<Output = T>) -> Result<T> {
    AssertUnwindSafe(call)
        .catch_unwind()
        .await
        .map_err(Error::of_panic)
}

/// The thread that runs a client's callbacks. It ends after the last sender of its queue.
pub struct Callbacks {
    pub queue: mpsc::Sender<Box<dyn FnOnce() + Send>>,
    pub thread: JoinHandle<()>,
}

impl Callbacks {
    pub fn start() -> io::Result<Self> {
        let (queue, due) = mpsc::channel::<Box<dyn FnOnce() + Send>>();
        let builder = thread::Builder::new().name("mneme-callback".into());
        let thread = builder.spawn(move || {
            RUNS_CALLBACKS.set(true);
            due.into_iter().for_each(|callback| callback());
        })?;
        Ok(Self { queue, thread })
    }
}

pub fn no_thread(why: io::Error) -> Error {
    Error::other(format!("cannot start a thread: {why}"))
}

/// Background calls that have not ended, numbered in the order of their start.
#[derive(Default)]
pub struct InFlight {
    calls: Mutex<Calls>,
    ended: Condvar,
}

#[derive(Default)]
struct Calls {
    running: BTreeSet<u64>,
    next: u64,
}

/// A call is in flight until this is dropped.
pub struct Permit(Arc<InFlight>, u64);

impl InFlight {
    /// Waits until fewer than `limit` calls are in flight.
    pub fn acquire(self: &Arc<Self>, limit: usize) -> Permit {
        let mut calls = wait_until(&self.calls, &self.ended, |all| all.running.len() < limit);
        let number = calls.next;
        calls.next += 1;
        calls.running.insert(number);
        Permit(Arc::clone(self), number)
    }

    /// Waits for the calls that have started, but not for those that start meanwhile.
    pub fn wait_for_earlier(&self) {
        let next = lock(&self.calls).next;
        let have_ended = |all: &Calls| all.running.first().is_none_or(|first| *first >= next);
        drop(wait_until(&self.calls, &self.ended, have_ended));
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        lock(&self.0.calls).running.remove(&self.1);
        self.0.ended.notify_all();
    }
}
