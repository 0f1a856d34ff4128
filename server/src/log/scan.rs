//! Scans the log at start-up to find where it ends, where the entries of each shard's journal are,
//! and whether durable groups (the records of one fsync) are missing. It changes no file.

use mneme_proto::ids::LogIndex;
use rustc_hash::FxHashMap;

use super::disk::{Disk, DiskFile, Result};
use super::group::{HEADER_BYTES, Header, PAGE_BYTES, RESTART_STEP, Record, span};
use super::manifest::Manifest;
use super::{JournalId, LogError};
use crate::shard::entry::Entry;
use crate::shard::work::Work;

/// The location of a byte in the log's files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Location {
    /// Index into the manifest's segments.
    pub(super) segment: usize,
    pub(super) offset: u64,
}

/// The location of an entry.
#[derive(Debug, Clone, Copy)]
pub(super) struct Located {
    pub(super) index: LogIndex,
    pub(super) rows: u64,
    pub(super) location: Location,
    /// The entry's size. It is 0 for the record that begins a journal.
    pub(super) bytes: u64,
}

impl Located {
    /// Reads the entry from its segment into `work.entry`.
    pub(super) fn read(
        &self,
        file: &dyn DiskFile,
        bytes: &mut Vec<u8>,
        work: &mut Work,
    ) -> Result<()> {
        bytes.resize(self.bytes as usize, 0);
        file.read(self.location.offset, bytes)?;
        let decoded = work.entry.decode(bytes);
        decoded.map_err(|error| LogError::damaged(file.path(), self.location.offset, error))
    }
}

/// Groups that are missing.
#[derive(Debug, Clone)]
pub(super) struct Gap {
    /// Where the log continues after the missing groups.
    pub(super) end: Location,
    pub(super) error: LogError,
}

/// The records and gaps that were found by reading the log's segments.
#[derive(Debug, Default)]
pub(super) struct Scan {
    /// The records of each journal, in their order.
    pub(super) records: FxHashMap<JournalId, Vec<Located>>,
    /// The last gap.
    pub(super) gap: Option<Gap>,
    /// Whether that gap is at the log's end, so that no journal can be recovered.
    pub(super) lacks_end: bool,
    /// Where the next group goes, and its number.
    pub(super) end: Location,
    pub(super) next_group: u64,
    /// The location and span of the last group, which may exist only in the page cache.
    pub(super) tail: Option<(Location, u64)>,
    /// The number of each segment's first group.
    pub(super) first_groups: Vec<u64>,
    /// Ids of segments that are missing or too short. They are never used again.
    pub(super) short_segments: Vec<u64>,
}

struct Scanner<'a> {
    disk: &'a dyn Disk,
    manifest: &'a Manifest,
    scan: Scan,
    /// Whether the groups so far end with an end mark, so that any later group is in another
    /// segment.
    marked: bool,
    /// The error for the first truncated segment since the last group.
    short: Option<LogError>,
}

/// Reads all segments. It calls `goes_on` before each segment, and stops if that returns false.
pub(super) fn scan(
    disk: &dyn Disk,
    manifest: &Manifest,
    goes_on: impl Fn() -> bool,
) -> Result<Scan> {
    let mut scanner = Scanner {
        disk,
        manifest,
        scan: Scan {
            next_group: manifest.first_group,
            ..Scan::default()
        },
        marked: false,
        short: None,
    };
    let mut buffer = Vec::new();
    for segment in 0..manifest.segments.len() {
        if !goes_on() {
            return Err(LogError::Interrupted);
        }
        scanner.read(segment, &mut buffer)?;
    }
    let mut scan = scanner.scan;
    if let Some(error) = scanner.short {
        scan.lacks_end = true;
        // This gap is at the log's end, so no record follows it.
        let end = scan.end;
        scan.gap = Some(Gap { end, error });
    }
    Ok(scan)
}

