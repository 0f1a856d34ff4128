//! The 4 KiB header page of a region. It has all that a later process needs to adopt the region.
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 8 | magic, `mnemereg` |
//! | 8 | 4 | layout version |
//! | 12 | 4 | CRC32C of the page, this field taken as zero |
//! | 16 | 8 | cluster |
//! | 24 | 8 | table |
//! | 32 | 4 | shard |
//! | 36 | 4 | state |
//! | 40 | 8 | region |
//! | 48 | 8 | generation |
//! | 56 | 8 | primary_since (epoch; 0: not primary) |
//! | 64 | 4 | layout kind |
//! | 68 | 4 | planes |
//! | 72 | 8 | slots that have memory |
//! | 80 | 8 | rows, as of the last growth or sealing |
//! | 88 | 8 | bytes from slot to slot |
//! | 96 | 8 | offset of slot 0 in the file |
//! | 104 | 8 | offset of the index in the file; 0: none |
//! | 112 | 8 | bytes of the index |
//! | 120 | 8 | seed of the index |
//! | 128 | 256 | 16 planes of {offset u32, stride u32, bytes u32, dtype u32} |
//! | 384 | 8 | combined digest of a sealed region that outlives its process; else 0 |
//! | 392 | 4 | CRC32C of its index |
//! | 396 | 3700 | zeros |
//!
//! All little-endian. In a memfd the page comes first.
//!
//! Regions outlive releases, in pools on disk and in sealed files. A new field replaces zeros, and
//! its value 0 must mean the previous behaviour. Any other change needs a new layout version and a
//! reader for the old one; older clients then pull by frames.

use std::mem::offset_of;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use mneme_host::sync::lock;
use mneme_proto::ids::{ClusterId, Epoch, Generation, RegionId, ShardId, ShardIndex, TableId};
use mneme_proto::limits::PLANES_MAX;
use mneme_proto::schema::{Dtype, RowSchema};
use mneme_proto::version::LAYOUT_VERSION;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout, TryFromBytes, Unaligned};

use crate::limits::HEADER_PAGE_BYTES;

const PAGE: usize = HEADER_PAGE_BYTES as usize;
const MAGIC: u64 = u64::from_le_bytes(*b"mnemereg");
const CRC_OFFSET: usize = 12;

/// What a region's memory may be used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, TryFromBytes)]
#[repr(u32)]
pub enum RegionState {
    /// Rows are being loaded; nobody reads.
    Loading = 1,
    /// Complete and never written again (I-8).
    Sealed = 2,
    /// Pushed to and read.
    Mutable = 3,
    /// Readers that are attached may continue, but no new reader may attach (I-6).
    Draining = 4,
    /// Not readable. The memory is about to be freed.
    Dead = 5,
}

/// How the slots of a region are laid out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, TryFromBytes)]
#[repr(u32)]
pub enum LayoutKind {
    /// Bare rows of a dense table.
    SealedDense = 1,
    /// Key and row of a hashed table.
    SealedHashed = 2,
    /// Slots with header, found by local row.
    MutableDense = 3,
    /// Slots with header, found through an index.
    MutableHashed = 4,
    /// Optimizer state beside a mutable region's slots: private, never shared nor registered.
    State = 5,
}

impl LayoutKind {
    pub(crate) const fn sealed(keyed: bool) -> Self {
        if keyed {
            Self::SealedHashed
        } else {
            Self::SealedDense
        }
    }
}

/// The position of a plane within a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlaneLayout {
    /// The offset of the plane from the start of the row.
    pub offset_bytes: u32,
    /// Bytes from one row's plane to the next row's; the store fills it in.
    pub stride_bytes: u32,
    /// Bytes of the plane in one row.
    pub bytes: u32,
    /// Element type.
    pub dtype: Dtype,
}

impl PlaneLayout {
    /// The planes of `schema`, one after the other in each row.
    #[must_use]
    pub fn of_schema(schema: &RowSchema) -> Vec<Self> {
        let mut offset_bytes = 0;
        let plane = |plane: &mneme_proto::schema::Plane| {
            let layout = Self {
                offset_bytes,
                stride_bytes: 0,
                bytes: plane.dtype.bytes() * plane.width,
                dtype: plane.dtype,
            };
            offset_bytes += layout.bytes;
            layout
        };
        schema.planes.iter().map(plane).collect()
    }
}

