//! The RDMA setting of a process, and opening the device that it names.

use std::fmt;
use std::str::FromStr;

use super::choice::DeviceChoice;
use super::device::Device;
use super::error::RdmaError;
use super::survey::PortFacts;
#[cfg(feature = "rdma")]
use super::verbs;

/// Whether a process uses RDMA, and on which device. Written as `off` or as a [`DeviceChoice`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rdma {
    /// Do not use RDMA.
    Off,
    /// Use a device of this host, if there is one.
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
    /// Opens the device. Its port may be down.
    ///
    /// # Errors
    /// `RdmaError` if RDMA is turned off, the host has no device, or the named one does not exist.
    pub fn open(&self) -> Result<Device, RdmaError> {
        match self {
            Self::Off => Err(RdmaError::Off),
            Self::On(choice) => verbs::open(choice),
            Self::Open(device) => Ok(device.clone()),
        }
    }

    /// Opens the device for a client, and prepares libibverbs for a `fork` of the process.
    ///
    /// # Errors
    /// As [`Rdma::open`], and also if the port is down. Another port may come up first, and should
    /// then be chosen instead.
    pub fn open_for_client(&self) -> Result<Device, RdmaError> {
        if matches!(self, Self::On(_)) {
            verbs::allow_fork();
        }
        let device = self.open()?;
        device.check_port()?;
        Ok(device)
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

    const WHY: &str =
        "this build has no support for it: run `make build`, or add `--features rdma`";

    pub(super) fn open(_: &DeviceChoice) -> Result<Device, RdmaError> {
        Err(RdmaError::NoDevice(WHY.into()))
    }

    pub(super) const fn allow_fork() {}

    pub(super) fn survey() -> Result<Vec<PortFacts>, RdmaError> {
        Err(RdmaError::NoDevice(WHY.into()))
    }
}
