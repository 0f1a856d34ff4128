//! The format of a device's superblock and directory (`docs/reference/formats.md`). This module
//! does no I/O: it reads and writes through [`Directory`]. Everything that it reads is validated
//! (I-12). An *extent* is the allocation unit of 2 MiB, and a directory *entry* describes one
//! region.

use std::ops::Range;

use mneme_proto::ids::{ClusterId, PoolId};
use mneme_proto::limits::NAME_BYTES_MAX;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes};

use crate::layout::header::RegionHeader;
use crate::limits::{DEVICE_ENTRIES_MAX, EXTENT_BYTES, HEADER_PAGE_BYTES, RUNS_MAX};

pub(super) const PAGE: usize = HEADER_PAGE_BYTES as usize;
/// The size of an entry: a header page and two copies of its record. The same space at the start of
/// the device holds two superblocks and the claim.
pub(super) const ENTRY_BYTES: u64 = 3 * HEADER_PAGE_BYTES;
/// The offset of the claim: a random number that identifies the process that writes the device.
pub(super) const CLAIM_OFFSET: u64 = 2 * HEADER_PAGE_BYTES;
/// A directory page that begins with these bytes is empty.
pub(super) const BLANK: [u8; 64] = [0; 64];

const MAGIC: [u8; 8] = *b"mnemedax";
/// Replaces [`MAGIC`] while the superblocks are being written.
const FORMATTING: [u8; 8] = *b"mnemefmt";
const VERSION: u32 = 1;
/// The number of bytes of a header page that a record stores. The rest of the page is zeros.
const HEADER_BYTES: usize = 512;

const _: () = assert!(size_of::<RawRecord>() + RUNS_MAX * size_of::<RawRun>() <= PAGE);

/// The first extents of a device. Offsets are multiples of 8.
pub(super) trait Directory {
    fn read(&self, offset: u64, out: &mut [u8]);

    /// The bytes are on the device when this returns. A crash may persist any subset of the words.
    fn write(&mut self, offset: u64, bytes: &[u8]);
}

/// The layout of a pool with a given number of extents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Geometry {
    pub(super) extents: u32,
}

impl Geometry {
    /// The number of directory entries. Each region needs an extent, so more would go unused.
    pub(super) fn entries(self) -> u32 {
        self.extents.min(DEVICE_ENTRIES_MAX)
    }

    /// The extents that follow the directory and hold the regions' data.
    pub(super) fn data(self) -> Range<u32> {
        entry_offset(self.entries()).div_ceil(EXTENT_BYTES) as u32..self.extents
    }
}

pub(super) const fn bytes_of(extents: u32) -> u64 {
    extents as u64 * EXTENT_BYTES
}

/// The device offset of an entry's header page.
pub(super) const fn entry_offset(entry: u32) -> u64 {
    (entry as u64 + 1) * ENTRY_BYTES
}

const fn record_offset(entry: u32, sequence: u64) -> u64 {
    entry_offset(entry) + (1 + sequence % 2) * HEADER_PAGE_BYTES
}

/// The node that writes a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    /// The node's cluster.
    pub cluster: ClusterId,
    /// The node's name, for error messages.
    pub name: String,
    /// The random id of the node's data directory. The lock on that directory proves that the
    /// previous owner has ended, which an equal name would not.
    pub directory: u64,
}

/// The identity, size and owner of a pool. They never change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Superblock {
    pub(super) pool: PoolId,
    pub(super) geometry: Geometry,
    pub(super) owner: Owner,
}

/// What a device holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Contents {
    Nothing,
    /// Data that is not a pool.
    Foreign,
    /// A pool that this build cannot read, with the id that it seems to have.
    Unreadable(PoolId, String),
    Pool(Superblock),
}

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct RawSuperblock {
    magic: [u8; 8],
    version: U32,
    crc: U32,
    pool: U64,
    cluster: U64,
    directory: U64,
    extents: U32,
    zero: U32,
    name: [u8; NAME_BYTES_MAX],
}

const _: () = assert!(size_of::<RawSuperblock>() == 176);

impl RawSuperblock {
    fn crc(&self) -> u32 {
        crc32c::crc32c(&self.as_bytes()[16..])
    }

    fn decode(&self) -> Contents {
        let pool = PoolId(self.pool.get());
        let version = self.version.get();
        if version != VERSION {
            let why = format!("its format is {version}, this build reads {VERSION}");
            return Contents::Unreadable(pool, why);
        }
        if self.crc != self.crc() {
            return Contents::Unreadable(pool, "its superblock is damaged".into());
        }
        let name = self.name.iter().take_while(|byte| byte.is_ascii_graphic());
        Contents::Pool(Superblock {
            pool,
            geometry: Geometry {
                extents: self.extents.get(),
            },
            owner: Owner {
                cluster: ClusterId(self.cluster.get()),
                name: name.map(|byte| char::from(*byte)).collect(),
                directory: self.directory.get(),
            },
        })
    }
}

