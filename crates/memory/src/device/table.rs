//! The extent table records which region has which extents. A crash at any write loses no sealed
//! region and leaks no extent. The table accesses only the [`Directory`], never a data extent. An
//! *extent* is 2 MiB, a *run* is consecutive extents, and each region has a directory *entry* whose
//! *record* lists its runs.
//!
//! Two ordering rules make reuse safe (I-6). A record lists an extent before the region uses it. An
//! extent becomes free only after it was removed from its record and, if the whole region is
//! released, after the header page was blanked. Readers check that page after each copy, even if
//! their node has died.

use std::collections::BTreeMap;
use std::ops::Range;

use super::format::{BLANK, Directory, Geometry, Record, Run, State, clear_entry, entry_offset};
use super::free::FreeList;
use crate::layout::header::{RegionHeader, RegionState};
use crate::limits::RUNS_MAX;

/// The entries of a pool and its free extents.
#[derive(Debug)]
pub(super) struct ExtentTable<D> {
    directory: D,
    records: Vec<Record>,
    /// A stack of free entry numbers.
    unused: Vec<u32>,
    free: FreeList,
    /// For each entry, the extents after its last run that are set aside for its growth. They still
    /// count as free, and other regions take them if no better range is free.
    spare: BTreeMap<u32, Range<u32>>,
}

/// The allocation strategy for a region's new extents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fit {
    /// Exactly the requested extents, in one run if possible.
    Exact,
    /// Sets aside a run as long as the region already is, so that the region has few runs.
    Doubling,
}

/// The resource that a device has run out of. The failed call has changed nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shortage {
    Extents {
        asked: u32,
        free: u32,
    },
    Entries(u32),
    /// The free extents are so fragmented that the region would need more runs than a record holds.
    Runs(usize),
}

impl<D: Directory> ExtentTable<D> {
    /// Reads the directory that an earlier process left. Sealed regions stay, and all others are
    /// freed. Also returns the damaged entries, each with a description.
    pub(super) fn recover(mut directory: D, geometry: Geometry) -> (Self, BTreeMap<u32, String>) {
        let mut damaged = BTreeMap::new();
        let read = |entry| {
            Record::read(&directory, geometry, entry).unwrap_or_else(|why| {
                damaged.insert(entry, why);
                Record::default()
            })
        };
        let mut records: Vec<Record> = (0..geometry.entries()).map(read).collect();
        damaged.extend(overlaps(&records));
        let mut unused = Vec::new();
        for (entry, record) in (0..geometry.entries()).zip(&mut records).rev() {
            match record.state {
                _ if damaged.contains_key(&entry) => {
                    clear_entry(&mut directory, entry);
                    *record = Record::default();
                }
                State::Sealed(_) => continue,
                // Blank the header page anyway: a damaged newer record may hide a region in use.
                State::Free => directory.write(entry_offset(entry), &BLANK),
                _ => drop(end(&mut directory, entry, record)),
            }
            unused.push(entry);
        }
        let mut free = FreeList::default();
        let mut next = geometry.data().start;
        for (run, _) in in_device_order(&records) {
            free.give(next..run.start);
            next = run.end;
        }
        free.give(next..geometry.extents);
        let table = Self {
            directory,
            records,
            unused,
            free,
            spare: BTreeMap::new(),
        };
        (table, damaged)
    }

    pub(super) const fn directory(&self) -> &D {
        &self.directory
    }

    pub(super) fn record(&self, entry: u32) -> &Record {
        &self.records[entry as usize]
    }

    /// The entries of sealed regions.
    pub(super) fn sealed(&self) -> impl Iterator<Item = (u32, &RegionHeader)> {
        (0..)
            .zip(&self.records)
            .filter_map(|(entry, record)| match &record.state {
                State::Sealed(header) => Some((entry, &**header)),
                _ => None,
            })
    }

    pub(super) fn free_extents(&self) -> u32 {
        let spare: usize = self.spare.values().map(Range::len).sum();
        self.free.extents() + spare as u32
    }

    /// Allocates an entry for a new region. Its record is first written when it gets extents.
    pub(super) fn create(&mut self) -> Result<u32, Shortage> {
        let entry = self
            .unused
            .pop()
            .ok_or(Shortage::Entries(self.records.len() as u32))?;
        self.records[entry as usize].state = State::Loading;
        Ok(entry)
    }

    /// Allocates the extents in `range` that the region does not have yet, and returns their
    /// positions in the region. They are not zeroed.
    pub(super) fn grow(
        &mut self,
        entry: u32,
        range: Range<u32>,
        fit: Fit,
    ) -> Result<Range<u32>, Shortage> {
        let had = self.record(entry).runs_within(range.clone());
        let had_end = had.map(|run| run.in_region().end).max();
        let new = had_end.unwrap_or(range.start)..range.end;
        if new.is_empty() {
            return Ok(new);
        }
        let mut added = Vec::new();
        let mut at = new.start;
        while at < new.end
            && let Some(run) = self.next_run(entry, at..new.end, fit)
        {
            added.push(run);
            at += run.count;
        }
        let runs = joined([&self.record(entry).runs[..], &added].concat());
        if at < new.end || runs.len() > RUNS_MAX {
            self.give(&added);
            let asked = new.len() as u32;
            let free = self.free_extents();
            return Err(if at < new.end {
                Shortage::Extents { asked, free }
            } else {
                Shortage::Runs(runs.len())
            });
        }
        self.commit(entry, |record| record.runs = runs);
        Ok(new)
    }