/// A region's header, decoded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegionHeader {
    /// The cluster that the region belongs to.
    pub cluster: ClusterId,
    /// The shard whose rows the region holds.
    pub shard: ShardId,
    /// The region.
    pub region: RegionId,
    /// The region's generation, which is never reused (I-6).
    pub generation: Generation,
    /// The region's state.
    pub state: RegionState,
    /// The epoch in which this replica became primary; 0 when it is not.
    pub primary_since: Epoch,
    /// The layout of the slots.
    pub kind: LayoutKind,
    /// The number of populated slots.
    pub slots: u64,
    /// Rows, as of the last growth or sealing.
    pub rows: u64,
    /// Bytes from one slot to the next.
    pub stride_bytes: u64,
    /// The offset of the index in the file, or 0 if there is none.
    pub index_offset: u64,
    /// Bytes of the index.
    pub index_bytes: u64,
    /// Seed of the index.
    pub index_seed: u64,
    /// Combined digest of a sealed region that outlives its process
    /// ([`crate::Digests::combined`]); else 0.
    pub digest: u64,
    /// CRC32C of the index of a sealed region that outlives its process; else 0.
    pub index_crc: u32,
    /// The planes of a row, at most [`PLANES_MAX`].
    pub planes: Vec<PlaneLayout>,
}

