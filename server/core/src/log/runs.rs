//! Which records of a journal count. A scan keeps *runs* of consecutive entries and not single
//! records, so its memory does not grow with the log (I-12).

use mneme_proto::ids::LogIndex;

use super::group::{Kind, Record};
use crate::shard::entry::Entry;

/// The location of a byte in the log's files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Location {
    /// Index into the manifest's segments.
    pub(super) segment: usize,
    pub(super) offset: u64,
}

/// Records that take a shard through the entries from `first` to `last`.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Run {
    pub(super) first: LogIndex,
    /// The run's records with higher indexes have been replaced.
    pub(super) last: LogIndex,
    /// The locations of its first and its last record.
    pub(super) start: Location,
    pub(super) end: Location,
    /// The most rows that the shard needed memory for.
    pub(super) rows: u64,
    pub(super) bytes: u64,
    pub(super) removes_rows: bool,
    /// Whether it is a catch-up that spans a gap in the log. Its rows may be incomplete.
    pub(super) has_gap: bool,
    is_catch_up: bool,
}

impl Run {
    fn at(location: Location, record: &Record<'_>) -> Self {
        let base = record.base_and_head();
        Self {
            first: base.map_or(record.index, |(base, _)| LogIndex(base.0 + 1)),
            start: location,
            is_catch_up: record.kind != Kind::Entry,
            ..Self::default()
        }
    }

    fn with(mut self, location: Location, record: &Record<'_>) -> Self {
        self.last = self.last.max(record.index);
        self.end = location;
        self.rows = self.rows.max(record.rows);
        self.bytes += record.entry.len() as u64;
        self.removes_rows |= Entry::may_remove(record.entry);
        self
    }
}

/// The runs of one journal, in the order of both their locations and their indexes.
#[derive(Debug, Clone, Default)]
pub(super) struct Runs {
    pub(super) all: Vec<Run>,
    /// The last entry of the journal's checkpoint. A new run begins after it.
    pub(super) checkpointed: LogIndex,
    /// A catch-up whose last record has not been seen.
    unfinished: Option<Run>,
}

impl Runs {
    /// Adds the journal's next record. `gap` is the end of the last gap in the log.
    pub(super) fn add(&mut self, location: Location, record: &Record<'_>, gap: Option<Location>) {
        let new = Run::at(location, record);
        match (record.kind, self.unfinished.take()) {
            (Kind::Change, Some(run)) => self.unfinished = Some(run.with(location, record)),
            (Kind::Begin | Kind::Change, _) => self.unfinished = Some(new.with(location, record)),
            (Kind::End, None) => {}
            (Kind::End, Some(run)) => self.push(Run {
                has_gap: gap > Some(run.start),
                ..run.with(location, record)
            }),
            (Kind::Entry, _) => {
                let is_open = |run: &&mut Run| !run.is_catch_up && run.last != self.checkpointed;
                match self.all.last_mut().filter(is_open) {
                    Some(run) if run.last.0 + 1 == record.index.0 => {
                        *run = run.with(location, record);
                    }
                    _ => self.push(new.with(location, record)),
                }
            }
        }
    }

    /// A run replaces the entries from its first on. They are uncommitted ones of an earlier
    /// primary, or come from a file that was put back after the shard went on.
    fn push(&mut self, run: Run) {
        while self.all.pop_if(|last| last.first >= run.first).is_some() {}
        if let Some(before) = self.all.last_mut() {
            before.last = before.last.min(LogIndex(run.first.0 - 1));
        }
        self.all.push(run);
    }

    /// Whether the journal's record at `location` counts.
    pub(super) fn has(&self, location: Location, record: &Record<'_>) -> bool {
        let at = self.all.partition_point(|run| run.end < location);
        self.all.get(at).is_some_and(|run| {
            run.start <= location
                && record.index <= run.last
                && run.is_catch_up == (record.kind != Kind::Entry)
        })
    }

    /// The runs that have entries after `index`.
    pub(super) fn after(&self, index: LogIndex) -> &[Run] {
        &self.all[self.all.partition_point(|run| run.last <= index)..]
    }

    /// The last entry, or 0.
    pub(super) fn last(&self) -> LogIndex {
        self.all.last().map_or(LogIndex(0), |run| run.last)
    }
}
