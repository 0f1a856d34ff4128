//! The open RDMA ports of a process. A device that is removed, or has had a fatal event, is closed,
//! and reopened when it is back.

use std::collections::BTreeSet;
use std::os::unix::fs::DirEntryExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use mneme_host::sync::lock;

use super::device::Device;
use super::error::RdmaError;
use super::open::Rdma;
use crate::limits::{RDMA_LISTED_EVERY, RDMA_LISTING_BACKOFF, RDMA_LISTING_PAUSE_MAX};

/// All ports that an [`Rdma`] setting allows.
#[derive(Debug)]
pub struct Devices {
    rdma: Rdma,
    open: Mutex<Vec<Device>>,
    /// The lock is held during a listing.
    listing: Mutex<Listing>,
}

/// Decides when to list the host's devices. That is rare while sysfs stays the same, because
/// libibverbs prints a warning each time for a card whose provider does not fit.
#[derive(Debug)]
struct Listing {
    folder: PathBuf,
    /// The inodes of the folder's devices. A driver that is loaded again gets new ones.
    seen: BTreeSet<u64>,
    compared: Instant,
    listed: Instant,
    pause: Duration,
}

impl Listing {
    fn new(folder: &Path) -> Self {
        let now = Instant::now();
        Self {
            folder: folder.into(),
            seen: Self::devices_in(folder),
            compared: now,
            listed: now,
            pause: Duration::from_secs(RDMA_LISTING_BACKOFF.into()),
        }
    }

    fn devices_in(folder: &Path) -> BTreeSet<u64> {
        let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
        let devices = entries.filter(|entry| entry.path().join("uevent").exists());
        devices.map(|entry| entry.ino()).collect()
    }

    fn is_due(&mut self) -> bool {
        if self.compared.elapsed() < RDMA_LISTED_EVERY {
            return false;
        }
        self.compared = Instant::now();
        let before = std::mem::replace(&mut self.seen, Self::devices_in(&self.folder));
        if before != self.seen {
            self.restart();
        }
        let is_due = self.listed.elapsed() >= self.pause;
        if is_due {
            self.listed = self.compared;
            let pause = self.pause.max(Duration::from_secs(1)) * RDMA_LISTING_BACKOFF;
            self.pause = pause.min(RDMA_LISTING_PAUSE_MAX);
        }
        is_due
    }

    const fn restart(&mut self) {
        self.pause = Duration::ZERO;
    }
}

impl Devices {
    /// Opens the ports, also those that are down. Blocks.
    ///
    /// # Errors
    /// As [`Rdma::open`].
    pub fn open(rdma: &Rdma) -> Result<Self, RdmaError> {
        let open = rdma.open_all()?;
        Ok(Self {
            rdma: rdma.clone(),
            listing: Listing::new(open[0].nic().class_folder()).into(),
            open: open.into(),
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
        let mut listing = lock(&self.listing);
        let mut open = self.all();
        open.retain(|device| {
            let is_there = device.port().is_ok() || !device.has_ended();
            if !is_there {
                listing.restart();
                tracing::warn!(
                    device = device.name(),
                    "the RDMA device has failed or was removed"
                );
            }
            is_there
        });
        if listing.is_due() {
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