/// Why a page is not a valid region header.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    /// The page is too short or does not begin with the magic bytes.
    #[error("not a region header: it does not begin with 'mnemereg'")]
    Magic,
    /// The page has another layout version.
    #[error("region header of layout version {found}; this build reads version {known}")]
    Version {
        /// The version in the page.
        found: u32,
        /// The version that this build reads.
        known: u32,
    },
    /// The page is damaged, or was being written.
    #[error("region header's CRC32C is {found:08x}, its bytes give {computed:08x}")]
    Crc {
        /// The CRC stored in the page.
        found: u32,
        /// The CRC of the page's bytes.
        computed: u32,
    },
    /// A field has a value that no writer writes.
    #[error("region header's {field} is {value}")]
    Field {
        /// The name of the field.
        field: &'static str,
        /// The invalid value.
        value: u64,
    },
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawPlane {
    offset: U32,
    stride: U32,
    bytes: U32,
    dtype: U32,
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawHeader {
    magic: U64,
    version: U32,
    crc: U32,
    cluster: U64,
    table: U64,
    shard: U32,
    state: U32,
    region: U64,
    generation: U64,
    primary_since: U64,
    kind: U32,
    planes_used: U32,
    slots: U64,
    rows: U64,
    stride: U64,
    slab_offset: U64,
    index_offset: U64,
    index_bytes: U64,
    index_seed: U64,
    planes: [RawPlane; PLANES_MAX],
    digest: U64,
    index_crc: U32,
}

const _: () = assert!(size_of::<RawHeader>() == 396);

const fn dtype_code(dtype: Dtype) -> u32 {
    match dtype {
        Dtype::F32 => 1,
        Dtype::F16 => 2,
        Dtype::Bf16 => 3,
        Dtype::F8e4m3 => 4,
        Dtype::F8e5m2 => 5,
        Dtype::I8 => 6,
        Dtype::U8 => 7,
    }
}

/// The variant of a `repr(u32)` enum that has this code.
fn variant<T: TryFromBytes>(field: &'static str, code: U32) -> Result<T, HeaderError> {
    let value = code.get().into();
    T::try_read_from_bytes(code.get().as_bytes()).map_err(|_| HeaderError::Field { field, value })
}

fn page_crc(page: &[u8; PAGE]) -> u32 {
    let crc = crc32c::crc32c(&page[..CRC_OFFSET]);
    let crc = crc32c::crc32c_append(crc, &[0; 4]);
    crc32c::crc32c_append(crc, &page[CRC_OFFSET + 4..])
}

impl RegionHeader {
    /// The offset in the region at which the populated slots end; `None` if that overflows.
    pub(crate) fn slab_end(&self) -> Option<u64> {
        let slots = self.slots.checked_mul(self.stride_bytes)?;
        slots.checked_add(HEADER_PAGE_BYTES)
    }

    /// Encodes the header as a page, with its CRC.
    #[must_use]
    pub fn encode(&self) -> Box<[u8; PAGE]> {
        let mut planes = [RawPlane::new_zeroed(); PLANES_MAX];
        for (raw, plane) in planes.iter_mut().zip(&self.planes) {
            *raw = RawPlane {
                offset: plane.offset_bytes.into(),
                stride: plane.stride_bytes.into(),
                bytes: plane.bytes.into(),
                dtype: dtype_code(plane.dtype).into(),
            };
        }
        let raw = RawHeader {
            magic: MAGIC.into(),
            version: LAYOUT_VERSION.into(),
            crc: 0.into(),
            cluster: self.cluster.0.into(),
            table: self.shard.table.0.into(),
            shard: self.shard.shard.0.into(),
            state: (self.state as u32).into(),
            region: self.region.0.into(),
            generation: self.generation.0.into(),
            primary_since: self.primary_since.0.into(),
            kind: (self.kind as u32).into(),
            planes_used: (self.planes.len().min(PLANES_MAX) as u32).into(),
            slots: self.slots.into(),
            rows: self.rows.into(),
            stride: self.stride_bytes.into(),
            slab_offset: HEADER_PAGE_BYTES.into(),
            index_offset: self.index_offset.into(),
            index_bytes: self.index_bytes.into(),
            index_seed: self.index_seed.into(),
            planes,
            digest: self.digest.into(),
            index_crc: self.index_crc.into(),
        };
        let mut page = Box::new([0; PAGE]);
        page[..size_of::<RawHeader>()].copy_from_slice(raw.as_bytes());
        let crc = page_crc(&page);
        page[CRC_OFFSET..CRC_OFFSET + 4].copy_from_slice(&crc.to_le_bytes());
        page
    }

    /// Decodes a header page. A page of zeros is invalid.
    ///
    /// # Errors
    /// [`HeaderError`]. Magic and version are checked first, so a newer page is reported as such.
    pub fn decode(page: &[u8; PAGE]) -> Result<Self, HeaderError> {
        let (raw, _) = RawHeader::read_from_prefix(page).map_err(|_| HeaderError::Magic)?;
        if raw.magic.get() != MAGIC {
            return Err(HeaderError::Magic);
        }
        let found = raw.version.get();
        let known = LAYOUT_VERSION;
        if found != known {
            return Err(HeaderError::Version { found, known });
        }
        let found = raw.crc.get();
        let computed = page_crc(page);
        if found != computed {
            return Err(HeaderError::Crc { found, computed });
        }
        let field = |field, value: u64| HeaderError::Field { field, value };
        let used = raw.planes_used.get() as usize;
        let used = raw
            .planes
            .get(..used)
            .ok_or_else(|| field("number of planes", used as u64))?;
        let plane = |raw: &RawPlane| {
            let code = raw.dtype.get();
            let dtype = Dtype::ALL.into_iter().find(|d| dtype_code(*d) == code);
            Ok(PlaneLayout {
                offset_bytes: raw.offset.get(),
                stride_bytes: raw.stride.get(),
                bytes: raw.bytes.get(),
                dtype: dtype.ok_or_else(|| field("dtype", code.into()))?,
            })
        };
        if raw.slab_offset.get() != HEADER_PAGE_BYTES {
            return Err(field("slab offset", raw.slab_offset.get()));
        }
        Ok(Self {
            cluster: ClusterId(raw.cluster.get()),
            shard: ShardId {
                table: TableId(raw.table.get()),
                shard: ShardIndex(raw.shard.get()),
            },
            region: RegionId(raw.region.get()),
            generation: Generation(raw.generation.get()),
            state: variant("state", raw.state)?,
            primary_since: Epoch(raw.primary_since.get()),
            kind: variant("layout kind", raw.kind)?,
            slots: raw.slots.get(),
            rows: raw.rows.get(),
            stride_bytes: raw.stride.get(),
            index_offset: raw.index_offset.get(),
            index_bytes: raw.index_bytes.get(),
            index_seed: raw.index_seed.get(),
            digest: raw.digest.get(),
            index_crc: raw.index_crc.get(),
            planes: used.iter().map(plane).collect::<Result<_, _>>()?,
        })
    }
}

/// The mapped header page of another process, which may rewrite it at any time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MappedPage(*const u8);

/// The words of a header that change before a sealed region's memory does, for a reader that cannot
/// run this code, such as a GPU. Each has its offset, and the values with which rows are valid.
#[derive(Debug, Clone, Copy)]
pub struct HeaderMarks {
    /// The header page.
    pub page: *const [u8],
    /// The word with the region's state.
    pub state: (usize, [u64; 2]),
    /// Only a device uses a header page again, and then with another generation.
    pub generation: (usize, [u64; 2]),
}

/// A region's identity and state, from the first cache line of its header page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HeaderSnapshot {
    /// Cluster, shard, region, generation and `primary_since`.
    identity: [u64; 5],
    state: u32,
}

