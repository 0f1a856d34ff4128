//! Tagged fields, by which a released message or record gains a field and keeps its bytes.
//!
//! Archives and postcard are positional, so a reader cannot skip a field that it does not know. A
//! tagged field takes no room in them. Its values travel in a section in front, under a number:
//!
//! ```text
//! message = [MAGIC, postcard of the columns, zeros to a multiple of 16] archive
//! column  = tag, cluster version (0 if optional), postcard of (occurrence, value) pairs
//! ```
//!
//! A field occurs many times in a message that has a list, so each value names its occurrence.
//! Default values are left out, and so is an empty section.
//!
//! To add a field at any depth, declare the next free [`Tag`] in this file, and mark the field:
//!
//! ```ignore
//! #[rkyv(with = tags::Priority)]
//! #[serde(default, with = "tags::Priority")] // if the type has a serde form
//! pub priority: u8,
//! ```
//!
//! A tag belongs to one field for ever. The field's type never changes, and has no tagged fields.
//!
//! serde passes no context to a field, so the section in use is kept in a thread-local.

use std::cell::RefCell;
use std::convert::Infallible;
use std::mem::{ManuallyDrop, replace};

use rkyv::Place;
use rkyv::rancor::{Fallible, ResultExt, Source};
use rkyv::util::AlignedVec;
use rkyv::with::{ArchiveWith, DeserializeWith, SerializeWith};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::limits::TAGS_MAX;
use crate::since;
use crate::version::CATALOGUE_VERSION_TAGGED;

/// The codes of a [`Refusal::Unavailable`](crate::refusal::Refusal::Unavailable).
pub(crate) const UNAVAILABLE_CODES: u16 = 1;
/// The codes of a [`Refusal::Snapshot`](crate::refusal::Refusal::Snapshot).
pub(crate) const SNAPSHOT_CODES: u16 = 2;
pub(crate) type NodeVersions = Tag<3>;
pub(crate) type NodeProgress = Tag<4>;
pub(crate) type DamagedShards = Tag<5>;
pub(crate) type Staged = Tag<6>;
pub(crate) type TableProgress = Tag<7>;
pub(crate) type MemberProblems = Tag<8>;
pub(crate) type KeysOnly = Tag<9>;
pub(crate) type ConvertedFrom = Tag<10, 3>;
pub(crate) type ConversionErrors = Tag<11>;
pub(crate) type NodesPerCopy = Tag<12, 3>;
pub(crate) type RestoredSums = Tag<13>;
pub(crate) type ProtectedFromDrop = Tag<14, 4>;
pub(crate) type SignedKeys = Tag<15, 4>;
pub(crate) type Columns = Tag<16, 4>;
pub(crate) type VersionNotes = Tag<17, 4>;
pub(crate) type NodesMax = Tag<18>;
pub(crate) type CatchesUp = Tag<19>;
pub(crate) type StateBytes = Tag<20>;
pub(crate) type Bundles = Tag<21, 4>;
pub(crate) type FilledFrom = Tag<22, 4>;
pub(crate) type EvensPrimaries = Tag<23>;
pub(crate) type KeepsPrimaries = Tag<24, 4>;
pub(crate) type CacheDiskBytes = Tag<25, 4>;
pub(crate) type CacheDirBytes = Tag<26>;
pub(crate) type ValueOnDisk = Tag<27>;
pub(crate) type DiskValues = Tag<28>;
pub(crate) type DiskUsedBytes = Tag<29>;
pub(crate) type DiskHits = Tag<30>;
pub(crate) type DiskErrors = Tag<31>;
pub(crate) type EvictedUnwritten = Tag<32>;
pub(crate) type ErasedAt = Tag<33, 5>;
pub(crate) type TableSources = Tag<34, 5>;
pub(crate) type KnownErasures = Tag<35, 5>;
pub(crate) type VersionSources = Tag<36, 5>;
pub(crate) type RestoreId = Tag<37, 5>;
pub(crate) type ResetAt = Tag<38, 5>;
pub(crate) type SparedAge = Tag<39, 5>;
pub(crate) type ResetMark = Tag<40, 5>;
pub(crate) type PairQos = Tag<41>;
pub(crate) type NodeIsFull = Tag<42>;
pub(crate) type ReplacedMark = Tag<43, 5>;
pub(crate) type ErasureLoads = Tag<50, 6>;
pub(crate) type ErasedFrom = Tag<51, 6>;
pub(crate) type ResetKeepsRows = Tag<56, 6>;
pub(crate) type Kept = Tag<57, 6>;
pub(crate) type ViewYields = Tag<58>;
pub(crate) type LeasedViewYields = Tag<59>;
pub(crate) type HolderYields = Tag<60>;
pub(crate) type SwitchedAt = Tag<61, 6>;

