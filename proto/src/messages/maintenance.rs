//! Operators' maintenance requests and their status: repairs, drains, rebalancing, the settings
//! that govern them, and the versions of the processes.

// rkyv's resolver enums repeat the fields of struct variants without their docs.
#![allow(missing_docs)]

use mneme_macros::{Word, serializable};
use rkyv::{Archive, Deserialize, Serialize};

use crate::version::CLUSTER_VERSION_FIRST;

/// An operator's change. Each is answered with the [`MaintenanceStatus`] after it.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Maintenance {
    /// Start or stop draining a node: moving all copies off it and giving it no new ones.
    Drain { node: String, drains: bool },
    /// Start or stop evening out memory use and primaries across the nodes.
    Rebalance { runs: bool },
    /// Change the settings that are given.
    Set {
        repair_after_ms: Option<u64>,
        copy_bytes_per_s: Option<u64>,
    },
    /// Raise the cluster version to the highest that all processes speak.
    Finalize,
}

/// The settings of a whole cluster.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterSettings {
    /// How long a node may be away before its copies are made again on other nodes.
    pub repair_after_ms: u64,
    /// The most that one node copies in a second, sent and received together.
    pub copy_bytes_per_s: u64,
}

impl ClusterSettings {
    /// The lowest allowed `copy_bytes_per_s`. Below it a single large row would take seconds.
    pub const COPY_BYTES_PER_S_MIN: u64 = 64 << 10;
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self {
            // Long enough for a host to reboot.
            repair_after_ms: 5 * 60 * 1000,
            // About a fifth of 10 Gbit/s.
            copy_bytes_per_s: 256 << 20,
        }
    }
}

/// The cluster versions that a process speaks.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Versions {
    /// The lowest.
    pub min: u32,
    /// The highest.
    pub max: u32,
    /// The release, such as `0.3.0`; empty until the process has announced itself.
    pub release: String,
}

impl Versions {
    /// The versions from `min` to `max` of a release.
    #[must_use]
    pub fn new(min: u32, max: u32, release: &str) -> Self {
        let release = release.into();
        Self { min, max, release }
    }

    /// Checks that the process `who` can run in a cluster of this version.
    ///
    /// # Errors
    /// One line with the remedy.
    pub fn check(&self, who: &str, cluster: u32) -> Result<(), String> {
        let Self { min, max, release } = self;
        let remedy = match cluster {
            _ if cluster > *max => "start the newer release again",
            _ if cluster < *min => "start release 0.7.0 instead, and run `mneme cluster finalize`",
            _ => return Ok(()),
        };
        Err(format!(
            "the cluster has version {cluster}, and {who} of release {release} speaks {min} to \
             {max}: {remedy}"
        ))
    }
}

/// A process that has announced nothing keeps the cluster at the first version.
impl Default for Versions {
    fn default() -> Self {
        Self::new(CLUSTER_VERSION_FIRST, CLUSTER_VERSION_FIRST, "")
    }
}

/// Why copies move.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Word)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum MoveCause {
    /// A shard has fewer copies than its table's `replicas`.
    Repair,
    /// A shard has more copies than its table's `replicas`.
    Trim,
    /// A node is being drained.
    Drain,
    /// A copy is not in its table's tier.
    Tier,
    /// A copy gets a new region on its node, for `table compact` or `grant --hard`.
    Relocate,
    /// The cluster is being rebalanced.
    Rebalance,
}

/// The moves of one table that have the same cause, origin and state.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize)]
#[non_exhaustive]
pub struct MoveGroup {
    /// The table's name.
    pub table: String,
    /// Why the copies move.
    pub cause: MoveCause,
    /// The source node, which loses copies or the role of primary.
    pub from: Option<String>,
    /// The destination nodes. They may still change for moves that have not begun.
    pub to: Vec<String>,
    /// The number of shards.
    pub shards: u32,
    /// How many of them are being moved.
    pub running: u32,
    /// An estimate of what remains to be copied.
    pub bytes_left: u64,
    /// Why the moves cannot begin, unless they only wait for the limits on copying.
    pub waits_for: Option<String>,
    /// The table's tenant. It is sent as a prefix of
    /// `table`, because a released message cannot gain a field.
    #[rkyv(with = rkyv::with::Skip)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

impl MoveGroup {
    /// A group without shards.
    #[must_use]
    pub const fn new(table: String, cause: MoveCause) -> Self {
        Self {
            table,
            cause,
            from: None,
            to: Vec::new(),
            shards: 0,
            running: 0,
            bytes_left: 0,
            waits_for: None,
            tenant: None,
        }
    }

    /// The table's name in lists for a client of the tenant `own`.
    #[must_use]
    pub fn listed_name(&self, own: &str) -> String {
        match &self.tenant {
            Some(tenant) => crate::tenant::listed_name(tenant, &self.table, own),
            None => self.table.clone(),
        }
    }
}

/// The moves that a cluster has yet to finish, its settings and its versions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MaintenanceStatus {
    /// The moves of the tables that the principal may read, running and planned.
    pub moves: Vec<MoveGroup>,
    /// The recent rate of copying in the whole cluster.
    pub copied_bytes_per_s: u64,
    /// The nodes that are being drained, or have been.
    pub draining: Vec<String>,
    /// Whether the cluster is being rebalanced.
    pub is_rebalancing: bool,
    /// The cluster's settings.
    pub settings: ClusterSettings,
    /// The cluster version, which governs what processes write and send.
    pub version: u32,
    /// The versions of each node, by name.
    pub nodes: Vec<(String, Versions)>,
    /// The versions of each member of the catalogue, by id.
    pub members: Vec<(u64, Versions)>,
    /// Whether the primaries are evened out after a node has returned.
    #[rkyv(with = crate::tags::EvensPrimaries)]
    pub evens_primaries: bool,
}

/// A table that a node's stop would leave without service in some shards. If both counts are 0, the
/// stop would only keep another node's copies from returning.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct StopObstacle {
    /// The table's name.
    pub table: String,
    /// The shards that no other node could serve.
    pub unserved_shards: u32,
    /// The other shards that would refuse pushes for having fewer than `min_replicas` copies.
    pub shards_below_min_replicas: u32,
}
