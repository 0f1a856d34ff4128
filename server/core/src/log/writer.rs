//! The writer: takes all records that have gathered, writes them as one group, and says that they
//! are durable. This is group commit: records that come during one fsync share the next.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use mneme_proto::ids::LogIndex;
use rustc_hash::FxHashMap;

use super::disk::Result;
use super::found::Found;
use super::group::{NewRecord, PAGE_BYTES};
use super::journal::Journal;
use super::queue::{Queued, Renewal};
use super::scan::scan;
use super::segments::{Segments, WriteFailure};
use super::{JournalId, Log, Opened};
use crate::limits::LOG_TICK;

/// How the log ends, as the scan found it.
#[derive(Debug)]
struct LogEnd {
    /// Whether segments are missing behind the last group.
    is_missing: bool,
    /// The last entry that is on disk of each journal.
    last_entries: FxHashMap<JournalId, LogIndex>,
}

#[derive(Debug)]
pub(super) struct Writer {
    log: Arc<Log>,
    segments: Segments,
    /// Records taken from the queue but not yet written, for lack of segment space.
    backlog: VecDeque<Queued>,
    /// What the scan found, until the writer has decided where the log goes on.
    undecided: Option<LogEnd>,
}

impl Writer {
    /// Works until the log is closed, or fails.
    pub(super) fn run(log: &Arc<Log>, opened: Opened) {
        let ended = Self::start(log, opened).and_then(|mut writer| {
            while !log.is_closed() {
                writer.turn()?;
                log.queue.writer.wait(LOG_TICK);
            }
            Ok(())
        });
        if let Err(error) = ended
            && !log.is_closed()
        {
            tracing::error!(
                "the write-ahead log failed, tables of durability disk are out of service: \
                 {error}: {}",
                error.remedy()
            );
            log.queue.announce(|state| state.failed = Some(error));
        }
    }

    /// Scans the log, makes its last group durable, and then hands the records to recovery.
    pub(super) fn start(log: &Arc<Log>, opened: Opened) -> Result<Self> {
        let mut scan = scan(log, &opened.manifest, u64::MAX)?;
        let last_entry = |journal: Arc<Journal>| {
            let logged = scan.records.get(&journal.id).map(|runs| runs.last());
            let last = logged.unwrap_or_default();
            (journal.id, last.max(journal.checkpoint_index_min()))
        };
        let end = LogEnd {
            is_missing: scan.lacks_end,
            last_entries: log.journals().into_iter().map(last_entry).collect(),
        };
        let found = Found::new(&opened.manifest, &mut scan);
        let segments = Segments::new(Arc::clone(&log.disk), opened, &scan, &found.starts);
        if let Some((location, bytes)) = scan.tail.filter(|_| !scan.lacks_end) {
            segments.rewrite_tail(location, bytes)?;
        }
        log.counters
            .log_bytes
            .store(segments.bytes(), Ordering::Relaxed);
        log.queue.announce(|_| drop(log.found.set(found)));
        Ok(Self {
            log: Arc::clone(log),
            segments,
            backlog: VecDeque::new(),
            undecided: Some(end),
        })
    }

    /// Chooses where writing resumes, or returns false if it is too early. A log that lacks
    /// acknowledged entries stays untouched until a new record arrives, which goes to a new file.
    fn decide(&mut self) -> Result<bool> {
        let Some(end) = &self.undecided else {
            return Ok(true);
        };
        let acknowledged = self.log.acknowledged.get();
        if acknowledged.is_none() && self.log.awaits_acknowledged.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let is_behind = |(id, last): (&JournalId, &LogIndex)| *last < self.log.acknowledged(*id);
        let in_doubt = end.is_missing || end.last_entries.iter().any(is_behind);
        if self.backlog.is_empty() && (in_doubt || acknowledged.is_none()) {
            return Ok(false);
        }
        if in_doubt {
            self.segments.restart();
        } else {
            self.segments.resume()?;
        }
        self.undecided = None;
        Ok(true)
    }

