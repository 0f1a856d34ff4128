//! Version 1 of the wire, for the clients that speak it. Whoever holds a link of this version calls
//! these functions; nobody behind it sees anything but today's messages.
//!
//! # When a message changes
//!
//! Archives are positional: a peer of another version cannot read one field more. So a released
//! version is frozen, and today's messages belong to the next one, `version::WIRE_VERSION`, which
//! moves until it is released itself.
//!
//! 1. Change the message in `control`, `schema`, `map` or wherever it stands.
//! 2. `cargo check -p mneme-proto` stops here, at the frozen form of what was changed. Say there
//!    what the change means in version 1; `frozen.rs` tells how. Never change what is frozen:
//!    `tests/wire1.rs` holds this module against the bytes of version 1.
//! 3. Add a sample of a new message to the end of its list in `tests/samples`.
//!
//! What only nodes and members say is closed here: a cluster runs one release, and who is of
//! another is turned away before the first request (`net/src/versions.rs`).
//!
//! # When a version is released
//!
//! `MNEME_BLESS=1 cargo test -p mneme-proto --test golden` writes its bytes, `golden/*_vN.bin`.
//! From then on `tests/golden.rs` fails at every change. The next change raises `WIRE_VERSION`,
//! copies this module to `wireN` with what has come since, and adds it to `net/src/versions.rs`.

mod control;
mod refusal;
mod tables;

use std::mem::offset_of;
use std::ops::Range;

use bytes::Bytes;

use crate::codec::{self, CodecError, Message};
use crate::control::CatalogueRequest;
use crate::frame::{FrameKind, PulledHeader, PushedHeader};
use crate::frozen::Frozen;
use crate::records::TableRecord;
use crate::refusal::Refusal;
use crate::schema::{Durability, KeyType, TierChoice};
use crate::version::{LAYOUT_VERSION, WIRE_VERSION, WIRE_VERSION_MIN};

/// This version.
pub const VERSION: u16 = 1;

/// Its ALPN.
pub const ALPN: &[u8] = b"mneme/1";

// A version that no client may speak any more has no module.
const _: () = assert!(
    VERSION == WIRE_VERSION_MIN,
    "wire1: version::WIRE_VERSION_MIN"
);

// Its clients read regions of layout 1 in place. Where there are others, nobody may ask for them:
// `Attach: others` in `control.rs`. Clients then pull by frames.
const _: () = assert!(LAYOUT_VERSION == 1, "wire1: close NodeRequest::Attach");

/// Who answers on a link: control frames carry its messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Server {
    /// A member of the catalogue.
    Catalogue,
    /// A storage node.
    Node,
}

/// A request of this version, as it is asked today.
///
/// # Errors
/// [`Refusal::Malformed`]; [`Refusal::Version`] for what clients do not ask.
pub fn request_today(server: Server, kind: FrameKind, body: Bytes) -> Result<Bytes, Refusal> {
    let today = match (kind, server) {
        (FrameKind::Control, Server::Catalogue) => catalogue_request(&body),
        (FrameKind::Control, Server::Node) => today::<control::NodeRequest>(&body),
        _ => return Ok(body),
    };
    let today = today.map_err(|error| Refusal::Malformed {
        why: error.to_string(),
    })?;
    today.ok_or(Refusal::Version {
        theirs: VERSION,
        ours: WIRE_VERSION,
    })
}

/// Tables that this version kept are in memory. One that its client creates today is a new table,
/// and has the default of today.
fn catalogue_request(archive: &[u8]) -> Result<Option<Bytes>, CodecError> {
    let mut today = codec::decode::<control::CatalogueRequest>(archive)?.today();
    if let Some(CatalogueRequest::CreateTable { spec, .. }) = &mut today {
        spec.durability = Durability::default();
    }
    Ok(today.as_ref().map(codec::encode_bytes))
}

/// Today's answer, as this version has it. What it has nothing like is refused.
#[must_use]
pub fn answer(server: Server, kind: FrameKind, body: Vec<Bytes>) -> (FrameKind, Vec<Bytes>) {
    let frozen = match (kind, server) {
        (FrameKind::Control, Server::Catalogue) => {
            frozen::<control::CatalogueResponse>(&body.concat())
        }
        (FrameKind::Control, Server::Node) => frozen::<control::NodeResponse>(&body.concat()),
        (FrameKind::Refused, _) => frozen::<refusal::Refusal>(&body.concat()),
        _ => match refusals_in(kind, body.first().map_or(&[], |part| part)) {
            Some(at) => with_refusals(at, body.concat(), frozen::<Vec<refusal::Refusal>>),
            None => return (kind, body),
        },
    };
    match frozen {
        Ok(Some(frozen)) => (kind, vec![frozen]),
        Ok(None) => refused("the answer takes a newer client: upgrade it".into()),
        Err(error) => refused(error.to_string()),
    }
}

fn refused(why: String) -> (FrameKind, Vec<Bytes>) {
    let refusal = refusal::Refusal::Internal { why };
    (FrameKind::Refused, vec![codec::encode_bytes(&refusal)])
}

