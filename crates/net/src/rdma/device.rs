//! An open RDMA device, and the owners of the objects that are created on it.

use std::fmt::Debug;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use mneme_host::sync::lock;
use mneme_proto::rdma::PortOffer;
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

use super::choice::DeviceChoice;
use super::error::RdmaError;
use super::nic::{DeviceLimits, Handle, Nic};
use super::survey::PortFacts;
use crate::limits::{RDMA_ADDRESS_ALIGN_BYTES, RDMA_DEPTH, RDMA_FACTS_KEPT};

/// The lowest remote address that this process has never given to a registration.
static NEXT_ADDRESS: AtomicU64 = AtomicU64::new(RDMA_ADDRESS_ALIGN_BYTES);

/// The distance of a card from a GPU whose place is not known.
pub(super) const FAR: u32 = u32::MAX - 1;

/// The distance of a card that cannot write a GPU's memory.
pub(super) const UNREACHABLE: u32 = u32::MAX;

/// One port of a network card. Clones share it.
#[derive(Debug, Clone)]
pub struct Device(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    name: String,
    nic: Box<dyn Nic>,
    depth: u32,
    registered_bytes: AtomicU64,
    choice: DeviceChoice,
    /// The port's last description, with its time and the device's count of events.
    port: Mutex<Option<(PortFacts, Instant, u64)>>,
    /// The cached index of the chosen partition key. Finding it queries the card many times.
    partition: Mutex<Option<u16>>,
    has_ended: AtomicBool,
    gpu_distance: AtomicU32,
}

impl PartialEq for Device {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Device {}

impl Device {
    #[cfg_attr(
        not(feature = "rdma"),
        allow(dead_code, reason = "no device without it")
    )]
    pub(super) fn new(name: String, nic: impl Nic + 'static, choice: &DeviceChoice) -> Self {
        Self(Arc::new(Inner {
            name,
            depth: choice
                .depth
                .map_or(RDMA_DEPTH, u32::from)
                .min(nic.limits().depth_max),
            nic: Box::new(nic),
            registered_bytes: AtomicU64::new(0),
            choice: choice.clone(),
            port: Mutex::default(),
            partition: Mutex::default(),
            has_ended: AtomicBool::new(false),
            gpu_distance: AtomicU32::new(FAR),
        }))
    }

    /// The device's name and port, in the syntax of [`super::DeviceChoice`].
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// The device's limits.
    #[must_use]
    pub fn limits(&self) -> DeviceLimits {
        self.nic().limits()
    }

    /// Checks that queue pairs can be created at this moment.
    ///
    /// # Errors
    /// `RdmaError::Port` if the port is down or lacks the chosen GID.
    pub fn check_port(&self) -> Result<(), RdmaError> {
        self.0.choice.gid_of(&self.port()?)?;
        self.partition().map(drop)
    }

    /// Reads the device's events, and describes the port. May block.
    ///
    /// # Errors
    /// `RdmaError::Port` if the device has ended, `RdmaError::Verb` if it cannot be queried.
    pub fn port(&self) -> Result<PortFacts, RdmaError> {
        let Some(events) = self.nic().events() else {
            self.0.has_ended.store(true, Ordering::Relaxed);
            let why = format!("device {} has failed or was removed", self.name());
            return Err(RdmaError::Port(why));
        };
        let mut known = lock(&self.0.port);
        if let Some((port, at, seen)) = &*known
            && *seen == events
            && at.elapsed() < RDMA_FACTS_KEPT
        {
            return Ok(port.clone());
        }
        let key = self.choice().partition_key;
        *lock(&self.0.partition) = key.map_or(Some(0), |key| self.nic().partition(key));
        let port = self.nic().port()?;
        *known = Some((port.clone(), Instant::now(), events));
        Ok(port)
    }

    /// Whether a call of [`Device::port`] has found the device failed or being removed. Its queues
    /// and memory registrations then never work again.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.0.has_ended.load(Ordering::Relaxed)
    }

    /// The description of this port that a node sends to clients. May block.
    ///
    /// # Errors
    /// As [`Device::check_port`].
    pub fn offer(&self) -> Result<PortOffer, RdmaError> {
        let port = self.port()?;
        let choice = self.choice();
        let is_foreign = choice.gid_of(&port)?.subnet_bits.is_none();
        let own = choice
            .gids_of(&port)
            .filter(|gid| is_foreign || gid.subnet_bits.is_some());
        let mut gids = Vec::from_iter(own.map(|gid| gid.address.octets()));
        gids.dedup();
        Ok(PortOffer {
            name: self.name().into(),
            is_infiniband: port.is_infiniband(),
            gids,
            gbits: port.gbits,
            reads_max: port.limits.reads_max,
            takes_frames: port.limits.takes_frames(),
        })
    }

    /// The distance to the nearest GPU whose memory has been registered with it. Less is nearer.
    #[must_use]
    pub fn gpu_distance(&self) -> u32 {
        self.0.gpu_distance.load(Ordering::Relaxed)
    }

    pub(super) fn note_gpu(&self, distance: u32) {
        self.0.gpu_distance.fetch_min(distance, Ordering::Relaxed);
    }

    /// Records that it has refused a GPU's memory which another card has accepted.
    pub fn note_refusal(&self) {
        let (distance, order) = (&self.0.gpu_distance, Ordering::Relaxed);
        // A card that is known to be near another GPU keeps its rank.
        let _ = distance.compare_exchange(FAR, UNREACHABLE, order, order);
    }

    pub(super) fn choice(&self) -> &DeviceChoice {
        &self.0.choice
    }

    /// The index of the chosen partition's key, or of the default one.
    pub(super) fn partition(&self) -> Result<u16, RdmaError> {
        self.port()?;
        let index = *lock(&self.0.partition);
        let name = self.name();
        let key = self.0.choice.partition_key.unwrap_or_default();
        index.ok_or_else(|| {
            RdmaError::Port(format!("device {name} is not in the partition {key:#x}"))
        })
    }

    /// Bytes of memory that are currently registered with this device.
    #[must_use]
    pub fn registered_bytes(&self) -> u64 {
        self.0.registered_bytes.load(Ordering::Relaxed)
    }

    /// A new protection domain.
    ///
    /// # Errors
    /// `RdmaError::Verb` if the device cannot allocate one.
    pub fn domain(&self) -> Result<Domain, RdmaError> {
        let handle = self
            .nic()
            .create_domain()
            .map_err(RdmaError::of("make a protection domain"))?;
        Ok(Domain(Arc::new(self.own(handle, ()))))
    }

    pub(super) fn nic(&self) -> &dyn Nic {
        &*self.0.nic
    }

    /// The send queue depth of pairs that READ.
    pub(super) fn depth(&self) -> u32 {
        self.0.depth
    }

    pub(super) fn pinned(&self) -> &AtomicU64 {
        &self.0.registered_bytes
    }

    /// Allocates a remote address for `memory` that has never been used (I-6). For every page size,
    /// it has the same offset within a page as the local address.
    pub(super) fn fresh_address(memory: *mut [u8]) -> u64 {
        let offset = memory.addr() as u64 % RDMA_ADDRESS_ALIGN_BYTES;
        let span = (offset + memory.len() as u64).next_multiple_of(RDMA_ADDRESS_ALIGN_BYTES);
        NEXT_ADDRESS.fetch_add(span, Ordering::Relaxed) + offset
    }

    /// Converts the error of a verb that had to pin `bytes` more, and detects the memlock limit.
    pub(super) fn refused(&self, what: &'static str, bytes: u64, error: io::Error) -> RdmaError {
        use io::ErrorKind::{OutOfMemory, PermissionDenied};
        // The limit applies to the whole process, including other clients and the drivers' queues.
        let pinned_bytes = mneme_host::proc_bytes("/proc/self/status", "VmPin:").unwrap_or(0);
        let needed_bytes = pinned_bytes.max(self.registered_bytes()) + bytes;
        match (error.kind(), getrlimit(Resource::Memlock).current) {
            (OutOfMemory | PermissionDenied, Some(limit_bytes)) if needed_bytes > limit_bytes => {
                RdmaError::Memlock {
                    needed_bytes,
                    limit_bytes,
                }
            }
            _ => RdmaError::of(what)(error),
        }
    }

    /// Takes ownership of a new handle. `needs` is kept alive until the handle is destroyed.
    pub(super) fn own(&self, handle: Handle, needs: impl Debug + Send + Sync + 'static) -> Object {
        Object {
            device: self.clone(),
            handle,
            needs: Some(Box::new(needs)),
        }
    }
}