impl MappedPage {
    /// # Safety
    /// `page` is a whole mapped page for as long as this or a copy of it is used, and touched only
    /// by [`crate::layout::words::copy_in`], which tears no word.
    pub(crate) const unsafe fn new(page: *const u8) -> Self {
        Self(page)
    }

    #[inline(always)]
    fn word(self, offset: usize) -> u64 {
        debug_assert!(offset.is_multiple_of(8) && offset < PAGE);
        // SAFETY: within the page (see `new`), aligned, and a relaxed load works on memory that is
        // mapped read-only.
        let word = unsafe { &*self.0.add(offset).cast::<AtomicU64>() };
        u64::from_le(word.load(Ordering::Relaxed))
    }

    /// Reads the region's identity and state. This is cheap enough to do after every batch.
    #[inline(always)]
    pub(crate) fn snapshot(self) -> HeaderSnapshot {
        const FIRST: usize = offset_of!(RawHeader, shard);
        const _: () = assert!(offset_of!(RawHeader, state) == FIRST + 4);
        const _: () = assert!(offset_of!(RawHeader, primary_since) == FIRST + 24);
        let first = self.word(FIRST);
        let identity = [
            self.word(offset_of!(RawHeader, cluster)),
            first & 0xFFFF_FFFF,
            self.word(FIRST + 8),
            self.word(FIRST + 16),
            self.word(FIRST + 24),
        ];
        HeaderSnapshot {
            identity,
            state: (first >> 32) as u32,
        }
    }

    /// The marks of the sealed region in `snapshot`.
    pub(crate) fn marks(self, snapshot: &HeaderSnapshot) -> HeaderMarks {
        const FIRST: usize = offset_of!(RawHeader, shard);
        let [_, shard, _, generation, _] = snapshot.identity;
        let states = [RegionState::Sealed, RegionState::Draining];
        HeaderMarks {
            page: std::ptr::slice_from_raw_parts(self.0, PAGE),
            state: (FIRST, states.map(|state| (state as u64) << 32 | shard)),
            generation: (FIRST + 16, [generation; 2]),
        }
    }

    /// Starts to flush the cache line that [`MappedPage::snapshot`] reads.
    pub(crate) fn flush(self) {
        // SAFETY: the page is mapped (see `new`).
        unsafe { crate::system::cache::flush_line(self.0) };
    }

    /// The number of populated slots.
    pub(crate) fn slots(self) -> u64 {
        self.word(offset_of!(RawHeader, slots))
    }

    /// Rows, as of the last growth or sealing.
    pub(crate) fn rows(self) -> u64 {
        self.word(offset_of!(RawHeader, rows))
    }

    /// The offset of the index in the file.
    pub(crate) fn index_offset(self) -> u64 {
        self.word(offset_of!(RawHeader, index_offset))
    }
}

impl HeaderSnapshot {
    /// The identity and state in `header`.
    pub(crate) const fn of(header: &RegionHeader) -> Self {
        Self {
            identity: [
                header.cluster.0,
                header.shard.shard.0 as u64,
                header.region.0,
                header.generation.0,
                header.primary_since.0,
            ],
            state: header.state as u32,
        }
    }

