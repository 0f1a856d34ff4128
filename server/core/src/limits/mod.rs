//! Every bound of the storage node, with its reason.

mod disk;
mod gate;
mod health;
mod memory;
mod rdma;
mod recovery;
mod scrub;
mod snapshots;

use std::time::Duration;

pub use disk::*;
pub(crate) use gate::*;
pub use health::*;
pub use memory::*;
use mneme_proto::limits::{CONTROL_BODY_BYTES_MAX, FRAME_BODY_BYTES_MAX, FRAME_KEYS_MAX};
use mneme_proto::refusal::Refusal;
pub use rdma::*;
pub use recovery::*;
pub use scrub::*;
pub use snapshots::*;

/// Refuses with [`Refusal::Limit`] if `asked` more of `what` would take `used` above `limit`.
pub(crate) fn check_limit(what: &str, asked: u64, used: u64, limit: u64) -> Result<(), Refusal> {
    if used.saturating_add(asked) <= limit {
        return Ok(());
    }
    Err(Refusal::Limit {
        what: what.into(),
        asked,
        used,
        limit,
    })
}

/// The most memory for one shard's push sessions: twice what 40,000 pushing clients need.
pub const SESSIONS_BYTES_MAX: u64 = 8 << 20;

/// On each node, the push sessions of a tenant with a byte quota may take the quota divided by
/// this, and at least [`TENANT_SESSIONS_BYTES_MIN`].
pub(crate) const TENANT_SESSIONS_QUOTA_PART: u64 = 4;

/// A tenant's least session memory on a node: enough for 1,000 clients on 20 tables of 16 shards.
pub(crate) const TENANT_SESSIONS_BYTES_MIN: u64 = 32 << 20;

/// The memory accounted for one session: 48 bytes in a hash map that is half empty after it has
/// grown.
pub const SESSION_BYTES: u64 = 96;

/// When no further session fits, one in this many sessions is expired at once, so that scans of all
/// sessions are rare.
pub const SESSIONS_EXPIRED_PART: usize = 8;

/// The most memory in which one shard keeps details of push outcomes: enough for tens of thousands
/// of refusals. Beyond it, a retried push learns that it was refused, but not why.
pub const SESSION_NOTES_BYTES_MAX: u64 = 4 << 20;

/// The memory accounted for a session note, in addition to its text.
pub const SESSION_NOTE_BYTES: u64 = 96;

/// The bytes of a refusal's text that a shard's log keeps: enough for names and numbers, with a
/// margin.
pub const REFUSED_TEXT_BYTES_MAX: usize = 1024;

/// Bytes of applied entries' buffers that a serving thread keeps for reuse. One entry may exceed
/// it.
pub const SPARE_ENTRIES_BYTES: usize = 8 << 20;

/// The size of a log's first segment, and the minimum of any, so that a node with few pushes uses
/// little disk.
pub const SEGMENT_BYTES_MIN: u64 = if cfg!(test) { 32 << 10 } else { 1 << 20 };

/// The size that segments grow to. Creating one then costs a hundredth of the fsyncs of filling it.
pub const SEGMENT_BYTES_MAX: u64 = 64 << 20;

/// By default the log grows by at least this much between two checkpoints of a shard. A recovery
/// replays this much within a second.
pub const LOG_BUDGET_BYTES_MIN: u64 = 256 << 20;

/// Bytes of entries that wait for the disk; more pushes wait before they are ordered (I-12).
pub const LOG_BACKLOG_BYTES_MAX: u64 = 128 << 20;

/// How long a push waits for a disk that is behind, before it is refused.
pub const LOG_STALL: Duration = Duration::from_secs(10);

/// How often the log's threads poll for changes that nothing signals, such as freed disk space.
pub const LOG_TICK: Duration = Duration::from_millis(500);

/// The disk space that the log, checkpoints and sealed files leave free: for the manifest, the
/// tables' records, and the reserve of a catalogue member on the same disk. Without it the log
/// could not be truncated, nor a table dropped.
pub const DISK_RESERVE_BYTES: u64 = 10 << 20;

