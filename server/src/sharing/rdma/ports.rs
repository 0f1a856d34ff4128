//! Where a node's queue pairs are made: those for frames on the ports of its serving threads, those
//! for READs in the protection domains of tenants. Both are made when they are first needed.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mneme_net::Certificate;
use mneme_net::rdma::{
    Device, FramePair, FramePort, IncomingFrame, RdmaError, ReadTargets, Unconnected,
};
use rustc_hash::FxHashMap;
use tokio::runtime::Handle;
use tokio::sync::mpsc::UnboundedSender;

use super::lock;

/// A serving thread.
#[derive(Debug)]
pub struct FrameThread {
    /// Its runtime.
    pub runtime: Handle,
    /// How long it looks for the next request before it sleeps.
    pub busy_poll: Duration,
    /// Takes requests, each with the certificate of its session. Pairs bound their number.
    pub requests: UnboundedSender<(Arc<Certificate>, IncomingFrame)>,
}

#[derive(Debug, Default)]
pub(super) struct Ports {
    threads: Mutex<Vec<(FrameThread, Option<Arc<FramePort>>)>>,
    turn: AtomicUsize,
    tenants: Mutex<FxHashMap<String, ReadTargets>>,
}

impl Ports {
    pub(super) fn add_thread(&self, thread: FrameThread) {
        lock(&self.threads).push((thread, None));
    }

    /// A pair on the next thread in turn; on another, if no memory can be locked for its port.
    pub(super) fn frame_pair(
        &self,
        device: &Device,
        peer: Arc<Certificate>,
    ) -> Result<Unconnected<FramePair>, RdmaError> {
        let mut threads = lock(&self.threads);
        // The thread that has brought the request is among them.
        let mut at = self.turn.fetch_add(1, Ordering::Relaxed) % threads.len();
        if let (thread, port @ None) = &mut threads[at] {
            // In a domain without rows.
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
        // A thread takes none only when the node stops.
        port.serving_pair(move |frame| drop(requests.send((Arc::clone(&peer), frame))))
    }

    /// The domain of a tenant's rows (I-13).
    pub(super) fn of_tenant(
        &self,
        device: &Device,
        tenant: &str,
    ) -> Result<ReadTargets, RdmaError> {
        let mut tenants = lock(&self.tenants);
        if !tenants.contains_key(tenant) {
            tenants.insert(tenant.into(), ReadTargets::new(device.domain()?)?);
        }
        Ok(tenants[tenant].clone())
    }
}
