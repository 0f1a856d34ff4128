//! Every bound of the client, with its reason.

use std::time::Duration;

use mneme_net::limits::SUSPENSIONS;
use mneme_proto::limits::{FRAME_BODY_BYTES_MAX, FRAME_KEYS_MAX, ROW_BYTES_MAX};

/// How long `Table::describe` waits for shards in a fail-over. Promoting a backup takes less.
pub(crate) const TAKE_OVER_WAIT: Duration = Duration::from_secs(2);

/// How often `Table::describe` asks again for shards in a fail-over.
pub(crate) const TAKE_OVER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How often a rollback to the mutable table polls nodes that are saving or reloading its rows.
pub(crate) const REPLACED_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Deadline of a call whose caller names none.
pub const DEADLINE_DEFAULT: Duration = Duration::from_secs(5);

/// The lowest assumed rate at which a node initialises rows, or seals and writes them to disk. It
/// includes the cost of touching memory for the first time.
pub const MADE_BYTES_PER_S: u64 = 64 << 20;

/// How long nodes may take to initialise or seal this many bytes of rows.
#[must_use]
pub const fn made_within(bytes: u64) -> Duration {
    Duration::from_secs(bytes / MADE_BYTES_PER_S)
}

/// Nodes get this multiple of [`made_within`] to write mutable rows to disk, or to read them back.
pub(crate) const SAVE_FACTOR: u32 = 4;

/// The time that nodes get in addition to write a table's mutable rows. Each shard takes a few
/// syncs, however small it is.
pub(crate) const SAVE_SYNCS_WITHIN: Duration = Duration::from_mins(1);

/// Nodes get this multiple of [`made_within`] to create a cache. A cache often takes most of a
/// node's memory, which the kernel must first reclaim from the page cache.
pub(crate) const CACHE_CREATION_FACTOR: u32 = 4;

/// How long one attempt to reach a node may take. A handshake is a few round trips, so a node that
/// is silent for this long is unreachable.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The extra time after a deadline in which the catalogue's link may report why it got no answer.
pub const LAST_WORD: Duration = Duration::from_millis(50);

/// The most tries of a load, a scan or a control request. Pulls and pushes retry until their
/// deadline, and have this limit only for faults that waiting is unlikely to resolve.
pub const TRIES_MAX: u32 = 3;

/// Each call adds this many retries to the client's retry budget, so ten calls earn one retry.
pub const RETRY_SHARE: f64 = 0.1;

/// The capacity and initial level of the retry budget. It is enough for a short outage.
pub const RETRY_RESERVE: f64 = 20.0;

/// The retry budget also refills by this many retries per second, regardless of calls. Thus a
/// client that was idle can still retry when its first call finds a link lost.
pub const RETRY_FLOOR_PER_S: f64 = 2.0;

/// The minimum interval between renewals of a lease on a node's memory. Without it, every pull
/// would ask again while the node grants no lease. It is far below half of any lease.
pub const RENEWALS_APART: Duration = Duration::from_millis(50);

/// How long a pull waits for the renewal of a lease that has expired, before it takes another path.
pub const RENEWAL_WITHIN: Duration = Duration::from_millis(200);

/// The timeout for renewing a lease. A later answer would leave little of it.
pub(crate) const RENEWAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Mapping a table from shared memory without cache coherence needs a CPU cache flush. Up to this
/// table size a pull waits for the flush (milliseconds). A larger table is flushed in the
/// background, and pulls request its rows from the nodes meanwhile.
pub(crate) const FLUSH_WAITED_BYTES: u64 = 64 << 20;

/// How long the client waits before it searches again for a shared pool's missing device.
pub(crate) const DEVICE_SEARCHES_APART: Duration = Duration::from_secs(10);

/// The keys that are read from mapped memory in one batch. Their statuses are on the stack, and
/// prefetching restarts with each batch.
pub const READ_KEYS: usize = 2048;

/// The most attempts to read mapped rows before a pull asks their nodes instead. An attempt fails
/// if a lease ends or the map changes during the read.
pub const READS_MAX: u32 = 3;

/// When no call has driven a blocking client's runtime for this long, its background thread does.
/// The client notices a table's new version within about twice this time.
pub const TENDED_EVERY: Duration = Duration::from_millis(20);

/// After jobs have kept their thread busy for this long, the background thread drives the links.
pub(crate) const JOB_BURST_MAX: Duration = Duration::from_millis(1);

/// The most I/O threads of a client. Each moves a gigabyte a second or more.
pub(crate) const IO_THREADS_MAX: usize = 64;

/// How long a path is suspended after its first failure. The time doubles with each further one.
pub const PATH_REST_FIRST: Duration = SUSPENSIONS[0];

/// The longest suspension of a failing path. A path that has recovered is used again within it.
pub const PATH_REST_MAX: Duration = SUSPENSIONS[1];

