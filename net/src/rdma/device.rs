//! An open device, and the ownership of what it makes.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::process::{Resource, getrlimit};

use super::error::RdmaError;
use super::nic::{DeviceLimits, Handle, Nic};
use crate::limits::{RDMA_ADDRESS_ALIGN_BYTES, RDMA_DEPTH};

/// One port of a network card. Clones share it.
#[derive(Debug, Clone)]
pub struct Device(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    name: String,
    nic: Box<dyn Nic>,
    depth: u32,
    registered_bytes: AtomicU64,
    /// The first remote address that no registration has had.
    next_address: AtomicU64,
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
    pub(super) fn new(name: String, nic: impl Nic + 'static, depth: Option<u16>) -> Self {
        Self(Arc::new(Inner {
            name,
            depth: depth
                .map_or(RDMA_DEPTH, u32::from)
                .min(nic.limits().depth_max),
            nic: Box::new(nic),
            registered_bytes: AtomicU64::new(0),
            next_address: AtomicU64::new(RDMA_ADDRESS_ALIGN_BYTES),
        }))
    }

    /// Its name and port, as a [`super::DeviceChoice`] gives them.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// What it can do.
    #[must_use]
    pub fn limits(&self) -> DeviceLimits {
        self.nic().limits()
    }

    /// Whether pairs can be made at this moment.
    ///
    /// # Errors
    /// The port is down, or lacks the GID.
    pub fn check_port(&self) -> Result<(), RdmaError> {
        self.nic().address().map(drop)
    }

    /// Memory that is pinned for it.
    #[must_use]
    pub fn registered_bytes(&self) -> u64 {
        self.0.registered_bytes.load(Ordering::Relaxed)
    }

    /// A new protection domain.
    ///
    /// # Errors
    /// The device's.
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

    /// Of the send queues of pairs that READ.
    pub(super) fn depth(&self) -> u32 {
        self.0.depth
    }

    pub(super) fn pinned(&self) -> &AtomicU64 {
        &self.0.registered_bytes
    }

    /// A remote address for `memory` that was never given before (I-6), at the same offset in a
    /// page of any size.
    pub(super) fn fresh_address(&self, memory: *mut [u8]) -> u64 {
        let offset = memory.addr() as u64 % RDMA_ADDRESS_ALIGN_BYTES;
        let span = (offset + memory.len() as u64).next_multiple_of(RDMA_ADDRESS_ALIGN_BYTES);
        self.0.next_address.fetch_add(span, Ordering::Relaxed) + offset
    }

    /// Why a call failed that had to pin `bytes` more.
    pub(super) fn refused(&self, what: &'static str, bytes: u64, error: io::Error) -> RdmaError {
        use io::ErrorKind::{OutOfMemory, PermissionDenied};
        // The kernel counts the whole process: other clients in it, and the queues of drivers.
        let needed_bytes = pinned_by_process()
            .unwrap_or(0)
            .max(self.registered_bytes())
            + bytes;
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

    /// Takes over what the device has just made, and what that depends on.
    pub(super) fn own(&self, handle: Handle, needs: impl Debug + Send + Sync + 'static) -> Object {
        Object {
            device: self.clone(),
            handle,
            needs: Some(Box::new(needs)),
        }
    }
}

fn pinned_by_process() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmPin:"))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}

/// A protection domain: its pairs reach its memory and no other. Clones share it.
#[derive(Debug, Clone)]
pub struct Domain(pub(super) Arc<Object>);

impl Domain {
    /// Whose it is.
    #[must_use]
    pub fn device(&self) -> &Device {
        &self.0.device
    }
}

/// The owner of a handle. It is destroyed before what it needs is dropped; if the device refuses
/// to destroy it, what it needs is never dropped (I-6).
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

    /// Drops it, and says whether the device has let go of it.
    pub(super) fn destroy(mut self) -> bool {
        self.end()
    }

    fn end(&mut self) -> bool {
        let Some(needs) = self.needs.take() else {
            return true;
        };
        // SAFETY: the handle is this object's alone and is destroyed once; whatever depends on it
        // holds the object.
        let Err(error) = (unsafe { self.nic().destroy(self.handle) }) else {
            return true;
        };
        let (device, kind) = (self.device.name(), self.handle.0);
        tracing::error!(device, ?kind, %error, "the device keeps it: its memory is given up");
        std::mem::forget((needs, self.device.clone()));
        false
    }
}

impl Drop for Object {
    fn drop(&mut self) {
        self.end();
    }
}
