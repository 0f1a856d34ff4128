//! Bounds of the catalogue, each with its reason. A *member* is one process of the catalogue's Raft
//! group. In a *quorum round*, a majority confirms that the leader still leads. A *joiner* is the
//! new copy of a shard that a move is filling. A *load* is the upload of a table's new version.

use std::time::Duration;

/// The size of the embedded store's page cache. It holds one Raft snapshot and the log up to the
/// next. Reads of the state need no cache, because the state is in memory.
pub const STORE_CACHE_BYTES: usize = 16 << 20;

/// A member with less free disk space accepts only commands that free space or keep rows served.
pub const DISK_FREE_MIN_BYTES: u64 = 16 << 20;

/// A member with less free disk space accepts no commands. The rest is kept for elections and the
/// store's own maintenance. A node on the same disk leaves more than twice as much free.
pub(crate) const DISK_FLOOR_BYTES: u64 = 4 << 20;

/// How often a member probes its disk, and the leader asks the members for their health.
pub(crate) const MEMBER_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A member's disk counts as hung when a commit has taken this long.
pub(crate) const DISK_HUNG_AFTER: Duration = Duration::from_secs(5);

/// How often a snapshot that waits for disk space checks again.
pub const DISK_FULL_PAUSE: Duration = Duration::from_secs(1);

/// How often the leader sends a heartbeat.
pub const HEARTBEAT_MS: u64 = 150;

/// The timeout of a heartbeat. The next one waits for it, so a quorum round has two attempts.
pub(crate) const HEARTBEAT_WAIT: Duration = Duration::from_millis(ELECTION_MIN_MS / 2);

/// The timeout for sending a batch of entries, which the follower syncs before it answers.
pub(crate) const APPEND_WAIT: Duration = Duration::from_secs(1);

/// A member refuses votes for this long after it has heard from a leader, so a heartbeat may be
/// lost. It is also how long a quorum round waits for the followers.
pub const LEAD_LEASE: Duration = Duration::from_millis(400);

/// The shortest silence of the leader after which a member starts a pre-vote.
pub const ELECTION_MIN_MS: u64 = LEAD_LEASE.as_millis() as u64;

/// The longest silence of the leader before a member starts a pre-vote. The random spread keeps
/// members from starting pre-votes at the same time.
pub const ELECTION_MAX_MS: u64 = 550;

/// The timeout of a pre-vote. It is long enough for a running leader on a busy host to answer. If
/// the leader was killed, the other members are asked after this timeout.
pub const ELECTION_ASK: Duration = Duration::from_millis(200);

/// A leader that answers pre-votes but has sent no heartbeat for this long has a hanging disk, and
/// the others start an election.
pub const LEAD_BUSY: Duration = Duration::from_secs(2);

/// The timeout of a vote request. It covers two fsyncs: the candidate's and the voter's.
pub const VOTE_WAIT_MS: u64 = 350;

/// Time to send and install a whole snapshot: openraft's 200 ms is too short for a megabyte that
/// must be synced.
pub const INSTALL_SNAPSHOT_MS: u64 = 30_000;

/// Log entries between snapshots: replaying as many takes well under a second.
/// Debug builds take fewer, so that tests reach a snapshot soon. The simulation varies it itself.
pub const SNAPSHOT_EVERY_ENTRIES: u64 = if cfg!(all(debug_assertions, not(mneme_simulation))) {
    400
} else {
    2_000
};

/// Entries kept behind a snapshot, so that a member that was away briefly needs no snapshot.
pub const ENTRIES_KEPT: u64 = SNAPSHOT_EVERY_ENTRIES / 4;

/// The pause before resending to a member that did not answer. It is well below the election
/// timeout, so that one lost packet does not cause an election.
pub const MEMBER_RETRY: Duration = Duration::from_millis(50);

/// The timeout for connecting to another member. It allows for a handshake on a busy host.
pub const MEMBER_DIAL: Duration = Duration::from_secs(2);

/// A Raft snapshot is sent in parts of this size, which use a link fully but block no heartbeat.
pub const SNAPSHOT_PIECE_BYTES: usize = 1 << 20;

/// The largest Raft snapshot that a member accepts: ten times what the largest cluster needs.
pub const SNAPSHOT_BYTES_MAX: usize = 1 << 30;

/// The largest message: one frame.
pub const MESSAGE_BYTES_MAX: usize = mneme_proto::limits::FRAME_BODY_BYTES_MAX as usize;