/// First pause before a retry; it doubles, and is jittered.
pub const PAUSE_FIRST: Duration = Duration::from_millis(4);

/// Longest pause before a retry.
pub const PAUSE_MAX: Duration = Duration::from_millis(250);

/// The jittered pause before a retry when the retry budget is empty. A call then sends a few
/// requests a second, and still notices soon that its node is back.
pub(crate) const PAUSE_OVER_BUDGET: Duration = Duration::from_millis(500);

/// A retry starts only if this much time (or its back-off pause, if shorter) remains before the
/// deadline. A push retry that timed out would turn a known "not applied" into an unknown outcome.
pub(crate) const RETRY_TIME_MIN: Duration = Duration::from_millis(100);

/// While the deadline is further away than this, an attempt times out after half of the remaining
/// time, which leaves time for a retry.
pub(crate) const TRY_HALVED_ABOVE: Duration = Duration::from_secs(2);

/// A scan of sealed rows switches to another replica when its node has been silent for this long.
/// That is much longer than a normal request, and longer than a packet retransmission.
pub(crate) const COPY_SILENT_AFTER: Duration = Duration::from_millis(300);

/// No frame is late before this time, or before a third of its deadline. Schedulers and timers
/// cause shorter delays, which another copy would not avoid.
pub(crate) const LATE_AFTER_MIN: Duration = Duration::from_millis(2);

/// When a table's first frame of some size is late. It leaves time for a handshake.
pub(crate) const LATE_AFTER_UNKNOWN: Duration = Duration::from_millis(20);

/// Each frame adds this many hedges at other copies to the client's budget for them.
pub(crate) const HEDGE_SHARE: f64 = 0.01;

/// Reads avoid a node that has this many strikes for late frames.
pub(crate) const STRIKES_TO_AVOID: u32 = 3;

/// Each further strike doubles the time for which a node is avoided, up to this many strikes.
pub(crate) const STRIKES_MAX: u64 = 7;

/// This many answers take one strike away, so a node is avoided if it is late more often.
pub(crate) const ANSWERS_PER_STRIKE: u64 = 100;

/// Reads return to a node after this many probes in a row that were not late.
pub(crate) const RECOVERY_PROBES: u32 = 4;

/// The jittered time between those probes, so that a node that stalls now and then fails one.
pub(crate) const RECOVERY_PROBES_APART: Duration = Duration::from_millis(60);

/// The first and the longest interval between measurements of the round-trip times to a table's
/// copies. A command that pulls only once exits before the first measurement.
pub(crate) const DISTANCE_INTERVALS: [Duration; 2] =
    [Duration::from_millis(500), Duration::from_mins(2)];

/// A node that may be down gets this many probes, about one in each [`COPY_SILENT_AFTER`].
pub(crate) const LIVENESS_PROBES: usize = 16;

/// The first and the longest pause between probes of a copy that reads avoid.
pub(crate) const COPY_PROBE_PAUSES: [Duration; 2] = [PATH_REST_FIRST, Duration::from_secs(4)];

/// The number of probes that measure the round-trip time to a node. The fastest probe counts.
pub(crate) const DISTANCE_PROBES: usize = 8;

/// Copies share the reads if their round-trip time is at most this multiple of the shortest.
pub(crate) const DISTANCE_EQUAL_FACTOR: u32 = 2;

/// How long the catalogue may take to announce that a node is dead: its lease, and an election.
pub(crate) const DEATH_ANNOUNCED_WITHIN: Duration = Duration::from_secs(6);

/// How often the push dispatcher checks its map for a new primary while parts are backing off.
pub(crate) const PRIMARY_CHECKED_EVERY: Duration = Duration::from_millis(10);

/// This many retries after a fail-over are exempt from the retry budget, which the outage has
/// emptied. They are needed because the new primary may learn of its role after the client does.
pub(crate) const RETRIES_AFTER_FAIL_OVER: u32 = 6;

/// The pause before `Table::verify` again compares copies that were at different log positions.
pub(crate) const VERIFY_PAUSE: Duration = Duration::from_millis(100);

/// The pause between liveness probes of a node that is scrubbing.
pub(crate) const SCRUB_PROBE_PAUSE: Duration = Duration::from_secs(1);

/// The default for how long the coalescer lets a small pull wait for others to join.
pub const COALESCE_US_DEFAULT: u64 = 20;

/// The default limit of a blocking client's busy polling. Calls of a thousand rows are answered
/// within it, and a wake-up is negligible for longer ones.
pub const BUSY_POLL_US_DEFAULT: u64 = 1000;

/// A pull shares a request frame with other pulls only if it has at most this many keys for the
/// node. Coalescing a larger pull would save little time.
pub const COALESCE_KEYS_MAX: usize = 256;

