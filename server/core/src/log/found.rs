//! The log as a scan has found it, and the pass that streams its records to many shards at once.

use std::path::Path;
use std::sync::Mutex;

use mneme_host::sync::lock;
use mneme_proto::ids::LogIndex;
use rustc_hash::FxHashMap;

use super::disk::{Disk, Result};
use super::group::{Header, Record, span};
use super::manifest::{Manifest, SegmentFile};
use super::runs::{Location, Run, Runs};
use super::scan::{Extent, Gap, Scan};
use super::{JournalId, LogError, Position};
use crate::parallel::parallel_map;
use crate::shard::work::Work;

/// A scanned log. It is not truncated until every journal is recovered or discarded.
#[derive(Debug)]
pub(super) struct Found {
    segments: Vec<SegmentFile>,
    extents: Vec<Extent>,
    /// The position of each segment's first byte.
    pub(super) starts: Vec<Position>,
    gap: Option<Gap>,
    /// The records of the journals that are neither recovered nor discarded.
    pub(super) records: Mutex<FxHashMap<JournalId, Runs>>,
}

/// One journal in a pass over the log.
pub(super) struct Reader<T> {
    pub(super) id: JournalId,
    pub(super) runs: Runs,
    /// After an error the journal gets no more records.
    pub(super) state: Result<T>,
}

/// A record with its location.
pub(super) struct Stored<'a> {
    pub(super) record: Record<'a>,
    pub(super) location: Location,
    path: &'a Path,
}

impl Stored<'_> {
    pub(super) fn damaged(&self, why: impl std::fmt::Display) -> LogError {
        LogError::damaged(self.path, self.location.offset, why)
    }

    pub(super) fn decode(&self, work: &mut Work) -> Result<()> {
        let decoded = self.record.decode(&mut work.entry);
        decoded.map_err(|error| self.damaged(error))
    }
}

impl<T> Reader<T> {
    /// Takes a step, unless an earlier one has failed.
    pub(super) fn step(&mut self, step: impl FnOnce(&mut T, &Runs) -> Result<()>) {
        if let Ok(state) = &mut self.state
            && let Err(error) = step(state, &self.runs)
        {
            self.state = Err(error);
        }
    }
}

impl Found {
    /// Assigns positions so that the scanned log ends at the write queue's first position.
    pub(super) fn new(manifest: &Manifest, scan: &mut Scan) -> Self {
        let sizes = manifest.segments.iter().map(|segment| segment.bytes);
        let used = sizes.clone().take(scan.end.segment).sum::<u64>() + scan.end.offset;
        let mut next = manifest.bytes_of_segments().saturating_sub(used);
        let starts = sizes.map(|bytes| {
            next += bytes;
            next - bytes
        });
        Self {
            segments: manifest.segments.clone(),
            extents: std::mem::take(&mut scan.extents),
            starts: starts.collect(),
            gap: scan.gap.clone(),
            records: Mutex::new(std::mem::take(&mut scan.records)),
        }
    }

    pub(super) fn runs_of(&self, id: JournalId) -> Runs {
        lock(&self.records).get(&id).cloned().unwrap_or_default()
    }

    /// The bytes that a pass reads at most.
    pub(super) fn bytes(&self) -> u64 {
        let bytes = |extent: &Extent| extent.end.offset - extent.start.offset;
        self.extents.iter().map(bytes).sum()
    }

    /// Checks that `runs` include all entries after `last`. A gap in the log has lost none of them
    /// if the journal continues after the gap with consecutive indexes.
    pub(super) fn check(&self, runs: &Runs, last: LogIndex) -> Result<()> {
        let Some(gap) = &self.gap else {
            return Ok(());
        };
        let goes_on = runs.all.last().is_some_and(|run| run.end >= gap.end);
        let follow = |last: LogIndex, run: &Run| {
            (run.first.0 <= last.0 + 1 && !run.has_gap).then_some(run.last)
        };
        if goes_on && runs.after(last).iter().try_fold(last, follow).is_some() {
            Ok(())
        } else {
            Err(gap.error.clone())
        }
    }

