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
pub(crate) const MEND_PAUSE: Duration = Duration::from_millis(250);

/// The blocks that a scrub reads at once when it searches a damaged file for the bad ones.
pub(crate) const SCRUB_BLOCKS_AT_ONCE: u64 = 256;

/// The blocks that are timed for `mneme where`: enough for a median, and quick on a slow disk.
pub(crate) const TIMED_BLOCKS: usize = 5;
