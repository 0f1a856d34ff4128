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
//! background        recovery: checkpoint, then records
//! ```
//!
//! It knows no tables: the data directory records which shard has which journal.
//! `docs/formats.md` describes the files.

mod checkpoint;
mod checkpointer;
mod disk;
mod error;
pub mod fuzz;
mod group;
mod journal;
mod manifest;
mod primary;
mod queue;
mod recovery;
mod scan;
mod schedule;
mod segments;
mod standalone;
mod writer;

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::{self, JoinHandle};

use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;

use crate::limits::SEGMENT_BYTES_MIN;
use checkpointer::Checkpointer;
use disk::{Disk, Folder};
use journal::Journal;
use manifest::{Manifest, SEGMENT_SUFFIX, SegmentFile};
use queue::Queue;
use recovery::Found;
use writer::Writer;

pub use error::LogError;
pub use journal::{JournalId, JournalRecord};
pub use primary::{Flush, JournalStore, Primary};

/// The version of manifest, segments and checkpoint files. Entries and copies have their own.
pub const LOG_VERSION: u32 = 1;

/// Counts the bytes of the log within one process. It is never stored.
type Position = u64;

/// A node's log.
#[derive(Debug)]
pub struct Log {
    disk: Arc<dyn Disk>,
    queue: Arc<Queue>,
    journals: Mutex<FxHashMap<JournalId, Arc<Journal>>>,
    found: OnceLock<Found>,
    counters: Counters,
}

#[derive(Debug, Default)]
struct Counters {
    log_bytes: AtomicU64,
    checkpoint_bytes: AtomicU64,
    free_bytes: AtomicU64,
    syncs: AtomicU64,
    checkpoints: AtomicU64,
}

/// What a log takes of its disk, and what it has done.
#[derive(Debug, Clone, Copy, Default)]
pub struct LogFigures {
    /// Of all segments, spare ones included.
    pub log_bytes: u64,
    /// Of all checkpoints.
    pub checkpoint_bytes: u64,
    /// What the disk has left.
    pub free_bytes: u64,
    /// Groups that were written and synced.
    pub syncs: u64,
    /// Checkpoints that were made.
    pub checkpoints: u64,
}