/// Begins a section. No text begins with its first byte.
const MAGIC: &[u8] = b"\xFFmnemetg";

/// The tag `NUMBER`. By default it is *optional*: a reader that does not know it skips it, and the
/// catalogue does not store it.
///
/// A field that changes state names its `CLUSTER_VERSION`, which makes it *required*. A reader that
/// does not know it refuses the message, and so does a server in a cluster of a lower version.
#[derive(Debug)]
pub struct Tag<const NUMBER: u16, const CLUSTER_VERSION: u32 = 0>;

/// Why the tagged fields of a message cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TagError {
    /// The reader does not know the required field with this tag.
    #[error("it has a field of a newer release (tag {0}): upgrade the older process")]
    Unknown(u16),
    /// The bytes are not a valid section.
    #[error("its tagged fields are damaged")]
    Damaged,
}

impl<P, F> From<postcard::DeserializerError<P, F>> for TagError {
    fn from(_: postcard::DeserializerError<P, F>) -> Self {
        Self::Damaged
    }
}

/// A value's `Serialize` has failed.
pub type EncodeError = postcard::SerializerError<Infallible, Infallible>;

/// The values of one field.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Column {
    tag: u16,
    cluster_version: u32,
    values: Vec<u8>,
    /// The occurrences of the field that have been written or read.
    #[serde(skip)]
    occurrences: u32,
    #[serde(skip)]
    read_bytes: usize,
}

/// The tagged fields of one message or record.
#[derive(Debug, Default)]
pub struct Section(Vec<Column>);

thread_local! {
    /// It has no destructor, so that a thread can still encode messages while it exits.
    static IN_USE: RefCell<ManuallyDrop<Option<Section>>> =
        const { RefCell::new(ManuallyDrop::new(None)) };
}

impl Section {
    /// Runs `work` with this section in use.
    fn lend<T>(self, work: impl FnOnce() -> T) -> (T, Self) {
        let swap = |section| IN_USE.with_borrow_mut(|in_use| replace(&mut **in_use, section));
        let outer = swap(Some(self));
        let done = work();
        (done, swap(outer).unwrap_or_default())
    }

    /// Runs `serialize`, and collects the tagged fields that it meets.
    pub fn collect<T>(serialize: impl FnOnce() -> T) -> (T, Self) {
        let (written, mut section) = Self::default().lend(serialize);
        section.0.retain(|column| !column.values.is_empty());
        (written, section)
    }

    /// Runs `deserialize`, and gives their values to the tagged fields that it meets.
    ///
    /// # Errors
    /// That of `deserialize`, or [`TagError::Unknown`] if no field has taken a required value.
    pub fn supply<T, E: From<TagError>>(
        self,
        deserialize: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        let (read, section) = self.lend(deserialize);
        let read = read?;
        let mut required = section.without_optional().0.into_iter();
        match required.find(|column| column.read_bytes < column.values.len()) {
            Some(column) => Err(TagError::Unknown(column.tag).into()),
            None => Ok(read),
        }
    }

    /// The cluster version that the required fields need; 0 if there are none.
    #[must_use]
    pub fn cluster_version(&self) -> u32 {
        self.0
            .iter()
            .map(|column| column.cluster_version)
            .max()
            .unwrap_or(0)
    }

    /// Drops the optional fields.
    #[must_use]
    pub fn without_optional(mut self) -> Self {
        self.0.retain(|column| column.cluster_version > 0);
        self
    }

    /// Lets a reader skip every field.
    pub(crate) fn all_optional(mut self) -> Self {
        for column in &mut self.0 {
            column.cluster_version = 0;
        }
        self
    }

