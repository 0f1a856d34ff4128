//! The first wire version of each request, so that no server is sent one that it would misread.
//!
//! The matches are exhaustive: a new request does not compile until it has its version. Requests
//! of versions 1 and 2 are listed as 3; their frozen copies decide what those versions lack.

use std::mem::offset_of;

use bytes::Bytes;

use crate::cache::CacheRequest;
use crate::control::{CatalogueRequest, NodeRequest, ShardStatus};
use crate::frame::{FrameKind, LoadHeader, PUSH_BY_KEY, PushHeader};
use crate::maintenance::Maintenance;
use crate::optimizer::Optimizer;
use crate::publish::EraseStep;
use crate::rdma::RdmaRequest;
use crate::refusal::Refusal;
use crate::snapshot::{PlaceRequest, SnapshotRequest, StoredFile};
use crate::table_options::TableOptions;
use crate::tenant::TenantRequest;
use crate::traffic::TrafficRequest;
use crate::translation::Server;
use crate::version::{CLUSTER_VERSION_FIFTH, CLUSTER_VERSION_FOURTH, WIRE_VERSION};
use crate::{batch, tags};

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
    let is_later = match kind {
        _ if version == WIRE_VERSION => false,
        FrameKind::Control => of_control(server, &body.concat()) > version.max(3),
        FrameKind::Load if version < 5 => body
            .first()
            .and_then(|start| LoadHeader::several(start))
            .is_some(),
        FrameKind::Push if version < 4 => body.first().is_some_and(|start| is_by_key(start)),
        FrameKind::Batch if version < 4 => batch::parse(&body.concat()).is_ok_and(|items| {
            let mut items = items.into_iter().flatten();
            items.any(|(kind, item)| kind == FrameKind::Push && is_by_key(item))
        }),
        _ => false,
    };
    if is_later {
        Err(Refusal::Version {
            theirs: WIRE_VERSION,
            ours: version,
        })
    } else {
        Ok(())
    }
}

fn is_by_key(push: &[u8]) -> bool {
    push.get(offset_of!(PushHeader, flags)) == Some(&PUSH_BY_KEY)
}

/// The first wire version of a control message. A malformed one gets 0, and the server refuses it.
fn of_control(server: Server, message: &[u8]) -> u16 {
    let of_tags = match tags::cluster_version(message) {
        0 => 0,
        CLUSTER_VERSION_FIFTH.. => 7,
        CLUSTER_VERSION_FOURTH => 6,
        _ => 5,
    };
    of_tags.max(match server {
        Server::Catalogue => CatalogueRequest::from_bytes(message).map_or(0, of_catalogue),
        Server::Node => NodeRequest::from_bytes(message).map_or(0, of_node),
    })
}

