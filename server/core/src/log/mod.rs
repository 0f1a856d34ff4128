//! The write-ahead log and the checkpoints: what makes mutable rows outlive their process (I-1).
//!
//! A node has one log for all its shards, so that a push to many shards costs one fsync. Each shard
//! of durability `disk` has a *journal*: its records in the log, and one checkpoint. The log is cut
//! only below what durable checkpoints hold.
//!
//! ```text
//! serving threads   primary --> journal --> queue
//! writer thread     queue --> segments (group, manifest) --> disk;  scan, at start
//! checkpointer      schedule --> checkpoint --> disk;  tells the writer what to cut
//! background        recovery: checkpoint, then records;  salvage, if an operator accepts a loss
//! ```
//!
//! It knows no tables: the data directory records which shard has which journal.
//! `docs/reference/formats.md` describes the files.

mod checkpoint;
mod checkpoint_scrub;
mod checkpointer;
mod disk;
mod error;
mod found;
pub mod fuzz;
mod group;
mod journal;
mod manifest;
mod primary;
mod queue;
mod recovery;
mod runs;
mod salvage;
mod scan;
mod schedule;
mod segments;
mod standalone;
mod unclaimed;
mod writer;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use mneme_host::blocking::Thread;
use mneme_host::sync::lock;
use mneme_proto::ids::LogIndex;
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;

use crate::limits::{FREE_PERCENT_OF_LOG_MIN, SEGMENT_BYTES_MIN};
use checkpointer::Checkpointer;
use disk::{Disk, Folder};
use found::Found;
use journal::Journal;
use manifest::{Manifest, SegmentFile};
use queue::{Queue, Renewal};
use unclaimed::Unclaimed;
use writer::Writer;

pub use error::LogError;
pub use journal::{JournalId, JournalRecord};
pub use primary::{Flush, JournalStore, Primary};
pub use recovery::Targets;
pub use standalone::NO_JOURNAL;

/// The version of manifest, segments and checkpoint files. Entries and copies have their own.
pub const LOG_VERSION: u32 = 1;

/// A byte position in the log. It is valid only within one process and is never stored.
type Position = u64;

/// A node's log.
#[derive(Debug)]
pub struct Log {
    disk: Arc<dyn Disk>,
    queue: Arc<Queue>,
    journals: Mutex<FxHashMap<JournalId, Arc<Journal>>>,
    found: OnceLock<Found>,
    unclaimed: Mutex<Option<Unclaimed>>,
    /// The last acknowledged entry of each journal, as far as the catalogue knows.
    acknowledged: OnceLock<FxHashMap<JournalId, LogIndex>>,
    /// Whether nothing may be written before `acknowledged` is set.
    awaits_acknowledged: AtomicBool,
    counters: Counters,
}

/// The state of the log's folder when it was opened, from which the writer starts.
#[derive(Debug)]
struct Opened {
    manifest: Manifest,
    /// Why the manifest on disk cannot be used, if so.
    manifest_fault: Option<LogError>,
    /// The highest id of a segment in the folder, listed or not.
    last_segment_id: u64,
}

#[derive(Debug, Default)]
struct Counters {
    log_bytes: AtomicU64,
    checkpoint_bytes: AtomicU64,
    free_bytes: AtomicU64,
    syncs: AtomicU64,
    checkpoints: AtomicU64,
    checkpoint_pieces: AtomicU64,
}

/// A log's disk usage and counters.
#[derive(Debug, Clone, Copy, Default)]
pub struct LogFigures {
    /// The size of all segments, spare ones included.
    pub log_bytes: u64,
    /// The size of all checkpoints.
    pub checkpoint_bytes: u64,
    /// Free space on the disk.
    pub free_bytes: u64,
    /// Groups that were written and synced.
    pub syncs: u64,
    /// Checkpoints that were made.
    pub checkpoints: u64,
}

/// The threads of a log. Dropping this value stops them.
#[derive(Debug)]
pub struct LogThreads {
    queue: Arc<Queue>,
    threads: Mutex<Vec<Thread>>,
}

