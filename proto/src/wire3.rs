//! Version 3 of the wire, which release 0.3.0 speaks.
//!
//! The current version only appends requests and their answers to this one, so all frames of this
//! version have the same bytes in both and need no translation. `tests/api/golden.rs` checks that.
//! A change of an existing message needs frozen copies here, as in [`wire2`](crate::wire2).

use std::mem::offset_of;

use bytes::Bytes;

use crate::batch;
use crate::cache::CacheRequest;
use crate::control::{CatalogueRequest, NodeRequest};
use crate::frame::{FrameKind, PUSH_BY_KEY, PushHeader};
use crate::refusal::Refusal;
use crate::snapshot::{PlaceRequest, StoredFile};
use crate::table_options::TableOptions;
use crate::tenant::TenantRequest;
use crate::traffic::TrafficRequest;
use crate::translation::Server;
use crate::version::WIRE_VERSION;

/// This version.
pub const VERSION: u16 = 3;

/// The ALPN of this version.
pub const ALPN: &[u8] = b"mneme/3";

fn is_by_key(push: &[u8]) -> bool {
    push.get(offset_of!(PushHeader, flags)) == Some(&PUSH_BY_KEY)
}

/// Whether a request uses a table setting that version 3 lacks: quantization, the disk tier, or
/// `padded`, which its catalogue would silently drop.
fn has_later_option(body: &[Bytes]) -> bool {
    match CatalogueRequest::from_bytes(&body.concat()) {
        Ok(CatalogueRequest::CreateTable { spec, options, .. }) => {
            options.padded
                || options.on_disk
                || options.previous_on_disk
                || spec.schema.quantization().is_some()
        }
        Ok(CatalogueRequest::SetTable { options, .. }) => {
            options.iter().any(|(name, _)| name == TableOptions::PADDED)
                || options.iter().any(TableOptions::is_about_disk)
        }
        _ => false,
    }
}

/// Checks that a server of this version knows a request.
///
/// # Errors
/// [`Refusal::Version`] if it does not.
pub fn check_request(server: Server, kind: FrameKind, body: &[Bytes]) -> Result<(), Refusal> {
    use CatalogueRequest as Ask;
    let is_later = match (kind, server) {
        (FrameKind::Push, _) => body.first().is_some_and(|start| is_by_key(start)),
        (FrameKind::Batch, _) => batch::parse(&body.concat()).is_ok_and(|items| {
            let mut items = items.into_iter().flatten();
            items.any(|(kind, item)| kind == FrameKind::Push && is_by_key(item))
        }),
        (FrameKind::Control, Server::Catalogue) if has_later_option(body) => true,
        (FrameKind::Control, Server::Catalogue) => matches!(
            Ask::from_bytes(&body.concat()),
            Ok(Ask::Tenant(TenantRequest::CheckMemory { .. })
                | Ask::Following(_)
                | Ask::Refuses { .. }
                | Ask::RejoinNode { .. }
                | Ask::RememberWithLineage(_)
                | Ask::Backup
                | Ask::RebuildFrom { .. }
                | Ask::Health
                | Ask::SetReadOnly { .. }
                | Ask::ListReadOnly
                | Ask::NoteExport { .. }
                | Ask::NoteSnapshot(_)
                | Ask::LastSnapshot { .. })
        ),
        (FrameKind::Control, Server::Node) => matches!(
            NodeRequest::from_bytes(&body.concat()),
            Ok(NodeRequest::Scrub { .. }
                | NodeRequest::TimeDisk { .. }
                | NodeRequest::Traffic(TrafficRequest::Clients)
                | NodeRequest::Cache {
                    request: CacheRequest::Fetch(_) | CacheRequest::Touch(_),
                    ..
                }
                | NodeRequest::LeaseView { .. }
                | NodeRequest::RenewView { .. }
                | NodeRequest::CloseView { .. }
                | NodeRequest::Repository {
                    request: PlaceRequest::Share { .. }
                        | PlaceRequest::Probe(_)
                        | PlaceRequest::WriteCatalogue { .. }
                        | PlaceRequest::Read {
                            file: StoredFile::Catalogue(_),
                            ..
                        },
                    ..
                })
        ),
        _ => false,
    };
    match is_later {
        true => Err(Refusal::Version {
            theirs: WIRE_VERSION,
            ours: VERSION,
        }),
        false => Ok(()),
    }
}
