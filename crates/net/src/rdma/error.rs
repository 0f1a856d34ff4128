//! Why RDMA cannot be used. Each error is one line that says what to do.

use std::io;

/// Why opening a device, registering memory or using a queue pair failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RdmaError {
    /// The configuration forbids RDMA.
    #[error(
        "RDMA is turned off by `--no-rdma`, `rdma = \"off\"`, or a `mneme dev` without a device"
    )]
    Off,
    /// The host has no usable RDMA device, or this build has no RDMA support.
    #[error("no RDMA device: {0}")]
    NoDevice(String),
    /// The chosen port or GID does not exist, or the port is down.
    #[error("RDMA {0}: `mneme doctor` lists the devices, their ports and their GIDs")]
    Port(String),
    /// The process's limit of locked memory is too low.
    #[error(
        "RDMA needs at least {needed_bytes} B of locked memory, the limit is {limit_bytes} B: \
         raise it with `ulimit -l unlimited`, LimitMEMLOCK=infinity in systemd, or CAP_IPC_LOCK"
    )]
    Memlock {
        /// The memory that is already pinned, plus the memory requested.
        needed_bytes: u64,
        /// `RLIMIT_MEMLOCK`.
        limit_bytes: u64,
    },
    /// The memory cannot be registered, because the kernel would migrate its pages to pin them.
    #[error("registering for RDMA moves memory: {0}")]
    Moved(String),
    /// A limit of the device or of mneme was exceeded.
    #[error("RDMA takes at most {limit} {what}, {asked} are needed: use QUIC, or another device")]
    Limit {
        /// The resource that is limited.
        what: &'static str,
        /// The amount that was needed.
        asked: u64,
        /// The bound.
        limit: u64,
    },
    /// The device refused a call.
    #[error("the RDMA device cannot {what}: {why}: see `mneme doctor` and the kernel's log")]
    Verb {
        /// The operation that failed.
        what: &'static str,
        /// The device's error.
        why: String,
    },
    /// The queue pair has failed and cannot be used again.
    #[error("the RDMA queue pair failed: {0}")]
    Broken(String),
    /// The caller's deadline passed.
    #[error("no answer over RDMA in time")]
    Deadline,
    /// The host has no GPU with this PCI address, or sysfs does not show where its cards are.
    #[error(
        "sysfs shows no PCI device '{0}' beside the RDMA cards: give the GPU's address as in \
         /sys/bus/pci/devices, such as 0000:3b:00.0"
    )]
    NoGpu(String),
}

/// What a device cannot do if it has no route to the peer.
pub(super) const REACH: &str = "reach its peer";

impl RdmaError {
    /// Whether the failure is of one route, and not a lack of queue pairs or memory.
    #[must_use]
    pub fn is_of_route(&self) -> bool {
        matches!(self, Self::Port(_) | Self::Verb { what: REACH, .. })
    }

    /// Returns a function for `map_err` that wraps the error of the verb `what`.
    pub(super) fn of(what: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::Verb {
            what,
            why: error.to_string(),
        }
    }
}
