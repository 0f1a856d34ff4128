//! Every bound of snapshot files, with its reason.

use std::time::Duration;

use mneme_proto::limits::{CONTROL_BODY_BYTES_MAX, PUSH_VALUE_BYTES_MAX, SNAPSHOT_CHUNK_BYTES};

/// The most bytes that one `Read` request returns. They must fit a control message.
pub const READ_BYTES_MAX: u32 = CONTROL_BODY_BYTES_MAX / 2;

/// The largest manifest. It travels in one control message, and this is enough for 30,000 shards.
pub const MANIFEST_BYTES_MAX: usize = CONTROL_BODY_BYTES_MAX as usize - (64 << 10);

/// The largest chunk of rows or hashes. A writer ends a chunk with the row that fills it.
pub const ROWS_CHUNK_BYTES_MAX: u32 = 4 << 20;

/// The largest index of a shard. It has a bit for each row, and some bytes for each chunk.
pub const INDEX_BYTES_MAX: u32 = 1 << 30;

/// The most rows of a snapshot. The sum of their sizes still fits 64 bits.
pub const ROWS_MAX: u64 = 1 << 44;

/// Rows in one chunk of hashes, which makes it 1.5 MiB at most.
pub const HASHES_PER_CHUNK: usize = 1 << 16;

/// An incremental snapshot uses an earlier file only while at least one in so many of the rows that
/// a shard wrote there are still current. It writes the others again, so that old files can go.
pub const CURRENT_ROWS_ONE_IN: u64 = 4;

/// The most earlier files that one shard of a snapshot uses. It bounds what a restore must open.
pub const EARLIER_FILES_MAX: usize = 32;

/// The age from which `prune` takes an unfinished snapshot for one whose writer has died.
pub const UNFINISHED_KEPT: Duration = Duration::from_secs(24 * 3600);

/// The threads with which `prune` reads a snapshot that it keeps. Several let reading and hashing
/// overlap.
pub const PRUNE_THREADS: usize = 4;

/// The size of the parts of an upload to S3, and of reads from it. Smaller requests would spend
/// most of their time waiting for the first byte.
pub const S3_PART_BYTES: usize = 8 << 20;

/// The size of parts doubles after so many, because S3 takes at most 10,000 for one object.
pub const S3_PARTS_OF_ONE_SIZE: usize = 1000;

/// How often a failed request to S3 is repeated. The pauses add up to several seconds.
pub const S3_RETRIES: usize = 8;

/// The longest pause before a request to S3 is repeated.
pub const S3_PAUSE_MAX: Duration = Duration::from_secs(2);

/// The time after which a failed request to S3 is not repeated.
pub const S3_RETRIED_FOR: Duration = Duration::from_secs(60);

const _: () = assert!(
    SNAPSHOT_CHUNK_BYTES + 2 * PUSH_VALUE_BYTES_MAX as usize <= ROWS_CHUNK_BYTES_MAX as usize
);
