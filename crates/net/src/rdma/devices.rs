//! The open RDMA ports of a process. A device that is removed, or has had a fatal event, is closed,
//! and reopened when it is back.

use std::sync::Mutex;
use std::time::Instant;

use mneme_host::sync::lock;

use super::device::Device;
use super::error::RdmaError;
use super::open::Rdma;
use crate::limits::RDMA_LISTED_EVERY;

/// All ports that an [`Rdma`] setting allows.
#[derive(Debug)]
pub struct Devices {
    rdma: Rdma,
    open: Mutex<Vec<Device>>,
    /// When the host's devices were last listed. The lock is held during a listing.
    listed: Mutex<Instant>,
}

impl Devices {
    /// Opens the ports, also those that are down. Blocks.
    ///
    /// # Errors
    /// As [`Rdma::open`].
    pub fn open(rdma: &Rdma) -> Result<Self, RdmaError> {
        Ok(Self {
            open: Mutex::new(rdma.open_all()?),
            rdma: rdma.clone(),
            listed: Mutex::new(Instant::now()),
        })
    }

    /// The open ports.
    #[must_use]
    pub fn all(&self) -> Vec<Device> {
        lock(&self.open).clone()
    }

    /// Reads the devices' events, drops failed and removed devices, and opens new ones. Returns the
    /// ports that are up; at least one. Blocks.
    ///
    /// Whoever holds objects of a device must drop them once it [has ended](Device::has_ended): the
    /// kernel may wait for that before it completes the removal.
    ///
    /// # Errors
    /// [`RdmaError::Port`] if no port is up.
    pub fn refresh(&self) -> Result<Vec<Device>, RdmaError> {
        let mut listed = lock(&self.listed);
        let mut open = self.all();
        open.retain(|device| {
            let is_there = device.port().is_ok() || !device.has_ended();
            if !is_there {
                tracing::warn!(
                    device = device.name(),
                    "the RDMA device has failed or was removed"
                );
            }
            is_there
        });
        if listed.elapsed() >= RDMA_LISTED_EVERY {
            *listed = Instant::now();
            // A device that cannot be opened yet is tried again the next time.
            for device in self.rdma.open_others(&open).unwrap_or_default() {
                tracing::info!(device = device.name(), "an RDMA device has appeared");
                open.push(device);
            }
        }
        let _closed_without_the_lock = std::mem::replace(&mut *lock(&self.open), open.clone());
        let why = open.first().and_then(|device| device.check_port().err());
        open.retain(|device| device.check_port().is_ok());
        if open.is_empty() {
            Err(why.unwrap_or_else(|| RdmaError::Port("devices have all been removed".into())))
        } else {
            Ok(open)
        }
    }
}