/// The threads of a log. Dropped, they end.
#[derive(Debug)]
pub struct LogThreads {
    queue: Arc<Queue>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl Log {
    /// Opens the log in `folder`, with the journals that the data directory records; files of
    /// others are removed. The segments are read in the background. `budget_bytes` is how much log
    /// is written between two checkpoints of a shard, if an operator says so.
    ///
    /// # Errors
    /// [`LogError`]: the folder or the manifest cannot be used.
    pub fn start(
        folder: PathBuf,
        journals: &[JournalRecord],
        budget_bytes: Option<u64>,
    ) -> Result<(Arc<Self>, LogThreads), LogError> {
        let (log, manifest) = Self::open(Arc::new(Folder::at(folder)?), journals)?;
        let threads = LogThreads {
            queue: Arc::clone(&log.queue),
            threads: Mutex::default(),
        };
        let (written, checkpointer) = (Arc::clone(&log), Checkpointer::new(&log, budget_bytes));
        threads
            .spawn("mneme-log", move || Writer::run(&written, manifest))
            .and_then(|()| threads.spawn("mneme-checkpoint", move || checkpointer.run()))
            .map_err(|error| LogError::file(log.disk.path(), error))?;
        Ok((log, threads))
    }

    fn open(
        disk: Arc<dyn Disk>,
        records: &[JournalRecord],
    ) -> Result<(Arc<Self>, Manifest), LogError> {
        // After kill -9 the names that are read next may be in the page cache only.
        disk.sync()?;
        let mut files: FxHashMap<_, _> = disk.list()?.into_iter().collect();
        let has_segments = files.keys().any(|name| name.ends_with(SEGMENT_SUFFIX));
        let manifest = match Manifest::read(&*disk, has_segments)? {
            Some(manifest) => manifest,
            None => begin_log(&*disk, !records.is_empty())?,
        };
        let queue = Arc::new(Queue::new(manifest.bytes_of_segments()));
        let checkpointed: FxHashMap<_, _> = manifest.checkpoints.iter().copied().collect();
        let mut journals = FxHashMap::default();
        for record in records {
            let bytes = files.remove(&checkpoint::name(record.id));
            let index = checkpointed.get(&record.id).copied();
            // One that still waited for its first checkpoint holds no shard.
            if record.base.0 == 0 || bytes.is_some() || index.is_some() {
                let journal = Journal::new(*record, &queue);
                journals.insert(record.id, Arc::clone(&journal));
                let mut state = journal.state();
                (state.pin, state.checkpointed) = (Some(0), index.unwrap_or_default());
                state.checkpoint_bytes = bytes.unwrap_or(0);
            }
        }
        for segment in &manifest.segments {
            files.remove(&segment.name());
        }
        let own = [SEGMENT_SUFFIX, checkpoint::SUFFIX, checkpoint::TEMPORARY];
        files.retain(|name, _| own.iter().any(|suffix| name.ends_with(suffix)));
        files.keys().try_for_each(|name| disk.remove(name))?;
        let log = Self {
            disk,
            queue,
            journals: Mutex::new(journals),
            found: OnceLock::new(),
            counters: Counters::default(),
        };
        Ok((Arc::new(log), manifest))
    }

    /// Whether a shard can be recovered from this journal, unless it is damaged.
    #[must_use]
    pub fn holds(&self, id: JournalId) -> bool {
        self.journal(id).is_some()
    }

    /// Gives a shard a new journal: its entries are logged from here on, and the rows that it has
    /// follow in a checkpoint. The answer must be recorded, or the journal ends with the process.
    pub fn begin(&self, shard: &Arc<Mutex<Primary>>) -> JournalRecord {
        let mut primary = lock(shard);
        let (id, base) = (JournalId(rand::random()), primary.last());
        let record = JournalRecord { id, base };
        let journal = Journal::new(record, &self.queue);
        journal.state().shard = Arc::downgrade(shard);
        primary.attach(&journal);
        lock(&self.journals).insert(id, journal);
        // It tells a recovery that no earlier gap in the log is this journal's.
        self.queue.append(group::record(id, base, 0, None));
        self.queue.writer.ring();
        record
    }

    /// Gives a journal up, with its checkpoint and its claim on the log.
    pub fn discard(&self, id: JournalId) {
        if lock(&self.journals).remove(&id).is_some() {
            self.queue.state().garbage.push(checkpoint::name(id));
        }
    }

    /// Waits until a journal holds all rows of its shard, or is given up.
    ///
    /// # Errors
    /// Why its first checkpoint cannot be made at present.
    pub async fn based(&self, id: JournalId) -> Result<(), LogError> {
        self.queue.checkpointer.ring();
        let look = || match self.journal(id) {
            Some(journal) if journal.state().checkpointed < journal.base => {
                let failure = self.failure();
                let error = failure.or_else(|| self.queue.state().no_checkpoint.clone());
                error.map(Err)
            }
            _ => Some(Ok(())),
        };
        self.queue.until(look).await
    }

    /// Lets a request order entries; waits while the disk is behind.
    ///
    /// # Errors
    /// [`Refusal::Unavailable`]: the disk is full, has failed, or stays behind.
    pub async fn admit(&self) -> Result<(), Refusal> {
        self.queue.admit().await
    }

    /// Why pushes are refused, if they are.
    #[must_use]
    pub fn fault(&self) -> Option<String> {
        self.queue.state().fault()
    }

    /// What has ended the log for this process, if anything has.
    #[must_use]
    pub fn failure(&self) -> Option<LogError> {
        self.queue.state().failed.clone()
    }

    /// Its figures, at most a checkpoint old.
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

    /// Ends long work on a journal that nobody needs any more.
    fn check_wanted(&self, journal: &Journal) -> Result<(), LogError> {
        match self.holds(journal.id) && !self.is_closed() {
            true => Ok(()),
            false => Err(LogError::Interrupted),
        }
    }
}

/// Writes the first manifest. Where journals are recorded, their log was removed: the manifest then
/// lists a segment that is missing, so that they are found damaged and not empty.
fn begin_log(disk: &dyn Disk, was_removed: bool) -> Result<Manifest, LogError> {
    let mut manifest = Manifest::new();
    if was_removed {
        let bytes = SEGMENT_BYTES_MIN;
        manifest.segments.push(SegmentFile { id: 1, bytes });
    }
    manifest.prepare(disk)?;
    Manifest::install(disk)?;
    Ok(manifest)
}

impl LogThreads {
    fn spawn(&self, name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let thread = thread::Builder::new().name(name.into()).spawn(work)?;
        lock(&self.threads).push(thread);
        Ok(())
    }

    /// Ends them and any recovery. No file is written after this.
    pub fn close(&self) {
        self.queue.state().closed = true;
        self.queue.writer.ring();
        self.queue.checkpointer.ring();
        for thread in lock(&self.threads).drain(..) {
            // A panic there has been printed already.
            let _ = thread.join();
        }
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
            "it is of log format {found}, this release reads {LOG_VERSION}: upgrade it"
        )),
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
