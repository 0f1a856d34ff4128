//! Version 3 of the wire, which release 0.3.0 speaks.
//!
//! The current version only appends requests and their answers to this one, so all frames of this
//! version have the same bytes in both and need no translation. `tests/api/golden.rs` checks that.
//! A change of an existing message needs frozen copies here, as in [`wire2`](crate::wire2).

use bytes::Bytes;

use crate::control::{CatalogueRequest, NodeRequest};
use crate::frame::FrameKind;
use crate::refusal::Refusal;
use crate::snapshot::PlaceRequest;
use crate::tenant::TenantRequest;
use crate::translation::Server;
use crate::version::WIRE_VERSION;

/// This version.
pub const VERSION: u16 = 3;

/// The ALPN of this version.
pub const ALPN: &[u8] = b"mneme/3";

/// Checks that a server of this version knows a request.
///
/// # Errors
/// [`Refusal::Version`] if it does not.
pub fn check_request(server: Server, kind: FrameKind, body: &[Bytes]) -> Result<(), Refusal> {
    use CatalogueRequest as Ask;
    let is_later = match (kind, server) {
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
                | Ask::NoteExport { .. })
        ),
        (FrameKind::Control, Server::Node) => matches!(
            NodeRequest::from_bytes(&body.concat()),
            Ok(NodeRequest::Scrub { .. }
                | NodeRequest::Repository {
                    request: PlaceRequest::Share { .. },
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
