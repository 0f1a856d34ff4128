//! The first wire version of each request, so that no server is sent one that it would misread.
//!
//! Archives are positional, so the layout of a released message never changes. A message gains
//! tagged fields (`tags.rs`), and an enum gains variants at its end. The matches here are
//! exhaustive: a new request does not compile until it has its version.

use bytes::Bytes;

use crate::cache::CacheRequest;
use crate::control::{CatalogueRequest, NodeRequest};
use crate::frame::FrameKind;
use crate::maintenance::Maintenance;
use crate::publish::EraseStep;
use crate::rdma::RdmaRequest;
use crate::refusal::Refusal;
use crate::snapshot::{PlaceRequest, SnapshotRequest};
use crate::tags;
use crate::tenant::TenantRequest;
use crate::traffic::TrafficRequest;
use crate::version::{CLUSTER_VERSION_SIXTH, WIRE_VERSION};

/// The kind of server on a link, which determines the type of the messages in control frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Server {
    /// A member of the catalogue.
    Catalogue,
    /// A storage node.
    Node,
}

/// Checks that a server of wire `version` knows a request.
///
/// # Errors
/// [`Refusal::Version`] if it does not.
pub fn check_request(
    version: u16,
    server: Server,
    kind: FrameKind,
    body: &[Bytes],
) -> Result<(), Refusal> {
    let is_checked = version < WIRE_VERSION && kind == FrameKind::Control;
    if is_checked && of_control(server, &body.concat()) > version {
        return Err(Refusal::Version {
            theirs: WIRE_VERSION,
            ours: version,
        });
    }
    Ok(())
}

/// The first wire version of a control message. A malformed one gets 0, and the server refuses it.
fn of_control(server: Server, message: &[u8]) -> u16 {
    let of_tags = match tags::cluster_version(message) {
        CLUSTER_VERSION_SIXTH.. => 8,
        _ => 0,
    };
    of_tags.max(match server {
        Server::Catalogue => CatalogueRequest::from_bytes(message).map_or(0, of_catalogue),
        Server::Node => NodeRequest::from_bytes(message).map_or(0, of_node),
    })
}

fn of_catalogue(request: CatalogueRequest) -> u16 {
    use CatalogueRequest as Ask;
    match request {
        Ask::Maintain(request) => match request {
            Maintenance::Drain { .. }
            | Maintenance::Rebalance { .. }
            | Maintenance::Set { .. }
            | Maintenance::Finalize => 7,
        },
        Ask::Tenant(request) => match request {
            TenantRequest::Edit(_)
            | TenantRequest::List
            | TenantRequest::CheckRoom { .. }
            | TenantRequest::Claim { .. }
            | TenantRequest::CheckMemory { .. } => 7,
        },
        Ask::Following(call) => of_control(Server::Catalogue, &call.request),
        Ask::Erase(erase) if matches!(erase.1, EraseStep::ReplacePrevious(_)) => 8,
        Ask::Hello
        | Ask::Register(_)
        | Ask::Heartbeat { .. }
        | Ask::Report { .. }
        | Ask::TakeGenerations { .. }
        | Ask::NodeTables { .. }
        | Ask::CreateTable { .. }
        | Ask::DropTable { .. }
        | Ask::ResetTable { .. }
        | Ask::BeginLoad { .. }
        | Ask::Publish { .. }
        | Ask::ListTables
        | Ask::GetMap { .. }
        | Ask::Watch { .. }
        | Ask::Status
        | Ask::Versions { .. }
        | Ask::SetTable { .. }
        | Ask::Grant { .. }
        | Ask::Grants { .. }
        | Ask::Join { .. }
        | Ask::AddMember { .. }
        | Ask::RemoveMember { .. }
        | Ask::Members
        | Ask::Remember(_)
        | Ask::Rebuild { .. }
        | Ask::Answering
        | Ask::Revoke(_)
        | Ask::Unrevoke { .. }
        | Ask::Revocations
        | Ask::ReleasePrevious { .. }
        | Ask::RemoveNode { .. }
        | Ask::RestoreMutable { .. }
        | Ask::ReleaseMutable { .. }
        | Ask::NodeState { .. }
        | Ask::ReportPositions { .. }
        | Ask::RenameNode { .. }
        | Ask::ReplaceLostShards { .. }
        | Ask::RemoveCopies { .. }
        | Ask::ListCopies
        | Ask::ChangeRepository(_)
        | Ask::ListRepositories
        | Ask::FinishMoves { .. }
        | Ask::NodeStops { .. }
        | Ask::AnnounceMember { .. }
        | Ask::ListMoves { .. }
        | Ask::Stoppable { .. }
        | Ask::ListRemovedCopies { .. }
        | Ask::RestoreRemovedCopies { .. }
        | Ask::Refuses { .. }
        | Ask::RejoinNode { .. }
        | Ask::RememberWithLineage(_)
        | Ask::Backup
        | Ask::RebuildFrom { .. }
        | Ask::Health
        | Ask::NoteExport { .. }
        | Ask::SetReadOnly { .. }
        | Ask::ListReadOnly
        | Ask::NoteSnapshot(_)
        | Ask::LastSnapshot { .. }
        | Ask::WatchTables { .. }
        | Ask::UpdateMaps(_)
        | Ask::DroppedErasure(_)
        | Ask::PublishAll(_)
        | Ask::NoteVersion { .. }
        | Ask::EditBundle(_)
        | Ask::ReadBundles(_)
        | Ask::EvenPrimaries(_)
        | Ask::Erase(_) => 7,
    }
}