    /// Makes the readers of some journals in parallel.
    pub(super) fn readers<I: Send, T: Send>(
        &self,
        journals: Vec<(JournalId, I)>,
        open: impl Fn(JournalId, I, &Runs) -> Result<T> + Sync,
    ) -> Vec<Reader<T>> {
        let Ok(readers) = parallel_map(journals, |(id, input)| {
            let runs = self.runs_of(id);
            let state = open(id, input, &runs);
            Ok::<_, !>(Reader { id, runs, state })
        });
        readers
    }

    /// Reads the log once, an extent at a time. Each reader gets its records in order, from after
    /// the first index that `wanted` returns up to the second. Readers work in parallel.
    pub(super) fn pass<T: Send>(
        &self,
        disk: &dyn Disk,
        readers: &mut [Reader<T>],
        wanted: impl Fn(&T) -> (LogIndex, LogIndex),
        take: impl Fn(&mut T, &Stored<'_>, &mut Work) -> Result<()> + Sync,
    ) {
        let mut bytes = Vec::new();
        let mut open = Vec::from_iter(readers.iter_mut().filter_map(|reader| {
            let (after, until) = wanted(reader.state.as_ref().ok()?);
            let runs = reader.runs.after(after);
            let span = runs.first()?.start..runs.last()?.end;
            (after < until).then_some((reader, span, after, until))
        }));
        for extent in &self.extents {
            open.retain(|(reader, span, ..)| reader.state.is_ok() && span.end >= extent.start);
            let mut due = Vec::from_iter(&mut open);
            due.retain(|(_, span, ..)| span.start < extent.end);
            if due.is_empty() {
                continue;
            }
            mneme_host::progress::note();
            let name = self.segments[extent.start.segment].name();
            let path = disk.path().join(&name);
            let read = disk.expect(&name).and_then(|file| {
                let end = extent.end.offset.min(file.bytes()?);
                bytes.resize(end.saturating_sub(extent.start.offset) as usize, 0);
                file.read(extent.start.offset, &mut bytes)
            });
            let records = read.and_then(|()| by_journal(*extent, &bytes, &path));
            if let Ok(records) = &records {
                due.retain(|(reader, ..)| records.contains_key(&reader.id));
            }
            let Ok(_) = parallel_map(due, |(reader, span, after, until)| {
                let id = reader.id;
                let mut work = Work::default();
                reader.step(|state, runs| {
                    let own = records.as_ref().map_err(Clone::clone)?[&id].iter();
                    for stored in own.filter(|s| runs.has(s.location, &s.record)) {
                        if stored.record.index > *until {
                            span.end = stored.location;
                        } else if stored.record.index > *after && !stored.record.entry.is_empty() {
                            take(state, stored, &mut work)?;
                        }
                    }
                    Ok(())
                });
                Ok::<_, !>(())
            });
        }
    }
}

/// Splits the bytes of an extent into the records of each journal.
fn by_journal<'a>(
    extent: Extent,
    bytes: &'a [u8],
    path: &'a Path,
) -> Result<FxHashMap<JournalId, Vec<Stored<'a>>>> {
    let mut journals = FxHashMap::<_, Vec<_>>::default();
    let mut group = extent.start;
    while group < extent.end {
        let changed = || LogError::damaged(path, group.offset, "it has changed while it was read");
        let at = (group.offset - extent.start.offset) as usize;
        let bytes = bytes.get(at..).ok_or_else(changed)?;
        let header = Header::parse_any(bytes).ok_or_else(changed)?;
        for record in header.records(bytes).ok_or_else(changed)? {
            let offset = group.offset + record.offset;
            let location = Location { offset, ..group };
            journals.entry(record.journal).or_default().push(Stored {
                record,
                location,
                path,
            });
        }
        group.offset += span(header.bytes.get());
    }
    Ok(journals)
}
