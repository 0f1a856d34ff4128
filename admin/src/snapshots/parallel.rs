//! Runs the tasks of a restore or a verification on several threads, while the caller's thread
//! reports their progress.

use std::cell::OnceCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;

use super::{SnapshotError, THREAD_NAME};
use crate::Progress;
use crate::limits::{PROGRESS_EVERY, SNAPSHOT_REQUESTS_PER_NODE, SNAPSHOT_THREADS_MAX};
use crate::progress::{OnProgress, report};

thread_local! {
    /// On a worker thread, whether the caller has interrupted the operation.
    static IS_INTERRUPTED: OnceCell<Arc<AtomicBool>> = const { OnceCell::new() };
}

/// Whether this thread works for an operation that its caller has interrupted. A client's
/// [`Interrupt`](mneme_client::Interrupt) that returns this ends such a thread's wait for a node.
#[doc(hidden)]
#[must_use]
pub fn is_interrupted_worker() -> bool {
    IS_INTERRUPTED.with(|own| own.get().is_some_and(|own| own.load(Ordering::Relaxed)))
}

/// The progress of an operation that several threads work on.
#[derive(Debug, Default)]
pub(super) struct Tally {
    done_rows: AtomicU64,
    total_rows: u64,
    is_stopped: AtomicBool,
}

impl Tally {
    pub(super) fn new(total_rows: u64) -> Self {
        Self {
            total_rows,
            ..Self::default()
        }
    }

    /// Counts rows as done.
    ///
    /// # Errors
    /// [`SnapshotError::Interrupted`] once the operation was stopped.
    pub(super) fn add(&self, rows: u64) -> Result<(), SnapshotError> {
        self.done_rows.fetch_add(rows, Ordering::Relaxed);
        if self.is_stopped.load(Ordering::Relaxed) {
            Err(SnapshotError::Interrupted)
        } else {
            Ok(())
        }
    }

    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    pub(super) fn progress(&self) -> Progress {
        let done_rows = self.done_rows.load(Ordering::Relaxed);
        Progress::new(done_rows.min(self.total_rows), self.total_rows)
    }

    /// Calls `work` for each task, in order, on up to `threads` threads. `tick` is called on this
    /// thread meanwhile.
    ///
    /// # Errors
    /// The first error of `work` or `tick`, which stops the other tasks.
    pub(super) fn run<T: Sync, A: Send>(
        &self,
        tasks: &[T],
        threads: usize,
        mut tick: impl FnMut() -> Result<(), SnapshotError>,
        work: impl Fn(&T) -> Result<A, SnapshotError> + Sync,
    ) -> Result<Vec<A>, SnapshotError> {
        let next = AtomicUsize::new(0);
        let (sender, results) = channel();
        let mut done = Vec::new();
        let mut failed = None;
        let is_interrupted = Arc::new(AtomicBool::new(false));
        thread::scope(|scope| {
            for _ in 0..threads.min(tasks.len()) {
                let own = sender.clone();
                let next = &next;
                let work = &work;
                let is_interrupted = Arc::clone(&is_interrupted);
                let worker = move || {
                    let _ = IS_INTERRUPTED.with(|own| own.set(is_interrupted));
                    while let Some(task) = tasks.get(next.fetch_add(1, Ordering::Relaxed)) {
                        let _ = own.send(self.add(0).and_then(|()| work(task)));
                    }
                };
                let thread = thread::Builder::new().name(THREAD_NAME.into());
                if let Err(error) = thread.spawn_scoped(scope, worker) {
                    let _ = sender.send(Err(no_thread(&error)));
                }
            }
            drop(sender);
            loop {
                let result = match results.recv_timeout(PROGRESS_EVERY) {
                    Ok(result) => result.map(|answer| done.push(answer)),
                    Err(RecvTimeoutError::Timeout) => Ok(()),
                    Err(RecvTimeoutError::Disconnected) => return,
                };
                // Even after a failure, other tasks may wait for a silent node.
                let ticked = tick().inspect_err(|_| is_interrupted.store(true, Ordering::Relaxed));
                if failed.is_none() {
                    failed = result.and(ticked).inspect_err(|_| self.stop()).err();
                }
            }
        });
        failed.map_or(Ok(done), Err)
    }

    /// A `tick` for [`Tally::run`] that shows the progress to the caller.
    pub(super) fn shown<'a>(
        &'a self,
        progress: OnProgress<'a>,
    ) -> impl FnMut() -> Result<(), SnapshotError> + 'a {
        move || report(progress, self.progress(), SnapshotError::Interrupted)
    }
}

/// The threads that keep this many nodes busy.
pub(super) fn threads_for(nodes: usize) -> usize {
    (nodes * SNAPSHOT_REQUESTS_PER_NODE).min(SNAPSHOT_THREADS_MAX)
}

pub(super) fn no_thread(error: &std::io::Error) -> SnapshotError {
    SnapshotError::Options(format!("cannot start a thread: {error}"))
}