/// How long after a publish or rollback a node serves the withdrawn version without telling its
/// readers. A running client gets the new map within this time, so its pulls wait for none (I-9).
pub(crate) const WITHDRAWN_AFTER_MS: u64 = 500;

/// The rows of a new dense shard that count as one step of progress.
pub(crate) const PROGRESS_ROWS: u64 = 256;

/// Bytes of rows that a checkpoint copies each time it takes a shard's lock. Pulls on the same core
/// also wait for each copy: four times this size more than doubles their p99 latency.
pub const CHECKPOINT_PIECE_BYTES: u64 = if cfg!(test) { 2 << 10 } else { 64 << 10 };

/// A checkpoint is fsynced each time it grows by this, which bounds its delay of the log's fsyncs.
pub const CHECKPOINT_SYNC_BYTES: u64 = 64 * CHECKPOINT_PIECE_BYTES;

/// The write rate of checkpoints while the log is not growing: a small fraction of any SSD's
/// bandwidth.
pub const CHECKPOINT_BYTES_PER_S: u64 = 64 << 20;

/// After this long without a push, a node checkpoints early, which shortens its log and its next
/// recovery.
pub const CHECKPOINT_IDLE_MS: u64 = 30_000;

/// Requests wait for the recovery of their table until this long after the node's start.
pub const RECOVERY_WAIT: Duration = Duration::from_secs(15);

/// How often a recovery logs its progress.
pub const RECOVERY_PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// A push session must be idle for this long before it is expired to make room for a new one. The
/// time exceeds the deadline of any push, including its retries.
pub const SESSION_IDLE_MS_MIN: u64 = 30_000;

/// The most bytes of replies in flight, over all links (I-12). They are accounted separately from
/// the pools, so that slow readers never take memory from rows. Active tenants share them by
/// weight.
pub const REPLY_BYTES_MAX: usize = 512 << 20;

/// Reply memory is accounted in multiples of this size.
pub const REPLY_UNIT_BYTES: usize = 4096;

/// A reply starts at this offset in its often page-aligned buffer, to avoid a slow copy. The kernel
/// copies the reply to just behind a frame header at the start of a page, and AMD Zen 3 takes 15
/// times as long if the target's page offset is 1 to 31 bytes above the source's.
pub(crate) const REPLY_OFFSET_BYTES: usize = 128;

/// Bytes of idle answer buffers that a serving thread keeps for its next pulls.
pub const REPLY_IDLE_BYTES_MAX: usize = 32 << 20;

/// How long a pull waits for reply memory before it is refused.
pub const REPLY_WAIT: Duration = Duration::from_secs(2);

/// A tenant counts as active for at least this long after its last request.
pub(crate) const TENANT_ACTIVE: Duration = Duration::from_secs(2);

/// The shortest interval over which a tenant's rates are measured.
pub(crate) const TENANT_REPORTS_APART: Duration = Duration::from_millis(250);

/// The bytes of pushes that may wait for the log while several tenants are active. They share it by
/// weight. An SSD writes this much in some milliseconds.
pub(crate) const LOG_SHARED_BYTES: usize = 16 << 20;

/// The burst of a tenant's token bucket, as the time that the rate takes to fill it.
pub(crate) const RATE_BURST: Duration = Duration::from_millis(200);

/// A request over its tenant's rate is delayed by up to this long, and refused if it needs longer.
pub(crate) const RATE_HOLD_MAX: Duration = Duration::from_millis(50);

/// The retry delays of rate-limited requests are staggered over at most this time.
pub(crate) const RATE_RETRIES_SPREAD: Duration = Duration::from_millis(400);

/// A shorter rate-limit delay is skipped, as timers are too coarse. The next request makes it up.
pub(crate) const RATE_HOLD_MIN: Duration = Duration::from_millis(1);

/// A node asks the catalogue for this multiple of the rate that a tenant has used.
pub(crate) const RATE_HEADROOM: f64 = 1.1;

/// A node that had to throttle a tenant asks for this multiple of the used rate instead.
pub(crate) const RATE_GROWTH: f64 = 2.0;

