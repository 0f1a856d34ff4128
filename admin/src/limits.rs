//! Every bound of imports, exports and reports, with its reason.

use std::time::Duration;

pub(crate) use mneme_reports::limits::LAST_USE_WAIT;
pub use mneme_reports::limits::{MOVE_GROUPS_SHOWN, TABLES_COUNTED_MAX};

/// The deadline of one step of an import, export or seal when none is given. It is extended while
/// the nodes make progress.
pub const LONG_STEP_DEADLINE: Duration = mneme_client::limits::LONG_STEP_DEADLINE;

/// How long an import waits for memory that is being freed. A table that was just dropped returns
/// its regions within moments.
pub const MEMORY_FREED_WITHIN: Duration = Duration::from_secs(2);

/// How often an import checks the free memory while it waits.
pub const MEMORY_ASKED_EVERY: Duration = Duration::from_millis(200);

/// How often an import that replaces rows polls for heartbeats, which nodes send twice a second.
pub const HEARTBEATS_ASKED_EVERY: Duration = Duration::from_millis(50);

/// How many pulls `mneme where` makes to time a path. The first pull opens the connection.
pub const PATH_PROBES: usize = 8;

/// How long an import that has emptied its table waits for the old rows' memory. A node frees it
/// once every client that reads it directly has released it, or that client's lease has expired.
pub const MEMORY_DRAINED_WITHIN: Duration = Duration::from_mins(1);

/// A scan may restart shards this many times its shard count: enough for a move and a fail-over.
pub(crate) const SCAN_RESTARTS_PER_SHARD: u32 = 2;

/// By default, one in this many snapshots with `--since latest` is a full one. With a daily backup
/// of which seven are kept, a deleted row is then gone after 20 days.
pub(crate) const FULL_SNAPSHOT_EVERY: u32 = 14;

/// How many times an erasure processes a table again because the table got another version
/// meanwhile.
pub(crate) const ERASURE_ROUNDS_MAX: u32 = 3;

/// The default deadline of an erasure's pushes. It outlasts a fail-over, but not a dead node.
pub(crate) const ERASURE_PUSH_DEADLINE: Duration = Duration::from_secs(20);

/// Rows that a dry run shows.
pub const PREVIEW_ROWS: u64 = 5;

/// The number of values per row in a dry run's text output. Its JSON has all of them.
pub const PREVIEW_VALUES: usize = 8;

/// The concurrent requests of a snapshot, restore or verification, per node or local directory.
/// With several in flight, reading, hashing and disk waits overlap.
pub const SNAPSHOT_REQUESTS_PER_NODE: usize = 4;

/// The pause before each further attempt to begin a snapshot while a shard changes its primary.
pub(crate) const HAND_OVER_PAUSE: Duration = Duration::from_millis(200);

/// The pause before each retry of a snapshot. Their sum exceeds the time of a fail-over, and the
/// time that a stopping node needs to hand its shards over.
pub(crate) const SNAPSHOT_PAUSES: [Duration; 4] = [
    Duration::from_secs(1),
    Duration::from_secs(2),
    Duration::from_secs(4),
    Duration::from_secs(8),
];

/// How long an interrupted snapshot waits for its start to complete, so that it can remove the
/// marker that lists it as unfinished.
pub(crate) const BEGIN_WAIT: Duration = Duration::from_secs(2);

/// A command locks its temporary folder within this time. An older, unlocked one is abandoned.
pub(crate) const COPY_LOCKED_WITHIN: Duration = Duration::from_mins(1);

/// How long a failed snapshot waits for a node to remove its files. The node goes on afterwards.
pub(crate) const ABANDON_WAIT: Duration = Duration::from_secs(10);

/// Below this row count, a node always has the memory to write a shard's snapshot incrementally. It
/// has at least 16 MiB to compare the shard with the base snapshot, 2 MiB of it for changed rows.
pub(crate) const ALWAYS_COMPARED_ROWS: u64 =
    (14 << 20) / mneme_snapshot::limits::BASE_BYTES_PER_ROW;

/// The most threads of a restore or a verification. For a repository, they only wait for nodes.
pub const SNAPSHOT_THREADS_MAX: usize = 512;

/// The most tables that a snapshot of all tables captures in one round. Each uses a lane (a stream
/// of rows into one file) on each of its nodes, so three quarters of a node's lanes stay free.
pub const SNAPSHOT_ROUND_TABLES_MAX: usize = 64;

