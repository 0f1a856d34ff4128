//! Compact encoding of long lists within an archive. rkyv gives each number its full width, which
//! suits data that is read in place. A map's shards are read only once, from front to back, and
//! postcard writes most of their numbers in one to three bytes.

use rkyv::Place;
use rkyv::rancor::{Fallible, ResultExt, Source};
use rkyv::ser::{Allocator, Writer};
use rkyv::vec::{ArchivedVec, VecResolver};
use rkyv::with::{ArchiveWith, DeserializeWith, SerializeWith};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Archives a field as postcard bytes: `#[rkyv(with = Packed)]`. Validating the archive checks only
/// that the bytes exist; their contents are checked when they are deserialised.
pub struct Packed;

/// The length and the position of the written bytes.
pub struct PackedResolver(usize, VecResolver);

impl<T: Serialize> ArchiveWith<T> for Packed {
    type Archived = ArchivedVec<u8>;
    type Resolver = PackedResolver;

    fn resolve_with(_: &T, PackedResolver(bytes, at): PackedResolver, out: Place<ArchivedVec<u8>>) {
        ArchivedVec::resolve_from_len(bytes, at, out);
    }
}

impl<T, S> SerializeWith<T, S> for Packed
where
    T: Serialize,
    S: Fallible<Error: Source> + Allocator + Writer + ?Sized,
{
    fn serialize_with(field: &T, to: &mut S) -> Result<PackedResolver, S::Error> {
        let bytes = postcard::to_vec(field).into_error()?;
        let at = ArchivedVec::<u8>::serialize_from_slice(&bytes, to)?;
        Ok(PackedResolver(bytes.len(), at))
    }
}

impl<T, D> DeserializeWith<ArchivedVec<u8>, T, D> for Packed
where
    T: DeserializeOwned,
    D: Fallible<Error: Source> + ?Sized,
{
    fn deserialize_with(field: &ArchivedVec<u8>, _: &mut D) -> Result<T, D::Error> {
        postcard::from_bytes(field).into_error()
    }
}
