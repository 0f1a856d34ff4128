//! The bounds of RDMA on a node.

use std::time::Duration;

/// Queue pairs of all clients. Beyond a few thousand a card's cache of them thrashes; further
/// clients use QUIC.
pub const RDMA_PAIRS_MAX: usize = 8192;

/// Optional queue pairs, which only add speed, are granted while fewer than this many are in use.
pub const RDMA_SPARE_PAIRS_BELOW: usize = RDMA_PAIRS_MAX / 2;

/// The most protection domains for RDMA READs. Clients with the same grants share a domain, and
/// each domain registers their tables anew. Clients that get no domain pull by ordinary requests.
pub(crate) const RDMA_DOMAINS_MAX: usize = 256;

/// How long a protection domain without readers keeps its registrations, which may have taken tens
/// of seconds to make.
pub(crate) const RDMA_DOMAIN_IDLE: Duration = Duration::from_mins(10);

/// An RDMA session that is not renewed for this long expires.
pub const RDMA_SESSION_IDLE: Duration = Duration::from_secs(10);

/// How often idle RDMA sessions, and those that have lost a grant, are ended.
pub const RDMA_TENDED_EVERY: Duration = Duration::from_millis(500);

/// The most threads that create queue pairs at once, and likewise that register memory. Drivers
/// serialise most of this work.
pub const RDMA_CALLS_AT_ONCE: usize = 16;

/// A device failure is logged only if the previous one is older than this. Clients retry at least
/// twice a minute, so a lasting fault gives a single warning.
pub const RDMA_WARNINGS_APART: Duration = Duration::from_mins(5);

/// The new part of a slab (a shard's row memory) is registered for RDMA as another *window* once
/// the slab has grown by 1/N of its size. That makes about a hundred windows up to 32 GiB.
pub const RDMA_GROWTH_SHARE: u64 = 8;

/// While a slab has fewer windows than this, smaller growth also gets a window once the growth
/// pauses.
pub const RDMA_SMALL_WINDOWS_MAX: usize = 64;
