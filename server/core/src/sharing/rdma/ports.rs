//! Per-device RDMA resources: each serving thread's port for frames, and a registered range
//! (*window*) for test READs. Each is created on first use.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mneme_host::sync::lock;
use mneme_net::Certificate;
use mneme_net::rdma::{
    Device, FramePair, FramePort, IncomingFrame, RdmaError, ReadTargets, RemoteMemory, Unconnected,
};
use mneme_proto::limits::RDMA_TEST_BYTES;
use mneme_proto::rdma::{ExposedByte, Window, test_byte};
use tokio::runtime::Handle;
use tokio::sync::mpsc::UnboundedSender;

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
    threads: Mutex<Vec<(FrameThread, Vec<Arc<FramePort>>)>>,
    turn: AtomicUsize,
    tests: Mutex<Vec<Arc<TestWindow>>>,
}

/// A protection domain that has nothing but a window for tests.
#[derive(Debug)]
pub(super) struct TestWindow {
    pub(super) targets: ReadTargets,
    memory: RemoteMemory,
}

impl TestWindow {
    pub(super) const fn window(&self) -> Window {
        Window {
            offset: 0,
            bytes: RDMA_TEST_BYTES as u64,
            address: self.memory.address(),
            rkey: self.memory.rkey(),
        }
    }
}

impl Ports {
    pub(super) fn add_thread(&self, thread: FrameThread) {
        lock(&self.threads).push((thread, Vec::new()));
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
        let on_device =
            |ports: &[Arc<FramePort>]| ports.iter().find(|port| port.device() == device).cloned();
        let (thread, ports) = &mut threads[at];
        if on_device(ports).is_none() {
            // Use a new protection domain, so that these pairs cannot reach any rows.
            match FramePort::new(&device.domain()?, &thread.runtime, thread.busy_poll) {
                Ok(made) => ports.push(Arc::new(made)),
                Err(error) => {
                    let mut ports = threads.iter().map(|(_, ports)| on_device(ports));
                    at = ports.position(|port| port.is_some()).ok_or(error)?;
                }
            }
        }
        let (thread, ports) = &threads[at];
        let requests = thread.requests.clone();
        let port = on_device(ports).expect("it was made");
        drop(threads);
        // The send fails only when the node is stopping.
        port.serving_pair(move |frame| drop(requests.send((Arc::clone(&peer), frame))))
    }

    pub(super) fn test_window(&self, device: &Device) -> Result<Arc<TestWindow>, RdmaError> {
        let mut all = lock(&self.tests);
        let is_on_device = |test: &&Arc<TestWindow>| test.targets.domain().device() == device;
        if let Some(found) = all.iter().find(is_on_device) {
            return Ok(Arc::clone(found));
        }
        let targets = ReadTargets::new(device.domain()?)?;
        let bytes = Vec::from_iter((0..RDMA_TEST_BYTES).map(|at| ExposedByte::from(test_byte(at))));
        let memory = RemoteMemory::new(targets.domain(), Arc::new(bytes))?;
        let made = Arc::new(TestWindow { targets, memory });
        all.push(Arc::clone(&made));
        Ok(made)
    }

    /// Drops the ports and test windows of devices that are no longer usable. Blocks.
    pub(super) fn leave_ended(&self) {
        lock(&self.tests).retain(|test| !test.targets.domain().device().has_ended());
        for (_, ports) in lock(&self.threads).iter_mut() {
            ports.retain(|port| !port.device().has_ended());
        }
    }
}
