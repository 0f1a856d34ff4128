//! Grants: what a principal may do with a table, and what each request to a node needs.
//!
//! The catalogue stores grants with their table. Nodes receive them with the table's map and check
//! them on every request. A principal without a grant learns nothing about the table, not even
//! whether it exists (I-13).

use mneme_macros::{Word, serializable};

use crate::control::NodeRequest;
use crate::frame::Missing;
use crate::ids::TableId;
use crate::rdma::{Purpose, RdmaRequest};

/// The target of the log lines that say who did what. They are never rate-limited.
pub const AUDIT_TARGET: &str = "mneme::audit";

/// What a grant allows. Each level includes those below it.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Word)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// Read the table's map, rows and statistics.
    Read,
    /// Change its rows: push, create rows with `missing = init`, load and publish.
    Write,
    /// Administer the table: seal, set, reset, drop, and grant.
    Admin,
}

impl Level {
    /// All of them, the lowest first.
    pub const ALL: [Self; 3] = [Self::Read, Self::Write, Self::Admin];

    /// What it lets a principal do, as a verb.
    #[must_use]
    pub const fn verb(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "administer",
        }
    }

    /// The level that a pull needs. A pull that creates missing rows counts as a write.
    #[must_use]
    pub const fn of_pull(missing: Missing) -> Self {
        match missing {
            Missing::Default | Missing::Error => Self::Read,
            Missing::Init => Self::Write,
        }
    }
}

/// What one client principal may do with a table.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// The name in the client's certificate, `TENANT/NAME` for that name in one tenant only, or
    /// `tenant:NAME` for all clients of a tenant.
    pub principal: String,
    /// The client's access level.
    pub level: Level,
}

impl NodeRequest {
    /// The request's table and the level that it needs, or `None` if it concerns no table. A seal
    /// ends a table's pushes for everybody, so it needs admin access.
    #[must_use]
    pub const fn needs(&self) -> Option<(TableId, Level)> {
        let (table, level) = match self {
            Self::Scan { table, .. }
            | Self::LocateRows { table, .. }
            | Self::Describe { table }
            | Self::Replaced { table }
            | Self::Inspect { table }
            | Self::Digests { table }
            | Self::TimeDisk { table, .. }
            | Self::Attach { table, .. }
            | Self::View { table, .. }
            | Self::LeaseView { table, .. }
            | Self::PoolAttach { table, .. } => (table, Level::Read),
            Self::OpenSessions { table, .. }
            | Self::CloseSessions { table, .. }
            | Self::VoidSequence { table, .. }
            | Self::ResolveSequence { table, .. }
            | Self::BeginLoad { table, .. }
            | Self::MergeRows { table, .. }
            | Self::FinishLoad { table, .. }
            | Self::AbandonLoad { table, .. } => (table, Level::Write),
            Self::SealShards { table, .. }
            | Self::Persist { table }
            | Self::RefreshTable { table }
            | Self::RemovedRows { table }
            | Self::CountIdleRows { table, .. }
            | Self::CheckStateRoom { table, .. }
            | Self::Scrub { table }
            | Self::FindRows { table, .. }
            | Self::Salvage { table, .. } => (table, Level::Admin),
            Self::Rdma(
                RdmaRequest::Connect {
                    reads: Some(table), ..
                }
                | RdmaRequest::Open {
                    purpose: Purpose::Reads(table),
                    ..
                }
                | RdmaRequest::Attach { table, .. },
            ) => (table, Level::Read),
            Self::Rdma(
                RdmaRequest::Connect { reads: None, .. }
                | RdmaRequest::Open {
                    purpose: Purpose::Frames | Purpose::Test,
                    ..
                }
                | RdmaRequest::Ports
                | RdmaRequest::Renew { .. }
                | RdmaRequest::Close { .. },
            ) => return None,
            Self::Snapshot { table, request } => (table, request.needs()),
            Self::Cache { table, request } => (table, request.needs()),
            // A zero-copy view may outlive its table, so the node checks the grant for each view.
            Self::Holders { .. } | Self::RenewView { .. } | Self::CloseView { .. } => return None,
            // The node checks the grant on the repository.
            Self::Repository { .. } => return None,
            // The node skips the tables that the principal may not read.
            Self::Traffic(_) | Self::LastUse(_) => return None,
            Self::LocalAccess | Self::LocalHello { .. } | Self::Renew { .. } => return None,
            Self::PoolAccess | Self::PoolRenew { .. } | Self::TcpTicket => return None,
            Self::Progress(()) => return None,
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
