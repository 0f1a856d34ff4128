//! Version 2 of the wire, which release 0.2.0 speaks. Its layouts never change;
//! [`released`](crate::released) says what to do here when a current message changes.
//!
//! Types that version 2 did not change are imported from `wire1`.

mod control;
mod refusal;
mod tables;

use bytes::Bytes;

use crate::codec::{self, CodecError};
use crate::control::CatalogueRequest;
use crate::frozen::Frozen;
use crate::table_options::TableOptions;
use crate::translation::{self, Conversion, Translation};

/// The conversions between this version and the current one.
pub const TRANSLATION: Translation = Translation {
    version: 2,
    alpn: b"mneme/2",
    catalogue_request: Conversion {
        to_released: frozen_catalogue_request,
        ..Conversion::of::<control::CatalogueRequest>()
    },
    catalogue_response: Conversion::of::<control::CatalogueResponse>(),
    node_request: Conversion::of::<control::NodeRequest>(),
    node_response: Conversion::of::<control::NodeResponse>(),
    refusal: Conversion::of::<refusal::Refusal>(),
    refusals: Conversion::of::<Vec<refusal::Refusal>>(),
    table_record: translation::table_record::<tables::TableRecord>,
};

/// Converts a request to version 2. `None` also if that would drop an option of a new table.
fn frozen_catalogue_request(archive: &[u8]) -> Result<Option<Bytes>, CodecError> {
    let request = codec::decode(archive)?;
    if let CatalogueRequest::CreateTable { options, .. } = &request
        && *options != TableOptions::default()
    {
        return Ok(None);
    }
    let frozen = control::CatalogueRequest::freeze(request);
    Ok(frozen.as_ref().map(codec::encode_bytes))
}