const _: () = assert!(SNAPSHOT_PIECE_BYTES < MESSAGE_BYTES_MAX / 4);
const _: () = assert!(APPEND_BYTES < MESSAGE_BYTES_MAX / 4);
const _: () = assert!(LEAD_LEASE.as_millis() as u64 > 2 * HEARTBEAT_MS);
const _: () = assert!(VOTE_WAIT_MS < LEAD_LEASE.as_millis() as u64);
const _: () = assert!(ELECTION_MAX_MS < LEAD_BUSY.as_millis() as u64);
const _: () = assert!(ELECTION_MIN_MS < ELECTION_MAX_MS);
const _: () = assert!(VOTES_MAX % 2 == 1);
const _: () = assert!(ENTRIES_KEPT < SNAPSHOT_EVERY_ENTRIES);

/// A leader that has not heard from a quorum for this long stops acting as leader: its followers
/// have had time to elect another.
pub const LEAD_DOUBT_MS: u64 = 2 * ELECTION_MAX_MS;

/// The timeout of a quorum round. It lets a newly elected leader commit its first entry.
pub const ROUND_WAIT: Duration = Duration::from_secs(1);

/// Attempts of a write that Raft refuses because no quorum has answered lately. A quorum round
/// precedes each repetition, so a second one is rare.
pub(crate) const WRITE_TRIES: u32 = 4;

/// The capacity of the queue of requests that wait for a quorum round. Further requests wait to
/// enter it.
pub const ROUNDS_WAITING_MAX: usize = 4096;

/// The timeout for committing a command. After it the leader assumes that it has lost its quorum,
/// and that another member may lead.
pub const WRITE_WAIT: Duration = Duration::from_secs(3);

/// The most voters: five tolerate any two failures, and more only slow commands down.
pub const VOTES_MAX: usize = 5;

/// How long a joining member may take to receive the snapshot and the later log entries.
pub const CATCH_UP_WAIT: Duration = Duration::from_mins(1);

/// How long a new member waits for standbys to become voters before it reports ready anyway.
pub(crate) const VOTES_WAIT: Duration = Duration::from_secs(5);

/// The metrics count a voter as answering for this long after its last reply to the leader, which
/// is many heartbeats.
pub(crate) const VOTER_ANSWERS_WITHIN: Duration = Duration::from_secs(3);

/// The timeout of a ping to another member.
pub const PING_WAIT: Duration = Duration::from_millis(500);

/// The polling interval while a member waits for its group to be ready.
pub const READY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often a member compares addresses with the stored ones. A member that has moved is not ready
/// until its address is stored.
pub const ADDRESS_INTERVAL: Duration = Duration::from_millis(50);

/// The most log entries in one Raft message. A member must sync them within `APPEND_WAIT`, or the
/// leader sends the same entries again.
pub const ENTRIES_AT_ONCE: u64 = 32;

/// The most bytes of entries in one Raft message, unless it has only one entry. A slow link must
/// carry them within `APPEND_WAIT`, because a batch that was late is not made smaller.
pub const APPEND_BYTES: usize = 256 << 10;

/// How long a restarted member waits for the members named by `--join` to report their cluster id.
pub const SEEDS_WAIT: Duration = Duration::from_secs(1);

/// How long a member of an old cluster waits for an answer from each of its other processes, before
/// it takes them for stopped. It covers one lost packet of the handshake.
pub const OLD_PROCESS_WAIT: Duration = Duration::from_secs(2);

/// How often a joining member repeats its request.
pub const OFFER_INTERVAL: Duration = Duration::from_secs(1);

/// A join request from a new disk expires if it is not repeated within this time.
pub const OFFER_KEPT: Duration = Duration::from_secs(10);

/// How often the leader checks for an unfinished membership change.
pub const TEND_INTERVAL: Duration = Duration::from_secs(2);

/// How long a removed member waits before it exits, so that its last answer arrives.
pub const LEAVE_PAUSE: Duration = Duration::from_millis(200);

/// How many changes are kept for watchers: a quarter of an hour at a few changes a second. A
/// watcher that is further behind must fetch the table list and its maps again.
pub const EVENTS_KEPT: usize = if cfg!(test) { 512 } else { 4096 };

/// The number of table creations remembered for retries. A client retries within its deadline, so
/// to evict an entry too early, this many creations would have to happen within seconds.
pub const CREATES_KEPT: usize = 1024;

/// How many outcomes of clients' commands are remembered for retries. See `CREATES_KEPT`.
pub const ANSWERS_KEPT: usize = 1024;

/// The most storage nodes in a cluster.
pub const NODES_MAX: usize = 4096;

/// The most links that a member accepts from nodes and other members. Each peer has one link, and
/// briefly two while it reconnects.
pub const SERVER_LINKS_MAX: usize = 2 * NODES_MAX;