impl Log {
    /// Opens the log in `folder` with the journals that the data directory records, and starts its
    /// threads, which read the segments. It removes no file. `budget_bytes` overrides how much log
    /// is written between two checkpoints of a shard.
    ///
    /// # Errors
    /// [`LogError`]: the folder cannot be used, or the manifest is of a newer format.
    pub fn start(
        folder: PathBuf,
        journals: &[JournalRecord],
        budget_bytes: Option<u64>,
    ) -> Result<(Arc<Self>, LogThreads), LogError> {
        let (log, opened) = Self::open(Arc::new(Folder::at(folder)?), journals)?;
        let threads = LogThreads {
            queue: Arc::clone(&log.queue),
            threads: Mutex::default(),
        };
        let written = Arc::clone(&log);
        let checkpointer = Checkpointer::new(&log, budget_bytes);
        threads
            .spawn("mneme-log", move || Writer::run(&written, opened))
            .and_then(|()| threads.spawn("mneme-checkpoint", move || checkpointer.run()))
            .map_err(|error| LogError::file(log.disk.path(), error))?;
        Ok((log, threads))
    }

    fn open(
        disk: Arc<dyn Disk>,
        records: &[JournalRecord],
    ) -> Result<(Arc<Self>, Opened), LogError> {
        // After kill -9 the names that are read next may be in the page cache only.
        disk.sync()?;
        if records.is_empty() && Manifest::load(&*disk, &disk.list()?)?.is_none() {
            Manifest::new().prepare(&*disk)?;
            Manifest::install(&*disk)?;
        }
        let (log, opened) = Self::read(disk, records)?;
        if let Some(fault) = &opened.manifest_fault {
            tracing::warn!("{fault}: the list of the log's files is rebuilt from the segments");
        }
        Ok((Arc::new(log), opened))
    }

    /// Builds the log's state from the manifest and file names in a folder. It changes no file.
    fn read(disk: Arc<dyn Disk>, records: &[JournalRecord]) -> Result<(Self, Opened), LogError> {
        let files = disk.list()?;
        let (mut manifest, manifest_fault) = Manifest::load(&*disk, &files)?.unwrap_or_else(|| {
            let fault = LogError::invalid(&disk.path().join(manifest::NAME), "the file is missing");
            (Manifest::new(), Some(fault))
        });
        if manifest_fault.is_some() && manifest.segments.is_empty() && !records.is_empty() {
            // The log's files were deleted. List a segment that does not exist, so that recovery
            // reports the journals as damaged instead of empty.
            let bytes = SEGMENT_BYTES_MIN;
            manifest.segments.push(SegmentFile { id: 1, bytes });
        }
        let mut files: FxHashMap<_, _> = files.into_iter().collect();
        let segment_ids = files.keys().filter_map(|name| SegmentFile::id_in(name));
        let last_segment_id = segment_ids.max().unwrap_or(0);
        let queue = Arc::new(Queue::new(manifest.bytes_of_segments()));
        let mut checkpointed: FxHashMap<_, _> = manifest.checkpoints.iter().copied().collect();
        let mut journals = FxHashMap::default();
        for record in records {
            let bytes = files.remove(&checkpoint::name(record.id));
            let index = checkpointed.remove(&record.id);
            // A journal that was still waiting for its first checkpoint cannot restore its shard.
            if record.base.0 == 0 || bytes.is_some() || index.is_some() {
                let journal = Journal::new(*record, &queue);
                journals.insert(record.id, Arc::clone(&journal));
                let mut state = journal.state();
                state.pin = Some(0);
                state.checkpointed = index.unwrap_or_default();
                state.checkpoint_bytes = bytes.unwrap_or(0);
            }
        }
        for segment in &manifest.segments {
            files.remove(&segment.name());
        }
        let is_own = |name: &String| {
            SegmentFile::id_in(name).is_some() || checkpoint::journal_in(name).is_some()
        };
        // The checkpointer removes these leftover files before it writes a checkpoint.
        let is_temporary = |name: &&String| name.ends_with(checkpoint::TEMPORARY);
        let leftovers = files.keys().filter(is_temporary);
        queue.state().garbage.extend(leftovers.cloned());
        let unclaimed = Unclaimed {
            files: files.into_keys().filter(is_own).collect(),
            checkpoints: checkpointed.into_iter().collect(),
        };
        let log = Self {
            disk,
            queue,
            journals: Mutex::new(journals),
            found: OnceLock::new(),
            unclaimed: Mutex::new(Some(unclaimed)),
            acknowledged: OnceLock::new(),
            awaits_acknowledged: false.into(),
            counters: Counters::default(),
        };
        let opened = Opened {
            manifest,
            manifest_fault,
            last_segment_id,
        };
        Ok((log, opened))
    }