/// How long a request to the catalogue for more byte quota may take. The table's pushes wait.
pub const CLAIM_DEADLINE: Duration = Duration::from_secs(1);

/// Requests of one link that are worked on at a time; more wait in their streams.
pub const REQUESTS_PER_LINK: usize = 256;

/// The default time for which a serving thread busy-polls for the next request before it sleeps. A
/// client that calls again immediately is back within it, even after receiving a large answer.
pub const BUSY_POLL_US_DEFAULT: u64 = 1000;

/// Serving threads of a node: the cores of the largest hosts.
pub const SERVING_THREADS_MAX: usize = 512;

/// The number of serving threads per thread that checks certificates. When all clients of a job
/// connect at once, most cores thus keep answering pulls.
pub const SERVING_THREADS_PER_HANDSHAKE_THREAD: usize = 4;

/// The stripes (cache lines) of a shared counter. Threads beyond this number share stripes.
pub const COUNTER_STRIPES: usize = 64;

/// The most QUIC links that a node accepts per serving thread. Each link buffers at most a few
/// flow-control windows.
pub const LINKS_PER_THREAD: usize = 16_384;

/// The most QUIC links of a node with any number of threads. Even idle, they take some gigabytes.
pub const LINKS_MAX: usize = 8 * LINKS_PER_THREAD;

/// The most links that a node with `threads` serving threads accepts.
#[must_use]
pub fn links_max(threads: usize) -> usize {
    (threads * LINKS_PER_THREAD).min(LINKS_MAX)
}

/// The most TCP connections of a node; half its limit of open files applies if that is lower.
/// Further clients use QUIC.
pub const TCP_CONNECTIONS_MAX: usize = 65_536;

/// Free UDP ports that a node tries until it finds one whose number is free for TCP too.
pub const FREE_PORT_TRIES: u32 = 8;

/// Accepted local or TCP connections queued for one serving thread. More wait to be accepted.
pub const LOCAL_ARRIVALS_MAX: usize = 16;

/// The most row bytes in a scan answer. The frame's other half is left for keys and encoding.
pub const SCAN_BYTES_MAX: usize = CONTROL_BODY_BYTES_MAX as usize / 2;

/// The load of a new table version is aborted if no rows arrive for this long, so that a dead
/// client neither holds memory nor blocks the table's pushes.
pub const LOAD_IDLE: Duration = Duration::from_mins(2);

/// After a node has copied a table's rows for `table seal`, it aborts the seal unless that is
/// published or requested again within this time, because the table takes no pushes meanwhile.
/// Clients repeat the request while they wait for slower nodes.
pub const SEAL_IDLE: Duration = Duration::from_secs(20);

/// Rows copied at a time when a mutable shard is sealed: the shard's lock is held for well under
/// a millisecond.
pub const ROWS_PER_COPY: usize = 1024;

/// How many rows ahead a push prefetches: a few hundred nanoseconds of arithmetic, which is about
/// the latency of memory.
pub const EFFECTS_AHEAD: usize = 16;

/// The processor overlaps the cache misses of this many rows by itself.
pub(crate) const UNPREFETCHED_ROWS_MAX: usize = 8;

/// The bytes of rows and optimizer state that a push loads, changes and checks together. They stay
/// in the processor's nearest caches meanwhile.
pub(crate) const BLOCK_BYTES: usize = 16 << 10;

/// Steps of an index resize that run at once while the shard is idle. A push waits for at most this
/// many.
pub const INDEX_STEPS_AT_ONCE: u32 = 32;

/// Bytes of one shard that are converted to huge pages at once. A single request for all of them
/// has to wait for the machine's processors only once.
pub const GATHERED_BYTES_AT_ONCE: u64 = 64 << 20;

/// The most table versions that one node loads at the same time.
pub const LOADS_MAX: usize = 64;

/// How often the node renews its lease.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// The length of the lease that the catalogue grants a node. The node stops using it 10 % early.
pub const NODE_LEASE: Duration = Duration::from_millis(2500);

/// The node's lease as the node counts it, from the time when it sent the renewal.
pub const NODE_LEASE_HELD: Duration = Duration::from_millis(2250);

