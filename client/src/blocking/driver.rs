//! Drives a blocking client's runtime: on the caller's thread during a call, and on a background
//! thread between calls.
//!
//! Some work outlives the call that started it, such as a connection attempt or a prefetch. The
//! background thread drives that work at once. It also takes over when no call has driven it for a
//! while, so that links survive a slow training step, and stops when the next call comes.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use futures::FutureExt;
use mneme_net::BusyPoll;
use mneme_net::background::Background;
use tokio::runtime::Runtime;
use tokio::sync::{Notify, oneshot};

use super::jobs::Jobs;
use crate::cluster::ClusterLinks;
use crate::counts::stripe;
use crate::error::ClientError;
use crate::interrupt::Interrupts;
use crate::limits::{TENDED_EVERY, THREAD_STRIPES};
use crate::paths::frames::sending::DIRECT;

/// A runtime on the callers' thread. All handles of a client share it.
pub(crate) struct Driver {
    pub(super) interrupts: Interrupts,
    /// The tasks that may outlive the call that started them.
    background: Background,
    pub(super) runtime: Arc<Runtime>,
    pub(super) busy: Arc<BusyPoll>,
    pub(super) jobs: Jobs,
    /// Busy polling outside the runtime, for each stripe of threads.
    polling: Vec<Arc<BusyPoll>>,
    /// Counts the callers: each single push, and each pull outside the runtime, holds a clone.
    pub(super) waiting: Arc<()>,
    /// The cores on which the callers may run.
    pub(super) cores: usize,
    /// Asks the background thread to drive until no task is left. At most one request waits.
    thread: SyncSender<Background>,
    pub(super) pause: Arc<Pause>,
}

/// Tells the background thread when calls pause and when they resume. A race only costs time:
/// several threads may wait on the runtime, and one of them drives it.
#[derive(Default)]
pub(super) struct Pause {
    /// Whether a call was made since the background thread last checked.
    called: AtomicBool,
    /// Whether the background thread is driving the runtime. It stops when `over` is notified.
    begun: AtomicBool,
    over: Notify,
}

impl Pause {
    pub(super) fn end(&self) {
        self.called.store(true, Ordering::Relaxed);
        if self.begun.load(Ordering::Relaxed) {
            self.over.notify_one();
        }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        // Close the channel first, so that the woken thread exits instead of driving again.
        self.thread = sync_channel(0).0;
        self.pause.over.notify_one();
    }
}

impl fmt::Debug for Driver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Driver").finish_non_exhaustive()
    }
}

impl Driver {
    pub(super) fn new(runtime: Runtime, cluster: &ClusterLinks) -> Self {
        let polling = || BusyPoll::new(Duration::from_micros(cluster.config.busy_poll_us));
        let busy = polling();
        runtime.spawn(Arc::clone(&busy).run());
        let runtime = Arc::new(runtime);
        let pause = Arc::default();
        Self {
            thread: start(Arc::clone(&runtime), Arc::clone(&pause)),
            runtime,
            busy,
            jobs: Jobs::default(),
            polling: (0..THREAD_STRIPES).map(|_| polling()).collect(),
            waiting: Arc::default(),
            cores: mneme_host::blocking::cores(),
            interrupts: Interrupts::of(&cluster.config),
            background: cluster.endpoint.background().clone(),
            pause,
        }
    }

    /// Drives a call whose answers are expected soon, and polls for them instead of sleeping.
    pub(crate) fn busy_poll<T>(
        &self,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        self.busy.begin();
        let output = self.call(call);
        self.busy.end();
        output
    }

    /// Drives one push. While each caller has a core, a small push first waits for its answer on
    /// the caller's thread. With more callers, it is better off sharing a frame.
    pub(crate) fn push<T>(
        &self,
        push: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let callers = Arc::clone(&self.waiting);
        if Arc::strong_count(&callers) - 1 > self.cores {
            return self.busy_poll(push);
        }
        let output = {
            let _within = self.runtime.enter();
            let mut push = pin!(push);
            let polling = Arc::clone(&self.polling[stripe()]);
            let begun = DIRECT.sync_scope(polling, || push.as_mut().now_or_never());
            begun.unwrap_or_else(|| self.busy_poll(push))
        };
        self.hand_over_tasks();
        output
    }

    /// Drives a call until it ends, or is interrupted.
    pub(crate) fn call<T>(
        &self,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let resume = || self.pause.end();
        let output = self.interrupts.block_on(&self.runtime, &resume, call);
        self.hand_over_tasks();
        output
    }

    /// Has another thread drive the tasks that a call has left unfinished.
    pub(super) fn hand_over_tasks(&self) {
        if !self.background.is_idle() && !self.jobs.are_running() {
            self.wake_background_thread();
        }
    }

    pub(super) fn wake_background_thread(&self) {
        self.pause.end();
        // If the channel is full, the request that waits there covers the new tasks too. If there
        // is no background thread, the work continues during the next call.
        let _ = self.thread.try_send(self.background.clone());
    }

    /// Drives a call to its end, ignoring interrupts.
    pub(crate) fn uninterrupted<T>(&self, call: impl Future<Output = T>) -> T {
        let never = Interrupts::default();
        let output = never.block_on(&self.runtime, &|| self.pause.end(), call.map(Ok));
        output.expect("nothing interrupts it")
    }