    /// Encodes the columns.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        postcard::to_vec(&self.0).expect("numbers and bytes always encode")
    }

    /// Decodes the columns at the start of `bytes`, and returns the bytes after them.
    ///
    /// # Errors
    /// [`TagError::Damaged`], also for more than `TAGS_MAX` columns (I-12).
    pub fn split(bytes: &[u8]) -> Result<(Self, &[u8]), TagError> {
        if postcard::from_bytes::<usize>(bytes)? > TAGS_MAX {
            return Err(TagError::Damaged);
        }
        let (columns, rest) = postcard::take_from_bytes(bytes)?;
        Ok((Self(columns), rest))
    }

    /// The section of an encoded message.
    pub(crate) fn of(message: &[u8]) -> Result<Self, TagError> {
        match message.strip_prefix(MAGIC) {
            Some(columns) => Ok(Self::split(columns)?.0),
            None => Ok(Self::default()),
        }
    }

    /// Puts this section in front of an archive. An empty one is needed only if the archive begins
    /// like a section, as it may with a nested message or a user's bytes.
    pub(crate) fn prepend_to(self, archive: AlignedVec) -> AlignedVec {
        if self.0.is_empty() && !archive.starts_with(MAGIC) {
            return archive;
        }
        let mut message = align(&[MAGIC, &self.to_bytes()].concat());
        message.resize(message.len().next_multiple_of(<AlignedVec>::ALIGNMENT), 0);
        message.extend_from_slice(&archive);
        message
    }
}

/// The cluster version that the required fields of an encoded message need; 0 if it has none.
#[must_use]
pub fn cluster_version(message: &[u8]) -> u32 {
    Section::of(message).map_or(0, |section| section.cluster_version())
}

impl<const NUMBER: u16, const CLUSTER_VERSION: u32> Tag<NUMBER, CLUSTER_VERSION> {
    /// Counts an occurrence of the field, and calls `visit` with its number. Returns the default if
    /// no section is in use.
    fn occur<T: Default, E>(visit: impl FnOnce(&mut Column, u32) -> Result<T, E>) -> Result<T, E> {
        IN_USE.with_borrow_mut(|in_use| {
            let Some(Section(columns)) = &mut **in_use else {
                return Ok(T::default());
            };
            let at = columns.iter().position(|column| column.tag == NUMBER);
            let at = at.unwrap_or_else(|| {
                columns.push(Column {
                    tag: NUMBER,
                    cluster_version: CLUSTER_VERSION,
                    ..Column::default()
                });
                columns.len() - 1
            });
            let column = &mut columns[at];
            let occurrence = column.occurrences;
            column.occurrences += 1;
            visit(column, occurrence)
        })
    }

    pub(crate) fn put<T: Serialize + Default + PartialEq>(value: &T) -> Result<(), EncodeError> {
        Self::occur(|column, occurrence| {
            if *value != T::default() {
                postcard::to_extend(&(occurrence, value), &mut column.values)?;
            }
            Ok(())
        })
    }

    pub(crate) fn take<T: DeserializeOwned + Default>() -> Result<T, TagError> {
        Self::occur(|column, occurrence| {
            let unread = &column.values[column.read_bytes..];
            if unread.is_empty() || postcard::from_bytes::<u32>(unread)? != occurrence {
                return Ok(T::default());
            }
            let ((_, value), rest) = postcard::take_from_bytes::<(u32, T)>(unread)?;
            column.read_bytes = column.values.len() - rest.len();
            Ok(value)
        })
    }

    /// For serde's `with`. In JSON the field is an ordinary one.
    ///
    /// # Errors
    /// If the value cannot be serialised.
    pub fn serialize<T, S>(value: &T, to: S) -> Result<S::Ok, S::Error>
    where
        T: Serialize + Default + PartialEq,
        S: Serializer,
    {
        if to.is_human_readable() {
            return value.serialize(to);
        }
        if CLUSTER_VERSION > 0 && *value != T::default() {
            since::need(CATALOGUE_VERSION_TAGGED);
        }
        Self::put(value).map_err(serde::ser::Error::custom)?;
        to.serialize_unit()
    }