impl Contents {
    /// Like [`Contents::read`], but stricter, because the caller formats a device that is reported
    /// as empty. The whole first extent must be zeros, not only the superblock pages: btrfs or a
    /// padded matrix can also begin with several pages of zeros.
    pub(super) fn read_to_claim(directory: &impl Directory) -> Self {
        let is_blank = || {
            let mut extent = vec![0; EXTENT_BYTES as usize];
            directory.read(0, &mut extent);
            let behind_claim = &extent[CLAIM_OFFSET as usize + 8..];
            extent.starts_with(&FORMATTING) || behind_claim.iter().all(|byte| *byte == 0)
        };
        match Self::read(directory) {
            Self::Nothing if !is_blank() => Self::Foreign,
            contents => contents,
        }
    }

    pub(super) fn read(directory: &impl Directory) -> Self {
        let mut pages = [0; 2 * PAGE];
        directory.read(0, &mut pages);
        if pages.starts_with(&FORMATTING) || pages == [0; 2 * PAGE] {
            return Self::Nothing;
        }
        let copies = pages.chunks(PAGE).filter(|page| page.starts_with(&MAGIC));
        copies
            .filter_map(|page| Some(RawSuperblock::read_from_prefix(page).ok()?.0.decode()))
            .min_by_key(|copy| !matches!(copy, Self::Pool(_)))
            .unwrap_or(Self::Foreign)
    }
}

impl Superblock {
    /// Formats the device as an empty pool with this superblock. It first clears `entries`
    /// directory entries, so that readers of the old pool see that their regions are gone before an
    /// extent is reused (I-6). A crash leaves the old superblock, none, or the new one.
    pub(super) fn format(&self, directory: &mut impl Directory, entries: u32) {
        (0..entries).for_each(|entry| clear_entry(directory, entry));
        let mut raw = RawSuperblock {
            magic: MAGIC,
            version: VERSION.into(),
            pool: self.pool.0.into(),
            cluster: self.owner.cluster.0.into(),
            directory: self.owner.directory.into(),
            extents: self.geometry.extents.into(),
            ..RawSuperblock::new_zeroed()
        };
        for (to, byte) in raw.name.iter_mut().zip(self.owner.name.bytes()) {
            *to = byte;
        }
        raw.crc = raw.crc().into();
        directory.write(0, &FORMATTING);
        directory.write(HEADER_PAGE_BYTES, raw.as_bytes());
        directory.write(8, &raw.as_bytes()[8..]);
        directory.write(0, &MAGIC);
    }
}

/// Blanks an entry, its header page first.
pub(super) fn clear_entry(directory: &mut impl Directory, entry: u32) {
    for page in (0..ENTRY_BYTES).step_by(PAGE) {
        directory.write(entry_offset(entry) + page, &BLANK);
    }
}

/// Extents that follow each other both in a region and on the device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Run {
    /// The number of the first extent within the region.
    pub(super) at: u32,
    /// The number of the first extent on the device.
    pub(super) first: u32,
    pub(super) count: u32,
}

impl Run {
    pub(super) const fn in_region(self) -> Range<u32> {
        self.at..self.at + self.count
    }

    pub(super) const fn on_device(self) -> Range<u32> {
        self.first..self.first + self.count
    }

    /// The part of the run that lies within `range`, in extents of the region.
    pub(super) fn within(self, range: &Range<u32>) -> Option<Self> {
        let at = self.at.max(range.start);
        let end = self.in_region().end.min(range.end);
        (at < end).then(|| Self {
            at,
            first: self.first + (at - self.at),
            count: end - at,
        })
    }
}

/// The state of an entry. Only a sealed region outlives its process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum State {
    #[default]
    Free,
    Loading,
    /// Holds a copy of the region's header, because a crash may tear the header page itself.
    Sealed(Box<RegionHeader>),
    Mutable,
    /// The region is released, but its extents stay allocated while it may have readers.
    Dead,
}

/// An entry's state and runs. There are two copies, and each change overwrites the older one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) sequence: u64,
    pub(super) state: State,
    /// Sorted by position in the region.
    pub(super) runs: Vec<Run>,
}

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct RawRecord {
    crc: U32,
    entry: U32,
    sequence: U64,
    state: U32,
    runs: U32,
    zeros: [u8; 40],
    header: [u8; HEADER_BYTES],
}

type RawRun = [U32; 3];

/// Computes the CRC of the record in `page`. Returns `None` if the record claims too many runs.
pub(super) fn record_crc(page: &[u8]) -> Option<u32> {
    let runs = RawRecord::read_from_prefix(page).ok()?.0.runs.get() as usize;
    let end = size_of::<RawRecord>() + runs * size_of::<RawRun>();
    Some(crc32c::crc32c(
        page.get(4..end).filter(|_| runs <= RUNS_MAX)?,
    ))
}

