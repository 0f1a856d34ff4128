//! Creates a node's queue pairs for frames, on the ports of its serving threads. Ports are created
//! on first use.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mneme_net::Certificate;
use mneme_net::rdma::{Device, FramePair, FramePort, IncomingFrame, RdmaError, Unconnected};
use tokio::runtime::Handle;
use tokio::sync::mpsc::UnboundedSender;

use super::lock;

/// A serving thread.
#[derive(Debug)]
pub struct FrameThread {
    /// The thread's runtime.
    pub runtime: Handle,
    /// How long the thread polls for the next request before it sleeps.
    pub busy_poll: Duration,
    /// The thread's queue of requests, each with its session's certificate. The queue pairs bound
    /// its length.
    pub requests: UnboundedSender<(Arc<Certificate>, IncomingFrame)>,
}

#[derive(Debug, Default)]
pub(super) struct Ports {
    threads: Mutex<Vec<(FrameThread, Option<Arc<FramePort>>)>>,
    turn: AtomicUsize,
}

impl Ports {
    pub(super) fn add_thread(&self, thread: FrameThread) {
        lock(&self.threads).push((thread, None));
    }

    /// Creates a pair on the next thread, round-robin. If that thread's port cannot be created, for
    /// example for lack of lockable memory, a thread that already has a port is used.
    pub(super) fn frame_pair(
        &self,
        device: &Device,
        peer: Arc<Certificate>,
    ) -> Result<Unconnected<FramePair>, RdmaError> {
        let mut threads = lock(&self.threads);
        // `threads` is not empty: it contains the thread that received this request.
        let mut at = self.turn.fetch_add(1, Ordering::Relaxed) % threads.len();
        if let (thread, port @ None) = &mut threads[at] {
            // Use a new protection domain, so that these pairs cannot reach any rows.
            match FramePort::new(&device.domain()?, &thread.runtime, thread.busy_poll) {
                Ok(made) => *port = Some(Arc::new(made)),
                Err(error) => {
                    at = threads
                        .iter()
                        .position(|(_, port)| port.is_some())
                        .ok_or(error)?
                }
            }
        }
        let (thread, port) = &threads[at];
        let (requests, port) = (thread.requests.clone(), port.clone().expect("it was made"));
        drop(threads);
        // The send fails only when the node is stopping.
        port.serving_pair(move |frame| drop(requests.send((Arc::clone(&peer), frame))))
    }
}
