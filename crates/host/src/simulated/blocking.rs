//! Blocking work in a simulation: a thread is a task of the process's runtime with a stack of its
//! own. The items are documented in the module of the same name that production has.

#![allow(missing_docs)]

use std::cell::Cell;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::{JoinHandle, JoinSet, spawn_local};

use super::host;

/// Runs `work` inline, in no virtual time: an ordinary task has no stack to suspend.
pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    work()
}

pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let result = Rc::new(Cell::new(None));
    let place = Rc::clone(&result);
    let thread = host().thread(Box::new(move || place.set(Some(work()))));
    spawn_local(async move {
        thread.await;
        result.take().expect("the thread has ended")
    })
}

pub fn block_on<F: Future>(future: F) -> F::Output {
    let (mut future, mut result) = (pin!(future), None);
    host().block(&mut |task| future.as_mut().poll(task).map(|ready| result = Some(ready)));
    result.expect("the future was ready")
}

pub fn sleep(time: Duration) {
    if host().is_in_thread() {
        block_on(tokio::time::sleep(time));
    }
}

#[must_use]
pub fn cores() -> usize {
    1
}

#[derive(Debug)]
pub struct Thread(JoinHandle<()>);

impl Thread {
    pub fn spawn(_name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        Ok(Self(spawn_blocking(work)))
    }

    /// Aborts the thread where it is suspended, because a simulated caller cannot block.
    pub fn join(self) {
        self.0.abort();
    }
}

#[derive(Debug, Default)]
pub struct Wakeup(Notify);

impl Wakeup {
    pub fn ring(&self) {
        self.0.notify_one();
    }

    pub fn wait(&self, most: Duration) {
        let _ = block_on(tokio::time::timeout(most, self.0.notified()));
    }
}

#[derive(Debug)]
pub struct NiceThreads(Mutex<JoinSet<()>>);

impl NiceThreads {
    pub fn start(_name: &str, _niceness: i32) -> io::Result<Self> {
        Ok(Self(Mutex::default()))
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_blocking(move || block_on(task));
    }

    pub fn spawn_blocking(&self, work: impl FnOnce() + Send + 'static) {
        let thread = host().thread(Box::new(work));
        self.0.lock().expect("one thread").spawn_local(thread);
    }
}