    /// For serde's `with`.
    ///
    /// # Errors
    /// If the value cannot be deserialised.
    pub fn deserialize<'de, T, D>(from: D) -> Result<T, D::Error>
    where
        T: DeserializeOwned + Default,
        D: Deserializer<'de>,
    {
        if from.is_human_readable() {
            T::deserialize(from)
        } else {
            Self::take().map_err(serde::de::Error::custom)
        }
    }
}

impl<T, const N: u16, const V: u32> ArchiveWith<T> for Tag<N, V> {
    type Archived = ();
    type Resolver = ();

    fn resolve_with(_: &T, (): (), _: Place<()>) {}
}

impl<T, S, const N: u16, const V: u32> SerializeWith<T, S> for Tag<N, V>
where
    T: Serialize + Default + PartialEq,
    S: Fallible<Error: Source> + ?Sized,
{
    fn serialize_with(field: &T, _: &mut S) -> Result<(), S::Error> {
        Self::put(field).into_error()
    }
}

impl<T, D, const N: u16, const V: u32> DeserializeWith<(), T, D> for Tag<N, V>
where
    T: DeserializeOwned + Default,
    D: Fallible<Error: Source> + ?Sized,
{
    fn deserialize_with((): &(), _: &mut D) -> Result<T, D::Error> {
        Self::take().into_error()
    }
}

/// Copies bytes to the alignment that archives need.
#[must_use]
pub fn align(bytes: &[u8]) -> AlignedVec {
    let mut aligned = AlignedVec::with_capacity(bytes.len());
    aligned.extend_from_slice(bytes);
    aligned
}

