//! The memory of a node outside its pools, its mappings, and its pace of background work.

use std::time::Duration;

use super::{LOG_BACKLOG_BYTES_MAX, REPLY_BYTES_MAX, REPLY_IDLE_BYTES_MAX, SAVED_BYTES_MAX};

/// The bytes that a node may use beside its pools (I-12). Each use has a fixed share, so that none
/// starves another. The rest is for the program, links and frames.
#[derive(Debug, Clone, Copy)]
pub struct Budget {
    /// The memory beside the pools.
    pub bytes: u64,
    /// The number of threads that share it.
    pub serving_threads: usize,
    /// The bytes for the hot rows of tables on disk, if an operator has set them.
    pub disk_cache: Option<u64>,
}

impl Default for Budget {
    /// The least budget at which no share is cut, on a host without a limit.
    fn default() -> Self {
        Self {
            bytes: 4 << 30,
            serving_threads: 1,
            disk_cache: None,
        }
    }
}

impl Budget {
    pub(crate) fn replies(self) -> usize {
        (self.bytes as usize / 8).min(REPLY_BYTES_MAX)
    }

    /// The idle reply buffers of one thread.
    pub(crate) fn idle_replies(self) -> usize {
        (self.bytes as usize / 16 / self.serving_threads).min(REPLY_IDLE_BYTES_MAX)
    }

    /// The pages of scans that one tenant may have under way. Each takes up to four times its size.
    pub(crate) fn scans(self) -> usize {
        (self.bytes as usize / 16 / (4 * SCAN_PAGE_BYTES)).clamp(2, 64)
    }

    /// The sessions of primaries. Backups cannot refuse or expire theirs.
    pub(crate) const fn sessions(self) -> u64 {
        self.bytes / 16
    }

    /// The entries that wait for the log, which also bounds a group that a recovery reads at once.
    pub(crate) fn log_backlog(self) -> u64 {
        (self.bytes / 16).clamp(1 << 20, LOG_BACKLOG_BYTES_MAX)
    }

    /// The rows that snapshots save from pushes.
    pub(crate) fn saved_rows(self) -> usize {
        (self.bytes as usize / 8).min(SAVED_BYTES_MAX)
    }

    /// The indexes of the files of all caches.
    pub(crate) const fn cache_indexes(self) -> u64 {
        self.bytes / 8
    }

    /// The hot rows of tables on disk.
    pub(crate) fn hot_rows(self) -> u64 {
        (self.disk_cache).unwrap_or((self.bytes / 8).min(HOT_ROWS_BYTES_MAX))
    }
}

/// The most memory by default for the hot rows of tables on disk. The page cache has the rest. It
/// is tiny in the simulation, so that pulls there read from the faulty disks.
pub(crate) const HOT_ROWS_BYTES_MAX: u64 = if cfg!(mneme_simulation) {
    256
} else {
    256 << 20
};

/// The memory that the index of a cache's file takes for a value, without the list of its blocks.
pub(crate) const CACHE_COPY_INDEX_BYTES: u64 = 256;

/// The bytes of a sealed table that are converted to huge pages at each tick while the node serves
/// pulls, which wait for the conversion.
pub const GATHERED_BYTES_BESIDE_PULLS: u64 = 8 << 20;

/// The bytes of rows in a page of a scan.
pub(crate) const SCAN_PAGE_BYTES: usize = 1 << 20;

/// A push session expires when it has been idle for this much of its shard's time.
pub(crate) const SESSION_IDLE_MS_MAX: u64 = 86_400_000;

/// How often a node looks for such sessions.
pub(crate) const SESSIONS_EXPIRED_EVERY_MS: u64 = 600_000;

/// The mappings that are counted for a region: its rows, and its index or the ages of its rows.
pub const MAPPINGS_PER_REGION: u64 = 2;

/// How long a count of the mappings is reused. Counting 30,000 takes a few percent of that.
pub(crate) const MAPPINGS_COUNTED_EVERY: std::time::Duration = std::time::Duration::from_secs(2);

/// The mappings that stay free for threads, buffers and shards that grow. A thread takes four.
pub(crate) const MAPPINGS_SPARE: u64 = 768;
/// The same for each core.
pub(crate) const MAPPINGS_SPARE_PER_CORE: u64 = 32;

/// The time over which a node measures how busy it is with pulls.
pub(crate) const PULLS_MEASURED_FOR: Duration = Duration::from_millis(50);

/// The rate of pulls that takes about a quarter of a thread, including the fixed cost of requests.
/// At this rate and above, background work is slowed the most.
pub(crate) const BUSY_BYTES_PER_S: f64 = 200e6;

/// The rate at which a busy node reads rows for snapshots, for each serving thread. It takes about
/// a tenth of that thread's core.
pub(crate) const BUSY_SNAPSHOT_BYTES_PER_S: f64 = 40e6;

/// A node that serves pulls works on rows in bulk with 1/N of its cores.
pub(crate) const BULK_CORES_PART: usize = 4;

/// The size of a piece for a new copy while pushes wait behind such pieces.
pub(crate) const COPY_PIECE_BYTES_BESIDE_PUSHES: usize = 128 << 10;
