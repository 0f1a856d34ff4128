//! What memory is, and the ways to it: said once of each pool of a node, not of each region in it.

use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::PoolId;

/// A kind of memory.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Hash,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Tier {
    /// The host's own DRAM.
    Dram,
    /// CXL memory.
    Cxl,
}

/// The memory that a table's rows may lie in.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum TierChoice {
    /// Any.
    #[default]
    Auto,
    /// [`Tier::Dram`] alone.
    Dram,
    /// [`Tier::Cxl`] alone.
    Cxl,
}

impl TierChoice {
    /// Its word on the command line and in JSON.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Dram => "dram",
            Self::Cxl => "cxl",
        }
    }

    /// Whether rows may lie in a pool of this tier.
    #[must_use]
    pub const fn admits(self, tier: Tier) -> bool {
        matches!(
            (self, tier),
            (Self::Auto, _) | (Self::Dram, Tier::Dram) | (Self::Cxl, Tier::Cxl)
        )
    }
}

/// Which hosts see each other's stores.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Hash,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum Coherence {
    /// Threads and processes of one host.
    Host,
    /// All hosts on the pool.
    MultiHost,
    /// None between hosts: only sealed regions may be shared.
    SealedOnly,
}

impl Coherence {
    /// Its word in a pool's description.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Host => "host",
            Self::MultiHost => "multi-host",
            Self::SealedOnly => "sealed-only",
        }
    }

    /// Whether other hosts may map a region that is sealed, or one that is not.
    #[must_use]
    pub const fn reaches_hosts(self, sealed: bool) -> bool {
        matches!(
            (self, sealed),
            (Self::MultiHost, _) | (Self::SealedOnly, true)
        )
    }
}

/// A way to reach rows.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Hash,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum PathKind {
    /// Load/store on mapped memory.
    Local,
    /// RDMA: one-sided READs, and frames.
    Rdma,
    /// Frames over QUIC.
    Quic,
}

impl PathKind {
    /// Its word on the command line.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Rdma => "rdma",
            Self::Quic => "quic",
        }
    }
}

/// Where a cost figure comes from.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Hash,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum CostOrigin {
    /// Set by an operator or a default.
    Configured,
    /// Measured by a probe at start.
    Probed,
    /// From calls seen.
    Observed,
}

/// What a path costs: `setup_us` once, then `fixed_ns + rows * row_ns + KiB * kib_ns` a call.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Hash,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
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
#[derive(
    Debug,
    Clone,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct PathEntry {
    /// Which path.
    pub kind: PathKind,
    /// Where: `host:port` (quic), the boot id of the node's host or `pool:ID` of a pool that other
    /// hosts map (local), the device (rdma).
    pub locator: String,
    /// Predicted cost.
    pub cost: PathCost,
}

impl PathEntry {
    /// Loads from a shared pool, by any host that has its device.
    #[must_use]
    pub fn of_pool(pool: PoolId, cost: PathCost) -> Self {
        Self {
            kind: PathKind::Local,
            locator: format!("pool:{pool}"),
            cost,
        }
    }

    /// The pool of such a path.
    #[must_use]
    pub fn pool(&self) -> Option<PoolId> {
        let id = self
            .locator
            .strip_prefix("pool:")
            .filter(|_| self.kind == PathKind::Local);
        id?.parse().ok().map(PoolId)
    }
}

/// What all regions of a node's pool share: the memory that they stand in, and every path to it
/// with its cost.
#[derive(
    Debug,
    Clone,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct Medium {
    /// Kind of memory.
    pub tier: Tier,
    /// Who sees whose stores.
    pub coherence: Coherence,
    /// Page size of the mapping.
    pub page_bytes: u32,
    /// NUMA node; -1 is unknown.
    pub numa: i16,
    /// Paths, in the node's order of preference.
    pub paths: Vec<PathEntry>,
}

impl Medium {
    /// The first path of a kind.
    #[must_use]
    pub fn path(&self, kind: PathKind) -> Option<&PathEntry> {
        self.paths.iter().find(|path| path.kind == kind)
    }
}
