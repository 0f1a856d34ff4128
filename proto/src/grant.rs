//! Grants: what a principal may do with a table, and what each request to a node needs.
//!
//! A grant stands with its table in the catalogue. Nodes learn it with the table's map and check
//! it on every request; a principal without one learns nothing of the table, not even whether it
//! is there (I-13).

use rkyv::{Archive, Deserialize, Serialize};

use crate::control::NodeRequest;
use crate::frame::Missing;
use crate::ids::TableId;
use crate::rdma::RdmaRequest;

/// What a grant allows. Each level includes those below it.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// Its map, its rows, its figures.
    Read,
    /// Its rows: pushes, new rows of `missing = init`, loads and what is published.
    Write,
    /// The table as a whole: seal, set, reset, drop, and grants.
    Admin,
}

impl Level {
    /// All of them, the lowest first.
    pub const ALL: [Self; 3] = [Self::Read, Self::Write, Self::Admin];

    /// Its word on the command line and in JSON.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
        }
    }

    /// What it lets a principal do, as a verb.
    #[must_use]
    pub const fn verb(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "administer",
        }
    }

    /// What a pull needs: rows that it makes are written.
    #[must_use]
    pub const fn of_pull(missing: Missing) -> Self {
        match missing {
            Missing::Default | Missing::Error => Self::Read,
            Missing::Init => Self::Write,
        }
    }
}

/// What one client principal may do with a table.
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
pub struct Grant {
    /// The name in its certificate, of the role client.
    pub principal: String,
    /// What it may do.
    pub level: Level,
}

impl NodeRequest {
    /// The table that it is about and the grant that it needs; none where it is about no table. A
    /// seal ends a table's pushes for everybody, so it is an admin's.
    #[must_use]
    pub const fn needs(&self) -> Option<(TableId, Level)> {
        let (table, level) = match self {
            Self::Scan { table, .. }
            | Self::Describe { table }
            | Self::Replaced { table }
            | Self::Inspect { table }
            | Self::Attach { table, .. }
            | Self::PoolAttach { table, .. } => (table, Level::Read),
            Self::OpenSessions { table, .. }
            | Self::VoidSequence { table, .. }
            | Self::ResolveSequence { table, .. }
            | Self::BeginLoad { table, .. }
            | Self::FinishLoad { table, .. }
            | Self::AbandonLoad { table, .. } => (table, Level::Write),
            Self::SealShards { table, .. }
            | Self::Persist { table }
            | Self::RefreshTable { table }
            | Self::Salvage { table, .. } => (table, Level::Admin),
            Self::Rdma(
                RdmaRequest::Connect {
                    reads: Some(table), ..
                }
                | RdmaRequest::Attach { table, .. },
            ) => (table, Level::Read),
            Self::Rdma(
                RdmaRequest::Connect { reads: None, .. }
                | RdmaRequest::Renew { .. }
                | RdmaRequest::Close { .. },
            ) => return None,
            Self::LocalAccess | Self::LocalHello { .. } | Self::Renew { .. } => return None,
            Self::PoolAccess | Self::PoolRenew { .. } => return None,
        };
        Some((*table, level))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_include_those_below() {
        assert!(Level::ALL.is_sorted());
        assert!(Some(Level::Read) > None);
        assert_eq!(Level::of_pull(Missing::Init), Level::Write);
    }
}