    /// Whether the region is readable and is the same as in `before`, so that copied rows are
    /// valid.
    #[inline(always)]
    pub(crate) fn still_matches(&self, before: &Self) -> bool {
        // `==` would call `memcmp`.
        let words = self.identity.iter().zip(&before.identity);
        words.fold(0, |differing, (a, b)| differing | (a ^ b)) == 0 && is_readable(self.state)
    }
}

/// Whether rows of a region in this state may be returned.
#[inline(always)]
const fn is_readable(state: u32) -> bool {
    state == RegionState::Sealed as u32
        || state == RegionState::Mutable as u32
        || state == RegionState::Draining as u32
}

/// The owner's in-memory copy of a region's header, from which the header page is written.
#[derive(Debug)]
pub(crate) struct LiveHeader {
    fields: Mutex<RegionHeader>,
    /// A copy of the state, which readers check after each batch without the lock.
    state: AtomicU32,
}

impl LiveHeader {
    pub(crate) fn new(mut fields: RegionHeader) -> Self {
        for plane in &mut fields.planes {
            plane.stride_bytes = fields.stride_bytes as u32;
        }
        Self {
            state: AtomicU32::new(fields.state as u32),
            fields: Mutex::new(fields),
        }
    }

    /// A copy of the header.
    pub(crate) fn get(&self) -> RegionHeader {
        lock(&self.fields).clone()
    }

    /// Whether rows may be returned: checked after they were copied (I-6).
    #[inline(always)]
    pub(crate) fn is_readable(&self) -> bool {
        is_readable(self.state.load(Ordering::Acquire))
    }

    /// Applies `change` to the header and passes the result to `write`, both under the lock.
    pub(crate) fn update(
        &self,
        change: impl FnOnce(&mut RegionHeader),
        write: impl FnOnce(&RegionHeader),
    ) {
        let mut fields = lock(&self.fields);
        change(&mut fields);
        self.state.store(fields.state as u32, Ordering::Release);
        write(&fields);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> RegionHeader {
        RegionHeader {
            cluster: ClusterId(0x0123_4567_89AB_CDEF),
            shard: ShardId {
                table: TableId(7),
                shard: ShardIndex(3),
            },
            region: RegionId(41),
            generation: Generation(42),
            state: RegionState::Sealed,
            primary_since: Epoch(5),
            kind: LayoutKind::SealedHashed,
            slots: 100,
            rows: 99,
            stride_bytes: 272,
            index_offset: 1 << 46,
            index_bytes: 65536,
            index_seed: 0xFEED,
            digest: 0,
            index_crc: 0,
            planes: vec![PlaneLayout {
                offset_bytes: 0,
                stride_bytes: 272,
                bytes: 264,
                dtype: Dtype::U8,
            }],
        }
    }

    #[test]
    fn round_trip_and_golden_bytes() {
        let page = header().encode();
        assert_eq!(RegionHeader::decode(&page), Ok(header()));
        let hex = |bytes: &[u8]| bytes.iter().map(|b| format!("{b:02x}")).collect::<String>();
        // Layout version 1. Changing these bytes needs a new version.
        assert_eq!(
            hex(&page[..144]),
            include_str!("../../golden/region_header_v1.hex").replace('\n', "")
        );
        assert!(page[144..].iter().all(|byte| *byte == 0));
        let kept = RegionHeader {
            digest: 0x0807_0605_0403_0201,
            index_crc: 0x0C0B_0A09,
            ..header()
        };
        let page = kept.encode();
        assert_eq!(RegionHeader::decode(&page), Ok(kept));
        assert_eq!(page[384..396], [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12]);
        assert!(page[396..].iter().all(|byte| *byte == 0));
    }

    #[test]
    fn refuses_zeros_other_versions_and_any_flipped_bit() {
        assert_eq!(RegionHeader::decode(&[0; PAGE]), Err(HeaderError::Magic));
        let mut page = header().encode();
        page[8] = 2;
        assert_eq!(
            RegionHeader::decode(&page),
            Err(HeaderError::Version { found: 2, known: 1 })
        );
        for byte in (0..400).chain([PAGE - 1]) {
            let mut page = header().encode();
            page[byte] ^= 0x10;
            assert!(RegionHeader::decode(&page).is_err(), "byte {byte}");
        }
    }
}
