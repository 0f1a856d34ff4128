//! The bounds of checking files, and of offering them to other nodes.

use std::time::Duration;

/// The default time between two checks of a file.
pub const SCRUB_INTERVAL_DEFAULT: Duration = Duration::from_hours(7 * 24);

/// The most that the background scrub reads: 18 TiB in a week.
pub const SCRUB_BYTES_PER_S: u64 = 32 << 20;

/// The read rate of requested scrubs. They run one at a time, so the log keeps a share of the disk.
pub const SCRUB_REQUESTED_BYTES_PER_S: u64 = 512 << 20;

/// The least and the most time between two searches for files that are due, missing or still
/// damaged.
pub const SCRUB_PAUSE: [Duration; 2] = [Duration::from_secs(1), Duration::from_mins(10)];

/// How often a node warns of a renewal of its log that has not ended. Checkpoints of a few
/// terabytes take less.
pub const RENEWAL_WARNED_EVERY: Duration = Duration::from_hours(6);

/// How long a search for an erasure waits until a table that was just sealed has its mutable rows
/// on disk, and how often it looks.
pub const REPLACED_WRITTEN_WITHIN: Duration = Duration::from_mins(1);
/// How often a search checks whether a replaced table's rows have been written to disk.
pub const REPLACED_WRITTEN_POLL: Duration = Duration::from_millis(50);

/// A requested scrub that makes no progress for this long is aborted.
pub const SCRUB_STALL: Duration = Duration::from_mins(1);

/// How long a requested scrub waits for the catalogue to replace copies that are out of service.
pub const SCRUB_REPAIR_WAIT: Duration = Duration::from_secs(10);

/// The slots whose checksums are compared under one hold of a shard's lock.
pub(crate) const SCRUB_SLOTS_AT_ONCE: u64 = 256;

/// How long a node waits for a table's lock before it offers the table's files without it. A task
/// that writes to a hung disk holds the lock for ever.
pub const OFFER_LOCK_WAIT: Duration = Duration::from_millis(300);

/// An offer of files to another node expires after this idle time. A later read recreates it.
pub const OFFER_IDLE: Duration = Duration::from_secs(30);

/// How often a node looks for staged versions that it lacks, and for copies that it must check.
pub const VERSIONS_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest and the longest pause before a node asks again whether others have ended a load.
pub const STAGED_POLL: [Duration; 2] = [VERSIONS_INTERVAL, Duration::from_secs(10)];

/// The shortest and the longest pause before a node reads a version's files again, unless the
/// replica sets have changed.
pub const VERSIONS_RETRY: [Duration; 2] = [VERSIONS_INTERVAL, Duration::from_hours(24)];

/// The log positions of all shards of a table whose digests a node keeps. They fit a control frame.
pub const DIGEST_POINTS_MAX: usize = 1 << 16;

/// A digest follows the pushes for this long after its request, plus twice the request's time.
pub const DIGEST_KEPT_MS: u64 = 2000;
