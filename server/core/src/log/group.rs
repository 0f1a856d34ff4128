//! The bytes of a segment: groups of records. A group is what one fsync made durable.
//!
//! Groups are numbered without gaps, and each begins on a page of its own, so that a torn write
//! never touches an earlier group. A group is written only after the previous one is durable, so a
//! header with a higher number proves that the groups before it were complete. An empty group, the
//! *end mark*, gives this proof for the last group. The next group overwrites the end mark and
//! takes its number.
//!
//! Each entry has its own checksum. The group's checksum covers only the records' heads and those
//! checksums, so rows are checksummed once, and damage inside an entry affects only its shard.

use bytes::Bytes;
use crc32c::{crc32c, crc32c_append};
use mneme_proto::ids::LogIndex;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::JournalId;
use crate::shard::copy::index_of_head;
use crate::shard::entry::Entry;
use crate::shard::record::{FormatError, PREFIX_BYTES};

/// Groups begin at multiples of this.
pub(super) const PAGE_BYTES: u64 = 4096;

/// If the log's last files may be missing, writing resumes in a new segment at a group number that
/// is a multiple of this. The jump ensures that no number in the missing files is reused.
pub(super) const RESTART_STEP: u64 = 1 << 32;

pub(super) const HEADER_BYTES: usize = size_of::<Header>();

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(super) struct Header {
    /// The checksum of the following fields.
    crc: U32,
    records_crc: U32,
    /// The log's random id. No client knows it, so no row can pose as a header.
    pub(super) log: U64,
    pub(super) number: U64,
    /// The total size of the group's records.
    pub(super) bytes: U64,
}

#[derive(Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RecordHead {
    journal: U64,
    index: U64,
    /// The highest byte is the [`Kind`].
    rows: U64,
    entry_bytes: U64,
}

const KIND_SHIFT: u32 = 56;

/// What a record holds. All kinds but the first belong to the catch-up of a removed copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// An entry, or nothing if the record begins a journal.
    Entry,
    /// The index of the last entry that the copy keeps, and the head of its primary's shard.
    Begin,
    /// An entry, or changed rows.
    Change,
    /// Nothing. The records since `Begin` count only if this one follows.
    End,
}

/// A record within its group.
#[derive(Debug, Clone, Copy)]
pub(super) struct Record<'a> {
    pub(super) kind: Kind,
    pub(super) journal: JournalId,
    pub(super) index: LogIndex,
    /// The number of rows that the shard needs memory for once this entry is applied.
    pub(super) rows: u64,
    /// The offset of the entry from the start of the group's header.
    pub(super) offset: u64,
    /// Empty in the record that begins a journal.
    pub(super) entry: &'a [u8],
}

impl<'a> Record<'a> {
    /// The contents of a record of kind `Begin`.
    pub(super) fn base_and_head(&self) -> Option<(LogIndex, &'a [u8])> {
        let (base, head) = self.entry.split_first_chunk()?;
        (self.kind == Kind::Begin).then_some((LogIndex(u64::from_le_bytes(*base)), head))
    }

    /// Checks the contents, and decodes them into `entry` if they are one.
    pub(super) fn decode(&self, entry: &mut Entry) -> Result<(), FormatError> {
        match self.base_and_head() {
            Some((_, head)) => index_of_head(head).map(drop),
            None => entry.decode(self.entry),
        }
    }
}

/// A record that is to be written. It may share its contents with a replication message.
#[derive(Debug)]
pub(super) struct NewRecord {
    head: RecordHead,
    contents: Bytes,
}

impl NewRecord {
    pub(super) fn new(
        journal: JournalId,
        kind: Kind,
        index: LogIndex,
        rows: u64,
        contents: Bytes,
    ) -> Self {
        let head = RecordHead {
            journal: journal.0.into(),
            index: index.0.into(),
            rows: (rows | (kind as u64) << KIND_SHIFT).into(),
            entry_bytes: (contents.len() as u64).into(),
        };
        Self { head, contents }
    }

    /// A record without contents, which begins a journal or a renewed log.
    pub(super) fn empty(journal: JournalId, index: LogIndex) -> Self {
        Self::new(journal, Kind::Entry, index, 0, Bytes::new())
    }

    pub(super) fn parts(&self) -> [&[u8]; 2] {
        [self.head.as_bytes(), &self.contents]
    }

    pub(super) const fn bytes(&self) -> u64 {
        (size_of::<RecordHead>() + self.contents.len()) as u64
    }
}

/// The space that a group with `bytes` of records occupies in its segment.
pub(super) const fn span(bytes: u64) -> u64 {
    (HEADER_BYTES as u64 + bytes).next_multiple_of(PAGE_BYTES)
}

fn sum(crc: u32, [head, entry]: [&[u8]; 2]) -> u32 {
    let prefix = &entry[..PREFIX_BYTES.min(entry.len())];
    crc32c_append(crc32c_append(crc, head), prefix)
}

impl Header {
    pub(super) fn new(log: u64, number: u64, records: &[&NewRecord]) -> Self {
        let mut header = Self {
            crc: 0.into(),
            records_crc: records.iter().map(|r| r.parts()).fold(0, sum).into(),
            log: log.into(),
            number: number.into(),
            bytes: records.iter().map(|r| r.bytes()).sum::<u64>().into(),
        };
        header.crc = header.own_crc().into();
        header
    }

    fn own_crc(&self) -> u32 {
        crc32c(&self.as_bytes()[size_of::<U32>()..])
    }

    /// Parses the header at the start of `bytes`, if it is valid and belongs to the log `log`.
    pub(super) fn parse(log: u64, bytes: &[u8]) -> Option<Self> {
        Self::parse_any(bytes).filter(|header| header.log == log)
    }

    /// Like `parse`, but accepts any log's id. Use it only where a group must begin, so that no row
    /// can pose as a header.
    pub(super) fn parse_any(bytes: &[u8]) -> Option<Self> {
        let (header, _) = Self::read_from_prefix(bytes).ok()?;
        (header.crc == header.own_crc()).then_some(header)
    }

    /// Parses the records of this header's group, with which `bytes` begin. Returns `None` unless
    /// all record heads are intact. The entries are not checked.
    pub(super) fn records<'a>(&self, bytes: &'a [u8]) -> Option<Vec<Record<'a>>> {
        let end = HEADER_BYTES.checked_add(self.bytes.get().try_into().ok()?)?;
        let mut left = bytes.get(HEADER_BYTES..end)?;
        let mut records = Vec::new();
        let mut crc = 0;
        while !left.is_empty() {
            let (head, behind) = RecordHead::ref_from_prefix(left).ok()?;
            let (entry, rest) = behind.split_at_checked(head.entry_bytes.get().try_into().ok()?)?;
            crc = sum(crc, [head.as_bytes(), entry]);
            let kinds = [Kind::Entry, Kind::Begin, Kind::Change, Kind::End];
            records.push(Record {
                kind: *kinds.get((head.rows.get() >> KIND_SHIFT) as usize)?,
                journal: JournalId(head.journal.get()),
                index: LogIndex(head.index.get()),
                rows: head.rows.get() % (1 << KIND_SHIFT),
                offset: (end - behind.len()) as u64,
                entry,
            });
            left = rest;
        }
        (self.records_crc == crc).then_some(records)
    }
}
