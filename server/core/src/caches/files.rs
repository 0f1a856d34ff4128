//! The files in a node's `--cache-dir`, one for each shard of a cache that has a disk. They have no
//! name, no format and no fsync: their contents end with the process.
//!
//! Writes go through the page cache, which absorbs bursts. Reads bypass it where they can.

use std::cell::RefCell;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use mneme_host::blocking::NiceThreads;
use mneme_host::disk;
use mneme_host::sync::lock;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use rustix::fs::{Advice, OFlags, fadvise};
use tokio::sync::Notify;

use crate::clock::now_ms;
use crate::limits::{
    CACHE_DISK_PAUSE_MS, CACHE_DISK_SPARE_PART, CACHE_FAILED_READS_MAX, CACHE_FILE_ALLOCATED_BYTES,
    CACHE_FILE_CACHED_BYTES, CACHE_FILE_FREED_WITHIN_MS, CACHE_FILE_RETRIED_AFTER_MS,
    DISK_READ_STALL,
};

/// The alignment of addresses, offsets and lengths that direct I/O requires.
const ALIGNMENT: usize = 4096;

/// A node's `--cache-dir`, with its threads and its health.
#[derive(Debug, Default)]
pub struct CacheDir {
    path: OnceLock<PathBuf>,
    /// The counters of values on disk.
    pub metrics: CacheMetrics,
    /// Started by the first cache that needs them.
    threads: OnceLock<Option<NiceThreads>>,
    room_bytes: AtomicU64,
    /// Held while a file's disk space is allocated.
    creating: Mutex<()>,
    reads: Activity,
    writes: Activity,
    /// The latest failure of a file, and until when that file is not used.
    failure: Mutex<(String, u64)>,
}

/// The metrics of all files. `metrics::disk` describes each.
#[derive(Debug, Default)]
pub struct CacheMetrics {
    pub(crate) bytes: Gauge,
    pub(crate) written_bytes: Counter,
    pub(crate) hits: Counter,
    pub(crate) errors: Counter,
    pub(crate) evicted_unwritten: Counter,
}

/// Operations that wait for the disk.
#[derive(Debug, Default)]
struct Activity {
    running: AtomicU64,
    /// When the last one ended, or the first one began.
    progress_ms: AtomicU64,
}

impl Activity {
    fn run<T>(&self, operation: impl FnOnce() -> T) -> T {
        if self.running.load(Ordering::SeqCst) == 0 {
            self.progress_ms.store(now_ms(), Ordering::SeqCst);
        }
        self.running.fetch_add(1, Ordering::SeqCst);
        let outcome = operation();
        self.progress_ms.store(now_ms(), Ordering::SeqCst);
        self.running.fetch_sub(1, Ordering::SeqCst);
        outcome
    }

    fn hangs(&self, now_ms: u64) -> bool {
        let stall_ms = DISK_READ_STALL.as_millis() as u64;
        self.running.load(Ordering::SeqCst) > 0
            && now_ms > self.progress_ms.load(Ordering::SeqCst) + stall_ms
    }
}

impl CacheDir {
    /// Makes the directory if necessary, and checks that files can be created in it.
    pub fn check(path: &Path) -> io::Result<()> {
        std::fs::create_dir_all(path)?;
        Handles::create(path)?;
        disk::free_bytes(path).map(drop)
    }

    /// Begins to use the folder at `path`.
    pub fn open(&self, path: PathBuf) {
        self.path.get_or_init(|| path);
        self.measure();
    }

    /// Whether a folder is in use.
    pub fn is_open(&self) -> bool {
        self.path.get().is_some()
    }

    /// Updates [`CacheDir::room_bytes`]. It may wait for the disk.
    pub fn measure(&self) {
        if let Some(free) = self.path.get().and_then(|own| disk::free_bytes(own).ok()) {
            let all = free + self.metrics.bytes.get() as u64;
            let room = all - all / CACHE_DISK_SPARE_PART;
            self.room_bytes.store(room.max(1), Ordering::Relaxed);
        }
    }

    /// The bytes that the files of all caches may take together; 0 without a directory.
    pub fn room_bytes(&self) -> u64 {
        self.room_bytes.load(Ordering::Relaxed)
    }