/// The lease that the node grants a client which reads regions directly. Releasing a dropped region
/// waits at most this long.
pub const CLIENT_LEASE: Duration = Duration::from_secs(2);

/// How long after a shard was dropped new shards wait for its memory, and how often they check.
pub const FREEING_WAIT: Duration = CLIENT_LEASE.saturating_mul(2);
/// How often a node that waits for memory checks whether it has been freed.
pub const FREEING_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// That wait is extended by the time to free the shard at this rate, which allows for small pages.
pub const FREEING_BYTES_PER_S: f64 = 1e9;

/// How often the node rechecks the grants of clients that hold zero-copy views. Even with one
/// heartbeat and [`VIEW_GRANTS_WITHIN`] added, they learn of a revocation within [`CLIENT_LEASE`].
pub const VIEWS_CHECKED_EVERY: Duration = Duration::from_millis(250);

/// How long the access check of views waits for the grants of a table that the node no longer has.
pub const VIEW_GRANTS_WITHIN: Duration = Duration::from_millis(750);

/// The lease of a client's zero-copy view of device memory. Expiry invalidates the view for good,
/// so the lease is longer than [`CLIENT_LEASE`]. It is short enough that dropping a table can wait
/// out a dead client's lease within the default deadline.
pub(crate) const VIEW_LEASE: Duration = Duration::from_secs(4);

/// The most zero-copy views of device memory that clients may lease. Each has its own QUIC link.
pub(crate) const LEASED_VIEWS_MAX: usize = LINKS_PER_THREAD;

/// A put into a cache ends when none of its pieces has arrived for this long. Until then its name
/// counts as busy, and its pieces cannot be evicted.
pub const RESERVATION_IDLE_MS: u64 = 10_000;

/// The longest value of a cache that is sent with the answer to its lookup. Longer ones are pulled,
/// which copies them less often and may take a faster path.
pub(crate) const INLINE_VALUE_BYTES_MAX: u64 = 16 << 10;

/// The most bytes of cache values that are sent inline in one lookup's answer.
pub(crate) const INLINE_ANSWER_BYTES_MAX: u64 = 256 << 10;

/// How long a backup may give no sign of life while a request waits for it. Then its primary has it
/// removed from the replica set.
pub const BACKUP_SILENCE: Duration = Duration::from_secs(1);

/// A message that a backup has not answered over TCP within this time is sent again over QUIC. It
/// leaves room for a retransmission, which Linux sends after 200 ms.
pub const BACKUP_TCP_WAIT: Duration = Duration::from_millis(500);

/// How long replication to a node stays on QUIC after TCP has failed or was slow. The time doubles
/// with each further failure, up to 30 s.
pub const BACKUP_TCP_PAUSE: Duration = Duration::from_secs(10);

/// A primary that has just recovered its shard from disk waits at least this long before it has a
/// silent backup removed. After a power failure the other nodes are starting too.
pub const BACKUP_START_SILENCE: Duration = Duration::from_secs(15);

/// How long a backup may be silent while no request waits, or while `--min-replicas` needs it:
/// enough to restart a host. Uncommitted entries keep the write-ahead log from being cut, so this
/// cannot be unlimited.
pub const BACKUP_IDLE_SILENCE: Duration = Duration::from_mins(10);

/// How long a backup may be silent while expired or evicted rows wait for it. A node that restarts
/// within this time keeps its copies.
pub(crate) const BACKUP_REMOVALS_SILENCE: Duration = Duration::from_secs(15);

/// How long requests wait for a backup whose node says that it is applying a new map. That can
/// include reading or writing all rows of the table.
pub const BACKUP_BUSY: Duration = Duration::from_mins(1);

/// A backup whose node is alive but that confirms no entry for this long is removed. The time
/// exceeds [`LOG_STALL`], for which a busy backup waits for its own disk.
pub const BACKUP_STALL: Duration = Duration::from_secs(15);

/// How often a primary checks on a backup that owes it an answer.
pub const BACKUP_LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// A primary that has waited this long for a reply asks the backup's node whether it is alive.
pub const BACKUP_PROBE_AFTER: Duration = Duration::from_millis(300);

