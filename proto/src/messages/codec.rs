//! Control messages and maps as rkyv archives: written aligned, validated before access.
//!
//! bytecheck validates only the structure. The caller must still check the decoded values.
//! A message may have tagged fields in front of its archive: see `tags.rs`.

use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::Error;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

use crate::control::{CatalogueRequest, CatalogueResponse, NodeRequest, NodeResponse};
use crate::map::TableMap;
use crate::refusal::Refusal;
use crate::tags::Section;
pub use crate::tags::align;

/// Bytes that are not a valid archive of the expected message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("malformed {what}: {why}")]
pub struct CodecError {
    /// The message's type.
    pub what: &'static str,
    /// What bytecheck found.
    pub why: String,
}

/// A type that can be archived, and decoded safely from untrusted bytes.
pub trait Message:
    Sized
    + for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Error>>
    + Archive<
        Archived: for<'a> CheckBytes<HighValidator<'a, Error>>
                      + Deserialize<Self, HighDeserializer<Error>>,
    >
{
}

impl<T> Message for T where
    T: for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Error>>
        + Archive<
            Archived: for<'a> CheckBytes<HighValidator<'a, Error>>
                          + Deserialize<T, HighDeserializer<Error>>,
        >
{
}

/// The error for an invalid archive of `T`, which it names by the last part of the type's path.
fn malformed<T>(cause: impl ToString) -> CodecError {
    let path = std::any::type_name::<T>();
    let what = path.rsplit("::").next().unwrap_or(path);
    let why = cause.to_string();
    CodecError { what, why }
}

/// The kind of a message for errors: its variant's name, without what it holds.
pub fn kind_of(message: &impl std::fmt::Debug) -> String {
    let text = format!("{message:?}");
    let word = text.split([' ', '(', '{']).next();
    word.unwrap_or_default().to_owned()
}

/// Archives `value`.
///
/// # Panics
/// Never for the types of this crate: their serialisation cannot fail except by exhausted
/// memory.
pub fn encode<T>(value: &T) -> AlignedVec
where
    T: for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Error>>,
{
    let (archive, section) = archive(value);
    section.prepend_to(archive)
}

fn archive<T>(value: &T) -> (AlignedVec, Section)
where
    T: for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Error>>,
{
    let (archive, section) = Section::collect(|| rkyv::to_bytes::<Error>(value));
    (
        archive.expect("archives of owned data cannot fail"),
        section,
    )
}

/// No field of a map is required: a client must be able to use a table that has a newer option.
/// Nodes know all options of their cluster's version.
fn encode_map(map: &TableMap) -> bytes::Bytes {
    let (archive, section) = archive(map);
    bytes::Bytes::from_owner(section.all_optional().prepend_to(archive))
}

/// Archives `value` into shared bytes, ready for a frame.
pub fn encode_bytes<T>(value: &T) -> bytes::Bytes
where
    T: for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Error>>,
{
    bytes::Bytes::from_owner(encode(value))
}

/// Validates `bytes` as an archive of `T` and deserialises it. The bytes may have any alignment, as
/// slices from QUIC do, because they are copied to an aligned buffer first.
///
/// # Errors
/// [`CodecError`] naming the message.
pub fn decode<T>(bytes: &[u8]) -> Result<T, CodecError>
where
    T: Archive,
    T::Archived:
        for<'a> CheckBytes<HighValidator<'a, Error>> + Deserialize<T, HighDeserializer<Error>>,
{
    let decode = || -> Result<T, Box<dyn std::error::Error>> {
        Section::of(bytes)?.supply(|| Ok(rkyv::from_bytes::<T, Error>(&align(bytes))?))
    };
    decode().map_err(malformed::<T>)
}

/// Validates `bytes` (aligned, as [`align`] returns them) and lends the archive in place. It has no
/// tagged fields.
///
/// # Errors
/// [`CodecError`] naming the message.
pub fn access<T>(bytes: &AlignedVec) -> Result<&T::Archived, CodecError>
where
    T: Archive,
    T::Archived: for<'a> CheckBytes<HighValidator<'a, Error>>,
{
    rkyv::access::<T::Archived, Error>(bytes).map_err(malformed::<T>)
}

/// Gives a large message the methods `to_bytes` and `from_bytes`. [`encode_bytes`] and [`decode`]
/// are generic, so every crate that calls them compiles the whole message again. These methods are
/// compiled once.
macro_rules! compiled_once {
    ($encode:ident: $($message:ty),*) => {$(
        impl $message {
            /// Archives the message, ready for a frame.
            #[must_use]
            pub fn to_bytes(&self) -> bytes::Bytes {
                $encode(self)
            }

            /// Validates an archive of the message, of any alignment, and deserialises it.
            ///
            /// # Errors
            /// [`CodecError`] naming the message.
            pub fn from_bytes(bytes: &[u8]) -> Result<Self, CodecError> {
                decode(bytes)
            }
        }
    )*};
}

compiled_once!(encode_bytes: CatalogueRequest, CatalogueResponse);
compiled_once!(encode_bytes: NodeRequest, NodeResponse, Refusal);
compiled_once!(encode_map: TableMap);

impl CatalogueRequest {
    /// The request without its optional fields, which is the same at members of all releases.
    #[must_use]
    pub fn to_required_bytes(&self) -> AlignedVec {
        let (archive, section) = archive(self);
        section.without_optional().prepend_to(archive)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::{Dtype, RowSchema};

    /// An archive decodes from any alignment.
    #[test]
    fn decodes_at_every_offset() {
        let schema = RowSchema::single(Dtype::F32, 64);
        let bytes = encode(&schema);
        for offset in [0, 1, 2, 4, 8] {
            let mut moved = vec![0u8; offset];
            moved.extend_from_slice(&bytes);
            assert_eq!(
                decode::<RowSchema>(&moved[offset..]).expect("valid"),
                schema
            );
        }
    }

    #[test]
    fn damage_is_an_error_that_names_the_message() {
        let error = decode::<RowSchema>(&[7; 40]).expect_err("garbage");
        assert_eq!(error.what, "RowSchema");
    }
}