/// The number of keys at which a coalesced frame takes no further pull.
pub const COALESCED_FRAME_KEYS: usize = 2048;

/// A thread's small pull is sent alone while fewer frames than this are in flight to its node, and
/// so is a small push to its table. With so few callers, waking one costs more than a frame. Async
/// tasks already share pull frames while one frame is in flight.
pub const COALESCED_IN_FLIGHT: u32 = 2;

/// The most bytes of rows in a frame that callers share. A larger one would save little more.
pub(crate) const COALESCED_FRAME_BYTES: u64 = 128 << 10;

/// The most pulls, keys, bytes of rows and bytes of pulls in a frame that callers share. With its
/// count of pulls it fits one send without the runtime.
pub(crate) const COALESCED_FRAME: [u64; 4] = [
    mneme_proto::limits::BATCH_ITEMS_MAX as u64,
    COALESCED_FRAME_KEYS as u64,
    COALESCED_FRAME_BYTES,
    (mneme_net::limits::TCP_AT_ONCE_BYTES_MAX - size_of::<u32>()) as u64,
];

/// The ended frames whose buffers a coalescer keeps: one to fill, one to send and two to read.
pub(crate) const SPARE_FRAMES_MAX: usize = 4;

/// With more pulling threads than cores, their time goes to frames and wake-ups, not to the link.
/// Unless `coalesce_us` is changed, a pull then waits up to this long for the frame in flight.
pub(crate) const CROWDED_WAIT: Duration = Duration::from_millis(1);

/// [`CROWDED_WAIT`] costs up to a round trip, so it applies only to nodes that are this near.
pub(crate) const ROUND_TRIP_SHORT: Duration = Duration::from_micros(200);

/// About the time that a core takes to switch to a thread that polls, and away from it.
pub(crate) const THREAD_SWITCH: Duration = Duration::from_micros(3);

/// A shared frame waits `coalesce_us` for each frame in flight, up to this many.
pub(crate) const COALESCE_WAITS_MAX: u32 = 16;

/// After this time, or a quarter of its deadline, a small push no longer waits for the shards of
/// the others in its frame. It is far above a round trip with an fsync.
pub(crate) const SHARED_PUSH_LATE_AFTER: Duration = Duration::from_millis(10);

/// For how long after a late frame a node's small pushes share frames only within a shard. While
/// the node stays slow, each further late frame renews this.
pub(crate) const PUSHES_APART_FOR: Duration = Duration::from_millis(100);

/// The target size of the rows that one pull frame requests. It amortizes the frame's fixed costs
/// without holding up the node's other callers. Smaller frames were measured to be slower, although
/// they let the node overlap reading and sending.
pub const FRAME_ROWS_BYTES: usize = 1 << 20;

/// Nodes add up the bags of a pull only if that saves about this many bytes. Such a pull has frames
/// of its own, which cost more than fewer bytes do in the frames that tables share.
pub(crate) const SUMS_SAVE_BYTES_MIN: usize = 16 << 10;

/// The most bytes of rows that nodes add up for one round of a pull of sums. A bag with more is
/// added up by the client.
pub(crate) const SUMMED_FRAME_BYTES: usize = 4 << 20;

/// A push frame of sums expands to at most this many times [`PUSH_FRAME_BYTES`] of gradients. Each
/// such frame carries all rows that are added up, so there should be few frames.
pub(crate) const SUMS_EXPANSION_MAX: usize = 8;

/// The most frames in flight of a load, or of a pull or push to one node. More would only queue.
pub const FRAMES_IN_FLIGHT: usize = 8;

/// The bytes that an answer's frame keeps free for the text of refusals.
pub const REFUSALS_BYTES: usize = 512 << 10;

/// A copy that RDMA does not reach is avoided by a pull into device memory as if it had failed this
/// often. Probes cannot tell when that has ended, and each return makes all shards attach again.
pub(crate) const DEVICE_PATH_RELAPSES: u32 = 4;

/// How often a call that names a table several times is made while that table keeps switching
/// versions. One repeat is nearly always enough.
pub(crate) const CALL_REPEATS_MAX: u32 = 32;

/// A call asks first whether it can allocate a buffer of this size or more. That takes two system
/// calls, which is nothing beside filling the buffer.
pub(crate) const ROOM_CHECKED_FROM_BYTES: usize = 16 << 20;

/// The most working memory that planning a pull or sorting a push takes for each key.
pub(crate) const WORK_BYTES_PER_KEY: usize = 56;

/// The most keys of one call, because their positions are 32-bit.
pub const CALL_KEYS_MAX: usize = u32::MAX as usize;

/// The number of plans that a thread keeps for later pulls. Each of its running calls needs one.
pub const PLANS_KEPT: usize = 512;

/// A plan and its request take about this many bytes for a key.
pub(crate) const PLAN_KEY_BYTES: usize = 16;