/// How long a backup holds a message while it fetches the map of the message's epoch.
pub const BACKUP_MAP_WAIT: Duration = Duration::from_millis(200);

/// For this long a primary refuses new rows after a backup said that it is full. Then it asks
/// again.
pub const BACKUP_SHORTAGE_KEPT: Duration = Duration::from_millis(500);

/// The most new rows for which a backup shard reserves memory in advance: two maximal pushes.
pub const BACKUP_ROOM_ROWS_MAX: u64 = 2 * FRAME_KEYS_MAX as u64;

/// Under a byte quota, a backup reserves memory ahead for its shard's row count divided by this.
pub(crate) const BACKUP_ROOM_QUOTA_PART: u64 = 16;

/// How many times a primary retries a request after its backups have reserved memory for the new
/// rows. Other requests may have used that memory first.
pub const ROOM_TRIES: u32 = 8;

/// Bytes of entries in one frame to a backup. A larger entry travels in several frames.
pub const REPLICATION_FRAME_BYTES: usize = 4 << 20;

/// A backup's log shares an entry of this size with the frame that brought it. It copies a smaller
/// one, which would otherwise keep a much larger buffer from being reused.
pub(crate) const SHARED_ENTRY_BYTES_MIN: usize = 16 << 10;

/// How long a primary waits for new entries before it sends only its commit point.
pub const COMMIT_NEWS_DELAY: Duration = Duration::from_millis(20);

/// How long a backup keeps the first frames of a message whose next frame does not come.
pub const REPLICATION_PIECES_KEPT: Duration = Duration::from_secs(20);

/// How long a joiner (a new copy that is being filled) may delay a request before its move is
/// aborted. It is not in the replica set yet, so no replica is lost.
pub const JOINER_STALL: Duration = Duration::from_secs(2);

/// How long a new copy that is being filled may stay silent before its move is aborted.
pub const JOINER_SILENCE: Duration = Duration::from_secs(30);

/// How often a primary polls a new copy that is creating its shard or writing its checkpoint, and
/// checks whether a move can end.
pub const MOVE_LOOK_INTERVAL: Duration = Duration::from_millis(10);

/// The most bytes of rows in one message to a new copy. A push to the shard may wait behind one.
pub const COPY_PIECE_BYTES: u64 = 1 << 20;

/// From this size on, a shard of a load writes its file while its rows arrive. A smaller one would
/// gain too little for the open file.
pub const WRITTEN_EARLY_BYTES_MIN: u64 = 8 << 20;

/// After copied rows have delayed a push, copying pauses for this multiple of the time they took.
pub(crate) const COPY_PAUSE_FACTOR: u32 = 5;

/// The longest pause of copying, so that one slow target does not stop the node's other moves.
pub(crate) const COPY_PAUSE_MAX: Duration = Duration::from_millis(50);

/// A new copy goes on without a turn after this time, so that a large shard does not stop others.
pub(crate) const COPY_TURN_WAIT: Duration = Duration::from_millis(500);

/// The rows that a pull reads from one shard are prefetched with those of its whole frame if they
/// are at most this many. Of more, the shard's own read overlaps the cache misses just as well.
pub(crate) const STAGED_GROUP_KEYS_MAX: usize = 8;

/// Their limit in bytes. Larger ones would evict each other from the processor's caches.
pub(crate) const STAGED_GROUP_BYTES_MAX: usize = 4 << 10;

/// The most separate reads of a frame that is answered in one pass: one for each prefetched row,
/// and one for each shard of which a pull reads more. A serving thread keeps 56 B or less for each.
pub(crate) const PLANNED_READS_MAX: usize = 1 << 14;

/// The most clients and access levels that a serving thread caches. It then forgets all of them.
pub(crate) const CACHED_LEVELS_MAX: usize = 1 << 14;

/// How long a primary that hands over waits for its last entries to commit. Clients retry the
/// pushes that are still uncommitted then.
pub const HAND_OVER_WAIT: Duration = Duration::from_millis(300);