    /// Keeps new records off the disk until [`Log::set_acknowledged`] is called. They could
    /// otherwise replace entries whose files are only temporarily missing.
    pub fn await_acknowledged(&self) {
        self.awaits_acknowledged.store(true, Ordering::Relaxed);
    }

    /// Tells the log the last acknowledged entry of each journal. A journal that ends earlier is
    /// not recovered (I-1). Only the first call counts.
    pub fn set_acknowledged(&self, entries: FxHashMap<JournalId, LogIndex>) {
        self.acknowledged.get_or_init(|| entries);
        self.queue.writer.ring();
    }

    fn acknowledged(&self, id: JournalId) -> LogIndex {
        let entry = self.acknowledged.get().and_then(|entries| entries.get(&id));
        entry.copied().unwrap_or_default()
    }

    /// Whether a shard can be recovered from this journal, unless it is damaged.
    #[must_use]
    pub fn holds(&self, id: JournalId) -> bool {
        self.journal(id).is_some()
    }

    /// Gives a shard a new journal. Later entries are logged, and the existing rows follow in a
    /// checkpoint. The caller must store the returned record, or the journal is lost when the
    /// process ends.
    pub fn begin(&self, shard: &Arc<Mutex<Primary>>) -> JournalRecord {
        let mut primary = lock(shard);
        let id = JournalId(mneme_host::random());
        let base = primary.last();
        let record = JournalRecord { id, base };
        let journal = Journal::new(record, &self.queue);
        journal.state().shard = Arc::downgrade(shard);
        lock(&self.journals).insert(id, Arc::clone(&journal));
        // This record tells a recovery that no earlier gap in the log concerns this journal.
        self.queue.append(group::NewRecord::empty(id, base));
        primary.attach(&journal);
        self.queue.writer.ring();
        record
    }

    /// Discards a journal: deletes its checkpoint and lets the log drop its records.
    pub fn discard(&self, id: JournalId) {
        if lock(&self.journals).remove(&id).is_some() {
            self.queue.state().garbage.push(checkpoint::name(id));
            if let Some(found) = self.found.get() {
                lock(&found.records).remove(&id);
            }
        }
    }

    /// Whether a journal holds all rows of its shard: it needs no first checkpoint, or has it.
    pub fn is_based(&self, id: JournalId) -> bool {
        self.journal(id)
            .is_some_and(|journal| journal.state().checkpointed >= journal.base)
    }

    /// Waits until a journal holds all rows of its shard, or is discarded.
    ///
    /// # Errors
    /// Why its first checkpoint cannot be made at present.
    pub async fn based(&self, id: JournalId) -> Result<(), LogError> {
        self.queue.checkpointer.ring();
        let check = || match self.journal(id) {
            Some(journal) if journal.state().checkpointed < journal.base => {
                let failure = self.failure();
                let error = failure.or_else(|| self.queue.state().no_checkpoint.clone());
                error.map(Err)
            }
            _ => Some(Ok(())),
        };
        self.queue.until(check).await
    }

    /// Waits until all records that are queued are durable.
    ///
    /// # Errors
    /// The log has failed.
    pub async fn flush(&self) -> Result<(), LogError> {
        let last = self.queue.state().last_record_end;
        self.queue.flush(last).await
    }

    /// Replaces all files of the log, so that none has a record from before this call. Each shard
    /// with such a record gets a checkpoint. A shard that is not recovered makes it wait.
    ///
    /// # Errors
    /// The disk is full, or the log has failed.
    pub async fn renew(&self) -> Result<(), LogError> {
        self.queue.state().renewal = Some(Renewal::Asked);
        self.queue.writer.ring();
        let outcome = || {
            let mut state = self.queue.state();
            let has_ended = |renewal: &mut Renewal| matches!(renewal, Renewal::Ended(_));
            match state.renewal.take_if(has_ended) {
                Some(Renewal::Ended(outcome)) => Some(outcome),
                _ => state.failed.clone().map(Err),
            }
        };
        self.queue.until(outcome).await
    }