/// A protection domain: its queue pairs can access only memory registered in it. Clones share it.
#[derive(Debug, Clone)]
pub struct Domain(pub(super) Arc<Object>);

impl Domain {
    /// The device that the domain belongs to.
    #[must_use]
    pub fn device(&self) -> &Device {
        &self.0.device
    }
}

/// Owns a handle and the resources that it depends on (`needs`). The handle is destroyed first. If
/// the device refuses to destroy it, the resources are leaked (I-6).
#[derive(Debug)]
pub(super) struct Object {
    pub(super) device: Device,
    pub(super) handle: Handle,
    needs: Option<Box<dyn Debug + Send + Sync>>,
}

impl Object {
    pub(super) fn nic(&self) -> &dyn Nic {
        self.device.nic()
    }

    /// Destroys the handle, and returns whether the device has released it.
    pub(super) fn destroy(mut self) -> bool {
        self.end()
    }

    fn end(&mut self) -> bool {
        let Some(needs) = self.needs.take() else {
            return true;
        };
        // SAFETY: only this object owns the handle, and destroys it once. Everything that depends
        // on the handle keeps the object alive.
        let Err(error) = (unsafe { self.nic().destroy(self.handle) }) else {
            return true;
        };
        // The kernel refuses all calls from the start of a removal, and destroys the objects later.
        if Errno::from_io_error(&error) == Some(Errno::IO) && self.nic().wait_for_removal() {
            return true;
        }
        let device = self.device.name();
        let kind = self.handle.0;
        tracing::error!(device, ?kind, %error, "cannot destroy an RDMA resource: leaking it");
        std::mem::forget((needs, self.device.clone()));
        false
    }
}

impl Drop for Object {
    fn drop(&mut self) {
        self.end();
    }
}
