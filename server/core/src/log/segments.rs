//! Writing the log's files. One thread owns them and the manifest.
//!
//! A segment's disk space is allocated before the manifest lists it, so a write never finds the
//! disk full. Segments that are truncated from the front are recycled at the back: overwriting a
//! file is faster than filling a new one, because no fsync has to record where its blocks are.
//! Old records thus stay in the files until the log is renewed.

use std::collections::VecDeque;
use std::sync::Arc;

use mneme_host::limit;
use mneme_proto::ids::LogIndex;
use zerocopy::IntoBytes;

use super::disk::{Disk, DiskFile, Result};
use super::group::{HEADER_BYTES, Header, NewRecord, PAGE_BYTES, RESTART_STEP, span};
use super::manifest::{Manifest, SegmentFile};
use super::runs::Location;
use super::scan::Scan;
use super::{JournalId, LogError, NO_JOURNAL, Opened, Position};
use crate::limits::SEGMENT_BYTES_MIN;

static ZEROS: [u8; PAGE_BYTES as usize] = [0; _];

/// Why the files were not changed.
#[derive(Debug)]
pub(super) enum WriteFailure {
    /// Nothing has changed, and the operation may be retried.
    Transient(LogError),
    /// The contents of the disk are unknown. After a failed fsync the kernel may mark pages clean
    /// that it never wrote, so a second fsync would prove nothing.
    Fatal(LogError),
}

/// A truncation of the log, as the checkpointer plans it.
#[derive(Debug, Clone)]
pub(super) struct Cut {
    /// No record before this position is needed.
    pub(super) floor: Position,
    /// The checkpoints that make those records unnecessary.
    pub(super) checkpoints: Vec<(JournalId, LogIndex)>,
    /// Spare segments beyond the first are kept only while the total size of all segments is at
    /// most this.
    pub(super) kept_bytes: u64,
    /// The size that segments grow to.
    pub(super) segment_bytes: u64,
}

/// A segment that was written to.
#[derive(Debug, Clone, Copy)]
struct Used {
    first_group: u64,
    /// The position after its last record.
    end: Position,
}

#[derive(Debug)]
pub(super) struct Segments {
    disk: Arc<dyn Disk>,
    manifest: Manifest,
    /// The segments that were written to, which are the first ones of the manifest. The last of
    /// them is being written. The manifest's other segments are spare.
    used: VecDeque<Used>,
    /// Whether the manifest on disk is missing, damaged or out of date.
    must_store_manifest: bool,
    /// Ids of segments that are never reused: they are missing, too short, or older than a renewal.
    retired: Vec<u64>,
    file: Option<Box<dyn DiskFile>>,
    offset: u64,
    next_group: u64,
    next_id: u64,
    /// A new segment that the manifest does not list yet.
    unlisted: Option<SegmentFile>,
    segment_bytes: u64,
}