/// Today's request to a server of this version.
///
/// # Errors
/// [`Refusal::Version`]: such a server has nothing like it.
pub fn request(server: Server, kind: FrameKind, body: Vec<Bytes>) -> Result<Vec<Bytes>, Refusal> {
    let frozen = match (kind, server) {
        (FrameKind::Control, Server::Catalogue) => frozen_catalogue_request(&body.concat()),
        (FrameKind::Control, Server::Node) => frozen::<control::NodeRequest>(&body.concat()),
        _ => return Ok(body),
    };
    match frozen {
        Ok(Some(frozen)) => Ok(vec![frozen]),
        Ok(None) => Err(Refusal::Version {
            theirs: WIRE_VERSION,
            ours: VERSION,
        }),
        Err(error) => Err(Refusal::Malformed {
            why: error.to_string(),
        }),
    }
}

/// A catalogue of this version would make a table of integer keys for one of string ids, and one
/// in DRAM for one in CXL memory. It would forget that READs are forbidden.
fn frozen_catalogue_request(archive: &[u8]) -> Result<Option<Bytes>, CodecError> {
    match codec::decode(archive)? {
        CatalogueRequest::CreateTable { spec, .. } if spec.key_type != KeyType::U64 => Ok(None),
        CatalogueRequest::CreateTable { spec, .. } if spec.tier == TierChoice::Cxl => Ok(None),
        CatalogueRequest::CreateTable { spec, .. } if !spec.rdma_reads => Ok(None),
        _ => frozen::<control::CatalogueRequest>(archive),
    }
}

/// The answer of a server of this version, as it would be today.
///
/// # Errors
/// [`CodecError`] for an answer that is none.
pub fn answer_today(server: Server, kind: FrameKind, body: Bytes) -> Result<Bytes, CodecError> {
    let today = match (kind, server) {
        (FrameKind::Control, Server::Catalogue) => today::<control::CatalogueResponse>(&body),
        (FrameKind::Control, Server::Node) => today::<control::NodeResponse>(&body),
        (FrameKind::Refused, _) => today::<refusal::Refusal>(&body),
        _ => match refusals_in(kind, &body) {
            Some(at) => with_refusals(at, body.into(), today::<Vec<refusal::Refusal>>),
            None => return Ok(body),
        },
    };
    today?.ok_or_else(|| CodecError {
        what: "answer",
        why: "it is not one to a client".into(),
    })
}

/// What a node of this version kept of a table.
///
/// # Errors
/// [`CodecError`].
pub fn table_record(archive: &[u8]) -> Result<TableRecord, CodecError> {
    let record = codec::decode::<tables::TableRecord>(archive)?;
    Ok(record.today().expect("nothing in a record is closed"))
}

/// An archive of this version as today's; none if nobody may say it.
fn today<F: Frozen<Today: Message> + Message>(archive: &[u8]) -> Result<Option<Bytes>, CodecError> {
    let today = codec::decode::<F>(archive)?.today();
    Ok(today.as_ref().map(codec::encode_bytes))
}

/// The way back; none if this version has nothing like it.
fn frozen<F: Frozen<Today: Message> + Message>(
    archive: &[u8],
) -> Result<Option<Bytes>, CodecError> {
    let frozen = F::freeze(codec::decode(archive)?);
    Ok(frozen.as_ref().map(codec::encode_bytes))
}

/// Where an answer of rows or parts says how many bytes of refusals stand at its end.
const fn refusals_at(kind: FrameKind) -> Option<Range<usize>> {
    let at = match kind {
        FrameKind::Pulled => offset_of!(PulledHeader, refusals_bytes),
        FrameKind::Pushed => offset_of!(PushedHeader, refusals_bytes),
        _ => return None,
    };
    Some(at..at + size_of::<u32>())
}

/// The same place, if there are any refusals.
fn refusals_in(kind: FrameKind, start: &[u8]) -> Option<Range<usize>> {
    refusals_at(kind).filter(|at| start.get(at.clone()).is_some_and(|bytes| bytes != [0; 4]))
}

/// Recodes the refusals at the end of an answer. `at` is where it says how many bytes they are.
fn with_refusals(
    at: Range<usize>,
    mut body: Vec<u8>,
    recode: fn(&[u8]) -> Result<Option<Bytes>, CodecError>,
) -> Result<Option<Bytes>, CodecError> {
    let bytes = u32::from_le_bytes(
        body[at.clone()]
            .try_into()
            .expect("the range has four bytes"),
    );
    let start = body
        .len()
        .checked_sub(bytes as usize)
        .ok_or_else(|| CodecError {
            what: "refusals",
            why: format!("{bytes} B of {}", body.len()),
        })?;
    let Some(refusals) = recode(&body[start..])? else {
        return Ok(None);
    };
    body.truncate(start);
    body.extend_from_slice(&refusals);
    body[at].copy_from_slice(&(refusals.len() as u32).to_le_bytes());
    Ok(Some(body.into()))
}
