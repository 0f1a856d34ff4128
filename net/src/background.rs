//! Work that outlives the calls that need it, such as making a connection.
//!
//! Where calls have less time than a handshake takes, none of them would ever see it done. So a
//! task of its own makes each connection, and callers wait for it no longer than they have time
//! ([`SingleFlight`]). A runtime that runs only within calls can be driven until all is done
//! ([`Background::idle`]).

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout_at;

/// The tasks of one runtime that are to be finished, whoever waits. Clones share them.
#[derive(Debug, Clone)]
pub struct Background {
    runtime: Handle,
    unfinished: Arc<watch::Sender<usize>>,
}

impl Background {
    /// Tasks of the current runtime.
    ///
    /// # Panics
    /// Outside of a runtime.
    #[must_use]
    pub fn current() -> Self {
        Self {
            runtime: Handle::current(),
            unfinished: Arc::new(watch::Sender::new(0)),
        }
    }

    /// Their runtime.
    #[must_use]
    pub const fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Has this done.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.unfinished.send_modify(|unfinished| *unfinished += 1);
        let done = Done(Arc::clone(&self.unfinished));
        self.runtime.spawn(async move {
            let _done = done;
            work.await
        })
    }

    /// Whether nothing is under way.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        *self.unfinished.borrow() == 0
    }

    /// Waits until nothing is under way.
    pub async fn idle(&self) {
        let mut unfinished = self.unfinished.subscribe();
        // The sender is here.
        let _ = unfinished.wait_for(|unfinished| *unfinished == 0).await;
    }
}

/// One task less, also when its runtime ends.
struct Done(Arc<watch::Sender<usize>>);

impl Drop for Done {
    fn drop(&mut self) {
        self.0.send_modify(|unfinished| *unfinished -= 1);
    }
}

/// Work that many callers need and one task does.
#[derive(Debug)]
pub struct SingleFlight<T>(Mutex<Option<watch::Receiver<Option<T>>>>);

impl<T> Default for SingleFlight<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T: Clone + Send + Sync + 'static> SingleFlight<T> {
    /// What the task under way comes to, at most until `deadline`: then `None`, and it goes on. If
    /// none is under way one begins with `work`.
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

    /// Begins the work, unless it is under way. Nobody has to wait for it.
    pub fn begin<F>(
        &self,
        background: &Background,
        work: impl FnOnce() -> F,
    ) -> watch::Receiver<Option<T>>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let mut current = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let under_way = |flight: &&watch::Receiver<Option<T>>| {
            flight.borrow().is_none() && flight.has_changed().is_ok()
        };
        if let Some(flight) = current.as_ref().filter(under_way) {
            return flight.clone();
        }
        let (sender, flight) = watch::channel(None);
        let work = work();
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
    async fn it_goes_on_when_callers_give_up() {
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
        // What is done is no longer under way: the next one begins anew.
        release.notify_one();
        assert_eq!(flight.join(&background, late, work).await, Some(7));
        assert_eq!(begun.load(Ordering::SeqCst), 2);
    }
}
