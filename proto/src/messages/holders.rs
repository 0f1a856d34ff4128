//! The holders of views: processes that read a sealed version without a copy, and so keep it in a
//! node's memory.

use std::fmt;

use rkyv::{Archive, Deserialize, Serialize};

use crate::grantee::Grantee;
use crate::ids::{TableGeneration, TableId};
use crate::readable::bytes;
use crate::tenant::TENANT_DEFAULT;

/// One view, at one node.
///
/// The message has no fields for the tenants. A node prefixes `table` and
/// `principal` with `TENANT/`, and the client calls [`ViewHolder::split_names`].
#[derive(
    Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
#[non_exhaustive]
pub struct ViewHolder {
    /// The name of the node that has the memory.
    pub node: String,
    /// The table's name.
    pub table: String,
    /// The version that is held.
    pub generation: TableGeneration,
    /// The name in the holder's certificate.
    pub principal: String,
    /// The holder's process id, as the holder has stated it.
    pub process: u32,
    /// The memory of the shards that it holds.
    pub bytes: u64,
    /// Whether the node has released any of these shards, so that only views keep them in memory.
    pub is_retired: bool,
    /// Whether the holder closes the view by itself once its version is withdrawn or moved, as a
    /// lookup on a GPU does.
    #[rkyv(with = crate::tags::HolderYields)]
    pub yields: bool,
    /// The table's tenant.
    #[rkyv(with = rkyv::with::Skip)]
    pub tenant: Option<String>,
    /// The tenant of the holder: `default` unless its certificate names one.
    #[rkyv(with = rkyv::with::Skip)]
    pub principal_tenant: Option<String>,
}

impl ViewHolder {
    /// Moves the `TENANT/` prefixes of `table` and `principal` into the tenant fields.
    pub fn split_names(&mut self) {
        let take_tenant = |name: &mut String| {
            let (tenant, bare) = name.split_once('/')?;
            let tenant = tenant.to_owned();
            *name = bare.to_owned();
            Some(tenant)
        };
        self.tenant = take_tenant(&mut self.table);
        self.principal_tenant = take_tenant(&mut self.principal);
    }

    /// The table as `TENANT/TABLE`, if its tenant is known.
    #[must_use]
    pub fn full_name(&self) -> String {
        match &self.tenant {
            Some(tenant) => format!("{tenant}/{}", self.table),
            None => self.table.clone(),
        }
    }

    /// The holder as `TENANT/NAME`, or by its bare name if it is of the tenant `default`.
    #[must_use]
    pub fn listed_principal(&self) -> String {
        match self.principal_tenant.as_deref() {
            None | Some(TENANT_DEFAULT) => self.principal.clone(),
            Some(_) => self.grantee().to_string(),
        }
    }

    /// The holder as a grantee: `TENANT/NAME` if its tenant is known, or else its bare name.
    #[must_use]
    pub fn grantee(&self) -> Grantee<'_> {
        let name = &self.principal;
        match &self.principal_tenant {
            Some(tenant) => Grantee::InTenant { tenant, name },
            None => Grantee::Name(name),
        }
    }
}

impl fmt::Display for ViewHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "process {} of '{}' on node '{}' ({} of '{}', generation {})",
            self.process,
            self.listed_principal(),
            self.node,
            bytes(self.bytes),
            self.full_name(),
            self.generation
        )
    }
}

/// The memory of one version that views hold at one node, as a tenant's byte quota counts it.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Viewed {
    /// The table's tenant. It is known also after the table is dropped.
    pub tenant: String,
    /// The table.
    pub table: TableId,
    /// The version.
    pub generation: TableGeneration,
    /// The bytes of all shards that views hold.
    pub bytes: u64,
    /// The part of `bytes` in shards that the node has released, and only views keep in memory.
    pub retired_bytes: u64,
}