    fn hangs(&self, now_ms: u64) -> bool {
        self.reads.hangs(now_ms) || self.writes.hangs(now_ms)
    }

    /// A message for the operator, if some cache cannot use its file.
    pub fn problem(&self) -> Option<String> {
        let (failure, until_ms) = &*lock(&self.failure);
        let why = if self.hangs(now_ms()) {
            "the disk under its --cache-dir hangs: check it"
        } else if now_ms() < *until_ms {
            failure
        } else {
            return None;
        };
        Some(format!("a cache runs without its disk, because {why}"))
    }

    pub(crate) fn threads(&self) -> Option<&NiceThreads> {
        let start = || {
            let started = NiceThreads::start("mneme-cache", 0);
            let log = |error: &io::Error| tracing::error!(%error, "caches cannot use their disk");
            started.inspect_err(log).ok()
        };
        self.threads.get_or_init(start).as_ref()
    }
}

/// An open file.
#[derive(Debug)]
struct Handles {
    cached: File,
    /// `None` if the file system has no direct I/O.
    direct: Option<File>,
}

impl Handles {
    fn create(folder: &Path) -> io::Result<Self> {
        let path = folder.join(format!("mneme-cache-{:016x}", mneme_host::random::<u64>()));
        let mut options = OpenOptions::new();
        let mut direct = options.read(true).clone();
        options.write(true).create_new(true).mode(0o600);
        direct.custom_flags(OFlags::DIRECT.bits() as i32);
        let cached = options.open(&path)?;
        let direct = direct.open(&path).ok();
        std::fs::remove_file(&path)?;
        Ok(Self { cached, direct })
    }
}

/// The file of one shard.
#[derive(Debug)]
pub(crate) struct ShardFile {
    pub(crate) dir: Arc<CacheDir>,
    bytes: u64,
    /// The memory that the indexes of all the node's files may take together.
    indexes_bytes: u64,
    wanted_since_ms: u64,
    handles: OnceLock<Handles>,
    /// Whether a thread is making or writing the file. It changes under the shard's lock.
    pub(crate) has_writer: AtomicBool,
    /// Notified when a load or a spill has ended.
    pub(crate) moved: Notify,
    rests_until_ms: AtomicU64,
    /// The reads that have failed in a row.
    failed_reads: AtomicU64,
    written_bytes: AtomicU64,
}

impl ShardFile {
    pub(crate) fn new(dir: &Arc<CacheDir>, bytes: u64, indexes_bytes: u64) -> Self {
        Self {
            dir: Arc::clone(dir),
            bytes,
            indexes_bytes,
            wanted_since_ms: now_ms(),
            handles: OnceLock::new(),
            has_writer: AtomicBool::new(false),
            moved: Notify::new(),
            rests_until_ms: AtomicU64::new(0),
            failed_reads: AtomicU64::new(0),
            written_bytes: AtomicU64::new(0),
        }
    }

    pub(crate) fn exists(&self) -> bool {
        self.handles.get().is_some()
    }

    /// This file's share of the memory for indexes, by its size (I-12).
    pub(crate) fn index_bytes_max(&self) -> u64 {
        let all = self.bytes.max(self.dir.metrics.bytes.get() as u64);
        (self.indexes_bytes as f64 * self.bytes as f64 / all as f64) as u64
    }

    /// False while the disk hangs, and for a while after the file has failed.
    pub(crate) fn is_usable(&self, now_ms: u64) -> bool {
        now_ms >= self.rests_until_ms.load(Ordering::Relaxed) && !self.dir.hangs(now_ms)
    }

    /// Stops using the file for a while, and tells operators why.
    pub(crate) fn fail(&self, error: &io::Error) {
        let why = match error.kind() {
            _ if !self.dir.is_open() => "the node was started without --cache-dir: give one".into(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                "the disk under its --cache-dir is full: make room".into()
            }
            _ => format!("the disk under its --cache-dir fails: {error}: check it"),
        };
        tracing::warn!("a cache of this node runs without its disk, because {why}");
        let until_ms = now_ms() + CACHE_DISK_PAUSE_MS;
        self.rests_until_ms.store(until_ms, Ordering::Relaxed);
        *lock(&self.dir.failure) = (why, until_ms);
    }

