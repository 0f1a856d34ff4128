//! A completion queue, and the task that empties it: it polls while completions are expected soon,
//! and else sleeps until the device's interrupt.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::{JoinSet, yield_now};

use super::device::{Device, Object};
use super::error::RdmaError;
use super::nic::Completion;
use crate::background::boxed;
use crate::limits::{RDMA_COMPLETION_BYTES, RDMA_IDLE_POLL};

/// A completion queue.
#[derive(Debug)]
pub(super) struct Completions {
    pub(super) object: Object,
    /// Whether work was posted since the task last polled the queue.
    posted: AtomicBool,
    wake: Notify,
}

impl Completions {
    /// Creates a completion queue. Also returns the file descriptor that signals its interrupts.
    pub(super) fn new(device: &Device, entries: usize) -> Result<(Arc<Self>, OwnedFd), RdmaError> {
        let bytes = entries as u64 * RDMA_COMPLETION_BYTES;
        let made = device.nic().create_completions(entries as u32);
        let (handle, file) =
            made.map_err(|error| device.refused("make a completion queue", bytes, error))?;
        let queue = Self {
            object: device.own(handle, ()),
            posted: AtomicBool::new(false),
            wake: Notify::new(),
        };
        Ok((Arc::new(queue), file))
    }

    pub(super) fn poll(&self, into: &mut Vec<Completion>) {
        // SAFETY: the handle lives as long as its object.
        unsafe { self.object.nic().poll(self.object.handle, into) }
    }

    /// Tells the task that work was posted, so that it polls: an interrupt takes longer than a
    /// READ.
    pub(super) fn expect(&self) {
        if !self.posted.swap(true, Ordering::Relaxed) {
            self.wake.notify_one();
        }
    }
}

/// The result of polling a completion queue once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Polled {
    Completions,
    /// No completions yet, but some are expected.
    Waiting,
    Idle,
}

/// Spawns the task that empties a completion queue. It calls `poll` whenever `queue` may have
/// completions, and polls for up to `busy_poll`. Dropping the result aborts the task.
pub(super) fn spawn_poller(
    runtime: &Handle,
    queue: Arc<Completions>,
    file: OwnedFd,
    busy_poll: Duration,
    poll: impl FnMut() -> Polled + Send + 'static,
) -> JoinSet<()> {
    let mut task = JoinSet::new();
    let polling = boxed(async move {
        if let Err(error) = run(&queue, file, busy_poll, poll).await {
            // The queue's pairs will stall, and their calls fall back to QUIC.
            tracing::debug!(%error, "a completion queue cannot be waited for");
        }
    });
    task.spawn_on(polling, runtime);
    task
}

async fn run(
    queue: &Completions,
    file: OwnedFd,
    busy_poll: Duration,
    mut poll: impl FnMut() -> Polled,
) -> io::Result<()> {
    // SAFETY: `file` owns the descriptor, which stays the same and open for as long as `file`
    // lives.
    let interrupts = unsafe { AsyncFd::register_with_interest(file, Interest::READABLE) }?;
    let mut active = Instant::now();
    let mut is_armed = false;
    loop {
        let posted = queue.posted.swap(false, Ordering::Relaxed);
        let polled = poll();
        let patience = match polled {
            Polled::Idle => busy_poll.min(RDMA_IDLE_POLL),
            Polled::Waiting | Polled::Completions => busy_poll,
        };
        if posted || polled == Polled::Completions {
            active = Instant::now();
            yield_now().await;
        } else if active.elapsed() < patience {
            std::thread::yield_now();
            yield_now().await;
        } else if !is_armed {
            // SAFETY: the handle lives as long as its object.
            unsafe { queue.object.nic().arm(queue.object.handle) }?;
            // Completions that arrived before arming raise no interrupt, so poll once more.
            is_armed = true;
        } else {
            tokio::select! {
                biased;
                ready = interrupts.readable() => {
                    ready?.clear_ready();
                    is_armed = false;
                }
                () = queue.wake.notified() => {}
            }
        }
    }
}