/// The most keys that the plans which a thread keeps have room for.
pub const PLAN_KEYS_KEPT: usize = 1 << 20;

/// How many buffers of Engram lookups are kept for reuse. A step has a few prefetches in flight.
pub const PREFETCHES_KEPT: usize = 8;

/// From this size on, a prefetch that is read in place runs on another thread. Handing it over
/// takes about as long as reading half as much.
pub(crate) const PREFETCH_THREAD_FROM_BYTES: usize = 1 << 20;

/// The buffer for the row ids of an Engram lookup is freed above this size, which is that of
/// 20,000 tokens in two layers of 24 heads.
pub const PREFETCH_BYTES_KEPT: usize = 8 << 20;

/// How long one watch request waits. The catalogue answers earlier if something changes.
pub const WATCH_WAIT_MS: u32 = 10_000;

/// How long one request waits in the watch of the open tables, which an idle client renews.
pub(crate) const IDLE_WATCH_WAIT: Duration = Duration::from_secs(30);

/// That watch restarts when a table is opened, but only once its request has this age. The age
/// doubles from the first value to the second until an answer comes, so that a slow one arrives.
pub(crate) const WATCH_RESTARTS_APART: [Duration; 2] =
    [Duration::from_millis(5), Duration::from_secs(1)];

/// The first and the longest wait for a map before the watch checks that its member still answers.
pub(crate) const WATCH_HURRIED_AFTER: [Duration; 2] =
    [Duration::from_millis(300), Duration::from_secs(5)];

/// The pause after a failed watch. Once the catalogue is back, clients recover within this time.
pub const WATCH_PAUSE: Duration = Duration::from_millis(500);

/// The first back-off after a failed fetch of a table's changed map. It doubles, with jitter.
pub(crate) const FOLLOW_PAUSE_FIRST: Duration = Duration::from_millis(250);

/// The longest back-off after a failed fetch of a table's changed map. It bounds how long a client
/// may keep reading an old table version after an outage of the catalogue.
pub(crate) const FOLLOW_PAUSE_MAX: Duration = Duration::from_secs(5);

/// The steps of a merge that a node works on at once: one is copied while the next is on its way.
pub(crate) const MERGE_STEPS_PER_NODE: usize = 2;

/// How often the client renews a load, and a seal at the nodes that have finished it. A node
/// abandons its seal after four times this interval without a request.
pub(crate) const SEAL_RENEWED_EVERY: Duration = Duration::from_secs(5);

/// Bytes of rows asked of a node in one scan answer: half a control frame.
pub const SCAN_BYTES: usize = 4 << 20;

/// How long the client tries to void (cancel at the node) a part of a failed push while no other
/// push waits for that. The next push to the same shard restarts the attempts.
pub const VOID_WITHIN: Duration = Duration::from_secs(30);

/// Timeout of one request to void a push part. It allows for connecting and one fsync.
pub(crate) const VOID_TIMEOUT: Duration = Duration::from_secs(3);

/// The most bytes of keys and values in a push part. Parts are atomic, so they may fill a frame.
pub const PART_BYTES_MAX: usize = FRAME_BODY_BYTES_MAX as usize - (64 << 10);

/// The most bytes of keys and values in a push frame with several parts. That is large enough to
/// amortize the frame's fixed costs, and small enough not to delay later pushes of the same keys.
pub const PUSH_FRAME_BYTES: usize = 1 << 20;

/// The rows that are read in place before they are pooled. They stay in the cache, and are many
/// more than are prefetched.
pub(crate) const IN_PLACE_PIECE_BYTES: usize = 64 << 10;

/// The shards of a cache have at least this size by default, so that one holds values of 128 MiB.
pub(crate) const CACHE_SHARD_BYTES: u64 = 1 << 30;

/// A cache put reserves node memory in batches of at most this size. A larger value goes alone.
pub(crate) const CACHE_RESERVED_BYTES: u64 = 32 << 20;

/// A get from a cache with a disk asks for at most a shard's size divided by this at once. The
/// values of a request must be in memory together, beside those of other clients.
pub(crate) const CACHE_GOT_PART: u64 = 4;

/// Such a get asks for this many bytes in one request, and has this many requests under way. That
/// keeps the node's 16 disk threads for the tenant busy while the client copies what has come.
pub(crate) const CACHE_GET_SLICE_BYTES: u64 = 8 << 20;
pub(crate) const CACHE_GET_SLICES: usize = 8;

/// The most bytes that a cache get reads in one pull. With [`FRAMES_IN_FLIGHT`] it bounds the bytes
/// in flight from a node, on every path, for each of the [`CACHE_GET_SLICES`].
pub(crate) const CACHE_READ_BYTES: usize = TCP_FRAME_ROWS_BYTES;

/// How many table maps a cache call tries. A name still sent to the wrong node then is a miss.
pub(crate) const CACHE_MAPS_MAX: u32 = 3;