/// The most client links that a member accepts: enough for 5,000 hosts with eight processes each.
pub const CLIENT_LINKS_MAX: usize = 65_536;

/// Pools of one node: one per NUMA node and tier, with a margin.
pub const POOLS_MAX: usize = 64;

/// The most tables in a cluster.
pub const TABLES_MAX: usize = 16_384;

/// The most grants on a table. Nodes receive them in the table's map, where this many take 150 KB.
pub const GRANTS_MAX: usize = 1024;

/// How long a member tries to join before it warns. A running group admits it much sooner.
pub(crate) const JOIN_WARNED_AFTER: Duration = Duration::from_secs(5);

/// How many dropped tables keep the time of their last erasure: about a megabyte of names.
pub(crate) const DROPPED_ERASURES_KEPT: usize = 4096;

/// How many sources of its versions a table remembers. They are sent with each of its maps.
pub(crate) const TABLE_SOURCES_KEPT: usize = 16;

/// The most bytes of one bundle's record: about 3,000 tables over all its versions.
pub(crate) const BUNDLE_BYTES_MAX: usize = 256 << 10;

/// The most bytes of all bundles' records. Their list must fit one answer, and so must a backup.
pub(crate) const BUNDLES_BYTES_MAX: usize = 4 << 20;

/// The longest note of a bundle's version. It is sent to each reader that switches to the version.
pub(crate) const BUNDLE_NOTE_BYTES_MAX: usize = 4 << 10;

/// The most labels of a bundle. Each has a series in the metrics.
pub(crate) const BUNDLE_LABELS_MAX: usize = 64;

/// How many numbers stay reserved after their versions are gone. A paused publisher is assumed to
/// resume before this many other versions have come and gone.
pub(crate) const BUNDLE_ENDED_KEPT: usize = 256;

/// Repositories of a cluster. Their list, with all grants, must fit one answer.
pub const REPOSITORIES_MAX: usize = 32;

/// Names whose certificates are revoked. Every node keeps the list, which is about 400 KB at this
/// size.
pub const REVOCATIONS_MAX: usize = 4096;

/// The highest term (count of catalogue rebuilds) that is accepted in a backup. It leaves half of
/// all term numbers for later rebuilds.
pub(crate) const BACKUP_TERM_MAX: u64 = u64::MAX >> TERM_NUMBERS_BITS >> 1;

/// How long a revocation is kept: no certificate that `mneme cert issue` makes lives longer.
pub const REVOCATION_KEPT: Duration = mneme_net::limits::AUTHORITY_VALIDITY;

/// How far the clock of a revoking host may be ahead of this member's. A clock that is years ahead
/// would revoke the certificates issued in those years.
pub const REVOCATION_AHEAD_MAX: Duration = Duration::from_hours(1);

/// The most shards of all tables together. A million have been tested, and each takes a few hundred
/// bytes of a member's memory.
pub const SHARDS_TOTAL_MAX: usize = 1 << 20;

/// The most bytes of one table that a node is given while other nodes have space. A node reloads
/// this much within seconds, and a pull from a table of 200 GB takes a dozen frames.
pub const PLACED_NODE_BYTES: u64 = 16 << 30;

/// If possible, a table is placed on nodes whose free memory totals this many times its size, so
/// that three versions fit and may grow.
pub const PLACED_HEADROOM: u64 = 4;

/// A small table gets one shard per this many bytes. Each shard rounds its memory up to 2 MiB.
pub const PLACED_SHARD_BYTES: u64 = 16 << 20;

/// The minimum number of shards per node of a table on several nodes. Fewer could not be divided in
/// proportion to free memory.
pub const SPREAD_SHARDS_MIN: u32 = 8;

/// The most nodes for a hashed table of unknown size. The table cannot gain nodes later, and each
/// node adds a frame to a pull.
pub const UNSIZED_NODES_MAX: usize = 8;

/// The most shards for a hashed table of unknown size. Even if every table has this many, the total
/// stays within `SHARDS_TOTAL_MAX`.
pub const UNSIZED_SHARDS_MAX: u32 = (SHARDS_TOTAL_MAX / TABLES_MAX) as u32;

/// A node whose free memory is below the average divided by this takes no new shards.
pub const NEARLY_FULL_PART: u64 = 8;

/// Open loads of one table. A loader that died leaves one behind, so the oldest is dropped at the
/// limit.
pub const LOADS_OPEN_MAX: usize = 4;

/// The most access paths to one region: each kind of path once per network, with a margin.
pub const PATHS_MAX: usize = 8;

