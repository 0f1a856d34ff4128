//! Caches: values of any size, put once by name and evicted by least recent use.
//!
//! A cache is a dense table of u8 rows, its *pieces*. Each shard has a private directory, which
//! knows the pieces of each value and gives the value a [`Ticket`].
//!
//! * A put sends [`CacheRequest::Reserve`], and then its bytes in `Fill` frames under the ticket.
//!   The last piece publishes the value.
//! * A get sends [`CacheRequest::Fetch`], whose answer holds the small values. It pulls the pieces
//!   of the others by any path, and then sends [`CacheRequest::Confirm`]. A ticket that still
//!   exists proves that nothing has overwritten them (I-14).
//!
//! ```text
//! fill = FillHeader, FillPart x parts, the bytes of each part
//! ```

// rkyv's resolver enums repeat the fields of struct variants without their docs.
#![allow(missing_docs)]

use rkyv::{Archive, Deserialize, Serialize};
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::dense::DenseLayout;
use crate::frame::FrameError;
use crate::grant::Level;
use crate::ids::{Epoch, Generation, ShardIndex};
use crate::limits::{
    CACHE_LAYOUT_BYTES_MAX, CACHE_NAMES_MAX, CACHE_PIECE_BYTES, CACHE_VALUE_PIECES_MAX,
    CACHE_VALUES_PER_SHARD_MIN,
};
use crate::refusal::Refusal;
use crate::schema::{Dtype, Durability, Optimizer, SchemaError, TableSpec};
use crate::table_options::TableOptions;
use crate::tags;
use crate::views::{malformed, take};

/// The name of a cache's disk capacity in errors.
pub const DISK_BYTES: &str = "disk bytes";

/// The SHA-256 of a value's name.
pub type Digest = [u8; 32];

/// The sizes of a cache, and the arithmetic that its clients and nodes share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CacheGeometry {
    rows: DenseLayout,
    shards: u32,
    piece_bytes: u32,
    disk_bytes: u64,
}

impl CacheGeometry {
    /// The geometry of a table, if it is a cache.
    #[must_use]
    pub fn of(spec: &TableSpec, options: &TableOptions) -> Option<Self> {
        options.cache_layout.as_ref()?;
        let memory = Self::new(spec.dense_layout()?, spec.shards, spec.row_bytes());
        Some(memory.with_disk(options.cache_disk_bytes))
    }

    /// The geometry of a cache with `shards` equal shards. `rows` maps its pieces to the shards.
    #[must_use]
    pub const fn new(rows: DenseLayout, shards: u32, piece_bytes: u32) -> Self {
        Self {
            rows,
            shards,
            piece_bytes,
            disk_bytes: 0,
        }
    }

    /// The same cache with this disk capacity.
    #[must_use]
    pub const fn with_disk(self, disk_bytes: u64) -> Self {
        Self { disk_bytes, ..self }
    }

    /// The cache's disk capacity, over all shards; 0 if it has none.
    #[must_use]
    pub const fn disk_bytes(&self) -> u64 {
        self.disk_bytes
    }

    /// Whether cold values are kept on disk.
    #[must_use]
    pub const fn has_disk(&self) -> bool {
        self.disk_bytes > 0
    }

    /// The number of pieces that one shard's file has room for.
    #[must_use]
    pub const fn shard_blocks(&self) -> u64 {
        self.disk_bytes / self.shards as u64 / self.piece_bytes as u64
    }

    /// The size of a piece.
    #[must_use]
    pub const fn piece_bytes(&self) -> usize {
        self.piece_bytes as usize
    }

    /// The number of pieces in one shard.
    #[must_use]
    pub const fn shard_pieces(&self) -> u64 {
        self.rows.rows() / self.shards as u64
    }

    /// The cache's capacity in bytes, over all shards.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.rows.rows() * self.piece_bytes as u64
    }

    /// The length of the largest value.
    #[must_use]
    pub fn value_bytes_max(&self) -> u64 {
        let pieces = self.shard_pieces() / CACHE_VALUES_PER_SHARD_MIN;
        pieces.min(CACHE_VALUE_PIECES_MAX) * u64::from(self.piece_bytes)
    }

    /// The pieces that a value takes. Even an empty value takes one, to bound the directory (I-12).
    #[must_use]
    pub fn pieces_of(&self, length: u64) -> u64 {
        length.div_ceil(self.piece_bytes.into()).max(1)
    }

    /// The shard that holds the value of a name.
    #[must_use]
    pub const fn shard_of(&self, digest: &Digest) -> ShardIndex {
        let first = u32::from_le_bytes([digest[0], digest[1], digest[2], digest[3]]);
        ShardIndex(first & (self.shards - 1))
    }

    /// The row id of piece number `piece` of a shard.
    #[must_use]
    pub const fn row_of(&self, shard: ShardIndex, piece: u32) -> u64 {
        self.rows.row_of(shard.0, piece as u64)
    }
}