/// How long a view reuses its last check for a revoked grant or certificate. A check takes a system
/// call for each node.
pub(crate) const VIEW_ACCESS_KEPT: Duration = Duration::from_millis(50);

/// How often the lease of a view is renewed. A renewal also brings the news of a revocation.
pub(crate) const VIEW_RENEWED_EVERY: Duration = Duration::from_millis(250);

/// How often the view of a GPU's lookup asks its node whether the version was withdrawn. A pull in
/// place learns that with its lease, which lasts 2 s.
pub(crate) const VIEW_CONFIRMED_EVERY: Duration = Duration::from_secs(1);

/// How long a closed view tries to tell its node, which otherwise waits for the end of the lease.
pub(crate) const VIEW_CLOSED_WITHIN: Duration = Duration::from_secs(1);

/// How long an export waits for the catalogue to log it. It does not need the catalogue otherwise.
pub(crate) const EXPORT_NOTED_WITHIN: Duration = Duration::from_secs(2);

/// How long a node may take to list its views. A silent node must not hold up a drop for long.
pub(crate) const HOLDERS_LISTED_WITHIN: Duration = Duration::from_secs(1);

/// How long a node may take to end views by force, which includes clearing their memory.
pub(crate) const VIEWS_REVOKED_WITHIN: Duration = Duration::from_secs(30);

/// The most bytes of rows in a batch frame of several tables. A larger call sends several batches
/// at once, so that the node works on one while the next is on its way.
pub(crate) const BATCH_BYTES: u64 = 1 << 20;

/// A row id past the end of a sealed table may exist in a newer version, so the pull waits this
/// long for a fresh map before it fails. A healthy catalogue answers in milliseconds, and an outage
/// must not delay the error until the deadline.
pub const NEWER_VERSION_WAIT: Duration = Duration::from_millis(500);

/// An idle dispatcher keeps at most this many cells for parts. A push needs two for each part.
pub(crate) const PART_CELLS_KEPT: usize = 1 << 11;

/// Buffers for rows are used again from this size on. Smaller ones are cheap to fill with zeros.
pub(crate) const BUFFER_KEPT_FROM_BYTES: usize = 2 << 10;

/// The most idle buffers. Each large call searches them.
pub(crate) const BUFFERS_KEPT: usize = 256;

/// From this size on, a buffer for rows is a mapping of its own, with huge pages.
pub(crate) const BUFFER_MAPPED_FROM_BYTES: usize = 2 << 20;

/// From this many keys on, threads may share the tables of a call that is read in place. If one
/// table has over a quarter of the keys, they share the keys of each table instead.
pub(crate) const TABLES_SHARED_FROM_KEYS: usize = 4096;

/// Finding a key's row in mapped memory takes about as long as copying so many bytes.
pub(crate) const KEY_READ_BYTES: usize = 64;

/// The most threads of one pull over the network. Each takes connections of its own to each node.
pub(crate) const NETWORK_THREADS_MAX: usize = 4;

/// About how many keys of a large pull are sampled to see how many repeat.
pub(crate) const REPEATS_SAMPLED_KEYS: usize = 1024;

/// The most bytes in the idle buffers of a process: two Engram prefills of 8,192 tokens.
pub(crate) const BUFFERS_KEPT_BYTES: usize = 256 << 20;

/// The most buckets into which a push's keys are counted. More would not fit a core's cache.
pub(crate) const MERGE_BUCKETS_MAX: usize = 1 << 14;

/// The index that orders pushes of the same key keeps capacity for this many keys when idle.
pub(crate) const ORDER_KEYS_KEPT: usize = 1 << 16;

/// The index that orders pushes of the same key is pruned when its finished keys outnumber its
/// unfinished keys by this many. Pruning after each push would cost as much as the insertions.
pub(crate) const ORDER_KEYS_SLACK: usize = 1 << 12;

/// How often a waiting blocking call polls its interrupt. A person who presses Ctrl-C does not
/// notice this delay, and shorter calls never poll.
pub const INTERRUPT_EVERY: Duration = Duration::from_millis(100);

/// Configuration files are small; anything larger is not read.
pub const CONFIG_BYTES_MAX: u64 = 1 << 20;

/// Returns how many keys one pull frame requests: as many rows of `row_bytes` as fit
/// [`FRAME_ROWS_BYTES`], but at least one and at most `FRAME_KEYS_MAX`.
#[must_use]
pub const fn pull_frame_keys(row_bytes: usize) -> usize {
    let wanted = FRAME_ROWS_BYTES / row_bytes;
    let wanted = if wanted == 0 { 1 } else { wanted };
    if wanted > FRAME_KEYS_MAX as usize {
        FRAME_KEYS_MAX as usize
    } else {
        wanted
    }
}