impl Scanner<'_> {
    fn read(&mut self, segment: usize, buffer: &mut Vec<u8>) -> Result<()> {
        self.scan.first_groups.push(self.scan.next_group);
        let listed = self.manifest.segments[segment];
        // Spare segments are read no further than their first header.
        let is_near = segment <= self.scan.end.segment + 1;
        let mut bytes = 0;
        if let Some(file) = self.disk.open(&listed.name())? {
            bytes = file.bytes()?.min(listed.bytes);
            let mut first = [0; HEADER_BYTES];
            file.read(0, &mut first[..HEADER_BYTES.min(bytes as usize)])?;
            if is_near || self.header(&first).is_some() {
                buffer.resize(bytes as usize, 0);
                file.read(0, buffer)?;
                self.walk(segment, buffer);
            }
        }
        if bytes < listed.bytes {
            self.scan.short_segments.push(listed.id);
        }
        // A file that lacks only its last page has lost no records: that page is for the end mark.
        if bytes + PAGE_BYTES < listed.bytes && self.short.is_none() {
            let why = match bytes {
                0 => "the file is missing or empty".into(),
                _ => format!("the file has {bytes} B of its {} B", listed.bytes),
            };
            let offset = bytes;
            self.short = Some(self.damaged(Location { segment, offset }, why));
        }
        Ok(())
    }

    /// Parses a header, ignoring leftovers from the segment's previous use.
    fn header(&self, bytes: &[u8]) -> Option<Header> {
        let header = Header::parse(self.manifest.log, bytes)?;
        (header.number.get() >= self.scan.next_group).then_some(header)
    }

    fn walk(&mut self, segment: usize, bytes: &[u8]) {
        let from = |offset: u64| bytes.get(offset as usize..).unwrap_or_default();
        let mut offset = 0;
        while !from(offset).is_empty() {
            let here = Location { segment, offset };
            offset += PAGE_BYTES;
            let Some(header) = self.header(from(here.offset)) else {
                continue;
            };
            self.reach(here, &header);
            let Some(records) = header.records(from(here.offset)).filter(|_| !self.marked) else {
                continue;
            };
            let behind = here.offset + span(header.bytes.get());
            let next = self.header(from(behind));
            let was_durable = next.is_some_and(|next| next.number > header.number);
            if was_durable || records.iter().all(is_whole) {
                self.take(here, behind, &records);
                offset = behind;
            }
        }
    }

    /// Records that the log extends at least to this header.
    fn reach(&mut self, here: Location, header: &Header) {
        let expected = self.scan.next_group;
        let short = self.short.take();
        let is_restart = here.offset == 0 && header.number.get().is_multiple_of(RESTART_STEP);
        if header.number > expected && (short.is_some() || !is_restart) {
            let lost = match self.marked && here.segment > self.scan.end.segment {
                true => Location { offset: 0, ..here },
                false => self.scan.end,
            };
            let why = format!("group {expected} of the log is damaged or missing");
            let error = short.unwrap_or_else(|| self.damaged(lost, why));
            self.scan.gap = Some(Gap { end: here, error });
        }
        self.scan.end = here;
        self.scan.next_group = header.number.get();
        self.marked = header.bytes == 0;
    }

    fn take(&mut self, group: Location, behind: u64, records: &[Record<'_>]) {
        for record in records {
            let located = self.scan.records.entry(record.journal).or_default();
            // A later entry replaces the entries from its index on. They are uncommitted ones of an
            // earlier primary, or come from a file that was put back after the shard went on.
            while located
                .last()
                .is_some_and(|last| last.index >= record.index)
            {
                located.pop();
            }
            let offset = group.offset + record.offset;
            located.push(Located {
                index: record.index,
                rows: record.rows,
                location: Location { offset, ..group },
                bytes: record.entry.len() as u64,
            });
        }
        self.scan.tail = Some((group, behind - group.offset));
        self.scan.end.offset = behind;
        self.scan.next_group += 1;
    }

    fn damaged(&self, location: Location, why: String) -> LogError {
        let name = self.manifest.segments[location.segment].name();
        LogError::damaged(&self.disk.path().join(name), location.offset, why)
    }
}

fn is_whole(record: &Record<'_>) -> bool {
    record.entry.is_empty() || Entry::default().decode(record.entry).is_ok()
}
