//! The bounds of back-pressure, of recovery, and of the catch-up of removed copies.

use super::CHECKPOINT_PIECE_BYTES;

/// A checkpoint counts as at least this size, because even a small one needs its fsyncs.
pub(crate) const CHECKPOINT_COST_BYTES_MIN: u64 = 4 * CHECKPOINT_PIECE_BYTES;

/// On a disk with slow fsyncs, up to this many of a checkpoint's fsyncs are merged into one.
pub(crate) const CHECKPOINT_SYNCS_MERGED: u64 = 8;

/// The most checkpoints that are written at once. The simulation has one thread.
pub(crate) const CHECKPOINTS_AT_ONCE: u64 = if cfg!(mneme_simulation) { 1 } else { 4 };

/// Under back-pressure, a push of up to this size may overtake larger ones.
pub(crate) const SMALL_PUSH_BYTES: u64 = 256 << 10;

/// How long room in the log is reserved for a push that has passed the back-pressure.
pub(crate) const LOG_ROOM_RESERVED_MS: u64 = 100;

/// The bytes of the log that a recovery reads at once, unless one group is larger.
pub(crate) const REPLAY_BYTES: u64 = 64 * CHECKPOINT_PIECE_BYTES;

/// The smallest tables are recovered ahead of the others, up to 1/N of all bytes.
pub const EARLY_TABLES_PART: u64 = 8;

/// A primary notes the deletion of up to 1/N of its rows for a removed copy, at 8 B each.
pub(crate) const NOTED_DELETIONS_PART: u64 = 4;

/// The deletions that even a small shard notes.
pub(crate) const NOTED_DELETIONS_MIN: u64 = 4096;

/// The most entries that a removed copy and its primary compare to find a common one.
pub(crate) const COMPARED_ENTRIES_MAX: usize = 1024;

/// How long removed copies stay in memory after their node has last been given a copy.
pub const REMOVED_KEPT_MS: u64 = 600_000;

/// How long after its last page an unfinished scan still postpones a hand-over that can wait.
pub(crate) const SCAN_IDLE_MS: u64 = 60_000;

/// With less free disk space than this, in percent of the log's size, the copies that keep the log
/// from being cut give up their catch-up. The space that is left takes their files.
pub(crate) const FREE_PERCENT_OF_LOG_MIN: u64 = 50;