impl Segments {
    /// Builds the writer's state from a scan. `starts` has the log position of each segment's first
    /// byte. Nothing may be written before [`Segments::resume`] or [`Segments::restart`].
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        opened: Opened,
        scan: &Scan,
        starts: &[Position],
    ) -> Self {
        let manifest = opened.manifest;
        let used = (0..manifest.segments.len().min(scan.end.segment + 1)).map(|at| Used {
            first_group: scan.first_groups[at],
            end: if at == scan.end.segment {
                starts[at] + scan.end.offset
            } else {
                starts[at + 1]
            },
        });
        let ids = manifest.segments.iter().map(|segment| segment.id);
        Self {
            must_store_manifest: opened.manifest_fault.is_some(),
            retired: scan.short_segments.clone(),
            used: used.collect(),
            file: None,
            unlisted: None,
            offset: scan.end.offset,
            next_group: scan.next_group,
            next_id: ids.fold(opened.last_segment_id, u64::max) + 1,
            segment_bytes: limit!(SEGMENT_BYTES_MIN),
            disk,
            manifest,
        }
    }

    /// Makes the last group durable: it may be in the page cache only (I-1). It is written anew,
    /// not only synced, because its pages may be those that a failed fsync left clean.
    pub(super) fn rewrite_tail(&self, location: Location, bytes: u64) -> Result<()> {
        let file = self.open(location.segment)?;
        let mut tail = vec![0; bytes.min(file.bytes()? - location.offset) as usize];
        file.read(location.offset, &mut tail)?;
        file.write(location.offset, &[&tail])?;
        file.sync()
    }

    /// Prepares to write after the last group. It writes an end mark there, which cuts off a torn
    /// group.
    pub(super) fn resume(&mut self) -> Result<()> {
        if let Some(current) = self.used.len().checked_sub(1) {
            let file = self.open(current)?;
            file.write(self.offset, &[&self.end_mark()])?;
            file.sync()?;
            self.file = Some(file);
        }
        Ok(())
    }

    /// Prepares to write in a new segment after all others, with group numbers that no existing
    /// segment can contain. The existing segments are not changed, so a missing one can still be
    /// put back.
    pub(super) fn restart(&mut self) {
        let last = self.next_used();
        self.used.resize(self.manifest.segments.len(), last);
        self.offset = self.manifest.segments.last().map_or(0, |last| last.bytes);
        self.next_id = self.next_id.max(self.next_group / RESTART_STEP + 1);
        self.next_group = self.next_id * RESTART_STEP;
    }

    /// The segments that have records from `position` on, and the number of the next group.
    pub(super) fn from(&self, position: Position) -> (Manifest, u64) {
        let first = self.used.partition_point(|used| used.end <= position);
        let manifest = Manifest {
            log: self.manifest.log,
            first_group: self.first_group_of(first),
            segments: self.manifest.segments[first..self.used.len()].to_vec(),
            checkpoints: Vec::new(),
        };
        (manifest, self.next_group)
    }

    fn open(&self, segment: usize) -> Result<Box<dyn DiskFile>> {
        self.disk.expect(&self.manifest.segments[segment].name())
    }

    /// The number of a segment's first group. For a spare segment it is that of the next group.
    fn first_group_of(&self, segment: usize) -> u64 {
        let used = self.used.get(segment);
        used.map_or(self.next_group, |used| used.first_group)
    }

    /// The state of a segment that follows the used ones and has no record yet.
    fn next_used(&self) -> Used {
        Used {
            first_group: self.next_group,
            end: self.used.back().map_or(0, |used| used.end),
        }
    }

    /// Bytes of all files.
    pub(super) fn bytes(&self) -> u64 {
        self.manifest.bytes_of_segments()
    }

    /// Bytes of records that the next group may have.
    pub(super) fn free_bytes(&self) -> u64 {
        let current = self.used.len().checked_sub(1);
        let bytes = current.map_or(0, |at| self.manifest.segments[at].bytes);
        bytes.saturating_sub(self.offset + PAGE_BYTES + HEADER_BYTES as u64)
    }

    /// Writes `records`, which must fit [`Segments::free_bytes`], as one group and syncs it. `end`
    /// is the position after them. A failure is [`WriteFailure::Fatal`].
    pub(super) fn write(&mut self, records: &[&NewRecord], end: Position) -> Result<()> {
        let (Some(file), Some(used)) = (&self.file, self.used.back_mut()) else {
            unreachable!("a log without a segment has no room");
        };
        let header = Header::new(self.manifest.log, self.next_group, records);
        let span = span(header.bytes.get());
        let padding = &ZEROS[..(span - header.bytes.get()) as usize - HEADER_BYTES];
        let mut parts = vec![header.as_bytes()];
        parts.extend(records.iter().flat_map(|record| record.parts()));
        parts.push(padding);
        file.write(self.offset, &parts)?;
        file.sync()?;
        used.end = end;
        self.offset += span;
        self.next_group += 1;
        file.write(self.offset, &[&self.end_mark()])
    }

    /// The end mark as a whole page, so that the kernel need not read the page before writing it.
    fn end_mark(&self) -> [u8; PAGE_BYTES as usize] {
        let mut page = ZEROS;
        let header = Header::new(self.manifest.log, self.next_group, &[]);
        page[..HEADER_BYTES].copy_from_slice(header.as_bytes());
        page
    }

    /// Switches to the next segment, which has space for at least `record_bytes`.
    pub(super) fn advance(&mut self, record_bytes: u64) -> Result<(), WriteFailure> {
        self.provide(record_bytes)?;
        let next = self.manifest.segments[self.used.len()];
        let written = &self.manifest.segments[..self.used.len()];
        if written.last().is_some_and(|last| last.id > next.id) {
            mneme_host::reached("a log segment was reused");
        }
        let file = self.open(self.used.len());
        self.file = Some(file.map_err(WriteFailure::Transient)?);
        self.offset = 0;
        self.used.push_back(self.next_used());
        Ok(())
    }

    /// Makes the file of a next segment with space for at least `record_bytes`, if there is none.
    pub(super) fn prepare(&mut self, record_bytes: u64) -> Result<(), WriteFailure> {
        let needed = span(record_bytes) + PAGE_BYTES;
        let spare = self.manifest.segments.get(self.used.len());
        // A spare segment may be retired and still wait for its cut.
        let spare = spare.filter(|spare| !self.retired.contains(&spare.id));
        let next = self.unlisted.as_ref().or(spare);
        if next.is_some_and(|next| next.bytes >= needed) {
            return Ok(());
        }
        self.make_next(needed)
    }

    fn make_next(&mut self, needed_bytes: u64) -> Result<(), WriteFailure> {
        let segment = SegmentFile {
            id: self.next_id,
            bytes: (self.next_bytes().max(needed_bytes)).next_multiple_of(PAGE_BYTES),
        };
        let made = self
            .make(segment)
            .inspect_err(|_| drop(self.disk.remove(&segment.name())));
        self.unlisted = made.is_ok().then_some(segment);
        made.map_err(WriteFailure::Transient)
    }

    /// Sizes double, so that a node with few pushes takes little of its disk.
    fn next_bytes(&self) -> u64 {
        (self.bytes()).clamp(limit!(SEGMENT_BYTES_MIN), self.segment_bytes)
    }

    /// Goes on in a new file, and has the next cuts remove all others instead of reusing them.
    /// Returns the position before which records are in those.
    pub(super) fn renew(&mut self) -> Result<Position, WriteFailure> {
        // Pushes are refused unless there is also room for a new spare segment.
        let room = self.disk.check_room(2 * self.next_bytes());
        room.map_err(WriteFailure::Transient)?;
        let old = Vec::from_iter(self.manifest.segments.iter().map(|segment| segment.id));
        self.make_next(0)?;
        self.advance(0)?;
        // Segments are ordered by their first groups, so this one gets a group even on an idle
        // node.
        let end = self.used.back().map_or(0, |used| used.end);
        let record = NewRecord::empty(NO_JOURNAL, LogIndex(0));
        self.write(&[&record], end).map_err(WriteFailure::Fatal)?;
        self.retired = old;
        Ok(end)
    }

    /// Whether the log still has a segment from before its last renewal.
    pub(super) fn has_retired(&self) -> bool {
        let mut all = self.manifest.segments.iter();
        all.any(|segment| self.retired.contains(&segment.id))
    }

    /// Ensures that the next segment exists and has space for at least `record_bytes`.
    pub(super) fn provide(&mut self, record_bytes: u64) -> Result<(), WriteFailure> {
        self.prepare(record_bytes)?;
        let Some(segment) = self.unlisted.take() else {
            return Ok(());
        };
        let mut manifest = self.manifest.clone();
        manifest.segments.insert(self.used.len(), segment);
        let listed = self.replace(manifest);
        if let Err(WriteFailure::Transient(_)) = listed {
            // A leftover file is removed at the next start.
            let _ = self.disk.remove(&segment.name());
        }
        self.next_id += u64::from(listed.is_ok());
        listed
    }

    fn make(&self, segment: SegmentFile) -> Result<()> {
        self.disk.check_room(segment.bytes)?;
        let file = self.disk.create(&segment.name())?;
        file.allocate(segment.bytes)?;
        file.sync()?;
        self.disk.sync()
    }

    /// Truncates segments from the front. Returns the names of the files that have left the log.
    pub(super) fn cut(&mut self, cut: Cut) -> Result<Vec<String>, WriteFailure> {
        self.segment_bytes = cut.segment_bytes;
        let closed = self.used.iter().take(self.used.len().saturating_sub(1));
        let count = closed.take_while(|used| used.end <= cut.floor).count();
        let mut segments = self.manifest.segments.clone();
        segments.rotate_left(count);
        let mut unlisted = Vec::new();
        for at in (self.used.len() - count..segments.len()).rev() {
            if self.retired.contains(&segments[at].id) {
                unlisted.push(segments.remove(at).name());
            }
        }
        let mut bytes: u64 = segments.iter().map(|segment| segment.bytes).sum();
        for at in (self.used.len() - count + 1..segments.len()).rev() {
            if bytes > cut.kept_bytes || segments[at].bytes < cut.segment_bytes / 2 {
                bytes -= segments[at].bytes;
                unlisted.push(segments.remove(at).name());
            }
        }
        let differs = self.must_store_manifest || cut.checkpoints != self.manifest.checkpoints;
        if count > 0 || !unlisted.is_empty() || differs {
            self.replace(Manifest {
                log: self.manifest.log,
                first_group: self.first_group_of(count),
                segments,
                checkpoints: cut.checkpoints,
            })?;
            self.used.drain(..count);
        }
        Ok(unlisted)
    }

    fn replace(&mut self, manifest: Manifest) -> Result<(), WriteFailure> {
        manifest
            .prepare(&*self.disk)
            .map_err(WriteFailure::Transient)?;
        Manifest::install(&*self.disk).map_err(WriteFailure::Fatal)?;
        self.manifest = manifest;
        self.must_store_manifest = false;
        Ok(())
    }
}
