//! What background calls run on: a thread with an async client of its own, as in the Python
//! package, and a thread for callbacks.
//!
//! The first thread never runs the caller's code and never owns a handle. So a callback may block,
//! wait for another job or close the last handle without a deadlock.

#![forbid(unsafe_code)]

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use futures::FutureExt;
use mneme_client::{Client, ClientError, ClientSettings, PushOrder, Table, TableId, blocking};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::OnceCell;
use tokio::time::timeout;

use crate::error::{Error, MNEME_ERROR_UNAVAILABLE, Result};

thread_local! {
    /// Whether this thread runs callbacks, and so must not wait for one.
    pub static RUNS_CALLBACKS: Cell<bool> = const { Cell::new(false) };
}

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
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

pub struct Background {
    pub runtime: Runtime,
    pub jobs: Arc<InFlight>,
    pub callbacks: mpsc::Sender<Box<dyn FnOnce() + Send>>,
    callback_thread: JoinHandle<()>,
    client: Arc<LazyClient>,
}

/// Connects with its first call.
struct LazyClient {
    connected: OnceCell<Client>,
    settings: ClientSettings,
    /// That of the blocking client. Neither client overtakes a push that the other has given up.
    order: PushOrder,
}

impl Background {
    pub fn start(settings: ClientSettings, order: PushOrder) -> io::Result<Self> {
        let (callbacks, queue) = mpsc::channel::<Box<dyn FnOnce() + Send>>();
        let builder = thread::Builder::new().name("mneme-callback".into());
        let callback_thread = builder.spawn(move || {
            RUNS_CALLBACKS.set(true);
            queue.into_iter().for_each(|callback| callback());
        })?;
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("mneme-jobs")
            .enable_all()
            .build()?;
        let connected = OnceCell::new();
        let client = Arc::new(LazyClient {
            connected,
            settings,
            order,
        });
        Ok(Self {
            runtime,
            jobs: Arc::default(),
            callbacks,
            callback_thread,
            client,
        })
    }

    /// Waits for the jobs and closes the client. Returns the thread of callbacks, which ends after
    /// the last of them.
    pub fn close(self) -> JoinHandle<()> {
        self.jobs.wait_for_earlier();
        if let Some(client) = self.client.connected.get() {
            self.runtime.block_on(client.clone().close());
        }
        self.callback_thread
    }

    /// Opens `table` in the background's client, at a version that is no older than the one which
    /// it has now (I-4). `twin` keeps it for later calls. Also returns the rest of the deadline.
    pub fn open(
        &self,
        table: &blocking::Table,
        twin: &Arc<OnceCell<Table>>,
        deadline: Option<Duration>,
    ) -> impl Future<Output = Result<(Table, Duration)>> + Send + use<> {
        let default = self.client.settings.config.deadline;
        let until = Instant::now() + deadline.unwrap_or(default);
        let client = Arc::clone(&self.client);
        let twin = Arc::clone(twin);
        let id = table.id();
        let (seen_revision, seen_generation) = table.cached_version();
        let is_current = move |table: &Table| {
            let (revision, generation) = table.cached_version();
            revision >= seen_revision || generation == seen_generation
        };
        async move {
            let time_left = || until.saturating_duration_since(Instant::now());
            if let Some(table) = twin.get().filter(|table| is_current(table)) {
                return Ok((table.clone(), time_left()));
            }
            let opening = async move {
                let table = twin.get_or_try_init(|| client.table(id)).await?;
                if !is_current(table) {
                    // All handles of a client share the map that this refreshes.
                    client.table(id).await?;
                }
                Result::Ok(table.clone())
            };
            // A task outlives a short deadline, so that a later call finds the table open.
            let task = tokio::spawn(Box::pin(timeout(time_left().max(default), opening)));
            match timeout(time_left(), task).await {
                Ok(Ok(Ok(table))) => Ok((table?, time_left())),
                Ok(Err(task)) => Err(Error::of_panic(task.into_panic())),
                Ok(Ok(Err(_))) | Err(_) => {
                    let message = "the catalogue did not send the table's map in time";
                    Err(Error::new(MNEME_ERROR_UNAVAILABLE, message))
                }
            }
        }
    }
}

impl LazyClient {
    /// By id, because the name may belong to another table by now.
    async fn table(&self, id: TableId) -> Result<Table> {
        let connect = || async {
            let client = Client::connect_with_settings(self.settings.clone()).await?;
            client.share_push_order(&self.order);
            Ok::<_, ClientError>(client)
        };
        let client = self.connected.get_or_try_init(connect).await?;
        Ok(client.table_by_id(id).await?)
    }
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
