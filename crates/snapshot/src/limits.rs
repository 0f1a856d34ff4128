//! Every bound of snapshot files, with its reason.

// A build without S3 uses none of its bounds.
#![cfg_attr(not(feature = "s3"), allow(dead_code))]

use std::time::Duration;

use mneme_proto::limits::{CONTROL_BODY_BYTES_MAX, PUSH_VALUE_BYTES_MAX, SNAPSHOT_CHUNK_BYTES};

/// The most bytes that one `Read` request returns. They must fit a control message.
pub const READ_BYTES_MAX: u32 = CONTROL_BODY_BYTES_MAX / 2;

/// The largest file of a manifest. It travels in one control message, and holds 30,000 shards.
pub const MANIFEST_BYTES_MAX: usize = CONTROL_BODY_BYTES_MAX as usize - (64 << 10);

/// A part of a larger manifest ends with the table that fills this size. A table takes up to 2 MB.
pub(crate) const MANIFEST_PART_BYTES: usize = MANIFEST_BYTES_MAX / 2;

/// The most parts of a manifest. They hold the million shards that a cluster may have.
pub(crate) const MANIFEST_PARTS_MAX: usize = 128;

/// The largest chunk of rows or hashes. A writer ends a chunk with the row that fills it.
pub const ROWS_CHUNK_BYTES_MAX: u32 = 4 << 20;

/// The largest index of a shard. It has a bit for each row, and some bytes for each chunk.
pub(crate) const INDEX_BYTES_MAX: u32 = 1 << 30;

/// The most rows of a snapshot. The sum of their sizes still fits 64 bits.
pub const ROWS_MAX: u64 = 1 << 44;

/// Rows in one chunk of hashes, which makes it 2 MiB at most.
pub const HASHES_PER_CHUNK: usize = 1 << 16;

/// The size up to which chunks of hashes are read at once. It bounds the memory of a verification.
pub(crate) const HASHES_READ_BYTES: u64 = 4 << 20;

/// Two chunks are fetched in one read if the gap between them is at most this. A file interleaves
/// the chunks of several shards, and reading the gap is faster than a second S3 request.
pub(crate) const GAP_BYTES_MAX: u64 = 2 << 20;

/// The memory that an incremental snapshot needs per row of the earlier shard that it compares
/// with: the row's hashes, 1.5 hash table slots, an "unchanged" flag and the index's bits.
pub const BASE_BYTES_PER_ROW: u64 = 40;

/// An incremental snapshot uses an earlier file only while at least one in this many of the rows
/// that a shard wrote there are still current. Otherwise it rewrites them, so old files can be
/// freed.
pub const CURRENT_ROWS_ONE_IN: u64 = 4;

/// The most earlier files that one shard of a snapshot uses. It bounds what a restore must open.
pub const EARLIER_FILES_MAX: usize = 32;

/// The age at which `prune` assumes that the writer of an unfinished snapshot has died.
pub const UNFINISHED_KEPT: Duration = Duration::from_hours(24);

/// Like [`UNFINISHED_KEPT`], for a job that publishes a version, which may run for days.
pub(crate) const STAGING_KEPT: Duration = Duration::from_hours(7 * 24);

/// The threads with which `prune` reads a snapshot that it keeps. Several let reading and hashing
/// overlap.
pub(crate) const PRUNE_THREADS: usize = 4;

/// The least size of the parts of an upload to S3, and the size of reads from it. Smaller requests
/// would spend most of their time waiting for the first byte.
pub const S3_PART_BYTES: u64 = 8 << 20;

/// The disk space that upload parts in temporary files must leave free for the node's log.
pub(crate) const DISK_SPARED_BYTES: u64 = 128 << 20;

/// The most parts that S3 takes for one object.
pub(crate) const S3_PARTS_MAX: u64 = 10_000;

/// The parts or ranges that an export or an import has under way. One connection to Amazon's S3
/// carries less than 100 MB/s.
pub(crate) const S3_PARTS_AT_ONCE: usize = 8;

/// The size from which a request waits for its turn on a slow link. A smaller one hardly delays the
/// part that is being sent.
pub(crate) const S3_TURN_BYTES_MIN: u64 = 256 << 10;

/// How long a failing request to S3 is retried. This outlasts a one-minute outage, and is well
/// below the 15 minutes for which the request's signature is valid.
pub const S3_RETRIED_FOR: Duration = Duration::from_mins(2);

/// The retry limit for a server that has never answered, whose address is more likely wrong.
pub(crate) const S3_FIRST_RETRIED_FOR: Duration = Duration::from_secs(10);

/// The first and the longest pause before a request to S3 is repeated.
pub(crate) const S3_PAUSES: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(2)];

/// How long a request to S3 must keep failing before a warning is logged.
pub(crate) const S3_WARNED_AFTER: Duration = Duration::from_secs(5);

/// How long a failed upload waits for S3 to drop its parts, before its error is reported.
pub(crate) const S3_ABORT_WAIT: Duration = Duration::from_secs(2);

/// Attempts of an export's upload if the server loses it, as some servers do when they restart.
pub(crate) const S3_UPLOAD_ATTEMPTS: usize = 3;

const _: () = assert!(
    SNAPSHOT_CHUNK_BYTES + 2 * PUSH_VALUE_BYTES_MAX as usize <= ROWS_CHUNK_BYTES_MAX as usize
);
