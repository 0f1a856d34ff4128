//! Background tasks that outlive the calls that need them, such as opening a connection.
//!
//! If a handshake ran inside a call, calls with a shorter deadline would never complete one. A
//! separate task therefore opens each connection, and each caller waits for it until its own
//! deadline ([`SingleFlight`]). A runtime that runs only during calls can be driven until these
//! tasks have finished ([`Background::idle`]).

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use mneme_host::sync::lock;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout_at;

/// Erases the type of a future that is about to be spawned. Tokio's task machinery is compiled once
/// for each type of future, which takes longer than most futures themselves.
pub fn boxed<T>(
    future: impl Future<Output = T> + Send + 'static,
) -> Pin<Box<dyn Future<Output = T> + Send>> {
    Box::pin(future)
}

/// Makes and boxes a future in a stack frame of its own. Futures take kilobytes, and a caller of
/// the client may have a small stack.
#[inline(never)]
pub fn boxed_from<F: Future>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::pin(make())
}

/// Tracks the tasks of one runtime that must finish even if no caller waits for them. Clones track
/// the same tasks.
#[derive(Debug, Clone)]
pub struct Background {
    runtime: Handle,
    unfinished: Arc<watch::Sender<usize>>,
}

impl Background {
    /// Creates a tracker for tasks on the current runtime.
    ///
    /// # Panics
    /// If called outside a tokio runtime.
    #[must_use]
    pub fn current() -> Self {
        Self {
            runtime: Handle::current(),
            unfinished: Arc::new(watch::Sender::new(0)),
        }
    }

    /// Creates a separate tracker on the same runtime. `self` does not count its tasks.
    #[must_use]
    pub fn beside(&self) -> Self {
        let _within = self.runtime.enter();
        Self::current()
    }

    /// The runtime that the tasks run on.
    #[must_use]
    pub const fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Spawns `work` on the runtime and tracks it until it finishes.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        // Each wrapper would otherwise double the size of the future, and of its copies on the
        // stack.
        let work = boxed(work);
        // Only the end of the last task is of interest to a waiter.
        self.unfinished.send_if_modified(|unfinished| {
            *unfinished += 1;
            false
        });
        let done = TaskGuard(Arc::clone(&self.unfinished));
        self.runtime.spawn(boxed(async move {
            let _done = done;
            work.await
        }))
    }

    /// Whether no tracked task is running.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        *self.unfinished.borrow() == 0
    }

    /// Waits until no tracked task is running.
    pub async fn idle(&self) {
        let mut unfinished = self.unfinished.subscribe();
        // This cannot fail, because `self` holds the sender.
        let _ = unfinished.wait_for(|unfinished| *unfinished == 0).await;
    }
}

/// Decrements the count of unfinished tasks on drop, so also when the runtime cancels the task.
struct TaskGuard(Arc<watch::Sender<usize>>);

impl Drop for TaskGuard {
    fn drop(&mut self) {
        self.0.send_if_modified(|unfinished| {
            *unfinished -= 1;
            *unfinished == 0 && self.0.receiver_count() > 0
        });
    }
}

/// Runs at most one task at a time and shares its result among all callers that wait for it.
#[derive(Debug)]
pub struct SingleFlight<T>(Mutex<Option<watch::Receiver<Option<T>>>>);

impl<T> Default for SingleFlight<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T: Clone + Send + Sync + 'static> SingleFlight<T> {
    /// Waits for the result of the running task, and first starts `work` if none is running.
    /// Returns `None` when `deadline` passes; the task keeps running.
    pub async fn join<F>(
        &self,
        background: &Background,
        deadline: Instant,
        work: impl FnOnce() -> F,
    ) -> Option<T>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let mut flight = self.begin(background, work);
        let ended = timeout_at(deadline.into(), flight.wait_for(Option::is_some)).await;
        ended.ok()?.ok()?.clone()
    }

    /// Starts `work` unless a task is already running. Returns a receiver for the result, which the
    /// caller may drop.
    pub fn begin<F>(
        &self,
        background: &Background,
        work: impl FnOnce() -> F,
    ) -> watch::Receiver<Option<T>>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let mut current = lock(&self.0);
        let under_way = |flight: &&watch::Receiver<Option<T>>| {
            flight.borrow().is_none() && flight.has_changed().is_ok()
        };
        if let Some(flight) = current.as_ref().filter(under_way) {
            return flight.clone();
        }
        let (sender, flight) = watch::channel(None);
        let work = boxed_from(work);
        background.spawn(async move {
            sender.send_replace(Some(work.await));
        });
        *current = Some(flight.clone());
        flight
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::time::Duration;

    use tokio::sync::Notify;

    use super::*;

    #[tokio::test]
    async fn the_work_continues_when_its_callers_are_cancelled() {
        let background = Background::current();
        let (flight, begun) = (SingleFlight::default(), Arc::new(AtomicU32::new(0)));
        let release = Arc::new(Notify::new());
        let work = || {
            let (begun, release) = (begun.clone(), release.clone());
            async move {
                begun.fetch_add(1, Ordering::SeqCst);
                release.notified().await;
                7
            }
        };
        for _ in 0..3 {
            let soon = Instant::now() + Duration::from_millis(1);
            assert_eq!(flight.join(&background, soon, work).await, None);
            assert!(!background.is_idle());
        }
        release.notify_one();
        let late = Instant::now() + Duration::from_secs(10);
        assert_eq!(flight.join(&background, late, work).await, Some(7));
        assert_eq!(begun.load(Ordering::SeqCst), 1);
        background.idle().await;
        // The first task has finished, so the next call starts a new one.
        release.notify_one();
        assert_eq!(flight.join(&background, late, work).await, Some(7));
        assert_eq!(begun.load(Ordering::SeqCst), 2);
    }
}
