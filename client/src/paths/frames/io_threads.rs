//! The threads that drive the QUIC links to nodes: either the callers' runtime, or the client's own
//! I/O threads, each with a socket. Callers always plan their pulls and copy their rows themselves.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mneme_host::blocking::Thread;
use mneme_net::background::boxed;
use mneme_net::{BusyPoll, Endpoint, LinkOptions};
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use crate::config::{ClientConfig, ConfigError};
use crate::error::ClientError;
use crate::task::AbortOnDrop;

/// A QUIC endpoint, and the I/O thread that drives it.
#[derive(Debug)]
pub(crate) struct IoEndpoint {
    pub(super) quic: Endpoint,
    /// `None` if the callers' runtime drives the endpoint.
    pub(super) thread: Option<IoThread>,
}

/// A thread with a runtime of its own. It ends when this is dropped.
#[derive(Debug)]
pub(super) struct IoThread {
    runtime: Handle,
    busy: Arc<BusyPoll>,
    frames: AtomicUsize,
    _stop: oneshot::Sender<()>,
}

impl IoEndpoint {
    /// Creates a client's endpoints: one per I/O thread, or a single one for `endpoint` if there
    /// are no I/O threads.
    ///
    /// # Errors
    /// If a thread cannot be started or a socket cannot be opened.
    pub(crate) fn all(
        config: &ClientConfig,
        endpoint: &Endpoint,
        options: &LinkOptions,
    ) -> Result<Vec<Self>, ClientError> {
        if config.io_threads == 0 {
            return Ok(vec![Self {
                quic: endpoint.clone(),
                thread: None,
            }]);
        }
        let start = |number| {
            let thread = IoThread::start(number, Duration::from_micros(config.busy_poll_us));
            let why = |error| format!("thread {number} cannot be started: {error}");
            let thread = thread.map_err(|error| ConfigError::value("io_threads", why(error)))?;
            let within = thread.runtime.enter();
            let endpoint = Endpoint::dialer(endpoint.identity(), options.clone());
            drop(within);
            Ok(Self {
                quic: endpoint.map_err(ClientError::Socket)?,
                thread: Some(thread),
            })
        };
        (0..config.io_threads).map(start).collect()
    }

    /// Runs a call on this endpoint's thread, or on the caller's if it has none. Returns `None` if
    /// the thread has ended.
    pub(super) async fn run<F>(&self, call: impl FnOnce() -> F) -> Option<F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        match &self.thread {
            Some(thread) => thread.run(boxed(call())).await,
            None => Some(call().await),
        }
    }

    /// The number of frames in flight on this endpoint's thread.
    pub(super) fn load(&self) -> usize {
        let thread = self.thread.as_ref();
        thread.map_or(0, |thread| thread.frames.load(Ordering::Relaxed))
    }
}

impl IoThread {
    fn start(number: usize, busy_poll: Duration) -> std::io::Result<Self> {
        let (stop, stopped) = oneshot::channel();
        let (made, started) = std::sync::mpsc::channel();
        // Build the runtime on the new thread: the caller may be inside another runtime, where
        // dropping one is not allowed.
        let run = move || match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                let _ = made.send(Ok(runtime.handle().clone()));
                let _ = runtime.block_on(stopped);
            }
            Err(error) => drop(made.send(Err(error))),
        };
        Thread::spawn(&format!("mneme-io-{number}"), run)?;
        let runtime = started.recv().map_err(std::io::Error::other)??;
        let busy = BusyPoll::new(busy_poll);
        runtime.spawn(Arc::clone(&busy).run());
        Ok(Self {
            runtime,
            busy,
            frames: AtomicUsize::new(0),
            _stop: stop,
        })
    }

    /// Runs `exchange` on the I/O thread. Dropping this future cancels it. Returns `None` if the
    /// thread has ended.
    async fn run<T: Send + 'static>(
        &self,
        exchange: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        self.frames.fetch_add(1, Ordering::Relaxed);
        let _under_way = UnderWay(&self.frames);
        let busy = Arc::clone(&self.busy);
        let task = self.runtime.spawn(async move {
            busy.begin();
            let exchanged = exchange.await;
            busy.end();
            exchanged
        });
        AbortOnDrop(task).ended().await
    }
}

struct UnderWay<'a>(&'a AtomicUsize);

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