    /// Allocates a run for the first extents of `range`. Returns `None` if nothing is free.
    fn next_run(&mut self, entry: u32, range: Range<u32>, fit: Fit) -> Option<Run> {
        let at = range.start;
        let needed = range.len() as u32;
        let taken = match fit {
            Fit::Exact => self.take(needed, needed)?,
            Fit::Doubling => self
                .spare
                .remove(&entry)
                .or_else(|| self.take(needed, needed.max(at)))?,
        };
        let first = taken.start;
        let count = needed.min(taken.len() as u32);
        if first + count < taken.end {
            self.spare.insert(entry, first + count..taken.end);
        }
        Some(Run { at, first, count })
    }

    /// Allocates up to `wanted` consecutive extents. If no free range is that long, it may take
    /// half of the largest `spare` range, or more if `needed`. Leaving the other half keeps regions
    /// that grow at the same time from interleaving extent by extent.
    fn take(&mut self, needed: u32, wanted: u32) -> Option<Range<u32>> {
        if self.free.longest() < wanted
            && let Some(spare) = self.spare.values_mut().max_by_key(|spare| spare.len())
        {
            let length = spare.len() as u32;
            let part = length.div_ceil(2).max(needed).min(length);
            if part > self.free.longest() {
                spare.end -= part;
                self.free.give(spare.end..spare.end + part);
                self.spare.retain(|_, spare| spare.start < spare.end);
            }
        }
        self.free.take(wanted)
    }

    /// Frees the extents in `range`, which readers must no longer need. If that would split a run
    /// and the record is full, they stay allocated until the region is released.
    pub(super) fn shrink(&mut self, entry: u32, range: Range<u32>) {
        let part = |range| self.record(entry).runs_within(range);
        let runs: Vec<_> = part(0..range.start)
            .chain(part(range.end..u32::MAX))
            .collect();
        let freed: Vec<_> = part(range).collect();
        if !freed.is_empty() && runs.len() <= RUNS_MAX {
            self.commit(entry, |record| record.runs = runs);
            self.give(&freed);
        }
    }

    /// Writes a region's header page, and its record if the state has changed. If the header says
    /// `sealed`, the rows must be on the device already (I-8).
    pub(super) fn publish(&mut self, entry: u32, header: &RegionHeader) {
        let state = match header.state {
            RegionState::Sealed if header.digest != 0 => State::Sealed(header.clone().into()),
            RegionState::Loading | RegionState::Sealed => State::Loading,
            RegionState::Mutable => State::Mutable,
            RegionState::Draining | RegionState::Dead => State::Dead,
        };
        if state != self.record(entry).state {
            self.commit(entry, |record| record.state = state);
        }
        self.directory
            .write(entry_offset(entry), header.encode().as_slice());
    }

    /// Frees a region and its entry.
    pub(super) fn release(&mut self, entry: u32) {
        let record = &mut self.records[entry as usize];
        let runs = end(&mut self.directory, entry, record);
        self.give(&runs);
        self.free
            .give(self.spare.remove(&entry).unwrap_or_default());
        self.unused.push(entry);
    }

    fn commit(&mut self, entry: u32, change: impl FnOnce(&mut Record)) {
        let record = &mut self.records[entry as usize];
        change(record);
        record.commit(&mut self.directory, entry);
    }

    fn give(&mut self, runs: &[Run]) {
        runs.iter().for_each(|run| self.free.give(run.on_device()));
    }
}

/// Marks a region as free on the device, and returns its runs. Neither copy of the record says
/// `sealed` afterwards, so that damage to the newer copy cannot bring the region back.
fn end(directory: &mut impl Directory, entry: u32, record: &mut Record) -> Vec<Run> {
    directory.write(entry_offset(entry), &BLANK);
    if matches!(record.state, State::Sealed(_)) {
        record.state = State::Dead;
        record.commit(directory, entry);
    }
    let runs = std::mem::take(&mut record.runs);
    record.state = State::Free;
    record.commit(directory, entry);
    runs
}

/// Sorts the runs and merges adjacent ones.
fn joined(mut runs: Vec<Run>) -> Vec<Run> {
    runs.sort_by_key(|run| run.at);
    runs.dedup_by(|next, run| {
        let follows = (next.at, next.first) == (run.in_region().end, run.on_device().end);
        if follows {
            run.count += next.count;
        }
        follows
    });
    runs
}

/// The extents of all runs, each with its entry.
fn in_device_order(records: &[Record]) -> Vec<(Range<u32>, u32)> {
    let mut all = Vec::new();
    for (entry, record) in (0..).zip(records) {
        all.extend(record.runs.iter().map(|run| (run.on_device(), entry)));
    }
    all.sort_by_key(|(run, _)| run.start);
    all
}

/// Finds entries that share an extent. The extent's owner is unknown, so all count as damaged.
fn overlaps(records: &[Record]) -> Vec<(u32, String)> {
    let mut found = Vec::new();
    let mut reached = 0;
    let mut by = 0;
    for (run, entry) in in_device_order(records) {
        if run.start < reached {
            let extent = run.start;
            let why = |other| format!("its runs overlap those of entry {other} at extent {extent}");
            found.extend([(entry, why(by)), (by, why(entry))]);
        }
        if run.end > reached {
            reached = run.end;
            by = entry;
        }
    }
    found
}
