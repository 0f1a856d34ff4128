//! The bytes of a device's superblock and directory (`docs/formats.md`). No I/O: they are read and
//! written through [`Directory`]. Nothing that is read is believed before it is checked (I-12).

use std::ops::Range;

use mneme_proto::ids::{ClusterId, PoolId};
use mneme_proto::limits::NAME_BYTES_MAX;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes};

use crate::layout::header::RegionHeader;
use crate::limits::{DEVICE_ENTRIES_MAX, EXTENT_BYTES, HEADER_PAGE_BYTES, RUNS_MAX};

pub(super) const PAGE: usize = HEADER_PAGE_BYTES as usize;
/// A header page and two records; at the device's start, two superblocks and the claim.
pub(super) const ENTRY_BYTES: u64 = 3 * HEADER_PAGE_BYTES;
/// Where the number of the process stands that writes the device.
pub(super) const CLAIM_OFFSET: u64 = 2 * HEADER_PAGE_BYTES;
/// A page of the directory that begins with this holds nothing.
pub(super) const BLANK: [u8; 64] = [0; 64];

const MAGIC: [u8; 8] = *b"mnemedax";
/// In place of [`MAGIC`] while superblocks are written.
const FORMATTING: [u8; 8] = *b"mnemefmt";
const VERSION: u32 = 1;
/// What a record keeps of a header page; zeros follow.
const HEADER_BYTES: usize = 512;

const _: () = assert!(size_of::<RawRecord>() + RUNS_MAX * size_of::<RawRun>() <= PAGE);

/// The first extents of a device. Offsets are multiples of 8.
pub(super) trait Directory {
    fn read(&self, offset: u64, out: &mut [u8]);

    /// The bytes are on the device when this returns. A crash leaves any of their words.
    fn write(&mut self, offset: u64, bytes: &[u8]);
}

/// How a pool of so many extents is laid out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Geometry {
    pub(super) extents: u32,
}

impl Geometry {
    /// A region has at least one extent, so there are never more regions than extents.
    pub(super) fn entries(self) -> u32 {
        self.extents.min(DEVICE_ENTRIES_MAX)
    }

    /// The extents behind the directory.
    pub(super) fn data(self) -> Range<u32> {
        entry_offset(self.entries()).div_ceil(EXTENT_BYTES) as u32..self.extents
    }
}

pub(super) const fn bytes_of(extents: u32) -> u64 {
    extents as u64 * EXTENT_BYTES
}

/// Where an entry's header page stands.
pub(super) const fn entry_offset(entry: u32) -> u64 {
    (entry as u64 + 1) * ENTRY_BYTES
}

const fn record_offset(entry: u32, sequence: u64) -> u64 {
    entry_offset(entry) + (1 + sequence % 2) * HEADER_PAGE_BYTES
}

/// The node that writes a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    /// Its cluster.
    pub cluster: ClusterId,
    /// Its name, for messages.
    pub name: String,
    /// The random id of its data directory. Whoever has locked that directory knows that the last
    /// owner has ended; a name would not show it.
    pub directory: u64,
}

/// What a pool is. It never changes.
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
    /// Something else than a pool.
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
        let (pool, version) = (PoolId(self.pool.get()), self.version.get());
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
    /// As [`Contents::read`], for who would format an empty device: it takes a whole extent of
    /// zeros. btrfs begins with more than two pages of them, and so may a matrix with padding.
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
    /// Makes an empty pool. `entries` entries are cleared first: readers of an earlier pool find
    /// their regions gone before any extent is used again (I-6). A crash leaves the earlier
    /// superblock, nothing, or this one.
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
    /// The first one's number in the region.
    pub(super) at: u32,
    /// Its number on the device.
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

    /// Its part that lies within these extents of the region.
    pub(super) fn within(self, range: &Range<u32>) -> Option<Self> {
        let (at, end) = (
            self.at.max(range.start),
            self.in_region().end.min(range.end),
        );
        (at < end).then(|| Self {
            at,
            first: self.first + (at - self.at),
            count: end - at,
        })
    }
}

/// What an entry's extents hold. Only a sealed region outlives its process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum State {
    #[default]
    Free,
    Loading,
    /// With its header: the header page has one copy, which a crash may tear.
    Sealed(Box<RegionHeader>),
    Mutable,
    /// Released; its extents wait for its readers.
    Dead,
}

/// An entry's state and runs. Each change goes to the copy that does not hold the last one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) sequence: u64,
    pub(super) state: State,
    /// Ascending in the region.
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

/// The CRC that the record in a page must have; none if the page cannot hold it.
pub(super) fn record_crc(page: &[u8]) -> Option<u32> {
    let runs = RawRecord::read_from_prefix(page).ok()?.0.runs.get() as usize;
    let end = size_of::<RawRecord>() + runs * size_of::<RawRun>();
    Some(crc32c::crc32c(
        page.get(4..end).filter(|_| runs <= RUNS_MAX)?,
    ))
}

impl Record {
    /// Writes it as the next one.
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
        let numbers = self
            .runs
            .iter()
            .flat_map(|run| [run.at, run.first, run.count]);
        bytes.extend(numbers.flat_map(u32::to_le_bytes));
        let crc = record_crc(&bytes).expect("the table keeps to RUNS_MAX");
        bytes[..4].copy_from_slice(&crc.to_le_bytes());
        bytes.resize(bytes.len().next_multiple_of(8), 0);
        // The checksum last. Else the next write, if it is torn too, could complete a torn one.
        let offset = record_offset(entry, self.sequence);
        directory.write(offset + 8, &bytes[8..]);
        directory.write(offset, &bytes[..8]);
    }

    /// The newer valid copy. A crash tears one at most: two that are not valid are damage.
    pub(super) fn read(
        directory: &impl Directory,
        geometry: Geometry,
        entry: u32,
    ) -> Result<Self, String> {
        let copy = |copy| {
            let (offset, mut line) = (record_offset(entry, copy), BLANK);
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
        let (data, mut end) = (geometry.data(), 0);
        for &Run { at, first, count } in &self.runs {
            let inside = data.contains(&first) && (1..=data.end - first).contains(&count);
            let next = at.checked_add(count).filter(|_| inside && at >= end);
            end = next.ok_or_else(|| format!("its run of {count} extents at {first} cannot be"))?;
        }
        let fits = match &self.state {
            State::Free => self.runs.is_empty(),
            State::Sealed(header) => {
                self.extents() == end && sealed_bytes(header) == Some(bytes_of(end))
            }
            State::Loading | State::Mutable | State::Dead => true,
        };
        fits.then_some(())
            .ok_or_else(|| "its runs are not what its region takes".into())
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
                State::Sealed(
                    RegionHeader::decode(&page)
                        .map_err(|e| e.to_string())?
                        .into(),
                )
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

/// What a sealed region takes, if its index follows its slab.
fn sealed_bytes(header: &RegionHeader) -> Option<u64> {
    let rows = header.slots.checked_mul(header.stride_bytes)?;
    let slab = rows
        .checked_add(HEADER_PAGE_BYTES)?
        .checked_next_multiple_of(EXTENT_BYTES)?;
    let follows = header.index_bytes == 0 || header.index_offset == slab;
    slab.checked_add(header.index_bytes).filter(|_| follows)
}