// The largest rows, with state beside them (four vectors of f32 for every byte), fit a frame.
const _: () = assert!(ROW_BYTES_MAX as usize * 17 + REFUSALS_BYTES < FRAME_BODY_BYTES_MAX as usize);
const _: () = assert!(FRAME_ROWS_BYTES + REFUSALS_BYTES < FRAME_BODY_BYTES_MAX as usize);
const _: () = assert!(COALESCE_KEYS_MAX <= COALESCED_FRAME_KEYS);
const _: () = assert!(COALESCED_FRAME_KEYS <= FRAME_KEYS_MAX as usize);

/// A frame without an answer over TCP is repeated over QUIC after this time, or halfway to its
/// deadline if that is earlier. It leaves room for a retransmission, which Linux sends after 200
/// ms.
pub(crate) const TCP_HEDGED_AFTER: Duration = Duration::from_millis(500);

/// A frame sent over TCP is repeated over QUIC no sooner than this multiple of its expected time.
pub(crate) const TCP_HEDGED_TIMES_USUAL: u32 = 4;

/// How often a late frame asks again for the budget to be hedged.
pub(crate) const HEDGE_RETRIED_EVERY: Duration = Duration::from_millis(20);

/// Bytes of rows that one pull frame asks for over TCP. Each frame has a connection of its own, so
/// the node gathers one while the client decrypts and scatters another, and each fits a core's
/// cache.
pub(crate) const TCP_FRAME_ROWS_BYTES: usize = 256 << 10;

/// After this long each push in a frame of several tables gets a task, to notice a fail-over.
pub(crate) const JOINED_WAIT: Duration = Duration::from_millis(50);

/// After this long a blocking call goes on with the runtime, to notice closed links and interrupts.
pub(crate) const DIRECT_WAIT: Duration = Duration::from_millis(50);

/// A pull starts over when a node has been silent this long, and its hedges have not served it.
pub(crate) const HEDGES_AWAITED_MAX: Duration = Duration::from_secs(2);

/// How often a waiting pull checks for a new map and for silent nodes.
pub(crate) const PULL_REVIEWED_EVERY: Duration = Duration::from_millis(10);

/// While a first attempt only waits for a silent node, that interval doubles up to this time.
pub(crate) const FIRST_REVIEWED_EVERY_MAX: Duration = Duration::from_millis(40);

/// How late the runtime's timers may fire. A simulated clock stands still while any task yields.
pub(crate) const TIMER_STEP: Duration = Duration::from_millis(2 * !cfg!(mneme_simulation) as u64);

/// For this long after a missed deadline whose answer TCP has delivered later, a frame is not
/// repeated over QUIC merely because half of its time is over.
pub(crate) const TCP_LATE_ANSWER_TRUSTED: Duration = Duration::from_secs(1);

/// After a late call, a node's calls are timed for this long and twice that call's time.
pub(crate) const OVERLOAD_WATCHED: Duration = Duration::from_millis(100);

/// For how long calls to an overloaded node are shed. Before the next period about a hundred calls
/// are late, which is under 1 % from 3,000 calls per second on.
pub(crate) const SHED_PERIOD: Duration = Duration::from_secs(4);

/// A missed deadline is made up for by this many timely answers. So a node is overloaded only if
/// over a quarter of its calls are late.
pub(crate) const ANSWERS_PER_MISS: u64 = 3;

/// A call with less time than such calls usually take counts as this many, whether it is late or
/// not. Shedding spares exactly those, so it pays even if most other calls are timely.
pub(crate) const HOPELESS_WEIGHT: u64 = 16;

/// A large call counts once for each so many bytes, up to [`HOPELESS_WEIGHT`]. A node serves few of
/// them in a period, so those that are late before it begins would be too large a share.
pub(crate) const WEIGHT_BYTES: u64 = 64 << 10;

/// For the same reason, shedding lasts one [`SHED_PERIOD`] for this much of such a call's weight.
pub(crate) const WEIGHT_PER_PERIOD: u64 = 4;

/// Pulls are refused only at a node that owes more answers than this, so not after one late frame
/// that small calls have shared.
pub(crate) const OVERLOAD_OWED: u64 = 256;

/// A call that is alone at its node takes as long as this many more calls in flight would add.
pub(crate) const LONE_CALL_STEPS: u64 = 4;

/// The margin on a call's expected time doubles with a late call, and shrinks by this fraction with
/// each timely one. So about 1 % of the sent calls are late if 64 are late at once.
pub(crate) const MARGIN_ANSWERS: u64 = 8192;

/// The expected time of a size of call shrinks by this fraction with each timely call of another.
pub(crate) const STEP_FADES_IN: u64 = 1024;

/// The largest margin. Calls that are late with it have met a pause, which no margin covers.
pub(crate) const MARGIN_MAX: u64 = 16;

