//! The bounds of snapshots and restores. A *lane* streams the rows of some shards of a snapshot. It
//! *saves* a row in memory when a push changes the row before the lane has read it.

use std::time::Duration;

/// The bytes of rows that one lane may have saved before pushes to its table wait. From a quarter
/// of this on, the lane writes saved rows before it scans further.
pub const LANE_SAVED_BYTES_MAX: usize = 32 << 20;

/// The most bytes of saved rows over all lanes of a node. Beyond it, each lane is limited to
/// [`LANE_SAVED_BYTES_MIN`]. From half of it on, lanes write saved rows before they scan further.
pub(crate) const SAVED_BYTES_MAX: usize = 128 << 20;

/// The bytes of rows that a lane may save even at the node's limit, so every table takes pushes.
pub(crate) const LANE_SAVED_BYTES_MIN: usize = 256 << 10;

/// Snapshots have three memory budgets: for filling upload parts, for sending them, and for row
/// hashes. Each is the pools' total size divided by this, clamped to `SNAPSHOT_SHARE_BYTES`.
/// Together with the saved rows they fit into what a cgroup leaves beside the pools.
pub const SNAPSHOT_SHARE_PART: u64 = 32;
/// The least and the most of each such share.
pub const SNAPSHOT_SHARE_BYTES: [u64; 2] = [16 << 20, 64 << 20];

/// The lanes of one repository that work on a piece at the same time. Each then holds a thread
/// and some megabytes.
pub const LANES_WORKING_MAX: usize = 8;

/// How often a lane or a push looks whether other lanes have freed the memory that it waits for.
pub const LANE_MEMORY_PAUSE: Duration = Duration::from_millis(10);

/// A snapshot fails if pushes wait for a lane at its limit of saved rows, and either that wait or
/// the silence of the lane's client lasts this long. The time is below a push's default deadline,
/// so that a stalled destination or a paused backup job fails no push.
pub const LANE_FULL_MAX_MS: u64 = 3_000;

/// How long a lane is kept after its client's last request, while no push waits for it.
pub const LANE_IDLE_MS: u64 = 60_000;

/// How long a `Poll` waits for a lane that the node writes.
pub const LANE_POLL_WAIT: Duration = Duration::from_millis(250);

/// The lanes of all snapshots on a node. Each has its saved rows and two open files.
pub const LANES_MAX: usize = 256;

/// The lanes of one table on a node, enough for four snapshots at a time.
pub const LANES_PER_TABLE_MAX: usize = 16;

/// How much lower the priority of a thread that writes a lane is, so that pulls come first.
pub const LANE_NICENESS: i32 = 10;

/// Requests that read rows from repositories at the same time. Each has a thread.
pub const REPOSITORY_READERS_MAX: usize = 8;

/// The chunks in one step of a restore, which then takes about a second from a fast disk.
pub const RESTORED_CHUNKS_AT_ONCE: u64 = 256;