/// In this build alone, a table has one more option, and the request `ListMoves` one more field.
#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;
    use rkyv::rancor::Error;

    use super::*;
    use crate::codec::{self, Message};
    use crate::control::{CatalogueRequest, CatalogueResponse};
    use crate::first_version::{Server, check_request};
    use crate::frame::FrameKind;
    use crate::map::TableMap;
    use crate::packed::Packed;
    use crate::refusal::Refusal;

    pub(crate) type AddedOption = Tag<60_000, 6>;
    pub(crate) type AddedField = Tag<60_001>;

    /// The messages of a golden file, as release 0.7.0 has encoded them.
    pub(crate) fn released<T: Message>(mut file: &[u8]) -> Vec<T> {
        let mut messages = Vec::new();
        while let Some((length, rest)) = file.split_first_chunk() {
            let bytes;
            (bytes, file) = rest.split_at(u32::from_le_bytes(*length) as usize);
            let message: T = codec::decode(bytes).unwrap();
            assert_eq!(&codec::encode(&message)[..], bytes, "the bytes stay");
            messages.push(message);
        }
        messages
    }

    /// Decodes as a reader that knows no tag.
    fn decode_as_released<T: Message>(bytes: &[u8]) -> T {
        rkyv::from_bytes::<T, Error>(&codec::align(bytes)).unwrap()
    }

    fn send(request: &CatalogueRequest, version: u16) -> Result<(), Refusal> {
        check_request(
            version,
            Server::Catalogue,
            FrameKind::Control,
            &[request.to_bytes()],
        )
    }

    #[test]
    fn a_request_gains_a_field_that_older_servers_skip() {
        let requests = released(include_bytes!("../golden/catalogue_request_v7.bin"));
        let list = |added: &str| CatalogueRequest::ListMoves {
            with_rebalance: true,
            added: added.into(),
        };
        assert!(requests.contains(&list("")));
        let bytes = list("new").to_bytes();
        assert_eq!(CatalogueRequest::from_bytes(&bytes), Ok(list("new")));
        assert_eq!(send(&list("new"), 7), Ok(()));
        assert_eq!(decode_as_released::<CatalogueRequest>(&bytes), list(""));
        assert_eq!(list("new").to_required_bytes()[..], list("").to_bytes());
    }

    #[test]
    fn a_table_gains_an_option_that_no_older_server_is_sent() {
        let mut create = released(include_bytes!("../golden/create_table_v7.bin")).remove(0);
        assert_eq!(send(&create, 7), Ok(()));
        let CatalogueRequest::CreateTable { options, .. } = &mut create else {
            panic!("{create:?}");
        };
        options.added = Some(7);
        assert_eq!(serde_json::to_value(options).unwrap()["added"], 7);
        assert_eq!(
            CatalogueRequest::from_bytes(&create.to_bytes()).unwrap(),
            create
        );
        assert_eq!(cluster_version(&create.to_bytes()), 6);
        assert_eq!(send(&create, 8), Ok(()));
        std::assert_matches!(send(&create, 7), Err(Refusal::Version { .. }));
    }

    #[test]
    fn every_client_reads_the_map_of_a_table_with_a_new_option() {
        let old: TableMap = released(include_bytes!("../golden/table_map_v7.bin")).remove(0);
        let mut new = old.clone();
        new.options.added = Some(7);
        let map = new.to_bytes();
        assert_eq!(cluster_version(&map), 0);
        assert_eq!(TableMap::from_bytes(&map), Ok(new));
        assert_eq!(decode_as_released::<TableMap>(&map), old);
        let answer = CatalogueResponse::Map(map.into());
        assert_eq!(
            decode_as_released::<CatalogueResponse>(&answer.to_bytes()),
            answer
        );
        assert_eq!(
            CatalogueResponse::from_bytes(&answer.to_bytes()),
            Ok(answer)
        );
    }

    /// A later form of a `u32`.
    #[mneme_macros::serializable]
    #[derive(Debug, Clone, PartialEq)]
    struct Item {
        #[rkyv(with = AddedField)]
        #[serde(with = "AddedField")]
        optional: String,
        number: u32,
        #[rkyv(with = AddedOption)]
        #[serde(with = "AddedOption")]
        required: bool,
    }

    fn item((optional, number, required): (String, u32, bool)) -> Item {
        Item {
            optional,
            number,
            required,
        }
    }

    #[test]
    fn a_reader_skips_an_unknown_tag_unless_it_is_required() {
        let read =
            |required| codec::decode::<u32>(&codec::encode(&item(("new".into(), 7, required))));
        assert_eq!(read(false), Ok(7));
        assert!(
            read(true)
                .unwrap_err()
                .why
                .contains("newer release (tag 60000)")
        );
    }

    #[test]
    fn bytes_of_a_user_are_never_taken_for_a_section() {
        let value = codec::encode(&item((String::new(), 7, true))).to_vec();
        assert_eq!(codec::decode(&codec::encode(&value)), Ok(value.clone()));
        let archive = rkyv::to_bytes::<Error>(&value).unwrap();
        assert!(archive.starts_with(MAGIC));
    }

    /// I-12.
    #[test]
    fn too_many_tags_are_refused() {
        let columns = |count| Section((0..count).map(|_| Column::default()).collect()).to_bytes();
        assert!(Section::split(&columns(TAGS_MAX)).is_ok());
        assert!(Section::split(&columns(TAGS_MAX + 1)).is_err());
    }

    #[derive(Debug, PartialEq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
    struct Lists {
        archived: Vec<Item>,
        #[rkyv(with = Packed)]
        packed: Vec<Item>,
        boxed: Option<Box<Item>>,
    }

    fn lists() -> impl Strategy<Value = Lists> {
        let item = || ("[ab]?", any::<u32>(), any::<bool>()).prop_map(item);
        let list = || prop::collection::vec(item(), 0..6);
        let boxed = prop::option::of(item().prop_map(Box::new));
        (list(), list(), boxed).prop_map(|(archived, packed, boxed)| Lists {
            archived,
            packed,
            boxed,
        })
    }

    proptest! {
        #[test]
        fn each_value_returns_to_its_own_occurrence(lists in lists()) {
            prop_assert_eq!(codec::decode(&codec::encode(&lists)), Ok(lists));
        }

        #[test]
        fn a_damaged_message_does_not_affect_the_next(
            lists in lists(),
            at in any::<prop::sample::Index>(),
            byte in any::<u8>(),
        ) {
            let intact = codec::encode(&lists);
            let mut damaged = intact.to_vec();
            *at.get_mut(&mut damaged) = byte;
            let _ = codec::decode::<Lists>(&damaged);
            prop_assert_eq!(codec::decode(&intact), Ok(lists));
        }
    }
}
