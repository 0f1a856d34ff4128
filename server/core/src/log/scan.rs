//! Scans the log at start-up to find where it ends, where the entries of each shard's journal are,
//! and whether durable groups (the records of one fsync) are missing. It changes no file.

use rustc_hash::FxHashMap;

use super::disk::{Disk, DiskFile, Result};
use super::group::{HEADER_BYTES, Header, PAGE_BYTES, RESTART_STEP, Record, span};
use super::manifest::Manifest;
use super::runs::{Location, Runs};
use super::{JournalId, Log, LogError, NO_JOURNAL, checkpoint};
use crate::limits::REPLAY_BYTES;
use crate::shard::entry::Entry;

/// Intact groups that follow each other in one segment. A replay reads them at once.
#[derive(Debug, Clone, Copy)]
pub(super) struct Extent {
    pub(super) start: Location,
    pub(super) end: Location,
}

/// Reads a segment from front to back, a part at a time.
struct Window<'a> {
    file: &'a dyn DiskFile,
    file_bytes: u64,
    offset: u64,
    buffer: &'a mut Vec<u8>,
}

impl Window<'_> {
    /// Returns `bytes` from `offset` on, or fewer at the end of the file.
    fn get(&mut self, offset: u64, bytes: u64) -> Result<&[u8]> {
        let end = self.file_bytes.min(offset + bytes);
        if offset < self.offset || end > self.offset + self.buffer.len() as u64 {
            let ahead = bytes.max(REPLAY_BYTES).min(self.file_bytes - offset);
            self.buffer.resize(ahead as usize, 0);
            self.file.read(offset, self.buffer)?;
            self.offset = offset;
        }
        Ok(&self.buffer[(offset - self.offset) as usize..(end - self.offset) as usize])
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
    pub(super) records: FxHashMap<JournalId, Runs>,
    pub(super) extents: Vec<Extent>,
    /// The last gap.
    pub(super) gap: Option<Gap>,
    /// Whether that gap is at the log's end, so that no journal can be recovered.
    pub(super) lacks_end: bool,
    /// Where the next group goes, and its number.
    pub(super) end: Location,
    pub(super) next_group: u64,
    /// The location and span of the last group, if it may exist only in the page cache.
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
    last_group: u64,
    /// Whether the groups so far end with an end mark, so that any later group is in another
    /// segment.
    marked: bool,
    /// The error for the first truncated segment since the last group.
    short: Option<LogError>,
}

/// Reads all segments up to the group `last_group`, beyond which the writer may be at work.
pub(super) fn scan(log: &Log, manifest: &Manifest, last_group: u64) -> Result<Scan> {
    let mut scanner = Scanner {
        disk: &*log.disk,
        last_group,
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
        log.check_open()?;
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
                buffer.clear();
                let window = Window {
                    file: &*file,
                    file_bytes: bytes,
                    offset: 0,
                    buffer,
                };
                self.walk(segment, window)?;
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
        let expected = self.scan.next_group..=self.last_group;
        expected.contains(&header.number.get()).then_some(header)
    }

    fn walk(&mut self, segment: usize, mut window: Window<'_>) -> Result<()> {
        let mut offset = 0;
        while offset < window.file_bytes {
            let here = Location { segment, offset };
            offset += PAGE_BYTES;
            let Some(header) = self.header(window.get(here.offset, PAGE_BYTES)?) else {
                continue;
            };
            self.reach(here, &header);
            let span = span(header.bytes.get().min(window.file_bytes));
            let bytes = window.get(here.offset, span + PAGE_BYTES)?;
            let Some(records) = header.records(bytes).filter(|_| !self.marked) else {
                continue;
            };
            let next = self.header(bytes.get(span as usize..).unwrap_or_default());
            let was_durable = next.is_some_and(|next| next.number > header.number);
            if was_durable || records.iter().all(is_whole) {
                offset = here.offset + span;
                self.take(here, offset, &records);
            }
        }
        Ok(())
    }

    /// Records that the log extends at least to this header.
    fn reach(&mut self, here: Location, header: &Header) {
        let expected = self.scan.next_group;
        let short = self.short.take();
        let is_restart = here.offset == 0 && header.number.get().is_multiple_of(RESTART_STEP);
        if header.number > expected && (short.is_some() || !is_restart) {
            let lost = if self.marked && here.segment > self.scan.end.segment {
                Location { offset: 0, ..here }
            } else {
                self.scan.end
            };
            let why = format!("group {expected} of the log is damaged or missing");
            let error = short.unwrap_or_else(|| self.damaged(lost, why));
            self.scan.gap = Some(Gap { end: here, error });
        }
        self.scan.end = here;
        self.scan.next_group = header.number.get();
        self.marked = header.bytes == 0;
        // An end mark is written only after the fsync of the group before it.
        self.scan.tail.take_if(|_| self.marked);
    }

    fn take(&mut self, group: Location, behind: u64, records: &[Record<'_>]) {
        let gap = self.scan.gap.as_ref().map(|gap| gap.end);
        // A renewal begins its segment with a record that belongs to no journal.
        for record in records.iter().filter(|own| own.journal != NO_JOURNAL) {
            let runs = self.scan.records.entry(record.journal).or_insert_with(|| {
                let mut runs = Runs::default();
                // Recovery reports a checkpoint that cannot be read.
                runs.checkpointed =
                    checkpoint::index(self.disk, record.journal).unwrap_or_default();
                runs
            });
            let offset = group.offset + record.offset;
            runs.add(Location { offset, ..group }, record, gap);
        }
        let end = Location {
            offset: behind,
            ..group
        };
        match self.scan.extents.last_mut() {
            Some(last) if last.end == group && behind - last.start.offset <= REPLAY_BYTES => {
                last.end = end
            }
            _ => self.scan.extents.push(Extent { start: group, end }),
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
    record.entry.is_empty() || record.decode(&mut Entry::default()).is_ok()
}
