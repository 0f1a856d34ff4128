//! Jobs: async calls of a blocking client that go on while its caller does something else. The
//! Python package and the C library run their background calls as jobs.
//!
//! A job uses the client's links, maps, row cache and order of pushes. It is polled by a thread of
//! its own instead of being a task of the runtime, where merging or copying its rows would delay
//! the blocking calls.

use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::thread;

use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use tokio::runtime::Runtime;
use tokio::task::coop::unconstrained;

use super::{Client, Driver, Table};

type Job = BoxFuture<'static, ()>;

/// The queue of the thread that polls jobs. The first job starts that thread.
#[derive(Default)]
pub(super) struct Jobs {
    queue: OnceLock<UnboundedSender<Job>>,
    /// The number of jobs that have not been polled yet.
    queued: AtomicUsize,
}

impl Client {
    /// Returns a function that starts a job, or an error if no thread can be started for jobs.
    /// Jobs are first polled in the order of their start, so their pushes keep that order. A job
    /// goes on when the client is dropped.
    #[doc(hidden)]
    pub fn spawner(&self) -> io::Result<impl Fn(Job)> {
        let Jobs { queue, queued } = &self.driver.jobs;
        let queue = match queue.get() {
            Some(queue) => queue,
            None => {
                let started = start(Arc::clone(&self.driver.runtime))?;
                queue.get_or_init(|| started)
            }
        };
        Ok(move |job| {
            queued.fetch_add(1, Ordering::Relaxed);
            let sent = queue.unbounded_send(run(Arc::clone(&self.driver), job).boxed());
            sent.expect("the thread ends only after its queue");
        })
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

impl Table {
    /// The handle for use in a job: see [`Client::spawner`].
    #[doc(hidden)]
    #[must_use]
    pub fn to_async(&self) -> crate::Table {
        self.inner.clone()
    }
}

/// Starts the thread, which ends when the returned queue is dropped.
fn start(runtime: Arc<Runtime>) -> io::Result<UnboundedSender<Job>> {
    let (queue, jobs) = unbounded::<Job>();
    // Tokio's coop budget could cut a job's first poll short, letting a later push overtake it.
    let all = unconstrained(jobs.for_each_concurrent(None, |job| job));
    let builder = thread::Builder::new().name("mneme-jobs".into());
    // A handle's `block_on` uses the runtime's sockets and timers without driving them.
    builder.spawn(move || runtime.handle().block_on(all))?;
    Ok(queue)
}

async fn run(driver: Arc<Driver>, job: Job) {
    // A panic ends only its own job.
    let mut job = AssertUnwindSafe(job).catch_unwind();
    let has_ended = futures::poll!(&mut job).is_ready();
    driver.jobs.queued.fetch_sub(1, Ordering::Release);
    if !has_ended {
        let (_running, ended) = tokio::sync::oneshot::channel();
        driver.drive_until_closed(ended);
        let _ = job.await;
    }
    driver.hand_over_tasks();
}