    /// Has the background thread drive the runtime until the sender of `channel` is dropped.
    pub(super) fn drive_until_closed(&self, channel: oneshot::Receiver<()>) {
        self.background.spawn(channel);
        self.wake_background_thread();
    }

    pub(super) fn polling_of_thread(&self) -> &BusyPoll {
        &self.polling[stripe()]
    }
}

/// Starts the background thread, which ends when the returned sender is dropped.
fn start(runtime: Arc<Runtime>, pause: Arc<Pause>) -> SyncSender<Background> {
    let (sender, work) = sync_channel(1);
    let drive = move || drive(&runtime, &work, &pause);
    let started = thread::Builder::new()
        .name("mneme-background".into())
        .spawn(drive);
    if let Err(error) = started {
        tracing::warn!(%error, "cannot start the background thread: its work runs only in calls");
    }
    sender
}

fn drive(runtime: &Runtime, work: &Receiver<Background>, pause: &Pause) {
    loop {
        match work.recv_timeout(TENDED_EVERY) {
            Ok(background) => runtime.block_on(background.idle()),
            Err(RecvTimeoutError::Timeout) if pause.called.swap(false, Ordering::Relaxed) => {}
            Err(RecvTimeoutError::Timeout) => {
                pause.begun.store(true, Ordering::Relaxed);
                runtime.block_on(pause.over.notified());
                pause.begun.store(false, Ordering::Relaxed);
            }
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::mpsc;
    use std::task::{Context, Wake, Waker};

    use super::*;
    use crate::clock::now_ns;
    use crate::config::ClientConfig;

    /// A waker whose channel closes when the future that stores it is freed.
    struct Probe(mpsc::Sender<()>);

    impl Wake for Probe {
        fn wake(self: Arc<Self>) {
            let _ = self.0.send(());
        }
    }

    fn driver() -> Driver {
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        let runtime = Arc::new(runtime.expect("a runtime"));
        let pause = Arc::<Pause>::default();
        Driver {
            interrupts: Interrupts::of(&ClientConfig::new(Vec::new(), "")),
            background: runtime.block_on(async { Background::current() }),
            thread: start(Arc::clone(&runtime), Arc::clone(&pause)),
            runtime,
            busy: BusyPoll::new(Duration::ZERO),
            jobs: Jobs::default(),
            polling: Vec::new(),
            waiting: Arc::default(),
            cores: 1,
            pause,
        }
    }

    /// A call computes, as the merge of a large push does, until another thread's call has ended.
    #[test]
    fn a_call_that_computes_holds_up_no_other() {
        let driver = Arc::new(driver());
        let (other, (ended, has_ended)) = (Arc::clone(&driver), mpsc::channel());
        let computing = driver.call(async {
            thread::spawn(move || {
                ended.send(other.call(other.runtime.spawn(async {}).map(Ok)).is_ok())
            });
            Ok(has_ended.recv_timeout(Duration::from_secs(10)))
        });
        assert_eq!(computing.ok(), Some(Ok(true)));
    }

    #[test]
    fn a_job_that_computes_holds_up_no_small_pull() {
        let driver = Arc::new(driver());
        let (_computing, computed) = mpsc::channel::<()>();
        let (ended, has_ended) = mpsc::channel();
        driver.spawner(false).expect("a thread")(Box::pin(async move { _ = computed.recv() }));
        driver.spawner(true).expect("a thread")(Box::pin(async move { _ = ended.send(()) }));
        assert_eq!(has_ended.recv_timeout(Duration::from_secs(10)), Ok(()));
    }

    /// Each job keeps its thread busy, as the merge of a large push does, and then waits.
    #[test]
    fn a_queue_of_slow_jobs_does_not_starve_the_runtime() {
        let driver = Arc::new(driver());
        let task = Arc::new(driver.runtime.spawn(async {
            for _ in 0..5000 {
                tokio::task::yield_now().await;
            }
        }));
        let spawn = driver.spawner(false).expect("a thread");
        let (sender, has_finished) = mpsc::channel();
        for _ in 0..1000 {
            let task = Arc::clone(&task);
            let sender = sender.clone();
            spawn(Box::pin(async move {
                let until_ns = now_ns() + 5_000_000;
                while !task.is_finished() && now_ns() < until_ns {
                    thread::yield_now();
                }
                let _ = sender.send(task.is_finished());
                while !task.is_finished() {
                    tokio::task::yield_now().await;
                }
            }));
        }
        assert!(has_finished.iter().take(1000).any(|finished| finished));
    }

    #[test]
    fn an_ended_prefetch_is_freed_while_other_tasks_go_on() {
        let driver = driver();
        let (_unfinished, task) = oneshot::channel::<()>();
        driver.background.spawn(task);
        driver.hand_over_tasks();

        let (prefetch, mut ended) = oneshot::channel::<()>();
        let (probe, events) = mpsc::channel();
        let waker = Waker::from(Arc::new(Probe(probe)));
        let polled = Pin::new(&mut ended).poll(&mut Context::from_waker(&waker));
        assert!(polled.is_pending());
        drop((waker, prefetch));
        assert_eq!(events.try_recv(), Ok(()));
        driver.drive_until_closed(ended);
        let freed = events.recv_timeout(Duration::from_secs(10));
        assert_eq!(freed, Err(RecvTimeoutError::Disconnected));
    }
}