/// The most files that a snapshot into a local directory streams rows to at once. Each stream
/// (lane) takes a thread and two of the usual 1024 file descriptors.
pub(crate) const SNAPSHOT_ROUND_LANES_HERE_MAX: usize = 256;

/// How often a client that writes a snapshot sends the nodes a keep-alive. A node that is holding
/// pushes back for the snapshot aborts it after three seconds without one.
pub const LANES_RENEWED_EVERY: Duration = Duration::from_millis(500);

/// How often a snapshot or a restore reports its progress and looks for a signal.
pub const PROGRESS_EVERY: Duration = Duration::from_millis(100);

/// Waiting for shard moves fails if a node neither sends a heartbeat nor is declared dead within
/// this time. It is many times the length of a node's lease.
pub(crate) const HEARTBEAT_AWAITED_MAX: Duration = Duration::from_secs(30);

/// How often the catalogue is polled while a command waits for shard moves.
pub const MOVES_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Waiting for shard moves fails once they have been blocked for this long. This exceeds the time
/// of a fail-over, and the back-off after a failed attempt to copy a shard.
pub const MOVES_BLOCKED_MAX: Duration = Duration::from_secs(8);

/// How many times a version that replaces all rows is published again after a concurrent publish of
/// its table. Each further try needs another publish within one round trip.
pub(crate) const PUBLISH_TRIES: u32 = 8;

/// The most copies of shards that one command publishes: those of the largest table, which fit a
/// control message.
pub(crate) const SWITCHED_REPLICAS_MAX: usize =
    (mneme_proto::limits::SHARDS_MAX * mneme_proto::limits::REPLICAS_MAX) as usize;

/// How long a load retries a node that has not yet noticed the end of a catalogue rebuild. Nodes
/// check once a second.
pub(crate) const REBUILD_NOTICED_WITHIN: Duration = Duration::from_secs(3);

/// How long a merge asks for another copy of its base. A dead node's lease ends within 2.5 s.
pub(crate) const FAIL_OVER_WITHIN: Duration = Duration::from_secs(10);

/// How long an import waits for Redis to accept its connection.
pub const REDIS_CONNECT_WITHIN: Duration = Duration::from_secs(10);

/// The keys that an import asks Redis for at a time. Redis serves nobody else for the millisecond
/// that this takes.
pub const REDIS_KEYS_AT_ONCE: u32 = 1000;

/// The largest value that is fetched from Redis: the largest row of 8-bit elements, given as f32.
pub(crate) const REDIS_VALUE_BYTES_MAX: u64 = 4 * mneme_proto::limits::ROW_BYTES_MAX as u64;

/// The size limit of a model's `config.json`. A quantized model's file may list every module.
pub(crate) const MODEL_CONFIG_BYTES_MAX: u64 = 64 << 20;

/// The size limit for reading a backup file: eight times the catalogue's largest response.
pub(crate) const BACKUP_BYTES_MAX: u64 = 64 << 20;

/// How often a restore looks for new heartbeats: a fifth of their interval.
pub(crate) const HEARTBEAT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The memory in which a task fills the parts of its uploads to S3. As much again is being sent.
pub(crate) const TASK_UPLOAD_BYTES: u32 = 64 << 20;

/// The most tensors, and rows of padding, that an export writes for one Engram layer.
pub(crate) const CHECKPOINT_PARTS_MAX: u64 = 1 << 16;

/// How often an import that waits for its file asks whether it should stop. A person notices no
/// delay of this length.
pub(crate) const INTERRUPT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// For how long a version of a bundle must have been unused before a prune drops it, by default.
pub(crate) const PRUNE_IDLE_DEFAULT: Duration = Duration::from_mins(10);

/// The shortest idle time that a prune accepts. Open handles are reported every 2 s, and one report
/// may be lost.
pub(crate) const PRUNE_IDLE_MIN: Duration = Duration::from_secs(5);

/// The pulls per second from which a table that is about to be emptied counts as being in use.
pub(crate) const SERVED_PULLS_PER_S: f64 = 5.0;

/// The disk space that a node needs beside the rows that it keeps during an import: its own
/// reserve, and a margin for the log.
pub(crate) const KEPT_DISK_RESERVE_BYTES: u64 = 16 << 20;