    /// Does all pending work. An error stops the log.
    pub(super) fn turn(&mut self) -> Result<()> {
        let log = Arc::clone(&self.log);
        let cut = log.queue.state().cut.take();
        self.take_queued();
        if !self.decide()? {
            return Ok(());
        }
        let asked = std::mem::take(&mut log.queue.state().asked_segments);
        let written = split_fatal(self.write_backlog())?;
        for (position, answer) in asked {
            let _ = answer.send(self.segments.from(position));
        }
        if written.is_ok() && matches!(log.queue.state().renewal, Some(Renewal::Asked)) {
            let begun = split_fatal(self.segments.renew())?;
            let renewal = begun.map_or_else(|error| Renewal::Ended(Err(error)), Renewal::Begun);
            log.queue.announce(|state| state.renewal = Some(renewal));
            log.queue.checkpointer.ring();
        }
        // A truncation that fails for lack of space is planned again.
        if let Some(cut) = cut
            && let Ok(unlisted) = split_fatal(self.segments.cut(log.sparing_unclaimed(cut)))?
        {
            let mut state = log.queue.state();
            state.garbage.extend(unlisted);
            if matches!(state.renewal, Some(Renewal::Begun(_))) && !self.segments.has_retired() {
                state.renewal = Some(Renewal::Cut);
            }
        }
        let no_segment = written.and(split_fatal(self.provide_spare())?).err();
        let bytes = self.segments.bytes();
        log.counters.log_bytes.store(bytes, Ordering::Relaxed);
        let was_full = log.queue.state().no_segment.is_some();
        match (&no_segment, was_full) {
            (None, false) => return Ok(()),
            (Some(error), false) => {
                tracing::error!("pushes with durability disk are refused: {error}")
            }
            (None, true) => tracing::info!("the disk has room: pushes go on"),
            (Some(_), true) => {}
        }
        log.queue.announce(|state| state.no_segment = no_segment);
        Ok(())
    }

    /// Makes a spare segment if there is none. A truncation and each step here take two syncs, so
    /// the records that gather meanwhile are written in between.
    fn provide_spare(&mut self) -> Result<(), WriteFailure> {
        self.write_backlog()?;
        self.segments.prepare(0)?;
        self.write_backlog()?;
        self.segments.provide(0)
    }

    fn take_queued(&mut self) {
        let mut state = self.log.queue.state();
        // Advance the position by a page, the most that the group's padding can take.
        state.end += PAGE_BYTES * u64::from(!state.records.is_empty());
        self.backlog.extend(state.records.drain(..));
    }

    fn write_backlog(&mut self) -> Result<(), WriteFailure> {
        self.take_queued();
        let mut is_first_segment = true;
        while let Some(first) = self.backlog.front() {
            let room = self.segments.free_bytes();
            let mut bytes = 0;
            let records = self.backlog.iter().map(|queued| &queued.record);
            let fits = |record: &&NewRecord| {
                bytes += record.bytes();
                bytes <= room
            };
            let records: Vec<_> = records.take_while(fits).collect();
            let count = records.len();
            if count == 0 {
                self.segments.advance(first.record.bytes())?;
                self.log.queue.checkpointer.ring();
                if std::mem::take(&mut is_first_segment) {
                    self.take_queued();
                }
                continue;
            }
            let end = self.backlog[count - 1].end;
            self.segments
                .write(&records, end)
                .map_err(WriteFailure::Fatal)?;
            self.log.counters.syncs.fetch_add(1, Ordering::Relaxed);
            self.log.queue.set_durable(end);
            self.backlog.drain(..count);
        }
        Ok(())
    }
}

/// A fatal failure becomes the outer error, a transient one the inner error.
fn split_fatal<T>(done: Result<T, WriteFailure>) -> Result<Result<T>> {
    match done {
        Ok(done) => Ok(Ok(done)),
        Err(WriteFailure::Transient(error)) => Ok(Err(error)),
        Err(WriteFailure::Fatal(error)) => Err(error),
    }
}
