//! Kinds of memory and the paths to it. They are described once per pool, not per region.

use mneme_macros::{Word, serializable};

use crate::ids::PoolId;

/// A kind of memory.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[serde(rename_all = "lowercase")]
pub enum Tier {
    /// The host's own DRAM.
    Dram,
    /// CXL memory.
    Cxl,
}

/// The tiers in which a table's rows may be placed.
#[serializable]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Word)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum TierChoice {
    /// Any tier.
    #[default]
    Auto,
    /// [`Tier::Dram`] alone.
    Dram,
    /// [`Tier::Cxl`] alone.
    Cxl,
    /// The nodes' disks, for sealed tables. A stored spec has `Auto` instead, and an option marks
    /// the table: see [`TableOptions::tier_of`](crate::table_options::TableOptions::tier_of).
    Disk,
}

impl TierChoice {
    /// Whether rows may lie in a pool of this tier. The index of rows on disk may lie in any.
    #[must_use]
    pub const fn admits(self, tier: Tier) -> bool {
        matches!(
            (self, tier),
            (Self::Auto | Self::Disk, _) | (Self::Dram, Tier::Dram) | (Self::Cxl, Tier::Cxl)
        )
    }
}

/// Which hosts see each other's stores.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Word)]
#[serde(rename_all = "kebab-case")]
pub enum Coherence {
    /// Threads and processes of one host.
    Host,
    /// All hosts on the pool.
    #[word = "multi-host"]
    MultiHost,
    /// Hosts do not see each other's stores, so only sealed regions may be shared.
    #[word = "sealed-only"]
    SealedOnly,
}

impl Coherence {
    /// Whether other hosts may map a region, given whether it is `sealed`.
    #[must_use]
    pub const fn reaches_hosts(self, sealed: bool) -> bool {
        matches!(
            (self, sealed),
            (Self::MultiHost, _) | (Self::SealedOnly, true)
        )
    }
}

/// A way to reach rows.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Word)]
#[serde(rename_all = "lowercase")]
pub enum PathKind {
    /// Load/store on mapped memory.
    Local,
    /// RDMA: one-sided READs, and frames.
    Rdma,
    /// Frames over QUIC.
    Quic,
}

/// Where a cost figure comes from.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[serde(rename_all = "lowercase")]
pub enum CostOrigin {
    /// Set by an operator or a default.
    Configured,
    /// Measured by a probe at start.
    Probed,
    /// Measured from actual calls.
    Observed,
}

/// What a path costs: `setup_us` once, then `fixed_ns + rows * row_ns + KiB * kib_ns` a call.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct PathCost {
    /// Per call.
    pub fixed_ns: u32,
    /// Per row.
    pub row_ns: u32,
    /// Per KiB moved.
    pub kib_ns: u32,
    /// To connect, once.
    pub setup_us: u32,
    /// Where the figures come from.
    pub origin: CostOrigin,
}

impl PathCost {
    /// Predicted time of one call over a connected path, in nanoseconds.
    #[must_use]
    pub const fn predict_ns(&self, rows: u64, bytes: u64) -> u64 {
        self.fixed_ns as u64 + rows * self.row_ns as u64 + bytes * self.kib_ns as u64 / 1024
    }
}

/// One path to a region.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathEntry {
    /// Which path.
    pub kind: PathKind,
    /// The path's address: `host:port` for QUIC, and the device for RDMA. For a local path it is
    /// the boot id of the node's host, or `pool:ID` for a pool that other hosts map. For TCP, see
    /// [`PathEntry::of_tcp`].
    pub locator: String,
    /// Predicted cost.
    pub cost: PathCost,
}

const DISK: &str = "disk";
const TCP_TLS: &str = "tcp:tls";
const TCP_CLEAR: &str = "tcp:clear";

impl PathEntry {
    /// Creates the local path to a shared pool, which any host with the pool's device can map.
    #[must_use]
    pub fn of_pool(pool: PoolId, cost: PathCost) -> Self {
        Self {
            kind: PathKind::Local,
            locator: format!("pool:{pool}"),
            cost,
        }
    }

    /// Creates the path over TCP, at the node's QUIC address. `clear` says whether the node also
    /// allows it without encryption.
    ///
    /// Released clients cannot decode a new [`PathKind`], so this is an entry of the kind `Quic`
    /// with the locator `tcp:tls` or `tcp:clear`. It must follow the real entry for QUIC, because
    /// they read the first of each kind.
    #[must_use]
    pub fn of_tcp(clear: bool, cost: PathCost) -> Self {
        Self {
            kind: PathKind::Quic,
            locator: if clear { TCP_CLEAR } else { TCP_TLS }.into(),
            cost,
        }
    }

    /// If this is the path over TCP: whether the node allows it without encryption.
    #[must_use]
    pub fn tcp_allows_clear(&self) -> Option<bool> {
        match (self.kind, self.locator.as_str()) {
            (PathKind::Quic, TCP_TLS) => Some(false),
            (PathKind::Quic, TCP_CLEAR) => Some(true),
            _ => None,
        }
    }

    /// The pool's id, if this is the path to a shared pool.
    #[must_use]
    pub fn pool(&self) -> Option<PoolId> {
        let id = self
            .locator
            .strip_prefix("pool:")
            .filter(|_| self.kind == PathKind::Local);
        id?.parse().ok().map(PoolId)
    }
}

/// The properties that all regions of a node's pool share: the kind of memory, and every path to it
/// with its cost.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Medium {
    /// Kind of memory.
    pub tier: Tier,
    /// Which hosts see each other's stores.
    pub coherence: Coherence,
    /// Page size of the mapping.
    pub page_bytes: u32,
    /// NUMA node; -1 is unknown.
    pub numa: i16,
    /// Paths, in the node's order of preference.
    pub paths: Vec<PathEntry>,
}

impl Medium {
    /// Describes the disk of the node that has this pool.
    ///
    /// Released clients cannot decode a new [`Tier`], and take a node's paths from any of its
    /// media. So this is a copy of the pool's description, with a further `Quic` path that has
    /// the locator `disk`.
    #[must_use]
    pub fn to_disk(&self) -> Self {
        let mut disk = self.clone();
        disk.coherence = Coherence::Host;
        disk.paths.retain(|path| path.pool().is_none());
        let mark = self.path(PathKind::Quic).map(|quic| PathEntry {
            locator: DISK.into(),
            ..quic.clone()
        });
        disk.paths.extend(mark);
        disk
    }

    /// Whether this is a node's disk, whose rows travel by frames only.
    #[must_use]
    pub fn is_disk(&self) -> bool {
        self.paths.iter().any(|path| path.locator == DISK)
    }

    /// The first path of a kind.
    #[must_use]
    pub fn path(&self, kind: PathKind) -> Option<&PathEntry> {
        self.paths.iter().find(|path| path.kind == kind)
    }
}