/// The largest margin for a call that has about its whole timeout. No later call would have more,
/// so a larger one could leave the node idle.
pub(crate) const MARGIN_WHOLE_MAX: u64 = 2;

/// With so many calls in flight, and so many bytes of their rows, a node is not idle. Every call
/// then gets the full margin, since more would only wait, and be late together after a pause.
pub(crate) const BUSY_WITH: (u64, u64) = (4, 2 << 20);

/// A program has paused if none of its calls begins or ends for this long.
pub(crate) const PROGRAM_PAUSE_MIN: Duration = Duration::from_millis(5);

/// The sleep of a program's thread whose call is refused for lack of room. A shorter one is left
/// out, because its timer would cost more than it saves.
pub(crate) const PROGRAM_SLEEP: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(1)..=Duration::from_millis(10);

/// A thread yields its core after this many refused calls in a row. It may be repeating them in a
/// loop, which would hold up the calls that are let through.
pub(crate) const REFUSALS_PER_YIELD: u32 = 16;

/// A thread that is refused this long after its last refusal has probably slept in between.
pub(crate) const SLEEP_BETWEEN_REFUSALS: Duration = Duration::from_micros(100);

/// A shedding node that has been idle for this long gets any call. Its answer
/// shows whether the node has recovered.
pub(crate) const OVERLOAD_PROBED_AFTER: Duration = Duration::from_millis(1);

/// How long the row cache serves a table version after a node last answered a pull of it. This
/// equals the lease on mapped rows, so revoking a grant stops both kinds of read equally fast.
pub(crate) const ROW_CACHE_LEASE: Duration = Duration::from_secs(2);

/// How often a table's row cache checks whether its share has grown. Growing empties it, so it
/// waits for an interval in which no other table was added.
pub(crate) const ROW_CACHE_REVIEWED_EVERY: Duration = Duration::from_millis(500);

/// The RDMA READs that a thread can have in flight to one port. An Engram decoding step needs 48.
pub(crate) const RDMA_READS_UNDER_WAY: usize = 64;

/// The most queue pairs that a thread opens for its READs to one RDMA port of a node.
pub(crate) const RDMA_PAIRS_PER_THREAD_MAX: usize = 4;

/// An RDMA call of at least this size is striped over several ports. Transferring this much takes 5
/// µs at 100 Gbit/s, about one round trip.
pub(crate) const RDMA_STRIPED_BYTES: u64 = 64 << 10;

/// The most rounds in which an RDMA session's set-up tries further routes (pairs of ports).
pub(crate) const RDMA_ROUTE_ROUNDS: usize = 8;

/// How long a failed RDMA route (a pair of ports) is ranked behind all others.
pub(crate) const RDMA_FAILED_ROUTE_KEPT: Duration = Duration::from_mins(5);

/// How often an RDMA session checks whether the ports of either end have changed since its set-up.
pub(crate) const RDMA_PORTS_COMPARED_EVERY: Duration = Duration::from_secs(5);

/// How long each figure of an RDMA test is measured.
pub(crate) const RDMA_TEST_TIME: Duration = Duration::from_millis(300);

/// How often an RDMA session is renewed: two renewals can be late before its lease of 2 s is over.
pub(crate) const RDMA_RENEWED_EVERY: Duration = Duration::from_millis(500);

/// An RDMA session that has stalled or was not renewed for this long is closed. The device's own
/// timeout should have fired earlier.
pub(crate) const RDMA_GIVEN_UP_AFTER: Duration = Duration::from_secs(5);

/// An RDMA failure that delays a call for longer than this suspends new sessions for a while. A
/// stale remote key fails within microseconds, a lost packet after hundreds of milliseconds.
pub(crate) const RDMA_SLOW_FAILURE: Duration = Duration::from_millis(200);

/// RDMA that was measured as slower than QUIC is measured again after this time.
pub(crate) const RDMA_RETRIED_AFTER: Duration = Duration::from_secs(5);

/// A session that is unused for this long releases its queue pairs. It exceeds a training step.
pub(crate) const RDMA_UNUSED_MAX: Duration = Duration::from_mins(5);

/// How long a node may take to register shards: pinning a terabyte takes tens of seconds.
pub(crate) const RDMA_ATTACH_WITHIN: Duration = Duration::from_mins(1);

/// The least time between two requests to a node for the memory windows of a growing table.
pub(crate) const RDMA_ATTACHES_APART: Duration = Duration::from_secs(1);

/// The default number of slot hints (cached row positions for RDMA) per table: 34 MiB when full.
pub(crate) const RDMA_HINTS_DEFAULT: usize = 1_500_000;

/// The keys of one search for an erasure: half a megabyte, which fits a control frame.
pub(crate) const KEYS_SEARCHED_AT_ONCE: usize = 1 << 16;

