//! Small background pulls that an event loop polls on its own thread, which saves two hand-overs
//! between threads.
//!
//! No pull depends on the loop. A job takes the same future over when the pull needs the runtime,
//! when a thread waits for it, when the loop is closed, and when a watchdog finds it overdue.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::task::{Context, Waker};
use std::thread::{self, Thread};
use std::time::Instant;

use futures::future::BoxFuture;
use mneme_client::blocking::{EventLoop, Polled};
use mneme_host::sync::lock;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;

use crate::fork::ProcessLocal;
use crate::limits::{LOOP_WAIT_MAX, LOOP_WAIT_MIN};
use crate::link::Live;
use crate::notifier::NotifySender;

thread_local! {
    /// The pulls of the event loop that has last awaited a call on this thread.
    static OF_THREAD: RefCell<Option<ProcessLocal<Weak<LoopPulls>>>> = const { RefCell::new(None) };
}

/// The pulls of one event loop.
pub struct LoopPulls {
    /// Python's `id` of the loop.
    loop_id: usize,
    sockets: EventLoop,
    sender: NotifySender,
    waiting: Mutex<Waiting>,
    /// Started by the first pull. `None` if that failed.
    watchdog: OnceLock<Option<Thread>>,
}

#[derive(Default)]
struct Waiting {
    by_token: BTreeMap<u64, Pull>,
    last_token: u64,
    /// When the watchdog wakes by itself.
    next_check: Option<Instant>,
}

struct Pull {
    future: BoxFuture<'static, ()>,
    waker: Waker,
    live: Arc<Live>,
    /// When a job takes it over.
    due: Instant,
}

/// Refers to a pull that began on an event loop.
#[derive(Debug)]
pub struct LoopPull {
    pulls: Weak<LoopPulls>,
    token: u64,
}