fn of_catalogue(request: CatalogueRequest) -> u16 {
    use CatalogueRequest as Ask;
    match request {
        Ask::CreateTable { spec, options, .. }
            if options.padded
                || options.on_disk
                || options.previous_on_disk
                || spec.schema.quantization().is_some() =>
        {
            4
        }
        Ask::SetTable { options, .. } if options.iter().any(TableOptions::is_of_fifth_version) => 7,
        Ask::SetTable { options, .. } if options.iter().any(TableOptions::is_of_fourth_version) => {
            6
        }
        Ask::SetTable { options, .. }
            if options.iter().any(|(name, _)| name == Optimizer::OPTION) =>
        {
            5
        }
        Ask::SetTable { options, .. }
            if options.iter().any(|(name, _)| name == TableOptions::PADDED)
                || options.iter().any(TableOptions::is_about_disk) =>
        {
            4
        }
        Ask::Maintain(request) => match request {
            Maintenance::Drain { .. }
            | Maintenance::Rebalance { .. }
            | Maintenance::Set { .. }
            | Maintenance::Finalize => 3,
        },
        Ask::Tenant(request) => match request {
            TenantRequest::Edit(_)
            | TenantRequest::List
            | TenantRequest::CheckRoom { .. }
            | TenantRequest::Claim { .. } => 3,
            TenantRequest::CheckMemory { .. } => 4,
        },
        Ask::Report { shards, .. }
            if shards
                .iter()
                .any(|r| r.status == ShardStatus::Abandoned(())) =>
        {
            5
        }
        Ask::Following(call) => of_control(Server::Catalogue, &call.request).max(4),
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
        | Ask::RestoreRemovedCopies { .. } => 3,
        Ask::Refuses { .. }
        | Ask::RejoinNode { .. }
        | Ask::RememberWithLineage(_)
        | Ask::Backup
        | Ask::RebuildFrom { .. }
        | Ask::Health
        | Ask::NoteExport { .. }
        | Ask::SetReadOnly { .. }
        | Ask::ListReadOnly
        | Ask::NoteSnapshot(_)
        | Ask::LastSnapshot { .. } => 4,
        Ask::WatchTables { .. } | Ask::UpdateMaps(_) => 5,
        Ask::Erase(erase) if erase.1 == EraseStep::End(()) => 7,
        Ask::DroppedErasure(_) => 7,
        Ask::PublishAll(_)
        | Ask::NoteVersion { .. }
        | Ask::EditBundle(_)
        | Ask::ReadBundles(_)
        | Ask::EvenPrimaries(_)
        | Ask::Erase(_) => 6,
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
            | RdmaRequest::Open { .. } => 3,
        },
        Ask::Snapshot { request, .. } => match request {
            SnapshotRequest::Begin { .. }
            | SnapshotRequest::Read { .. }
            | SnapshotRequest::Write { .. }
            | SnapshotRequest::Poll { .. }
            | SnapshotRequest::End { .. }
            | SnapshotRequest::Restore { .. }
            | SnapshotRequest::RenewLoad { .. }
            | SnapshotRequest::Digest { .. } => 3,
        },
        Ask::Repository { request, .. } => match request {
            PlaceRequest::Read {
                file: StoredFile::Catalogue(_),
                ..
            } => 4,
            PlaceRequest::Read {
                file: StoredFile::Part(_),
                ..
            } => 5,
            PlaceRequest::Check
            | PlaceRequest::List
            | PlaceRequest::Read { .. }
            | PlaceRequest::Verify { .. }
            | PlaceRequest::Begin { .. }
            | PlaceRequest::Commit { .. }
            | PlaceRequest::Abandon { .. }
            | PlaceRequest::Delete { .. }
            | PlaceRequest::Prune { .. } => 3,
            PlaceRequest::Share { .. }
            | PlaceRequest::Probe(_)
            | PlaceRequest::WriteCatalogue { .. } => 4,
            PlaceRequest::WritePart { .. } | PlaceRequest::Survey(_) => 5,
        },
        Ask::Cache { request, .. } => match request {
            CacheRequest::Reserve(_)
            | CacheRequest::Locate(_)
            | CacheRequest::Confirm(_)
            | CacheRequest::Forget(_)
            | CacheRequest::Usage(_) => 3,
            CacheRequest::Fetch(_) | CacheRequest::Touch(_) => 4,
        },
        Ask::Traffic(request) => match request {
            TrafficRequest::Report(_) | TrafficRequest::Rates => 3,
            TrafficRequest::Clients => 4,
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
        | Ask::CountIdleRows { .. } => 3,
        Ask::Scrub { .. }
        | Ask::LeaseView { .. }
        | Ask::RenewView { .. }
        | Ask::CloseView { .. }
        | Ask::TimeDisk { .. } => 4,
        Ask::CloseSessions { .. } | Ask::Progress(()) | Ask::CheckStateRoom { .. } => 5,
        Ask::LocateRows { .. } | Ask::MergeRows { .. } | Ask::LastUse(_) | Ask::FindRows { .. } => {
            6
        }
    }
}
