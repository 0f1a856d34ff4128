//! The bounds of serving rows from the disk.

use std::time::Duration;

/// The most blocks that a serving thread reads from the page cache for one pull. Each takes a
/// system call, so a larger pull would hold up the thread's other requests.
pub(crate) const INLINE_BLOCKS_MAX: u64 = 64;

/// After a miss of the page cache, serving threads leave all reads to the disk threads this long.
pub(crate) const INLINE_PAUSE_MS: u64 = 100;

/// The most disk threads that one tenant's pulls use at once. Each may keep many reads in flight.
pub(crate) const DISK_THREADS_PER_TENANT: usize = 32;

/// Pulls that wait for the disk are refused when it has completed no read for this long. Clients
/// then have time to ask another copy within their default deadline.
pub(crate) const DISK_READ_STALL: Duration = Duration::from_secs(2);

/// The back-off after a failed repair of a bad block, since every pull of the block requests one.
pub const MEND_PAUSE: Duration = Duration::from_millis(250);

/// The blocks that a scrub reads at once when it searches a damaged file for the bad ones.
pub const SCRUB_BLOCKS_AT_ONCE: u64 = 256;

/// The blocks that are timed for `mneme where`: enough for a median, and quick on a slow disk.
pub const TIMED_BLOCKS: usize = 5;

/// A cache with a disk writes out its coldest values until 1/N of a shard is free or has a copy on
/// disk. A burst of puts of that size then loses no value.
pub(crate) const CACHE_EVICTABLE_PART: u64 = 2;

/// One request loads at most 1/N of a cache's shard, or it would evict its own values.
pub(crate) const CACHE_LOADED_PART: u64 = 2;

/// The most bytes of one read or write of a cache's file. Each thread has a buffer of this size.
pub(crate) const CACHE_EXTENT_BYTES: usize = 1 << 20;

/// The most values that one tenant's gets read from disk at once.
pub(crate) const CACHE_THREADS_PER_TENANT: usize = 16;

/// The written bytes of a cache's file after which its pages are evicted from the page cache.
pub(crate) const CACHE_FILE_CACHED_BYTES: u64 = 32 << 20;

/// A cache's file gets its room in steps of this size, so that no step looks like a hung disk.
pub(crate) const CACHE_FILE_ALLOCATED_BYTES: u64 = 4 << 30;

/// A new file waits this long for its room before the disk counts as full. The file of a cache that
/// was cleared or dropped stays until the leases of its readers have ended.
pub(crate) const CACHE_FILE_FREED_WITHIN_MS: u64 = 30_000;

/// How often the node checks for that room meanwhile.
pub(crate) const CACHE_FILE_RETRIED_AFTER_MS: u64 = 100;

/// Caches leave 1/N of the space under `--cache-dir` free.
pub(crate) const CACHE_DISK_SPARE_PART: u64 = 20;

/// A cache's file has failed after this many read errors in a row. Fewer may be one bad sector.
pub(crate) const CACHE_FAILED_READS_MAX: u64 = 16;

/// How long a cache's file is left alone after it has failed.
pub(crate) const CACHE_DISK_PAUSE_MS: u64 = 60_000;