/// Length of an address, a failure domain, a pool's specification or a path's locator.
pub const TEXT_BYTES_MAX: usize = 256;

/// The length to which a node's message about a failure is truncated.
pub const FAILURE_BYTES_MAX: usize = 512;

/// Region generations given to a node when it registers: enough for its first tables.
pub const GENERATIONS_AT_REGISTRATION: u32 = 1024;

/// The most region generations in one request. At this size, 64-bit numbers never run out.
pub const GENERATIONS_BLOCK_MAX: u32 = 65_536;

const _: () = assert!(GENERATIONS_AT_REGISTRATION <= GENERATIONS_BLOCK_MAX);
const _: () = assert!(SHARDS_TOTAL_MAX >= mneme_proto::limits::SHARDS_MAX as usize);

pub use mneme_proto::limits::TERM_NUMBERS_BITS;

/// The bytes of maps in one answer to a starting node: a quarter of a frame. The last map may
/// exceed it.
pub const MAPS_BYTES: usize = MESSAGE_BYTES_MAX / 4;

/// A watch is answered after this time at the latest, and the watcher then asks again. It can be
/// long, because the link detects a dead watcher.
pub const WATCH_WAIT: Duration = Duration::from_secs(30);

/// How many clients' watches are answered at a time. The requests that follow take a few
/// milliseconds.
pub(crate) const ANNOUNCEMENTS_BURST: usize = 32;

/// The most threads that serve clients. One socket receives for all of them.
pub(crate) const CLIENT_THREADS_MAX: usize = 8;

/// The shards of the maps that are kept ready for clients, which then take about 50 MB.
pub(crate) const PREPARED_SHARDS_MAX: usize = 1 << 17;

/// Requests for the removal of copies in one entry of the log. Even the largest fit a message.
pub(crate) const REMOVALS_PER_ENTRY: usize = 32;

/// How long a creation or reset waits for the nodes before it reports how many shards are missing.
/// It is shorter than a call's default deadline, and the request may be repeated.
pub const SERVE_WAIT: Duration = Duration::from_secs(4);

/// How long an audited request keeps running after its caller disconnects, so that it is still
/// logged. It covers committing the command and then waiting for the nodes.
pub(crate) const AUDITED_AFTER_LINK_MAX: Duration = Duration::from_secs(15);

/// How long a rebuild of the catalogue waits for the nodes to serve their shards again.
pub const RETURN_WAIT: Duration = Duration::from_secs(10);

/// A node's lease. A node that is silent for this long is dead, and its backups take over. With a
/// heartbeat every half second, pushes then resume within three seconds.
pub const NODE_LEASE: Duration = Duration::from_millis(2500);

/// How often the controller runs while no lease is about to end and no shard needs a primary.
pub const CONTROL_INTERVAL: Duration = Duration::from_millis(500);

/// The shortest pause of the controller.
pub const CONTROL_INTERVAL_MIN: Duration = Duration::from_millis(5);

/// How often the controller looks for a copy to promote while a shard has no primary.
pub const PROMOTION_INTERVAL: Duration = Duration::from_millis(50);

/// Table lists mark a node's rows as uncounted after it has been silent this long: four heartbeats.
pub(crate) const COUNT_CURRENT_FOR: Duration = Duration::from_secs(2);

/// A copy is promoted only if its node was heard from this recently: two heartbeats.
pub const PROMOTED_HEARD_WITHIN: Duration = Duration::from_secs(1);

/// Promotions in one command, which then takes about a megabyte.
pub const PROMOTIONS_MAX: usize = 65_536;

/// How often the leader plans moves while nothing wakes it.
pub const MOVES_INTERVAL: Duration = Duration::from_millis(500);

/// How often the leader plans moves while the last plan was empty and the state is unchanged. Even
/// then a sick node's grace period may end, or another failure domain may gain free space.
pub(crate) const MOVES_IDLE: Duration = Duration::from_secs(10);

/// The shortest pause between two plans, so that one plan follows several finished moves.
pub const MOVES_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// The most shard moves that one command starts.
pub const MOVES_STARTED_MAX: usize = 4096;

/// How many moves a node may take part in at once. Two are always allowed, so that one copies while
/// the other writes its checkpoint. More are allowed only while the moves are small.
pub const MOVES_PER_NODE: std::ops::RangeInclusive<usize> = 2..=32;

/// A node's moves count as small for `MOVES_PER_NODE` while their total size is below this.
pub const MOVES_SMALL_BYTES: u64 = 32 << 20;