/// Checks the spec and the options of a table that is a cache. Other tables pass.
///
/// # Errors
/// [`SchemaError`] naming what a cache cannot have.
pub fn validate(spec: &TableSpec, options: &TableOptions) -> Result<(), SchemaError> {
    let wrong = |field: &str, why: &str| Err(SchemaError::new(field, why));
    let Some(layout) = &options.cache_layout else {
        return match options.cache_disk_bytes {
            0 => Ok(()),
            _ => wrong(DISK_BYTES, "only a cache has this option"),
        };
    };
    if layout.len() > CACHE_LAYOUT_BYTES_MAX {
        let bytes = layout.len();
        let why = format!("{bytes} B are over the limit of {CACHE_LAYOUT_BYTES_MAX} B");
        return wrong("layout", &why);
    }
    validate_piece(spec.row_bytes().into())?;
    if options.is_replicated() {
        return wrong(TableOptions::REPLICAS, "a cache has one copy");
    }
    if spec.durability != Durability::Memory {
        return wrong(Durability::OPTION, "a cache does not survive a restart");
    }
    let is_plain = spec.schema.dtype() == Some(Dtype::U8)
        && spec.optimizer == Optimizer::None
        && spec.padding_key.is_none();
    let rows = (spec.shards > 0).then(|| spec.dense_layout()).flatten();
    let is_even = |rows: DenseLayout| {
        let shards = u64::from(spec.shards);
        rows.rows().is_multiple_of(rows.block_rows() * shards)
            && rows.rows() / shards <= u32::MAX.into()
    };
    if !is_plain || !rows.is_some_and(is_even) {
        return wrong("cache", "it must be a dense u8 table with equal shards");
    }
    match CacheGeometry::of(spec, options).filter(CacheGeometry::has_disk) {
        Some(cache) if cache.disk_bytes < cache.bytes() => {
            let [disk, memory] = [cache.disk_bytes, cache.bytes()].map(crate::readable::bytes);
            let why = format!("{disk} is less than the cache's memory: give at least {memory}");
            wrong(DISK_BYTES, &why)
        }
        Some(cache) if cache.shard_blocks() > u32::MAX.into() => wrong(
            DISK_BYTES,
            "a shard's file has at most 2^32 pieces: use less disk, more shards or larger pieces",
        ),
        _ => Ok(()),
    }
}

/// Checks the size of a piece.
///
/// # Errors
/// [`SchemaError`] unless it is a power of two within [`CACHE_PIECE_BYTES`].
pub fn validate_piece(bytes: u64) -> Result<(), SchemaError> {
    if bytes.is_power_of_two() && CACHE_PIECE_BYTES.contains(&bytes) {
        return Ok(());
    }
    let why = format!("{bytes} B is not 4KiB, 8KiB, 16KiB, 32KiB or 64KiB");
    Err(SchemaError::new("piece", why))
}

/// The refusal of an operation that caches do not support. `what` names it, such as `a push`.
#[must_use]
pub fn not_for_caches(what: &str, table: &str) -> Refusal {
    Refusal::mode(
        what,
        format!("'{table}' is a cache, whose values are accessed by name with put and get"),
    )
}

/// The refusal of a request about a cache that names an ordinary table.
#[must_use]
pub fn no_cache(table: &str) -> Refusal {
    Refusal::schema(
        format!("table '{table}'"),
        "it is not a cache: see `mneme cache list`",
    )
}

/// A shard, and its epoch in the client's map (I-3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ShardAt {
    /// The shard.
    pub shard: ShardIndex,
    /// Its epoch.
    pub epoch: Epoch,
}

/// Identifies one put of a value, from its reservation to its eviction. Tickets are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Ticket {
    /// The generation of the shard's region.
    pub generation: Generation,
    /// A number that the region's directory has not used before.
    pub number: u64,
}

/// A request to allocate the pieces of a new value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Reservation {
    /// The value's name.
    pub digest: Digest,
    /// The value's length in bytes.
    pub length: u64,
    /// A random number for this put. A repeat of the request gets the same ticket.
    pub put: u64,
}