impl Record {
    /// Writes the record with the next sequence number.
    pub(super) fn commit(&mut self, directory: &mut impl Directory, entry: u32) {
        self.sequence += 1;
        let mut raw = RawRecord {
            entry: entry.into(),
            sequence: self.sequence.into(),
            runs: (self.runs.len() as u32).into(),
            ..RawRecord::new_zeroed()
        };
        raw.state = U32::new(match &self.state {
            State::Free => 0,
            State::Loading => 1,
            State::Sealed(header) => {
                raw.header.copy_from_slice(&header.encode()[..HEADER_BYTES]);
                2
            }
            State::Mutable => 3,
            State::Dead => 5,
        });
        let mut bytes = raw.as_bytes().to_vec();
        for run in &self.runs {
            bytes.extend([run.at, run.first, run.count].map(U32::new).as_bytes());
        }
        let crc = record_crc(&bytes).expect("the table keeps to RUNS_MAX");
        bytes[..4].copy_from_slice(&crc.to_le_bytes());
        bytes.resize(bytes.len().next_multiple_of(8), 0);
        // Write the checksum last. Otherwise two torn writes could add up to a valid record.
        let offset = record_offset(entry, self.sequence);
        directory.write(offset + 8, &bytes[8..]);
        directory.write(offset, &bytes[..8]);
    }

    /// Reads the newer valid copy. A crash tears at most one, so two invalid copies mean damage.
    pub(super) fn read(
        directory: &impl Directory,
        geometry: Geometry,
        entry: u32,
    ) -> Result<Self, String> {
        let copy = |copy| {
            let offset = record_offset(entry, copy);
            let mut line = BLANK;
            directory.read(offset, &mut line);
            if line == BLANK {
                return Some((0, Ok(Self::default())));
            }
            let mut page = [0; PAGE];
            directory.read(offset, &mut page);
            let (raw, rest) = RawRecord::read_from_prefix(&page).ok()?;
            let sequence = raw.sequence.get();
            let in_place = raw.entry == entry && sequence % 2 == copy && sequence < 1 << 63;
            (in_place && raw.crc == record_crc(&page)?).then(|| (sequence, raw.decode(rest)))
        };
        let newer = (0..2)
            .filter_map(copy)
            .max_by_key(|(sequence, _)| *sequence);
        let record = newer.ok_or("both copies of its record are damaged")?.1?;
        record.check(geometry)?;
        Ok(record)
    }

    fn check(&self, geometry: Geometry) -> Result<(), String> {
        let data = geometry.data();
        let mut end = 0;
        for &Run { at, first, count } in &self.runs {
            let inside = data.contains(&first) && (1..=data.end - first).contains(&count);
            let next = at.checked_add(count).filter(|_| inside && at >= end);
            end = next.ok_or_else(|| format!("invalid run of {count} extents at {first}"))?;
        }
        let fits = match &self.state {
            State::Free => self.runs.is_empty(),
            State::Sealed(header) => {
                self.extents() == end && sealed_bytes(header) == Some(bytes_of(end))
            }
            State::Loading | State::Mutable | State::Dead => true,
        };
        fits.then_some(())
            .ok_or_else(|| "its runs do not match the size of its region".into())
    }

    /// The parts of the runs that lie within `range`, in extents of the region.
    pub(super) fn runs_within(&self, range: Range<u32>) -> impl Iterator<Item = Run> {
        self.runs.iter().filter_map(move |run| run.within(&range))
    }

    pub(super) fn extents(&self) -> u32 {
        self.runs.iter().map(|run| run.count).sum()
    }
}

impl RawRecord {
    fn decode(&self, rest: &[u8]) -> Result<Record, String> {
        let state = match self.state.get() {
            0 => State::Free,
            1 => State::Loading,
            2 => {
                let mut page = [0; PAGE];
                page[..HEADER_BYTES].copy_from_slice(&self.header);
                let header = RegionHeader::decode(&page).map_err(|e| e.to_string())?;
                State::Sealed(header.into())
            }
            3 => State::Mutable,
            5 => State::Dead,
            other => return Err(format!("its state is {other}")),
        };
        let run = |bytes| {
            let [at, first, count] = RawRun::read_from_bytes(bytes).ok()?.map(U32::get);
            Some(Run { at, first, count })
        };
        let runs = rest.chunks(size_of::<RawRun>()).filter_map(run);
        Ok(Record {
            sequence: self.sequence.get(),
            state,
            runs: runs.take(self.runs.get() as usize).collect(),
        })
    }
}

/// The size of a sealed region, or `None` if its index does not directly follow its slab.
fn sealed_bytes(header: &RegionHeader) -> Option<u64> {
    let slab = header.slab_end()?.checked_next_multiple_of(EXTENT_BYTES)?;
    let follows = header.index_bytes == 0 || header.index_offset == slab;
    slab.checked_add(header.index_bytes).filter(|_| follows)
}