/// The memory that a joiner takes beyond its rows while it is filled.
pub const JOINER_RESERVE_BYTES: u64 = 2 << 20;

/// How long a node gets no joiner after one has failed on it.
pub const MOVE_FAILURE_PAUSE: Duration = Duration::from_secs(5);

/// How long no hand-over is attempted in a table after one of its primaries has declined one. Each
/// attempt makes the table's clients fetch its map.
pub(crate) const HAND_OVER_PAUSE: Duration = Duration::from_secs(5);

/// The longest pause before a shard whose copying keeps failing is tried again.
pub const MOVE_FAILURE_PAUSE_MAX: Duration = Duration::from_mins(5);

/// How long the leader remembers the failed moves of a shard.
pub const MOVE_FAILURES_KEPT: Duration = Duration::from_hours(6);

/// The time allowed for nodes to report a new load or their row counts. For this long, a table with
/// a new load is not moved, and a new leader does not rebalance.
pub const REPORTED_WITHIN: Duration = Duration::from_secs(5);

/// The size that an empty shard is planned with, so that empty shards are spread too.
pub const PLANNED_SHARD_BYTES_MIN: u64 = 64 << 10;

/// A node that already has shards of a table is preferred for the next one, unless another node is
/// emptier by this fraction of its memory. A pull costs a frame for each node of its table.
pub const SAME_TABLE_PREFERENCE: f64 = 0.05;

/// Rebalancing skips a pair of nodes whose loads are both within this fraction of the mean.
pub const BALANCE_TOLERANCE: f64 = 0.03;

/// The most moves that one plan of a rebalancing has. Later plans go on from there.
pub const REBALANCE_MOVES_MAX: usize = 20_000;

/// A copy whose log index jumps by this much between two reports counts as salvaged from damaged
/// files. A salvage skips 2^32 indexes; ordinary commits never add half of that between reports.
pub const SALVAGE_ADVANCE_MIN: u64 = 1 << 31;

/// The most parts in which one node sends its records for a rebuild. At a few megabytes each, they
/// hold more than the tables of the largest cluster.
pub const REMEMBER_PARTS_MAX: u32 = 64;

/// Time given to links and files to close.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

const _: () = assert!(ELECTION_MAX_MS < NODE_LEASE.as_millis() as u64);

/// A tenant's byte quota divided by this is the allowance that nodes may fill without asking the
/// leader. At most two allowances are unreported at a time, so the overshoot stays below 3 %.
pub const QUOTA_SPARE_PART: u64 = 100;

/// How long the sum of a tenant's bytes is reused for heartbeats: half their interval.
pub const TENANT_USAGE_KEPT: Duration = Duration::from_millis(250);

/// How long a change of a tenant waits for nodes that are slow to confirm it: four heartbeats.
pub const TENANT_CHANGE_WAIT: Duration = Duration::from_secs(2);

/// The fraction of a tenant's rate limit that is split equally among all nodes, even idle ones.
pub const RATE_FLOOR_PART: f64 = 0.01;

/// A node that throttles a tenant is assumed to need at least this fraction of an equal share of
/// the tenant's rate limit. A node that was idle thus catches up within a few heartbeats.
pub const RATE_THROTTLED_PART: f64 = 0.25;

/// A node that awaits a rebuild counts as stopped after this silence. It reports every second.
pub(crate) const REMEMBERED_WITHIN: Duration = Duration::from_secs(4);

/// How long a node must report a fault of its disk before it is sick. Nodes that share the fault
/// notice it within this time of each other.
pub(crate) const SICK_AFTER: Duration = Duration::from_secs(2);

/// The shortest and longest time that a sick node must stay healthy before it is used again. The
/// time doubles with each relapse, so that a disk that keeps stalling does not keep getting copies.
pub(crate) const RECOVERED_AFTER: [Duration; 2] = [Duration::from_secs(5), Duration::from_mins(1)];

/// How long a node must be well for its relapses to be forgotten.
pub(crate) const RELAPSES_FORGOTTEN: Duration = Duration::from_mins(5);

/// The problems that one node may report beside those of its disk and its links.
pub(crate) const NODE_PROBLEMS_MAX: usize = 8;

/// A copy moves to another failure domain only while that leaves its new node at most this full.
/// A small domain would otherwise fill up, and refuse the pushes of all its tables.
pub(crate) const SPREAD_LOAD_MAX: f64 = 0.75;

/// How long the leader keeps requesting hand-overs that a table's primaries decline. A table that
/// is always scanned must not keep a rebalancing from ending.
pub(crate) const HAND_OVER_WAIT_MS: u64 = 600_000;
