//! The RDMA setting of a process, and opening the ports that it names.

use std::fmt;
use std::str::FromStr;

use rustix::process::{Resource, geteuid, getrlimit};

use super::choice::DeviceChoice;
use super::device::Device;
use super::error::RdmaError;
use super::survey::PortFacts;
#[cfg(feature = "rdma")]
use super::verbs;
use crate::limits::RDMA_RAILS_MEMLOCK_BYTES;

/// Whether a process uses RDMA, and on which device. Written as `off` or as a [`DeviceChoice`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rdma {
    /// Do not use RDMA.
    Off,
    /// Use the devices of this host, if there are any.
    On(DeviceChoice),
    /// Use a device that is already open.
    Open(Device),
}

impl Default for Rdma {
    fn default() -> Self {
        Self::On(DeviceChoice::default())
    }
}

impl Rdma {
    /// Opens the port that ranks best when the peer is not known yet. The port may be down.
    ///
    /// # Errors
    /// `RdmaError` if RDMA is turned off, the host has no device, or the named one does not exist.
    pub fn open(&self) -> Result<Device, RdmaError> {
        Ok(self.open_all()?.remove(0))
    }

    /// Opens all allowed ports, the best first; at least one.
    pub(super) fn open_all(&self) -> Result<Vec<Device>, RdmaError> {
        let mut devices = self.open_others(&[])?;
        devices
            .sort_by_cached_key(|device| device.choice().rank(&device.port().unwrap_or_default()));
        if let Self::On(choice) = self
            && !devices.is_empty()
            && let Some(unknown) = choice.unknown_names(devices.iter().map(Device::name))
        {
            tracing::warn!("RDMA device '{unknown}' is not available: see `mneme doctor`");
        }
        match self {
            _ if !devices.is_empty() => Ok(devices),
            Self::On(choice) => Err(choice.absent()),
            _ => Err(RdmaError::NoDevice("the device has been removed".into())),
        }
    }

    /// Opens the allowed ports of the devices that are not among `open`.
    pub(super) fn open_others(&self, open: &[Device]) -> Result<Vec<Device>, RdmaError> {
        let is_new = |name: &str| {
            open.iter()
                .all(|device| device.name().split(',').next() != Some(name))
        };
        match self {
            Self::Off => Err(RdmaError::Off),
            Self::On(choice) => verbs::open(choice, &is_new),
            Self::Open(device) if open.is_empty() && !device.has_ended() => {
                Ok(vec![device.clone()])
            }
            Self::Open(_) => Ok(Vec::new()),
        }
    }

    /// Whether the process may lock enough memory to use several RDMA cards at once. Under a low
    /// memlock limit, it is better to give all locked memory to one card.
    #[must_use]
    pub fn may_use_several(&self) -> bool {
        let limit = getrlimit(Resource::Memlock).current;
        !matches!(self, Self::On(choice) if choice.library.is_none())
            || geteuid().is_root()
            || limit.is_none_or(|bytes| bytes >= RDMA_RAILS_MEMLOCK_BYTES)
    }

    /// Prepares libibverbs for a `fork` of the process. A client calls it before it opens a device.
    pub fn allow_fork(&self) {
        if matches!(self, Self::On(_)) {
            verbs::allow_fork();
        }
    }
}

impl FromStr for Rdma {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "off" => Ok(Self::Off),
            choice => choice.parse().map(Self::On),
        }
    }
}

impl fmt::Display for Rdma {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => f.write_str("off"),
            Self::On(choice) => choice.fmt(f),
            Self::Open(device) => f.write_str(device.name()),
        }
    }
}

/// All InfiniBand and RoCE ports of this host; at least one.
///
/// # Errors
/// `RdmaError::NoDevice` if there is none, or `RdmaError::Verb` if a device cannot be queried.
pub fn survey() -> Result<Vec<PortFacts>, RdmaError> {
    verbs::survey()
}

#[cfg(not(feature = "rdma"))]
mod verbs {
    use super::{Device, DeviceChoice, PortFacts, RdmaError};

    const WHY: &str = "this build has no RDMA support: rebuild with `--features rdma`";

    pub(super) fn open(
        _: &DeviceChoice,
        _: &dyn Fn(&str) -> bool,
    ) -> Result<Vec<Device>, RdmaError> {
        Err(RdmaError::NoDevice(WHY.into()))
    }

    pub(super) const fn allow_fork() {}

    pub(super) fn survey() -> Result<Vec<PortFacts>, RdmaError> {
        Err(RdmaError::NoDevice(WHY.into()))
    }
}