impl LoopPulls {
    pub fn new(loop_id: usize, sender: NotifySender) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            loop_id,
            sockets: EventLoop::new()?,
            sender,
            waiting: Mutex::default(),
            watchdog: OnceLock::new(),
        }))
    }

    /// Records that the loop runs on this thread.
    pub fn set_for_thread(self: &Arc<Self>) {
        OF_THREAD.set(Some(ProcessLocal::new(Arc::downgrade(self))));
    }

    /// Those of this thread's running loop. `None` until that loop has awaited a call.
    pub fn of_running_loop(py: Python<'_>) -> PyResult<Option<Arc<Self>>> {
        static RUNNING_LOOP: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
        let Some(pulls) = OF_THREAD.with_borrow(|own| own.as_ref()?.get()?.upgrade()) else {
            return Ok(None);
        };
        let running = (RUNNING_LOOP.import(py, "asyncio", "_get_running_loop")?).call0()?;
        Ok((running.as_ptr().addr() == pulls.loop_id).then_some(pulls))
    }

    /// A descriptor that is readable when the socket of a pull is.
    pub fn descriptor(&self) -> RawFd {
        self.sockets.as_fd().as_raw_fd()
    }

    /// Polls a pull for the first time. The thread for the small pulls of `live` must be running.
    pub fn begin(self: &Arc<Self>, live: &Arc<Live>, future: BoxFuture<'static, ()>) -> LoopPull {
        let mut waiting = lock(&self.waiting);
        waiting.last_token += 1;
        let token = waiting.last_token;
        let pull = Pull {
            future,
            waker: self.sender.waker(token),
            live: Arc::clone(live),
            due: Instant::now(),
        };
        self.poll(&mut waiting, token, pull);
        let pulls = Arc::downgrade(self);
        LoopPull { pulls, token }
    }

    /// Adds the tokens of the pulls whose sockets are readable.
    pub fn add_readable(&self, tokens: &mut Vec<u64>) {
        self.sockets.ready(tokens);
    }

    /// Polls those of these pulls that are still on the loop.
    pub fn resume(self: &Arc<Self>, tokens: impl Iterator<Item = u64>) {
        let mut waiting = lock(&self.waiting);
        for token in tokens {
            if let Some(pull) = waiting.by_token.remove(&token) {
                self.poll(&mut waiting, token, pull);
            }
        }
    }

    fn poll(self: &Arc<Self>, waiting: &mut Waiting, token: u64, mut pull: Pull) {
        let cx = &mut Context::from_waker(&pull.waker);
        let future = pull.future.as_mut();
        // A panic ends only its own pull, as in a job.
        let polled = catch_unwind(AssertUnwindSafe(|| self.sockets.poll(token, future, cx)));
        let (until, is_soon) = match polled {
            Ok(Polled::Ready(())) | Err(_) => return pull.end(),
            Ok(Polled::NeedsRuntime) => return pull.hand_over(),
            Ok(Polled::Until(until)) => (until, false),
            Ok(Polled::Soon(until)) => (until, true),
        };
        let Some(watchdog) = self.watchdog.get_or_init(|| self.start_watchdog()) else {
            return pull.hand_over();
        };
        let now = Instant::now();
        let earliest = now + LOOP_WAIT_MIN;
        // A loop has no timer for so short a time, so it polls in each turn.
        if is_soon && until < earliest {
            self.sender.wake_in_next_turn(token);
        }
        pull.due = until.clamp(earliest, now + LOOP_WAIT_MAX);
        if waiting.next_check.is_none_or(|check| pull.due < check) {
            waiting.next_check = Some(pull.due);
            watchdog.unpark();
        }
        waiting.by_token.insert(token, pull);
    }

    /// The thread ends when `self` is dropped.
    fn start_watchdog(self: &Arc<Self>) -> Option<Thread> {
        let pulls = Arc::downgrade(self);
        let watch = move || {
            while let Some(next_check) = pulls.upgrade().map(|own| own.hand_over_overdue()) {
                match next_check {
                    Some(at) => thread::park_timeout(at.saturating_duration_since(Instant::now())),
                    None => thread::park(),
                }
            }
        };
        let builder = thread::Builder::new().name("mneme-watchdog".into());
        Some(builder.spawn(watch).ok()?.thread().clone())
    }

    /// Returns when the next pull is due.
    fn hand_over_overdue(&self) -> Option<Instant> {
        let waiting = &mut *lock(&self.waiting);
        let now = Instant::now();
        for (token, pull) in std::mem::take(&mut waiting.by_token) {
            if pull.due <= now {
                pull.hand_over();
            } else {
                waiting.by_token.insert(token, pull);
            }
        }
        // A time that has not come stays, so that the next pulls need not wake the watchdog.
        let planned = waiting.next_check.filter(|&check| check > now);
        let times = waiting.by_token.values().map(|pull| pull.due);
        waiting.next_check = times.chain(planned).min();
        waiting.next_check
    }
}

impl Drop for LoopPulls {
    fn drop(&mut self) {
        lock(&self.waiting).hand_over_all();
        if let Some(Some(watchdog)) = self.watchdog.get() {
            watchdog.unpark();
        }
    }
}

impl Waiting {
    fn hand_over_all(&mut self) {
        let all = std::mem::take(&mut self.by_token);
        all.into_values().for_each(Pull::hand_over);
    }
}

impl Pull {
    /// A pull that ends at its deadline may leave a shared frame to a task of the runtime.
    fn end(self) {
        drop(self.future);
        self.live.get().inspect(|client| client.hand_over_tasks());
    }

    fn hand_over(self) {
        if let Some(Ok(spawn)) = self.live.get().map(|client| client.spawner_for(Some(0))) {
            spawn(self.future);
        }
    }
}

impl LoopPull {
    /// Moves the pull to a job, if it is still on its loop.
    pub fn hand_over(&self) {
        if let Some(pulls) = self.pulls.upgrade()
            && let Some(pull) = lock(&pulls.waiting).by_token.remove(&self.token)
        {
            pull.hand_over();
        }
    }

    /// Like [`LoopPull::hand_over`], with all other pulls of the loop. One of them may have to read
    /// a frame that this one shares.
    pub fn hand_over_with_others(&self) {
        if let Some(pulls) = self.pulls.upgrade() {
            let mut waiting = lock(&pulls.waiting);
            if waiting.by_token.contains_key(&self.token) {
                waiting.hand_over_all();
            }
        }
    }
}
