//! Jobs: async calls of a blocking client that go on while its caller does something else. The
//! Python package and the C library run their background calls as jobs.
//!
//! A job uses the client's links, maps, row cache and order of pushes. It is polled by a thread of
//! its own instead of being a task of the runtime, where merging or copying its rows would delay
//! the blocking calls. Between polls that thread drives the runtime, so that an answer reaches its
//! job without waking another thread. Once jobs keep it busy, the background thread helps.

use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak, mpsc};
use std::task::{Context, Poll, Waker};
use std::thread;

use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use mneme_host::clock;
use mneme_proto::limits::FRAME_KEYS_MAX;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;

use super::{Client, Driver, Table};
use crate::limits::JOB_BURST_MAX;
use crate::signal::Signal;

type Job = BoxFuture<'static, ()>;

/// The queues of the threads that poll jobs. The first job of each starts its thread.
#[derive(Default)]
pub(super) struct Jobs {
    /// Small pulls have the second one, so that no large push makes them miss their deadlines.
    queues: [OnceLock<UnboundedSender<Job>>; 2],
    /// The number of jobs that have not been polled yet.
    queued: AtomicUsize,
    /// The number of jobs that have been polled and have not ended.
    running: AtomicUsize,
}

impl Jobs {
    /// Whether the jobs' thread drives the runtime. The last job hands unfinished tasks over.
    pub(super) fn are_running(&self) -> bool {
        self.running.load(Ordering::SeqCst) > 0
    }
}

impl Client {
    /// Returns a function that starts a job, or an error if no thread can be started for jobs.
    /// Jobs are first polled in the order of their start, so their pushes keep that order. A job
    /// goes on when the client is dropped.
    #[doc(hidden)]
    pub fn spawner(&self) -> io::Result<impl Fn(Job)> {
        self.driver.spawner(false)
    }

    /// Like [`Client::spawner`]. A job that only pulls passes its number of keys, and is unordered.
    #[doc(hidden)]
    pub fn spawner_for(&self, pulled_keys: Option<usize>) -> io::Result<impl Fn(Job)> {
        (self.driver).spawner(pulled_keys.is_some_and(|keys| keys <= FRAME_KEYS_MAX as usize))
    }

    /// Waits until the jobs so far have been polled once, so that a blocking push is ordered after
    /// their pushes. It does not wait for any node.
    #[doc(hidden)]
    pub fn wait_for_jobs_to_begin(&self) {
        if self.driver.jobs.queued.load(Ordering::Acquire) > 0
            && let Ok(spawn) = self.spawner()
        {
            let (marker, dropped) = mpsc::channel::<()>();
            spawn(Box::pin(async move { drop(marker) }));
            let _ = dropped.recv();
        }
    }
}

impl Driver {
    pub(super) fn spawner(self: &Arc<Self>, is_small_pull: bool) -> io::Result<impl Fn(Job)> {
        let Jobs { queues, queued, .. } = &self.jobs;
        let queue = &queues[usize::from(is_small_pull)];
        let queue = match queue.get() {
            Some(queue) => queue,
            None => {
                let started = start(self)?;
                queue.get_or_init(|| started)
            }
        };
        Ok(move |job| {
            queued.fetch_add(1, Ordering::Relaxed);
            let sent = queue.unbounded_send(run(Arc::clone(self), job).boxed());
            sent.expect("the thread ends only after its queue");
        })
    }
}

impl Table {
    /// The handle for use in a job: see [`Client::spawner`].
    #[doc(hidden)]
    #[must_use]
    pub fn to_async(&self) -> crate::Table {
        self.inner.clone()
    }

    /// As [`Table::to_async`], without a clone.
    #[doc(hidden)]
    #[must_use]
    pub const fn as_async(&self) -> &crate::Table {
        &self.inner
    }
}

impl Client {
    /// Its gate for overloads. It is for bindings.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn gate(&self) -> crate::Gate<'_> {
        crate::Gate(self.inner.cluster())
    }
}

/// Starts the thread, which ends when the returned queue is dropped.
fn start(driver: &Arc<Driver>) -> io::Result<UnboundedSender<Job>> {
    let (queue, jobs) = unbounded::<Job>();
    let runtime = Arc::clone(&driver.runtime);
    let driver = Arc::downgrade(driver);
    let builder = thread::Builder::new().name("mneme-jobs".into());
    builder.spawn(move || poll_jobs(&runtime, &driver, jobs))?;
    Ok(queue)
}

/// Polls the jobs outside `block_on`. There a blocking call can take the runtime over, and tokio's
/// coop budget cannot cut a job's first poll short, which would let a later push overtake it.
fn poll_jobs(runtime: &Runtime, driver: &Weak<Driver>, mut queue: UnboundedReceiver<Job>) {
    let _within = runtime.enter();
    let woken = Arc::<Signal>::default();
    let waker = Waker::from(Arc::clone(&woken));
    let cx = &mut Context::from_waker(&waker);
    let mut jobs = FuturesUnordered::new();
    let mut busy_since = clock::now();
    // The background thread drives the runtime until this sender is dropped.
    let mut background_drives = None;
    loop {
        let next = if jobs.is_empty() {
            background_drives = None;
            // A handle's `block_on` does not drive the runtime.
            let first = runtime.handle().block_on(queue.next());
            busy_since = clock::now();
            Poll::Ready(first)
        } else {
            queue.poll_next_unpin(cx)
        };
        let is_queue_empty = next.is_pending();
        match next {
            Poll::Ready(Some(job)) => jobs.push(job),
            // No job is left, since each keeps the queue open.
            Poll::Ready(None) => return,
            Poll::Pending => {}
        }
        while jobs.poll_next_unpin(cx) == Poll::Ready(Some(())) {}
        if jobs.is_empty() {
            continue;
        }
        if background_drives.is_none()
            && clock::since(busy_since) >= JOB_BURST_MAX
            && let Some(driver) = driver.upgrade()
        {
            let (sender, channel) = oneshot::channel();
            driver.drive_until_closed(channel);
            background_drives = Some(sender);
        }
        if is_queue_empty {
            runtime.block_on(woken.wait());
            busy_since = clock::now();
        }
    }
}

async fn run(driver: Arc<Driver>, job: Job) {
    // A panic ends only its own job.
    let mut job = AssertUnwindSafe(job).catch_unwind();
    let has_ended = futures::poll!(&mut job).is_ready();
    driver.jobs.queued.fetch_sub(1, Ordering::Release);
    if !has_ended {
        driver.jobs.running.fetch_add(1, Ordering::SeqCst);
        driver.pause.end();
        let _ = job.await;
        driver.jobs.running.fetch_sub(1, Ordering::SeqCst);
    }
    driver.hand_over_tasks();
}