/// A request about values on one node. Each item is answered in its order, so the last one is the
/// most recently used.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum CacheRequest {
    /// Begin puts, and evict values to make room.
    Reserve(Vec<(ShardAt, Reservation)>),
    /// Look values up and mark them as recently used. The `u64` is the longest value that the
    /// client accepts, in bytes: the pieces of a longer value are not listed.
    Locate(Vec<(ShardAt, Digest, u64)>),
    /// Whether these values still exist.
    Confirm(Vec<(ShardAt, Ticket)>),
    /// Delete values, and abort unfinished puts of their names.
    Forget(Vec<(ShardAt, Digest)>),
    /// Get the usage statistics of these shards.
    Usage(Vec<ShardAt>),
    /// Like `Locate`, but small values come with the answer. Since wire 4.
    Fetch(Vec<(ShardAt, Digest, u64)>),
    /// Mark these values as recently used, without counting hits or misses. Since wire version 4.
    Touch(Vec<(ShardAt, Digest)>),
}

impl CacheRequest {
    /// The grant that the request needs.
    #[must_use]
    pub const fn needs(&self) -> Level {
        match self {
            Self::Locate(_)
            | Self::Confirm(_)
            | Self::Usage(_)
            | Self::Fetch(_)
            | Self::Touch(_) => Level::Read,
            Self::Reserve(_) | Self::Forget(_) => Level::Write,
        }
    }

    /// The shard of each item.
    #[must_use]
    pub fn shards(&self) -> Vec<ShardAt> {
        match self {
            Self::Reserve(items) => items.iter().map(|item| item.0).collect(),
            Self::Locate(items) | Self::Fetch(items) => items.iter().map(|item| item.0).collect(),
            Self::Confirm(items) => items.iter().map(|item| item.0).collect(),
            Self::Forget(items) | Self::Touch(items) => items.iter().map(|item| item.0).collect(),
            Self::Usage(shards) => shards.clone(),
        }
    }
}

/// The answer to a [`Reservation`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Reserved {
    /// The name has a value.
    Present,
    /// Another put of the name is under way.
    Busy,
    /// Puts that are under way leave no room, or the value is too large.
    Full,
    /// The bytes may be sent.
    Ticket(Ticket),
}

/// The state of a put after a part of a `Fill` frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Filled {
    /// Pieces are missing.
    Partly,
    /// The value is complete.
    Published,
    /// The ticket is no longer valid, and nothing was written.
    Gone,
}

/// Where a value is.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Located {
    /// The value's length in bytes.
    pub length: u64,
    /// The value's ticket.
    pub ticket: Ticket,
    /// The value's pieces in order; empty if the value is longer than the client accepts.
    pub pieces: Vec<u32>,
    /// Whether the value is only on disk. It then has no pieces, and its ticket has ended.
    #[rkyv(with = tags::ValueOnDisk)]
    pub is_on_disk: bool,
}

/// A value that `Fetch` has found.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Fetched {
    /// The whole value.
    Inline(Vec<u8>),
    /// Only the location: the value is too long for the answer, or longer than the client accepts.
    Located(Located),
}

impl Fetched {
    /// The value's length in bytes.
    #[must_use]
    pub const fn length(&self) -> u64 {
        match self {
            Self::Inline(bytes) => bytes.len() as u64,
            Self::Located(value) => value.length,
        }
    }
}

/// The current usage of some shards of a cache, and their counters since they were created.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
#[non_exhaustive]
pub struct CacheUsage {
    /// Complete values in memory.
    pub values: u64,
    /// The pieces of values and of puts under way, in bytes.
    pub used_bytes: u64,
    /// Values that were completed.
    pub puts: u64,
    /// Lookups that found a value: those of gets, `exists` and `locate`.
    pub hits: u64,
    /// Lookups that found none.
    pub misses: u64,
    /// Values that were dropped from memory to make room.
    pub evictions: u64,
    /// Values on disk. Some of them are in memory too.
    #[rkyv(with = tags::DiskValues)]
    pub disk_values: u64,
    /// The disk space of these values, in bytes.
    #[rkyv(with = tags::DiskUsedBytes)]
    pub disk_used_bytes: u64,
    /// Values that were read back from disk.
    #[rkyv(with = tags::DiskHits)]
    pub disk_hits: u64,
    /// Failed writes, and values that could not be read back or were damaged.
    #[rkyv(with = tags::DiskErrors)]
    pub disk_errors: u64,
    /// Values of a cache with a disk that were lost, because they left memory before they were on
    /// disk.
    #[rkyv(with = tags::EvictedUnwritten)]
    pub evicted_unwritten: u64,
}

impl std::ops::AddAssign for CacheUsage {
    fn add_assign(&mut self, other: Self) {
        self.values += other.values;
        self.used_bytes += other.used_bytes;
        self.puts += other.puts;
        self.hits += other.hits;
        self.misses += other.misses;
        self.evictions += other.evictions;
        self.disk_values += other.disk_values;
        self.disk_used_bytes += other.disk_used_bytes;
        self.disk_hits += other.disk_hits;
        self.disk_errors += other.disk_errors;
        self.evicted_unwritten += other.evicted_unwritten;
    }
}

