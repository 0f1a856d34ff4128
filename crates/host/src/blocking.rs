//! Threads, and work that may block one. `simulated::blocking` has the same items.

use std::io;
use std::num::NonZero;
use std::sync::{Condvar, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::process::{getpriority_process, setpriority_process};
use tokio::runtime::{Builder, Handle, Runtime};

/// Does blocking work in a task of a multi-threaded runtime, whose other tasks go on meanwhile.
#[inline]
pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    tokio::task::block_in_place(work)
}

/// Does blocking work on a thread of the current runtime's pool.
#[inline]
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    tokio::task::spawn_blocking(work)
}

/// Waits for a future from within blocking work.
#[inline]
pub fn block_on<F: Future>(future: F) -> F::Output {
    Handle::current().block_on(future)
}

/// Pauses blocking work.
pub fn sleep(time: Duration) {
    thread::sleep(time);
}

/// The number of threads that this process can run at once, by its affinity and its cgroup's quota.
#[must_use]
pub fn cores() -> usize {
    thread::available_parallelism().map_or(1, NonZero::get)
}

/// A named thread.
#[derive(Debug)]
pub struct Thread(JoinHandle<()>);

impl Thread {
    /// Starts a thread.
    ///
    /// # Errors
    /// The operating system cannot create another thread.
    pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        let builder = thread::Builder::new().name(name.into());
        builder.spawn(work).map(Self)
    }

    /// Waits until the thread has ended.
    pub fn join(self) {
        // If the thread has panicked, the panic hook has printed that already.
        let _ = self.0.join();
    }
}

/// Wakes one thread. A call of `ring` before the thread waits is not lost.
#[derive(Debug, Default)]
pub struct Wakeup(Mutex<bool>, Condvar);

impl Wakeup {
    /// Wakes the thread. If it is not waiting, its next wait returns at once.
    pub fn ring(&self) {
        let rung = self.0.lock();
        if !std::mem::replace(&mut *rung.unwrap_or_else(PoisonError::into_inner), true) {
            self.1.notify_one();
        }
    }

    /// Blocks until `ring` is called or the timeout `most` expires.
    pub fn wait(&self, most: Duration) {
        let rung = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let woken = self.1.wait_timeout_while(rung, most, |rung| !*rung);
        *woken.unwrap_or_else(PoisonError::into_inner).0 = false;
    }
}

/// A pool of named threads with their own nice value, for blocking work and for tasks that call
/// [`block_in_place`]. Dropping the pool cancels its tasks without waiting for them.
#[derive(Debug)]
pub struct NiceThreads(Option<Runtime>);

impl NiceThreads {
    /// Starts one thread, with this thread's nice value plus `niceness`. More start as tasks block.
    ///
    /// # Errors
    /// The system refuses another thread.
    pub fn start(name: &str, niceness: i32) -> io::Result<Self> {
        let niceness = getpriority_process(None).unwrap_or(0) + niceness;
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name(name)
            // On Linux this changes the calling thread only.
            .on_thread_start(move || _ = setpriority_process(None, niceness))
            .enable_time()
            .build()?;
        Ok(Self(Some(runtime)))
    }

    /// Starts a task.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(runtime) = &self.0 {
            runtime.spawn(task);
        }
    }

    /// Starts blocking work, on an idle thread if there is one.
    pub fn spawn_blocking(&self, work: impl FnOnce() + Send + 'static) {
        if let Some(runtime) = &self.0 {
            runtime.spawn_blocking(work);
        }
    }
}

impl Drop for NiceThreads {
    fn drop(&mut self) {
        // This runs inside another runtime, where tokio forbids a blocking shutdown.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
