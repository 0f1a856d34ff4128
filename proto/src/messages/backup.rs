//! A backup of the catalogue: the state that cannot be rebuilt from the nodes' records. It has no
//! shard placement, so an old backup cannot bring back old rows. This file also has the reports of
//! snapshots that clients send to the catalogue.

// rkyv's resolver enums repeat the fields of struct variants without their docs.
#![allow(missing_docs)]

use mneme_macros::serializable;
use rkyv::{Archive, Deserialize, Serialize};

use crate::bundle::BundleRecord;
use crate::grant::Grant;
use crate::ids::{ClusterId, TableId};
use crate::lineage::Lineage;
use crate::maintenance::ClusterSettings;
use crate::repository::Repository;
use crate::revocation::Revocation;
use crate::tenant::TenantLimits;

/// The contents of a backup.
#[serializable]
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CatalogueBackup {
    /// The cluster.
    pub cluster: ClusterId,
    /// The catalogue's history up to the backup.
    pub lineage: Lineage,
    /// The cluster's settings.
    pub settings: ClusterSettings,
    /// The names of the nodes that are being drained, or have been.
    pub draining: Vec<String>,
    /// The tenants that have settings.
    pub tenants: Vec<TenantBackup>,
    /// The repositories, with their grants.
    pub repositories: Vec<Repository>,
    /// The certificates that are revoked.
    pub revocations: Vec<Revocation>,
    /// The existing tables, and tables that have grants but are not created yet.
    pub tables: Vec<TableBackup>,
    /// The newest table that was ever created.
    pub last_table: TableId,
    /// The names of the repositories that are read-only.
    #[serde(default)]
    pub read_only: Vec<String>,
    /// The bundles, with their grants.
    #[rkyv(with = crate::tags::Bundles)]
    #[serde(default, with = "crate::tags::Bundles")]
    pub bundles: Vec<BundleRecord>,
    /// Whether the primaries stay where they are after a node has returned.
    #[rkyv(with = crate::tags::KeepsPrimaries)]
    #[serde(default, with = "crate::tags::KeepsPrimaries")]
    pub keeps_primaries: bool,
}

/// A tenant in a backup.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TenantBackup {
    /// The tenant's name.
    pub name: String,
    /// Whether it was created explicitly.
    pub is_closed: bool,
    /// Its limits.
    pub limits: TenantLimits,
    /// The clients that administer all its tables.
    pub admins: Vec<String>,
}

/// A table in a backup.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableBackup {
    /// The table's id; none if it has yet to be created.
    pub id: Option<TableId>,
    /// The table's tenant.
    pub tenant: String,
    /// The table's name.
    pub name: String,
    /// The table's grants.
    pub grants: Vec<Grant>,
}

/// A client's report of a snapshot to the catalogue.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct SnapshotNote {
    /// How long ago the snapshot was begun. The client's clock need not agree with the leader's.
    pub age_ms: u64,
    /// The snapshot's tables. The catalogue ignores any that the client may not read.
    pub tables: Vec<TableId>,
    /// Set for a snapshot of all tables. It is ignored unless the sender has the role `admin`.
    pub backup: Option<BackupStage>,
}

/// The progress of a snapshot of all tables.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackupStage {
    /// The snapshot has begun. Until a backup completes, the time until one is overdue is measured
    /// from this first attempt.
    Begun,
    /// It is complete, but lacks these tables.
    Complete(Vec<TableId>),
}

/// When the newest complete snapshot of a table was begun, by the clock of the catalogue's leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub enum LastSnapshot {
    /// The cluster records no snapshots before it has cluster version 2.
    Unknown,
    /// The table has had no snapshot since it was created, or since the catalogue was rebuilt.
    Never,
    /// A snapshot of the table was completed. It may have been deleted since.
    Taken {
        /// When it was begun, in milliseconds since 1970.
        begun_ms: u64,
        /// How long ago that is.
        age_ms: u64,
    },
}

impl CatalogueBackup {
    /// Whether a table had been dropped before the backup. A newer table never counts as dropped.
    #[must_use]
    pub fn has_dropped(&self, table: TableId) -> bool {
        table <= self.last_table && self.tables.iter().all(|kept| kept.id != Some(table))
    }
}