/// How long a stopping node waits for the catalogue to take its primaries away. With the other
/// steps, the process ends within 5 s.
pub const STOP_ANNOUNCE_WAIT: Duration = Duration::from_millis(1500);

/// How long a stopping node serves on while it reaches no leader. Its lease lasts no longer.
pub const STOP_LEADER_WAIT: Duration = NODE_LEASE_HELD;

/// The time between a stopping node's two requests to the leader. A leader answers within it.
pub const STOP_LEADER_PROBES_APART: Duration = Duration::from_millis(100);

/// How long a node answers pulls that need no primary after it has given a sealed copy away, or has
/// announced its stop. Clients get the new map within that time.
pub const GIVEN_AWAY_SERVED: Duration = Duration::from_millis(WITHDRAWN_AFTER_MS);

/// How long a primary tries to connect to a backup's node.
pub const BACKUP_DIAL: Duration = Duration::from_secs(3);

/// How long a backup waits for the log entry that begins a seal. The client then asks again.
pub const SEAL_ENTRY_WAIT: Duration = Duration::from_secs(10);

/// How long a request waits for its shard's new primary to start serving.
pub const OPENING_WAIT: Duration = Duration::from_secs(5);

/// How long a request waits for backups before it ends without an answer.
pub const COMMIT_WAIT: Duration = Duration::from_secs(30);

/// The background runtime gets one extra thread for replication per this many serving threads.
pub const SERVING_THREADS_PER_SENDING_THREAD: usize = 4;

/// The most regions that one client session may map: several tables with the most shards.
pub const REGIONS_PER_SESSION_MAX: usize = 65_536;

/// Connections to the local socket. Each is a file of this process, and so is each region.
pub const LOCAL_CONNECTIONS_MAX: usize = 4096;

/// Local connections that have not authenticated yet. Any process on the host can open one.
pub const LOCAL_STRANGERS_MAX: usize = 256;

/// Further unauthenticated connections that wait for their turn. Each holds a file descriptor.
pub const LOCAL_STRANGERS_WAITING_MAX: usize = 1024;

/// How long a ticket, which authenticates a client on the local socket, is valid. It is used at
/// once.
pub const TICKET_LIFE: Duration = Duration::from_secs(10);

/// The most unused local-socket tickets of one principal. A new ticket replaces the oldest.
pub const TICKETS_PER_PRINCIPAL_MAX: usize = 64;

/// A local session without a connection is forgotten after this time. A cancelled call closes its
/// connection, and the next call resumes the session.
pub const LOCAL_SESSION_IDLE: Duration = Duration::from_secs(30);

/// Local sessions: one per connection, plus those whose connections were closed recently.
pub const LOCAL_SESSIONS_MAX: usize = 2 * LOCAL_CONNECTIONS_MAX;

/// Sessions of clients on other hosts that read shared pools: a CXL fabric joins some tens of
/// hosts, each with as many clients as a local socket takes.
pub const POOL_SESSIONS_MAX: usize = 16 * LOCAL_CONNECTIONS_MAX;

/// The memory that is allocated briefly to measure a pool's read cost. It is less than one extent
/// of a device, and has eight cache lines for each row that is read.
pub const PROBE_BYTES: u64 = 1 << 20;

/// The rows that are read in each step of measuring a pool's read cost.
pub const PROBE_ROWS: usize = 2048;

/// The bytes that a snapshot copies while it holds a shard's lock, which takes some tens of µs.
pub const CAPTURED_BYTES_AT_ONCE: usize = 256 << 10;

/// Threads of the background runtime: one may be busy making a shard while another renews the
/// lease.
pub const BACKGROUND_THREADS: usize = 2;

/// How long a stopping node waits for its peers to learn that their links are closed.
pub const CLOSE_WAIT: Duration = Duration::from_millis(500);

/// A node records which pool holds each shard for this many different `--memory` configurations, so
/// that an operator can try a few and return to the first.
pub const POOL_SETS_RECORDED: usize = 4;

/// How often a node checks that it still owns its devices, by reading one cache line of each.
pub const CLAIM_INTERVAL: Duration = Duration::from_millis(100);

