//! The extent table: which region has which extents, kept so that a crash at any write loses no
//! sealed region and leaks no extent. It touches the [`Directory`] alone, never an extent.
//!
//! Two orders make it safe (I-6). A record lists an extent before the region uses it. An extent is
//! free only after its record has dropped it and, if the whole region goes, after the header page
//! was blanked: readers check that page after each copy, also those whose node has died.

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
    /// Free entries, the next one last.
    unused: Vec<u32>,
    free: FreeList,
    /// By entry, what its last run has not used yet. Spare extents are in no record and count as
    /// free: other regions take them when they find nothing better.
    spare: BTreeMap<u32, Range<u32>>,
}

/// How a region gets extents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fit {
    /// Those that are asked for, in one run if there is one.
    Exact,
    /// From a run as long as the region is, so that its runs stay few.
    Doubling,
}

/// What a device has too little of. Nothing has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lack {
    Extents {
        asked: u32,
        free: u32,
    },
    Entries(u32),
    /// The free extents are too scattered for one record.
    Runs(usize),
}

impl<D: Directory> ExtentTable<D> {
    /// Reads what an earlier process left. Sealed regions stay, all others are freed. Also returns
    /// the entries that were damaged, and how.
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
                // Damage to a newer copy may hide a region that has readers.
                State::Free => directory.write(entry_offset(entry), &BLANK),
                _ => drop(end(&mut directory, entry, record)),
            }
            unused.push(entry);
        }
        let (mut free, mut next) = (FreeList::default(), geometry.data().start);
        for (run, _) in in_device_order(&records) {
            free.give(next..run.start);
            next = run.end;
        }
        free.give(next..geometry.extents);
        let spare = BTreeMap::new();
        (
            Self {
                directory,
                records,
                unused,
                free,
                spare,
            },
            damaged,
        )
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
        self.free.extents()
            + self
                .spare
                .values()
                .map(|spare| spare.len() as u32)
                .sum::<u32>()
    }

    /// An entry for a new region. It is written with its first extents.
    pub(super) fn create(&mut self) -> Result<u32, Lack> {
        let entry = self
            .unused
            .pop()
            .ok_or(Lack::Entries(self.records.len() as u32))?;
        self.records[entry as usize].state = State::Loading;
        Ok(entry)
    }

    /// Gives a region the extents of `range`, of which it may have the first ones already. Returns
    /// those that are new: they hold whatever stood there.
    pub(super) fn grow(
        &mut self,
        entry: u32,
        range: Range<u32>,
        fit: Fit,
    ) -> Result<Range<u32>, Lack> {
        let had = self
            .record(entry)
            .runs
            .iter()
            .filter_map(|run| run.within(&range));
        let new = had
            .map(|run| run.in_region().end)
            .max()
            .unwrap_or(range.start)..range.end;
        if new.is_empty() {
            return Ok(new);
        }
        let (mut added, mut at) = (Vec::new(), new.start);
        while at < new.end
            && let Some(run) = self.next_run(entry, at..new.end, fit)
        {
            added.push(run);
            at += run.count;
        }
        let runs = joined([&self.record(entry).runs[..], &added].concat());
        if at < new.end || runs.len() > RUNS_MAX {
            self.give(&added);
            let (asked, free) = (new.len() as u32, self.free_extents());
            return Err(if at < new.end {
                Lack::Extents { asked, free }
            } else {
                Lack::Runs(runs.len())
            });
        }
        self.commit(entry, |record| record.runs = runs);
        Ok(new)
    }

    /// A run for the first extents of `range`; none if nothing is free.
    fn next_run(&mut self, entry: u32, range: Range<u32>, fit: Fit) -> Option<Run> {
        let (at, needed) = (range.start, range.len() as u32);
        let taken = match fit {
            Fit::Exact => self.take(needed, needed)?,
            Fit::Doubling => self
                .spare
                .remove(&entry)
                .or_else(|| self.take(needed, needed.max(at)))?,
        };
        let (first, count) = (taken.start, needed.min(taken.len() as u32));
        if first + count < taken.end {
            self.spare.insert(entry, first + count..taken.end);
        }
        Some(Run { at, first, count })
    }

    /// Up to `wanted` extents in a row. Of a spare range only half is taken, unless more is
    /// `needed`: regions that fill a pool together then do not take turns extent by extent.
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

    /// Frees a part of a region that nobody's read depends on any more. If that would split a run
    /// for which the record has no room, the part stays until the region goes.
    pub(super) fn shrink(&mut self, entry: u32, range: Range<u32>) {
        let part = |range: Range<u32>| {
            let runs = self.record(entry).runs.iter();
            runs.filter_map(move |run| run.within(&range))
        };
        let runs: Vec<_> = part(0..range.start)
            .chain(part(range.end..u32::MAX))
            .collect();
        let freed: Vec<_> = part(range).collect();
        if !freed.is_empty() && runs.len() <= RUNS_MAX {
            self.commit(entry, |record| record.runs = runs);
            self.give(&freed);
        }
    }

    /// Writes a region's header page, and its record if that follows from it. The rows of a region
    /// that says `sealed` must be on the device (I-8).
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
        let runs = end(
            &mut self.directory,
            entry,
            &mut self.records[entry as usize],
        );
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

/// Ends a region on the device, and returns its runs. Neither copy says `sealed` afterwards, so
/// that damage to the newer one cannot bring it back.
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

/// The same extents in ascending runs, as few as possible.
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

/// Entries that share an extent. Nothing says whose rows stand there, so all of them are damaged.
fn overlaps(records: &[Record]) -> Vec<(u32, String)> {
    let (mut found, mut reached, mut by) = (Vec::new(), 0, 0);
    for (run, entry) in in_device_order(records) {
        if run.start < reached {
            let why = |other| {
                format!(
                    "its runs overlap those of entry {other} at extent {}",
                    run.start
                )
            };
            found.extend([(entry, why(by)), (by, why(entry))]);
        }
        if run.end > reached {
            (reached, by) = (run.end, entry);
        }
    }
    found
}
