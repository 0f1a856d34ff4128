//! Every bound of imports, exports and reports, with its reason.

use std::time::Duration;

/// The longest table list for which nodes are asked for exact row counts. A longer list shows the
/// counts from heartbeats, which are up to three seconds old.
pub const TABLES_COUNTED_MAX: usize = 32;

/// Deadline of one step of an import, export or seal when none is given: a step may copy or
/// sync gigabytes.
pub const LONG_STEP_DEADLINE: Duration = Duration::from_secs(600);

/// How long an import waits for memory that is being freed. A table that was just dropped returns
/// its regions within moments.
pub const MEMORY_FREED_WITHIN: Duration = Duration::from_secs(2);

/// How often an import checks the free memory while it waits.
pub const MEMORY_ASKED_EVERY: Duration = Duration::from_millis(200);

/// How often an import that replaces rows polls for heartbeats, which nodes send twice a second.
pub const HEARTBEATS_ASKED_EVERY: Duration = Duration::from_millis(50);

/// Pulls of a key that `where` makes to measure a path. The first one opens the connection.
pub const PATH_PROBES: usize = 8;

/// How long an import that has emptied its table waits for that memory. A node keeps it until every
/// reader has acknowledged, or until the lease of a silent one has ended.
pub const MEMORY_DRAINED_WITHIN: Duration = Duration::from_secs(60);

/// How often a scan may begin a shard anew, on average. That is enough for a move and a fail-over.
pub(crate) const SCAN_RESTARTS_PER_SHARD: u32 = 2;

/// Rows that a dry run shows.
pub const PREVIEW_ROWS: u64 = 5;

/// The number of values per row in a dry run's text output. Its JSON has all of them.
pub const PREVIEW_VALUES: usize = 8;

/// How long the copies of a table are compared if the caller names no deadline. Nodes read all
/// their rows in that time, and the comparison of a table under constant pushes stops after it.
pub const VERIFY_DEADLINE: Duration = Duration::from_secs(60);

/// The requests that a snapshot, a restore or a verification has under way for each node, or for a
/// directory. Several let reading, hashing and waiting for the disk overlap.
pub const SNAPSHOT_REQUESTS_PER_NODE: usize = 4;

/// The pause before each retry of a snapshot. Together they outlast a fail-over, or the hand-overs
/// of a node that stops.
pub(crate) const SNAPSHOT_PAUSES: [Duration; 4] = [
    Duration::from_secs(1),
    Duration::from_secs(2),
    Duration::from_secs(4),
    Duration::from_secs(8),
];

/// How long an interrupted snapshot waits for its start to complete, so that it can remove the
/// marker that lists it as unfinished.
pub(crate) const BEGIN_WAIT: Duration = Duration::from_secs(2);

/// An unlocked temporary folder older than this was left by a command that has ended.
pub(crate) const COPY_LOCKED_WITHIN: Duration = Duration::from_secs(60);

/// How long a failed snapshot waits for a node to remove its files. The node goes on afterwards.
pub(crate) const ABANDON_WAIT: Duration = Duration::from_secs(10);

/// A shard with fewer rows can always be compared with its base snapshot: a node has at least 16
/// MiB for the comparison, of which 2 MiB hold changed rows.
pub(crate) const ALWAYS_COMPARED_ROWS: u64 =
    (14 << 20) / mneme_snapshot::limits::BASE_BYTES_PER_ROW;

/// The most threads of a restore or a verification. With a repository each only waits for a node.
pub const SNAPSHOT_THREADS_MAX: usize = 512;

/// The most tables that a snapshot of all tables captures in one round. Each uses a lane (a stream
/// of rows into one file) on each of its nodes, so three quarters of a node's lanes stay free.
pub const SNAPSHOT_ROUND_TABLES_MAX: usize = 64;

/// The most lanes in one round of a snapshot into a directory. Each takes a thread and two of the
/// usual 1024 file descriptors.
pub(crate) const SNAPSHOT_ROUND_LANES_HERE_MAX: usize = 256;

/// The most that one shard adds to a manifest.
pub(crate) const MANIFEST_SHARD_BYTES_MAX: usize = 384;

/// How often a client that writes a snapshot sends the nodes a keep-alive. A node that is holding
/// pushes back for the snapshot aborts it after three seconds without one.
pub const LANES_RENEWED_EVERY: Duration = Duration::from_millis(500);

/// How often a snapshot or a restore reports its progress and looks for a signal.
pub const PROGRESS_EVERY: Duration = Duration::from_millis(100);

/// The most groups of shard moves that a text report lists.
pub const MOVE_GROUPS_SHOWN: usize = 20;

/// How long a wait for moves waits for a node to send a heartbeat or be declared dead. It is many
/// leases.
pub(crate) const HEARTBEAT_AWAITED_MAX: Duration = Duration::from_secs(30);

/// How often a wait for moves asks the catalogue.
pub const MOVES_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A wait for moves fails when they have been blocked for this long. It is longer than a fail-over,
/// and than the pause after a copy that has failed.
pub const MOVES_BLOCKED_MAX: Duration = Duration::from_secs(8);

/// How often the nodes of a version are told to keep its load open. A node forgets a load that has
/// been idle for two minutes, and it may get no rows for longer while other nodes get theirs.
pub const LOAD_RENEWED_EVERY: Duration = Duration::from_secs(30);

/// How long an import waits for Redis to accept its connection.
pub const REDIS_CONNECT_WITHIN: Duration = Duration::from_secs(10);

/// The keys that an import asks Redis for at a time. Redis serves nobody else for the millisecond
/// that this takes.
pub const REDIS_KEYS_AT_ONCE: u32 = 1000;

/// The largest value that is fetched from Redis: the largest row of 8-bit elements, given as f32.
pub(crate) const REDIS_VALUE_BYTES_MAX: u64 = 4 * mneme_proto::limits::ROW_BYTES_MAX as u64;

/// The largest `config.json` of a model. That of a quantized one may list every module.
pub(crate) const MODEL_CONFIG_BYTES_MAX: u64 = 64 << 20;

/// The most that is read of a catalogue's backup. One answer of the catalogue is an eighth of this.
pub(crate) const BACKUP_BYTES_MAX: u64 = 64 << 20;

/// How many lines a command prints about the access that remains. Its JSON has them all.
pub(crate) const REMAINING_LISTED_MAX: usize = 10;