/// How often primaries look for rows to remove, and let their rows age.
pub const RETENTION_INTERVAL: Duration = Duration::from_millis(250);

/// The most that rows age between two retention checks. A longer gap is a pause or an outage.
pub const AGEING_GAP_MS_MAX: u64 = 4 * RETENTION_INTERVAL.as_millis() as u64;

/// How often a shard is swept for expired rows within one time to live.
pub const EXPIRY_SWEEPS_PER_TTL: u64 = 100;

/// The longest time between two sweeps for expired rows. A sweep reads 8 B of each row.
pub const EXPIRY_SWEEP_MS_MAX: u64 = 60_000;

/// The shortest and longest interval at which an idle shard with a time to live logs its clock. A
/// restart or fail-over resumes from the logged time, so rows get younger by up to one interval.
pub const TIME_LOGGED_EVERY_MS: [u64; 2] = [500, 60_000];

/// The slots that a sweep for expired or evictable rows examines each time it locks a shard. This
/// takes about as long as removing, or pushing, `REMOVED_ROWS_AT_ONCE` rows.
pub const SWEPT_SLOTS_AT_ONCE: u64 = 16_384;
/// The rows that are removed under one hold of a shard's lock: see [`SWEPT_SLOTS_AT_ONCE`].
pub const REMOVED_ROWS_AT_ONCE: u64 = 512;

/// The removals that may wait for their commit in one shard.
pub const REMOVALS_WAITING_MAX: u64 = 1 << 17;

/// The number of rows that are sampled to find the rank threshold for eviction.
pub const EVICTION_SAMPLE_ROWS: u64 = 1024;

/// Eviction picks from the lowest-ranked 1/N of the rows, so it scans about N rows for each victim.
pub const EVICTED_AMONG_ONE_IN: u64 = 32;

/// The most rows that background eviction removes from one table before it goes on to the next.
pub const EVICTED_ROWS_PER_TURN: u64 = 8192;

/// How often a node recounts its tables' rows and looks for abandoned loads of versions.
pub const TICK_INTERVAL: Duration = Duration::from_secs(2);

/// The minimum interval at which a node reports its log positions to the catalogue. A stale data
/// directory is detected only if it lacks entries that were reported.
pub const POSITIONS_INTERVAL: Duration = Duration::from_secs(1);

/// In a large cluster, nodes report their log positions at this interval times the number of nodes.
/// The catalogue then writes 20 reports a second, however many nodes there are.
pub const POSITIONS_INTERVAL_PER_NODE: Duration = Duration::from_millis(50);

/// The deadline of one request to the catalogue. It is longer than a leader election.
pub const CATALOGUE_DEADLINE: Duration = Duration::from_secs(5);

/// How long the catalogue may hold a watch open.
pub const WATCH_WAIT: Duration = Duration::from_secs(10);

/// The initial and the maximum back-off between retries of a failed operation.
pub const RETRY_PAUSE: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(2)];

/// Tables whose maps a starting node applies concurrently. Their reports share entries of the
/// catalogue's log.
pub const TABLES_AT_ONCE: usize = 32;

/// How long a node waits for one table's new map to be applied before it starts on the next change.
pub const CHANGE_WAIT: Duration = Duration::from_secs(1);

/// How long a restarted node waits for the catalogue before it serves its sealed tables anyway.
pub const MAJORITY_WAIT: Duration = Duration::from_millis(500);

/// A starting node reports that its catalogue is silent after this time.
pub const SILENCE_TOLD: Duration = Duration::from_secs(3);

/// How long a starting node tries to reach the catalogue for its registration.
pub const REGISTER_DEADLINE: Duration = Duration::from_mins(1);

/// How long a node that lost its disk waits to replace its previous process. A dead process is
/// declared dead within its lease plus a second; one that is still alive by then keeps the name.
pub const REPLACE_WAIT: Duration = Duration::from_secs(5);

/// How often a node without a lease checks whether a new catalogue has replaced its own.
pub const REMEMBER_INTERVAL: Duration = Duration::from_secs(1);