/// The keys of one such search if it reads whole files: half of the largest control frame.
pub(crate) const KEYS_SEARCHED_IN_FILES_AT_ONCE: usize = 1 << 19;

/// The default of `slow_after`. It is far above any healthy call of a serving path.
pub(crate) const SLOW_AFTER_DEFAULT: Duration = Duration::from_millis(100);

/// A client logs at most one slow and one failed call in this time.
pub(crate) const CALLS_LOGGED_EVERY: Duration = Duration::from_secs(1);

/// The largest burst of log lines from one call site. It is enough to name the nodes of a failed
/// rack.
pub(crate) const LOG_LINES_AT_ONCE: u32 = 10;

/// After a burst, a call site logs one line per this interval. That keeps a year's log small.
pub(crate) const LOG_LINES_APART: Duration = Duration::from_secs(10);

/// The most events that wait for a binding to take them. Older ones are dropped.
pub(crate) const LOG_EVENTS_QUEUED: usize = 1024;

/// The statistics of so many tables are kept after their last handle, at 1 KiB each. A server that
/// follows a bundle opens new tables every day.
pub(crate) const CLOSED_TABLES_COUNTED: usize = 1024;

/// Threads beyond this number share their counters and their state of busy polling with others.
pub(crate) const THREAD_STRIPES: usize = 128;

/// One read in place in this many updates the observed cost, which all threads share.
pub(crate) const READS_PER_COST_SAMPLE: usize = 256;

/// Reads in place or by RDMA sample one key in this many to estimate the rows read per shard.
pub(crate) const READ_SAMPLE_KEYS: usize = 32;

/// The timeout for reporting to a node how many rows the client read directly from its memory.
pub(crate) const READS_REPORTED_WITHIN: Duration = Duration::from_secs(5);

/// The tables of an open bundle are named in every n-th of those reports, which come each second. A
/// prune waits for at least two of them.
pub(crate) const HANDLES_REPORTED_EVERY: u64 = 2;

/// Each table of an open bundle is reported to this many of its nodes, so that one may fail.
pub(crate) const HANDLES_REPORTED_TO: usize = 2;

/// The least deadline of an edit of a bundle, and of each step in opening a version. A server's own
/// deadline is often some milliseconds, and these may have to connect or to wait for heartbeats.
pub(crate) const BUNDLE_STEP_DEADLINE: Duration = Duration::from_secs(5);

/// How long a closing client waits for its last report of reads to the nodes.
pub(crate) const LAST_REPORT_WITHIN: Duration = Duration::from_millis(100);

const _: () = assert!(IO_THREADS_MAX <= mneme_proto::limits::RDMA_SESSION_PAIRS_MAX);

/// During a snapshot request, how often the client asks the catalogue whether the node is alive.
pub(crate) const NODE_CHECKED_EVERY: Duration = Duration::from_secs(4);

/// How long a scan pauses while a shard with one copy moves to another node.
pub const SCAN_MOVE_PAUSE: Duration = Duration::from_millis(50);

/// The longest pause when a tenant is throttled. A node's share of the rate limit changes twice a
/// second, so a longer wait that the node asks for may be out of date before it ends.
pub(crate) const RATE_PAUSE_MAX: Duration = Duration::from_millis(500);

/// How long a pull waits for the new map when a node says that its version was withdrawn. After
/// that it reads the old version.
pub(crate) const WITHDRAWN_MAP_WAIT: Duration = Duration::from_secs(1);

/// A process whose timers stand still for this long was frozen, and so was its watch of the
/// catalogue.
pub(crate) const FROZEN_AFTER: Duration = Duration::from_secs(1);

/// How often long work asks whether the nodes make progress.
pub(crate) const PROGRESS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The longest wait for nodes that make progress.
pub(crate) const LONG_WORK_MAX: Duration = Duration::from_hours(30 * 24);

/// The default deadline of a step of the administrative tools. The extra nanosecond distinguishes
/// it from a caller's own ten minutes, which are not extended.
#[doc(hidden)]
pub const LONG_STEP_DEADLINE: Duration = Duration::new(600, 1);

/// Work that is past its default deadline fails when no node has made progress for this long.
pub(crate) const PROGRESS_STALL: Duration = Duration::from_mins(1);

/// How often a client logs that a node is still at work.
pub(crate) const PROGRESS_LOGGED_EVERY: Duration = Duration::from_secs(30);

/// The rounds in which copies are compared by default. Two suffice unless shards move.
pub(crate) const VERIFY_ROUNDS_MAX: u32 = 50;

/// How long a client tries to end its push sessions. Nodes expire the others.
pub(crate) const SESSIONS_CLOSED_WITHIN: Duration = Duration::from_millis(250);

/// How long a client waits for its QUIC links to drain. A dial that got no answer takes seconds.
pub(crate) const LINKS_CLOSED_WITHIN: Duration = Duration::from_millis(250);
