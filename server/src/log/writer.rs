//! The writer: takes all records that have gathered, writes them as one group, and says that they
//! are durable. This is group commit: records that come during one fsync share the next.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Log;
use super::disk::Result;
use super::group::PAGE_BYTES;
use super::manifest::Manifest;
use super::queue::Queued;
use super::recovery::Found;
use super::scan::scan;
use super::segments::{Segments, WriteFailure};
use crate::limits::LOG_TICK;

#[derive(Debug)]
pub(super) struct Writer {
    log: Arc<Log>,
    segments: Segments,
    /// Taken from the queue, and not written for lack of room.
    backlog: VecDeque<Queued>,
    /// A log that lacks its end is left as it is until a new shard needs it: the missing file may
    /// yet be put back.
    is_dormant: bool,
}

impl Writer {
    /// Works until the log is closed, or fails.
    pub(super) fn run(log: &Arc<Log>, manifest: Manifest) {
        let ended = Self::start(log, manifest).and_then(|mut writer| {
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

    /// Reads the log, and hands what it holds to recovery once all of it is durable.
    pub(super) fn start(log: &Arc<Log>, manifest: Manifest) -> Result<Self> {
        let journals = log.journals().into_iter().map(|journal| journal.id);
        let mut scan = scan(&*log.disk, &manifest, journals, || !log.is_closed())?;
        let found = Found::new(&manifest, &scan);
        let mut segments = Segments::new(Arc::clone(&log.disk), manifest, &scan, &found.starts);
        if !scan.lacks_end {
            segments.resume()?;
        }
        for journal in log.journals() {
            if let Some(records) = scan.records.remove(&journal.id) {
                journal.state().found = records;
            }
        }
        log.queue.announce(|_| drop(log.found.set(found)));
        Ok(Self {
            log: Arc::clone(log),
            segments,
            backlog: VecDeque::new(),
            is_dormant: scan.lacks_end,
        })
    }

    /// Does all that is to be done. An error ends the log.
    pub(super) fn turn(&mut self) -> Result<()> {
        let log = Arc::clone(&self.log);
        let cut = {
            let mut state = log.queue.state();
            // Positions count what the padding of a group may take.
            state.end += PAGE_BYTES * u64::from(!state.records.is_empty());
            self.backlog.extend(state.records.drain(..));
            state.cut.take()
        };
        if self.is_dormant {
            if self.backlog.is_empty() {
                return Ok(());
            }
            self.segments.resume()?;
            self.is_dormant = false;
        }
        let written = split_fatal(self.write_backlog())?;
        // A cut that finds no room comes again.
        if let Some(cut) = cut
            && let Ok(unlisted) = split_fatal(self.segments.cut(cut))?
        {
            log.queue.state().garbage.extend(unlisted);
        }
        let no_segment = written.and(split_fatal(self.segments.provide(0))?).err();
        let bytes = self.segments.bytes();
        log.counters.log_bytes.store(bytes, Ordering::Relaxed);
        let was_full = log.queue.state().no_segment.is_some();
        match (&no_segment, was_full) {
            (None, false) => return Ok(()),
            (Some(error), false) => tracing::error!("pushes to disk are refused: {error}"),
            (None, true) => tracing::info!("the disk has room: pushes go on"),
            (Some(_), true) => {}
        }
        log.queue.announce(|state| state.no_segment = no_segment);
        Ok(())
    }

    fn write_backlog(&mut self) -> std::result::Result<(), WriteFailure> {
        while let Some(first) = self.backlog.front() {
            let (room, mut bytes) = (self.segments.free_bytes(), 0);
            let records = self.backlog.iter().map(|record| &record.bytes[..]);
            let fits = |record: &&[u8]| {
                bytes += record.len() as u64;
                bytes <= room
            };
            let records: Vec<_> = records.take_while(fits).collect();
            let count = records.len();
            if count == 0 {
                self.segments.advance(first.bytes.len() as u64)?;
                self.log.queue.checkpointer.ring();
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
fn split_fatal<T>(done: std::result::Result<T, WriteFailure>) -> Result<Result<T>> {
    match done {
        Ok(done) => Ok(Ok(done)),
        Err(WriteFailure::Transient(error)) => Ok(Err(error)),
        Err(WriteFailure::Fatal(error)) => Err(error),
    }
}