/// Bytes of records that a node sends to a new catalogue in one message. A table's record takes at
/// most a quarter of a megabyte, not counting its spec.
pub const REMEMBER_PART_BYTES: usize = CONTROL_BODY_BYTES_MAX as usize / 2;

/// Region generations requested at a time: enough for several tables with the most shards.
pub const GENERATIONS_PER_BLOCK: u32 = 16_384;

/// The minimum interval between fetches of one table's map, so that a client with a wrong map or id
/// cannot make the node flood the catalogue.
pub const REFRESH_INTERVAL: Duration = Duration::from_millis(50);

/// Shards in one report to the catalogue. Catalogue members replicate this many within one Raft
/// heartbeat.
pub const REPORTED_SHARDS_AT_ONCE: usize = 2048;

/// A node with less free disk space takes no new shards and is not ready. The rest is kept for the
/// records of its existing tables.
pub const DISK_FREE_MIN_BYTES: u64 = 16 << 20;

/// The file descriptors that must stay free for sockets and records when a table is created.
pub const FILES_SPARE: u64 = 64;

/// The file descriptors of a serving thread: its sockets, and those of its runtime.
pub const FILES_PER_THREAD: u64 = 6;

/// The threads that a node must be able to start, besides two for each serving thread: those of its
/// log and its runtimes, and some for blocking work.
pub const THREADS_SPARE: usize = 32;

/// The address space that must be free at a start besides that of the pools, for stacks and heap.
pub const ADDRESSES_BESIDE_POOLS_BYTES: u64 = 1 << 30;

/// Tables with series of their own on `/metrics`.
pub const METRIC_TABLES_MAX: usize = 1000;

/// Tenants with series of their own on `/metrics`.
pub(crate) const METRIC_TENANTS_MAX: usize = 256;

/// The limit on recent traffic samples, which are kept to compute rates. A reporting client adds
/// one per table and second. Further samples count only in the totals.
pub const TRAFFIC_SLICES_MAX: usize = 1 << 16;

/// Tables in one answer about traffic, so that it fits a control frame.
pub const TRAFFIC_TABLES_MAX: usize = 2048;

/// The most clients per table whose traffic a thread counts separately between two collections of
/// its counters, once for each operation and path. Others count only in the table's total.
pub(crate) const TRAFFIC_CLIENTS_COUNTED_MAX: usize = 1024;

/// Clients in one answer about traffic, so that it fits a control frame.
pub(crate) const TRAFFIC_CLIENTS_MAX: usize = 256;

/// The tables, and the hosts, that an answer about traffic lists for one client.
pub(crate) const TRAFFIC_CLIENT_DETAILS_MAX: usize = 8;

/// Largest record file read from a data directory.
pub const RECORD_BYTES_MAX: u64 = 16 << 20;

const _: () = assert!(SESSIONS_BYTES_MAX / SESSION_BYTES >= 80_000);
const _: () = assert!(REFUSED_TEXT_BYTES_MAX <= u16::MAX as usize);
const _: () = assert!(REPLY_BYTES_MAX >= 4 * FRAME_BODY_BYTES_MAX as usize);
const _: () = assert!(SCAN_BYTES_MAX < CONTROL_BODY_BYTES_MAX as usize);
const _: () = assert!(REPLACE_WAIT.as_millis() >= NODE_LEASE.as_millis() + 1000);
const _: () = assert!(NODE_LEASE_HELD.as_millis() * 10 <= NODE_LEASE.as_millis() * 9);
const _: () = assert!(HEARTBEAT_INTERVAL.as_millis() * 4 < NODE_LEASE_HELD.as_millis());
// An idle session's lease must have expired by the time the session is forgotten.
const _: () = assert!(LOCAL_SESSION_IDLE.as_millis() > CLIENT_LEASE.as_millis());

const _: () = assert!(BACKUP_STALL.as_millis() > LOG_STALL.as_millis());
// A backup without a catalogue must not look alive merely because it waits for a map.
const _: () = assert!(BACKUP_MAP_WAIT.as_millis() < BACKUP_PROBE_AFTER.as_millis());
