//! The bounds of RDMA on a node.

use std::time::Duration;

/// Queue pairs of all clients. Beyond a few thousand a card's cache of them thrashes; further
/// clients use QUIC.
pub const RDMA_PAIRS_MAX: usize = 8192;

/// Optional queue pairs, which only add speed, are granted while fewer than this many are in use.
pub const RDMA_SPARE_PAIRS_BELOW: usize = RDMA_PAIRS_MAX / 2;

/// Protection domains for READs. Each registers the tables of its readers again. Readers with yet
/// another set of grants use frames.
pub(crate) const RDMA_DOMAINS_MAX: usize = 256;

/// How long a protection domain without readers keeps its registrations, which may have taken tens
/// of seconds to make.
pub(crate) const RDMA_DOMAIN_IDLE: Duration = Duration::from_secs(600);

/// An RDMA session that is not renewed for this long expires.
pub const RDMA_SESSION_IDLE: Duration = Duration::from_secs(10);

/// How often idle RDMA sessions, and those that have lost a grant, are ended.
pub const RDMA_TENDED_EVERY: Duration = Duration::from_millis(500);

/// Threads that make pairs at once, and as many that register memory. Drivers serialise most of it.
pub const RDMA_CALLS_AT_ONCE: usize = 16;

/// Failures of the device that follow each other within this time are one warning: clients try
/// again at least twice a minute.
pub const RDMA_WARNINGS_APART: Duration = Duration::from_secs(300);

/// A slab gets another registered window when it has grown by 1/N of its size. That makes about a
/// hundred windows up to 32 GiB.
pub const RDMA_GROWTH_SHARE: u64 = 8;

/// While a slab has fewer windows than this, smaller growth also gets a window once the growth
/// pauses.
pub const RDMA_SMALL_WINDOWS_MAX: usize = 64;
