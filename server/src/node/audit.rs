//! A node's part of the audit log: who loaded or discarded rows outside of pushes, who read whole
//! shards, and what became of the snapshots in repositories.

use mneme_net::Certificate;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::grant::AUDIT_TARGET;
use mneme_proto::refusal::Refusal;
use mneme_proto::snapshot::{PlaceRequest, PlaceResponse, SnapshotRequest, StoredFile};
use mneme_snapshot::Manifest;

/// Returns the audit text for a request, or `None` if such requests are not audited. `table` is the
/// name of the request's table, if it has one.
pub(super) fn describe(request: &NodeRequest, table: &str) -> Option<String> {
    let what = match request {
        NodeRequest::FinishLoad { generation, .. } => format!("loaded version {generation} of"),
        NodeRequest::SealShards { generation, .. } => format!("sealed version {generation} of"),
        NodeRequest::AbandonLoad { generation, .. } => format!("gave up version {generation} of"),
        NodeRequest::Salvage { apply: true, .. } => "salvaged shards of".into(),
        NodeRequest::Scan {
            shard, cursor: 0, ..
        } => format!("started a scan of shard {shard} of"),
        NodeRequest::Snapshot { request, .. } => match request {
            SnapshotRequest::Begin { shards, .. } => {
                let shards = Vec::from_iter(shards.iter().map(|shard| shard.0));
                format!("started a snapshot of shards {shards:?} of")
            }
            SnapshotRequest::Restore {
                repository,
                first_chunk: 0,
                ..
            } => format!("restored rows from repository {repository} into"),
            _ => return None,
        },
        NodeRequest::Repository { name, request } => {
            return Some(format!("{} repository {name}", in_repository(request)?));
        }
        _ => return None,
    };
    Some(format!("{what} table {table}"))
}

fn in_repository(request: &PlaceRequest) -> Option<String> {
    Some(match request {
        PlaceRequest::Commit { manifest } => {
            let manifest = Manifest::decode("", manifest).ok()?;
            let tables = Vec::from_iter(manifest.tables.iter().map(|t| t.spec.full_name()));
            let tables = if tables.is_empty() {
                "all its tables".into()
            } else {
                tables.join(", ")
            };
            format!("wrote snapshot {} of {tables} into", manifest.name)
        }
        PlaceRequest::Read {
            file: StoredFile::Manifest(name),
            offset: 0,
            ..
        } => format!("opened snapshot {name} in"),
        PlaceRequest::Read {
            file: StoredFile::Catalogue(id),
            offset: 0,
            ..
        } => format!("read the catalogue's backup {id} in"),
        PlaceRequest::WritePart { file, .. } => format!(
            "wrote part {} of snapshot {} into",
            file.lane, file.snapshot
        ),
        PlaceRequest::Delete { .. } => "deleted snapshots in".into(),
        PlaceRequest::Prune { dry_run: false, .. } => "pruned snapshots in".into(),
        PlaceRequest::Share { group } => format!("shared with group {group} the files of"),
        _ => return None,
    })
}

/// Whether a request that fails may have changed files all the same.
pub(super) const fn may_end_halfway(request: &NodeRequest) -> bool {
    use PlaceRequest::{Delete, Prune, Share};
    matches!(
        request,
        NodeRequest::Repository {
            request: Delete { .. } | Prune { .. } | Share { .. },
            ..
        }
    )
}

/// Logs the failure of a request that may have changed files before it failed.
pub(super) fn log_doubt(peer: &Certificate, what: &str, why: &Refusal) {
    tracing::info!(target: AUDIT_TARGET, "{} may have {what}: {why}", peer.qualified());
}

/// Logs that `peer` has done what [`describe`] returned.
pub(super) fn log(peer: &Certificate, what: &str, answer: &NodeResponse) {
    let peer = peer.qualified();
    match answer {
        NodeResponse::Repository(PlaceResponse::Bytes(None)) => {}
        NodeResponse::Repository(PlaceResponse::Removed(removed)) => {
            tracing::info!(target: AUDIT_TARGET, "{peer} {what}: [{}]", removed.removed.join(", "));
        }
        _ => tracing::info!(target: AUDIT_TARGET, "{peer} {what}"),
    }
}