    /// The folder of its files.
    pub fn folder(&self) -> &Path {
        self.disk.path()
    }

    /// Back-pressure: waits until the disk has caught up enough for a request to add entries.
    ///
    /// # Errors
    /// [`Refusal::Unavailable`]: the disk is full, has failed, or stays behind.
    pub async fn admit(&self) -> Result<(), Refusal> {
        self.admit_bytes(0).await
    }

    /// Like [`Log::admit`], for a request that adds about `bytes`.
    pub(crate) async fn admit_bytes(&self, bytes: usize) -> Result<(), Refusal> {
        self.queue.admit(bytes as u64).await
    }

    /// Whether the log takes two thirds of the disk space that is available to it. That happens
    /// only if a journal gets no checkpoints.
    pub fn is_filling_disk(&self) -> bool {
        let free = self.counters.free_bytes.load(Ordering::Relaxed);
        let log_bytes = self.counters.log_bytes.load(Ordering::Relaxed);
        (1..log_bytes / 100 * mneme_host::limit!(FREE_PERCENT_OF_LOG_MIN)).contains(&free)
    }

    /// Sets the most bytes that may wait for the disk.
    pub(crate) fn set_backlog_max(&self, bytes: u64) {
        self.queue.backlog_bytes_max.store(bytes, Ordering::Relaxed);
    }

    /// Why pushes are refused, if they are.
    #[must_use]
    pub fn fault(&self) -> Option<String> {
        self.queue.state().fault()
    }

    /// Whether the log is running and has records that are not durable yet.
    pub fn waits_for_disk(&self) -> bool {
        let is_open = self.found.get().is_some() && self.acknowledged.get().is_some();
        let state = self.queue.state();
        let is_running = is_open && !state.closed && state.fault().is_none();
        is_running && state.last_record_end > self.queue.durable()
    }

    /// The error that has stopped the log until the next restart, if any.
    #[must_use]
    pub fn failure(&self) -> Option<LogError> {
        self.queue.state().failed.clone()
    }

    /// The log's statistics, which may lag by one checkpoint.
    #[must_use]
    pub fn figures(&self) -> LogFigures {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        LogFigures {
            log_bytes: read(&self.counters.log_bytes),
            checkpoint_bytes: read(&self.counters.checkpoint_bytes),
            free_bytes: read(&self.counters.free_bytes),
            syncs: read(&self.counters.syncs),
            checkpoints: read(&self.counters.checkpoints),
        }
    }

    fn journal(&self, id: JournalId) -> Option<Arc<Journal>> {
        lock(&self.journals).get(&id).cloned()
    }

    fn journals(&self) -> Vec<Arc<Journal>> {
        lock(&self.journals).values().cloned().collect()
    }

    fn is_closed(&self) -> bool {
        self.queue.state().closed
    }

    /// Fails with `Interrupted` if the journal was discarded or the log is closed, to end long work
    /// on it.
    fn check_wanted(&self, journal: &Journal) -> Result<(), LogError> {
        self.journal(journal.id).ok_or(LogError::Interrupted)?;
        self.check_open()
    }
}

impl LogThreads {
    fn spawn(&self, name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let thread = Thread::spawn(name, work)?;
        lock(&self.threads).push(thread);
        Ok(())
    }

    /// Stops the threads and any recovery. No file is written after this returns.
    pub fn close(&self) {
        self.queue.state().closed = true;
        self.queue.writer.ring();
        self.queue.checkpointer.ring();
        lock(&self.threads).drain(..).for_each(Thread::join);
    }
}

impl Drop for LogThreads {
    fn drop(&mut self) {
        self.close();
    }
}

fn check_version(found: u32) -> Result<(), String> {
    match found {
        LOG_VERSION => Ok(()),
        _ => Err(format!(
            "it is of log format {found}, but this release reads {LOG_VERSION}: upgrade mneme"
        )),
    }
}

#[cfg(test)]
mod tests;