    /// Creates the file and allocates its space, unless it exists or must wait for free space.
    pub(crate) fn create(&self) -> io::Result<()> {
        if self.exists() {
            return Ok(());
        }
        let CacheDir { path, writes, .. } = &*self.dir;
        let folder = path.get().ok_or(io::ErrorKind::NotFound)?;
        let _turn = lock(&self.dir.creating);
        let has_others = self.dir.metrics.bytes.get() > 0;
        // A failed allocation fills the disk for a moment, and the node's log may be on it.
        if writes.run(|| disk::free_bytes(folder))? < self.bytes {
            if !has_others || now_ms() > self.wanted_since_ms + CACHE_FILE_FREED_WITHIN_MS {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let until_ms = now_ms() + CACHE_FILE_RETRIED_AFTER_MS;
            self.rests_until_ms.store(until_ms, Ordering::Relaxed);
            return Ok(());
        }
        let handles = writes.run(|| Handles::create(folder))?;
        for offset in (0..self.bytes).step_by(CACHE_FILE_ALLOCATED_BYTES as usize) {
            let bytes = CACHE_FILE_ALLOCATED_BYTES.min(self.bytes - offset);
            writes.run(|| disk::allocate(&handles.cached, offset, bytes))?;
        }
        self.handles.get_or_init(|| handles);
        self.dir.metrics.bytes.inc_by(self.bytes as i64);
        Ok(())
    }

    fn handles(&self) -> io::Result<&Handles> {
        Ok(self.handles.get().ok_or(io::ErrorKind::NotFound)?)
    }

    /// Writes `bytes`, and zeros up to the end of their last page.
    pub(crate) fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let file = &self.handles()?.cached;
        let padded = bytes.len().next_multiple_of(ALIGNMENT);
        let parts = [bytes, &[0; ALIGNMENT][..padded - bytes.len()]];
        self.dir.writes.run(|| {
            disk::write_at(file, offset, &parts)?;
            let padded = padded as u64;
            self.dir.metrics.written_bytes.inc_by(padded);
            let before = self.written_bytes.fetch_add(padded, Ordering::Relaxed);
            if before % CACHE_FILE_CACHED_BYTES + padded >= CACHE_FILE_CACHED_BYTES {
                // This starts to write the newest pages back, and frees those that are written.
                fadvise(file, 0, None, Advice::DontNeed).ok();
            }
            Ok(())
        })
    }

    /// Calls `take` with the `bytes` at `offset`.
    pub(crate) fn read<T>(
        &self,
        offset: u64,
        bytes: usize,
        take: impl FnOnce(&[u8]) -> T,
    ) -> io::Result<T> {
        thread_local! {
            static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
        }
        let Handles { cached, direct } = self.handles()?;
        let padded = bytes.next_multiple_of(ALIGNMENT);
        BUFFER.with_borrow_mut(|buffer| {
            buffer.resize(buffer.len().max(padded + ALIGNMENT), 0);
            let start = buffer.as_ptr().align_offset(ALIGNMENT);
            let out = &mut buffer[start..][..padded];
            let read = self.dir.reads.run(|| {
                match disk::read_at(direct.as_ref().unwrap_or(cached), out, offset) {
                    // The file system wants a larger alignment.
                    Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                        disk::read_at(cached, out, offset)
                    }
                    read => read,
                }
            });
            let failed = &self.failed_reads;
            match &read {
                Ok(()) => failed.store(0, Ordering::Relaxed),
                Err(_) if failed.fetch_add(1, Ordering::Relaxed) < CACHE_FAILED_READS_MAX => {}
                Err(error) => self.fail(error),
            }
            read.map(|()| take(&out[..bytes]))
        })
    }
}

impl Drop for ShardFile {
    /// Closing a large file frees its blocks, which takes long.
    fn drop(&mut self) {
        if let Some(handles) = self.handles.take()
            && let Some(threads) = self.dir.threads()
        {
            let (gauge, bytes) = (self.dir.metrics.bytes.clone(), self.bytes);
            threads.spawn_blocking(move || {
                drop(handles);
                gauge.dec_by(bytes as i64);
            });
        }
    }
}
