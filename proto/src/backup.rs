//! A backup of the catalogue: what nodes do not record. It says nothing about where rows are, so an
//! old one cannot bring back old rows.

use rkyv::{Archive, Deserialize, Serialize};

use crate::grant::Grant;
use crate::ids::{ClusterId, TableId};
use crate::lineage::Lineage;
use crate::maintenance::ClusterSettings;
use crate::repository::Repository;
use crate::revocation::Revocation;
use crate::tenant::TenantLimits;

/// The contents of a backup.
#[derive(
    Debug,
    Clone,
    Default,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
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
    /// The tables that exist, and those whose grants wait for them.
    pub tables: Vec<TableBackup>,
    /// The newest table that was ever created.
    pub last_table: TableId,
    /// The names of the repositories that are read-only.
    #[serde(default)]
    pub read_only: Vec<String>,
}

/// A tenant in a backup.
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

impl CatalogueBackup {
    /// Whether a table had been dropped before the backup. A newer table never counts as dropped.
    #[must_use]
    pub fn has_dropped(&self, table: TableId) -> bool {
        table <= self.last_table && self.tables.iter().all(|kept| kept.id != Some(table))
    }
}