/// The answer to a [`CacheRequest`] or a `Fill` frame.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum CacheResponse {
    /// The answer to `Reserve`.
    Reserved(Vec<Reserved>),
    /// The answer to a `Fill` frame.
    Filled(Vec<Filled>),
    /// The answer to `Locate`.
    Located(Vec<Option<Located>>),
    /// The answer to `Confirm`, `Forget` and `Touch`: whether each value existed.
    Existed(Vec<bool>),
    /// The answer to `Usage`: the sum over the shards.
    Usage(CacheUsage),
    /// The answer to `Fetch`.
    Fetched(Vec<Option<Fetched>>),
}

/// Start of a `Fill` body.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub struct FillHeader {
    /// The table's id.
    pub table: U64,
    /// Parts that follow.
    pub parts: U32,
    /// Reserved, 0.
    pub reserved: [u8; 4],
}

/// Consecutive pieces of one value. All are whole, except the last one of the value.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub struct FillPart {
    /// The shard's index.
    pub shard: U32,
    /// The position of the first piece within its value.
    pub first: U32,
    /// The shard's epoch in the client's map.
    pub epoch: U64,
    /// [`Ticket::generation`].
    pub generation: U64,
    /// [`Ticket::number`].
    pub number: U64,
    /// The part's length in bytes.
    pub bytes: U64,
}

impl FillPart {
    /// The part of `bytes` bytes that begins with piece `first` of a value.
    #[must_use]
    pub fn new(at: ShardAt, ticket: Ticket, first: u32, bytes: u64) -> Self {
        Self {
            shard: at.shard.0.into(),
            first: first.into(),
            epoch: at.epoch.0.into(),
            generation: ticket.generation.0.into(),
            number: ticket.number.into(),
            bytes: bytes.into(),
        }
    }

    /// The shard that it is meant for.
    #[must_use]
    pub fn at(&self) -> ShardAt {
        ShardAt {
            shard: self.shard.get().into(),
            epoch: self.epoch.get().into(),
        }
    }

    /// The ticket of its value.
    #[must_use]
    pub fn ticket(&self) -> Ticket {
        Ticket {
            generation: self.generation.get().into(),
            number: self.number.get(),
        }
    }

    /// Splits the part's `bytes` into pieces, each with its position in the value. An empty part
    /// is the one piece of an empty value.
    pub fn pieces<'a>(
        &self,
        bytes: &'a [u8],
        piece_bytes: usize,
    ) -> impl Iterator<Item = (u64, &'a [u8])> + use<'a> {
        let empty = bytes.is_empty().then_some(bytes);
        (u64::from(self.first.get())..).zip(bytes.chunks(piece_bytes).chain(empty))
    }
}

/// A parsed `Fill` body.
#[derive(Debug, Clone, Copy)]
pub struct FillView<'a> {
    /// The fixed header.
    pub header: &'a FillHeader,
    /// The parts.
    pub parts: &'a [FillPart],
    payload: &'a [u8],
}

impl<'a> FillView<'a> {
    /// Checks the number of parts, and that their bytes are the rest of the body.
    ///
    /// # Errors
    /// [`FrameError::Malformed`].
    pub fn parse(body: &'a [u8]) -> Result<Self, FrameError> {
        let (header, rest) = take::<FillHeader>("fill", body)?;
        let count = header.parts.get() as usize;
        if count > CACHE_NAMES_MAX {
            let why = format!("{count} parts are over the limit of {CACHE_NAMES_MAX}");
            return Err(malformed("fill", why));
        }
        let (parts, payload) = <[FillPart]>::ref_from_prefix_with_elems(rest, count)
            .map_err(|_| malformed("fill", format!("it ends within its {count} parts")))?;
        let claimed = parts.iter().map(|part| part.bytes.get());
        let claimed = claimed.fold(0, u64::saturating_add);
        if claimed != payload.len() as u64 {
            let why = format!("its parts claim {claimed} B, and {} follow", payload.len());
            return Err(malformed("fill", why));
        }
        Ok(Self {
            header,
            parts,
            payload,
        })
    }

    /// Each part with its bytes.
    pub fn contents(&self) -> impl Iterator<Item = (&'a FillPart, &'a [u8])> + use<'a> {
        let mut rest = self.payload;
        self.parts.iter().map(move |part| {
            let (bytes, after) = rest.split_at(part.bytes.get() as usize);
            rest = after;
            (part, bytes)
        })
    }
}