fn of_node(request: NodeRequest) -> u16 {
    use NodeRequest as Ask;
    match request {
        Ask::Rdma(request) => match request {
            RdmaRequest::Connect { .. }
            | RdmaRequest::Attach { .. }
            | RdmaRequest::Renew { .. }
            | RdmaRequest::Close { .. }
            | RdmaRequest::Ports
            | RdmaRequest::Open { .. } => 7,
        },
        Ask::Snapshot { request, .. } => match request {
            SnapshotRequest::Begin { .. }
            | SnapshotRequest::Read { .. }
            | SnapshotRequest::Write { .. }
            | SnapshotRequest::Poll { .. }
            | SnapshotRequest::End { .. }
            | SnapshotRequest::Restore { .. }
            | SnapshotRequest::RenewLoad { .. }
            | SnapshotRequest::Digest { .. } => 7,
        },
        Ask::Repository { request, .. } => match request {
            PlaceRequest::Check
            | PlaceRequest::List
            | PlaceRequest::Read { .. }
            | PlaceRequest::Verify { .. }
            | PlaceRequest::Begin { .. }
            | PlaceRequest::Commit { .. }
            | PlaceRequest::Abandon { .. }
            | PlaceRequest::Delete { .. }
            | PlaceRequest::Prune { .. }
            | PlaceRequest::Share { .. }
            | PlaceRequest::Probe(_)
            | PlaceRequest::WriteCatalogue { .. }
            | PlaceRequest::WritePart { .. }
            | PlaceRequest::Survey(_) => 7,
        },
        Ask::Cache { request, .. } => match request {
            CacheRequest::Reserve(_)
            | CacheRequest::Locate(_)
            | CacheRequest::Confirm(_)
            | CacheRequest::Forget(_)
            | CacheRequest::Usage(_)
            | CacheRequest::Fetch(_)
            | CacheRequest::Touch(_) => 7,
        },
        Ask::Traffic(request) => match request {
            TrafficRequest::Report(_) | TrafficRequest::Rates | TrafficRequest::Clients => 7,
        },
        Ask::OpenSessions { .. }
        | Ask::VoidSequence { .. }
        | Ask::BeginLoad { .. }
        | Ask::FinishLoad { .. }
        | Ask::AbandonLoad { .. }
        | Ask::SealShards { .. }
        | Ask::Scan { .. }
        | Ask::Describe { .. }
        | Ask::LocalAccess
        | Ask::LocalHello { .. }
        | Ask::Renew { .. }
        | Ask::Attach { .. }
        | Ask::Persist { .. }
        | Ask::PoolAccess
        | Ask::PoolRenew { .. }
        | Ask::PoolAttach { .. }
        | Ask::Replaced { .. }
        | Ask::ResolveSequence { .. }
        | Ask::RefreshTable { .. }
        | Ask::Inspect { .. }
        | Ask::Salvage { .. }
        | Ask::Digests { .. }
        | Ask::TcpTicket
        | Ask::RemovedRows { .. }
        | Ask::View { .. }
        | Ask::Holders { .. }
        | Ask::CountIdleRows { .. }
        | Ask::Scrub { .. }
        | Ask::LeaseView { .. }
        | Ask::RenewView { .. }
        | Ask::CloseView { .. }
        | Ask::TimeDisk { .. }
        | Ask::CloseSessions { .. }
        | Ask::Progress(())
        | Ask::CheckStateRoom { .. }
        | Ask::LocateRows { .. }
        | Ask::MergeRows { .. }
        | Ask::LastUse(_)
        | Ask::FindRows { .. } => 7,
    }
}
