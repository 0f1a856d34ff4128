//! Why RDMA cannot be used. Each error is one line that says what to do.

use std::io;

/// Why a device cannot be opened, memory not be registered, or a pair not be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RdmaError {
    /// The configuration forbids RDMA.
    #[error(
        "RDMA is turned off by `--no-rdma`, `rdma = \"off\"`, or a `mneme dev` without a device"
    )]
    Off,
    /// The host, or this build, has nothing that RDMA could run on.
    #[error("no RDMA device: {0}")]
    NoDevice(String),
    /// The port or GID that is to be used is not there, or down.
    #[error("RDMA {0}: `mneme doctor` lists the devices, their ports and their GIDs")]
    Port(String),
    /// The process may not lock so much memory.
    #[error(
        "RDMA needs at least {needed_bytes} B of locked memory, the limit is {limit_bytes} B: \
         raise it with `ulimit -l unlimited`, LimitMEMLOCK=infinity in systemd, or CAP_IPC_LOCK"
    )]
    Memlock {
        /// What is registered already, and what was to be.
        needed_bytes: u64,
        /// `RLIMIT_MEMLOCK`.
        limit_bytes: u64,
    },
    /// The kernel moves the pages when they are pinned.
    #[error("registering for RDMA moves memory: {0}")]
    Moved(String),
    /// A bound of the device, or of mneme.
    #[error("RDMA takes at most {limit} {what}, {asked} are needed: use QUIC, or another device")]
    Limit {
        /// What is counted.
        what: &'static str,
        /// What was needed.
        asked: u64,
        /// The bound.
        limit: u64,
    },
    /// The device refused a call.
    #[error("the RDMA device cannot {what}: {why}: see `mneme doctor` and the kernel's log")]
    Verb {
        /// What was asked of it.
        what: &'static str,
        /// What it said.
        why: String,
    },
    /// The pair is of no further use.
    #[error("the RDMA queue pair failed: {0}")]
    Broken(String),
    /// The caller's time is over.
    #[error("no answer over RDMA in time")]
    Deadline,
}

impl RdmaError {
    /// For `map_err` of a verb.
    pub(super) fn of(what: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::Verb {
            what,
            why: error.to_string(),
        }
    }
}
