//! Version 1 of the wire, which release 0.1.0 speaks. Its layouts never change;
//! [`released`](crate::released) says what to do here when a current message changes.

pub(crate) mod control;
pub(crate) mod refusal;
pub(crate) mod tables;

use bytes::Bytes;

use crate::codec::{self, CodecError};
use crate::control::CatalogueRequest;
use crate::frame::FrameKind;
use crate::frozen::Frozen;
use crate::records::TableRecord;
use crate::refusal::Refusal;
use crate::schema::{Durability, KeyType, TierChoice};
use crate::table_options::TableOptions;
pub use crate::translation::Server;
use crate::translation::{self, Conversion, Translation};

/// This version.
pub const VERSION: u16 = 1;

/// The ALPN of this version.
pub const ALPN: &[u8] = b"mneme/1";

/// The conversions between this version and the current one.
pub const TRANSLATION: Translation = Translation {
    version: VERSION,
    alpn: ALPN,
    catalogue_request: Conversion {
        to_current: catalogue_request,
        to_released: frozen_catalogue_request,
    },
    catalogue_response: Conversion::of::<control::CatalogueResponse>(),
    node_request: Conversion::of::<control::NodeRequest>(),
    node_response: Conversion::of::<control::NodeResponse>(),
    refusal: Conversion::of::<refusal::Refusal>(),
    refusals: Conversion::of::<Vec<refusal::Refusal>>(),
    table_record: translation::table_record::<tables::TableRecord>,
};

/// Converts a version 1 request to the current version. `CreateTable` gets the current default
/// durability, whereas the plain conversion gives `memory`, as stored version 1 tables need.
fn catalogue_request(archive: &[u8]) -> Result<Option<Bytes>, CodecError> {
    let mut today = codec::decode::<control::CatalogueRequest>(archive)?.today();
    if let Some(CatalogueRequest::CreateTable { spec, .. }) = &mut today {
        spec.durability = Durability::default();
    }
    Ok(today.as_ref().map(codec::encode_bytes))
}

/// Converts a request to version 1. `None` also if that would drop a setting of a new table.
fn frozen_catalogue_request(archive: &[u8]) -> Result<Option<Bytes>, CodecError> {
    let request = codec::decode(archive)?;
    if let CatalogueRequest::CreateTable { spec, options, .. } = &request
        && (spec.key_type != KeyType::U64
            || spec.tier == TierChoice::Cxl
            || !spec.rdma_reads
            || *options != TableOptions::default())
    {
        return Ok(None);
    }
    let frozen = control::CatalogueRequest::freeze(request);
    Ok(frozen.as_ref().map(codec::encode_bytes))
}

/// Calls [`Translation::request_today`] for this version.
///
/// # Errors
/// Those of that method.
pub fn request_today(server: Server, kind: FrameKind, body: Bytes) -> Result<Bytes, Refusal> {
    TRANSLATION.request_today(server, kind, body)
}

/// Calls [`Translation::request`] for this version.
///
/// # Errors
/// Those of that method.
pub fn request(server: Server, kind: FrameKind, body: Vec<Bytes>) -> Result<Vec<Bytes>, Refusal> {
    TRANSLATION.request(server, kind, body)
}

/// Calls [`Translation::answer`] for this version.
#[must_use]
pub fn answer(server: Server, kind: FrameKind, body: Vec<Bytes>) -> (FrameKind, Vec<Bytes>) {
    TRANSLATION.answer(server, kind, body)
}

/// Calls [`Translation::answer_today`] for this version.
///
/// # Errors
/// Those of that method.
pub fn answer_today(server: Server, kind: FrameKind, body: Bytes) -> Result<Bytes, CodecError> {
    TRANSLATION.answer_today(server, kind, body)
}

/// Calls [`Translation::table_record`] for this version.
///
/// # Errors
/// Those of that method.
pub fn table_record(archive: &[u8]) -> Result<TableRecord, CodecError> {
    TRANSLATION.table_record(archive)
}
