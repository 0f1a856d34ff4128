//! Every bound of the client, with its reason.

use std::time::Duration;

use mneme_proto::limits::{FRAME_BODY_BYTES_MAX, FRAME_KEYS_MAX, ROW_BYTES_MAX};

/// How often a rollback to the mutable table asks whether the nodes have written or read its rows.
pub(crate) const REPLACED_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Deadline of a call whose caller names none.
pub const DEADLINE_DEFAULT: Duration = Duration::from_secs(5);

/// Bytes of rows that a node makes, or seals and writes to its disk, in a second at the very least,
/// memory that the machine gives for the first time included.
pub const MADE_BYTES_PER_S: u64 = 64 << 20;

/// How long nodes may take for so many bytes of rows.
#[must_use]
pub const fn made_within(bytes: u64) -> Duration {
    Duration::from_secs(bytes / MADE_BYTES_PER_S)
}

/// How long one attempt to reach a node may take: a handshake is a few round trips, so what is
/// silent this long is not there.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// What the catalogue's link gets beyond a deadline to say why it did not answer.
pub const LAST_WORD: Duration = Duration::from_millis(50);

/// Tries of a load, a scan or a control request, the first included. Pulls and pushes try until
/// their deadline, and this often only after faults that waiting is unlikely to mend.
pub const TRIES_MAX: u32 = 3;

/// Retries that traffic earns: one for ten calls.
pub const RETRY_SHARE: f64 = 0.1;

/// Retries saved up at most, and at the start: enough for a short outage.
pub const RETRY_RESERVE: f64 = 20.0;

/// Retries a second that even an idle client may make: after a quiet hour a lost link must not
/// fail the first call.
pub const RETRY_FLOOR_PER_S: f64 = 2.0;

/// Least time between two renewals of one lease: a node that has none to give is not asked by
/// every pull. Far below half of any lease that a node gives.
pub const RENEWALS_APART: Duration = Duration::from_millis(50);

/// Longest renewal of a lease. It happens within a pull, which goes on by another path after it;
/// far above what a busy node needs.
pub const RENEWAL_WITHIN: Duration = Duration::from_millis(200);

/// Longest renewal of a lease on a shared pool. It crosses the network, as the frames would that
/// replace it; an answer that takes longer leaves little of the lease.
pub(crate) const POOL_RENEWAL_WITHIN: Duration = Duration::from_secs(1);

/// Bytes of a pool without coherence whose flush a pull waits for: milliseconds. Larger tables are
/// flushed beside pulls, which use frames until then.
pub(crate) const FLUSH_WAITED_BYTES: u64 = 64 << 20;

/// Least time between two searches for a shared pool that this host does not have.
pub(crate) const DEVICE_SEARCHES_APART: Duration = Duration::from_secs(10);

/// Keys that are read from mapped memory at once: their statuses stand on the stack, and the
/// prefetching starts anew only every so many rows.
pub const READ_KEYS: usize = 2048;

/// Tries to read mapped rows, before their nodes are asked: a lease may end, or a map change,
/// while they are read.
pub const READS_MAX: u32 = 3;

/// How often a blocking client that only reads mapped rows looks after its links: a new version of
/// a table is read within about twice this time.
pub const TENDED_EVERY: Duration = Duration::from_millis(20);

/// Turns that its runtime gets then: a packet passes five tasks on its way to the watch and back,
/// and each turn costs one look at the sockets.
pub const TENDED_TURNS: u32 = 16;

/// After so long without a call a blocking client's thread drives its links. The next call takes
/// them back, which costs it two wake-ups: nothing beside such a pause.
pub(crate) const LINKS_LEFT_AFTER: Duration = Duration::from_millis(100);

/// I/O threads of a client. Each moves a gigabyte a second or more.
pub(crate) const IO_THREADS_MAX: usize = 64;

/// How long a path rests after its first failure; the rest doubles. Long against a call, short
/// against what a node needs to start again.
pub const PATH_REST_FIRST: Duration = Duration::from_millis(250);

/// Longest rest of a path that keeps failing: what has come back is used again within it.
pub const PATH_REST_MAX: Duration = Duration::from_secs(30);

/// First pause before a retry; it doubles, and is jittered.
pub const PAUSE_FIRST: Duration = Duration::from_millis(4);

/// Longest pause before a retry.
pub const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Pause before a retry that the budget cannot pay for; it is jittered. A call then sends a few
/// requests a second, and still notices soon that its node is back.
pub(crate) const PAUSE_OVER_BUDGET: Duration = Duration::from_millis(500);

/// A retry is made only with this much time left, or with as much as its pause took. One that is
/// cut short by the deadline would put a part of a push in doubt that was known not to be applied.
pub(crate) const RETRY_TIME_MIN: Duration = Duration::from_millis(100);

/// With more time than this left, a try takes at most half of it, so that another can follow.
pub(crate) const TRY_HALVED_ABOVE: Duration = Duration::from_secs(2);

/// How often a call that waits for a node's confirmation looks whether its cached map has that node
/// as dead. It is short against a node's lease.
pub(crate) const DEAD_CHECKED_EVERY: Duration = Duration::from_millis(50);

/// Default bound of the coalescer: how long a small pull waits for others to join.
pub const COALESCE_US_DEFAULT: u64 = 20;

/// Default bound of a blocking client's busy polling: calls of a thousand rows are answered within
/// it; those that take longer do not feel a wake-up.
pub const BUSY_POLL_US_DEFAULT: u64 = 1000;

/// A pull that brings more keys for one node goes straight through: joining others would save it
/// a small part of its time and cost a copy of all its rows.
pub const COALESCE_KEYS_MAX: usize = 256;

/// A joint frame of this many keys is full.
pub const COALESCED_FRAME_KEYS: usize = 2048;

/// Joint frames of one node under way, before what waits does so for the end of one. One to four
/// gave the same rows a second (`small_pulls` in `benches`); with one, a slow frame would hold up
/// all pulls behind it.
pub const COALESCED_IN_FLIGHT: u32 = 2;

/// From then on the callers of a joint frame look after their deadlines themselves, one timer each.
/// Far above what a frame takes, so that this is rare; those with a nearer deadline do it at once.
pub const JOINT_SLOW_AFTER: Duration = Duration::from_millis(20);

/// Bytes of rows that one pull frame asks for. Large enough that a frame's fixed costs vanish
/// (smaller frames, which a node could gather while others travel, were measured slower), small
/// enough that a node's other callers are not held up by one.
pub const FRAME_ROWS_BYTES: usize = 1 << 20;

/// Frames of one pull or push in flight to one node, and of a load. More would only queue.
pub const FRAMES_IN_FLIGHT: usize = 8;

/// Kept free in an answer's frame for the text of refusals.
pub const REFUSALS_BYTES: usize = 512 << 10;

/// Keys of one call: positions are 32-bit.
pub const CALL_KEYS_MAX: usize = u32::MAX as usize;

/// Plans kept for the next call; beyond that they are freed.
pub const PLANS_KEPT: usize = 16;

/// A plan that has grown beyond this many keys is freed, not kept.
pub const PLAN_KEYS_KEPT: usize = 1 << 20;

/// Buffers of Engram lookups kept for the next ones: a step has a few prefetches on their way.
pub const PREFETCHES_KEPT: usize = 8;

/// Buffers that have grown beyond this are freed, not kept: a step of 64 tokens in two layers of
/// 24 heads needs a tenth of it.
pub const PREFETCH_BYTES_KEPT: usize = 8 << 20;

/// Wait of one watch question; the catalogue answers earlier when something changes.
pub const WATCH_WAIT_MS: u32 = 10_000;

/// Pause after a failed watch. Clients recover within it once the catalogue is back.
pub const WATCH_PAUSE: Duration = Duration::from_millis(500);

/// First pause before a client asks again for an announced map; it doubles, and is jittered.
pub(crate) const FOLLOW_PAUSE_FIRST: Duration = Duration::from_millis(250);

/// Longest pause of that kind: how long after an outage of the catalogue a client may still read
/// an old version.
pub(crate) const FOLLOW_PAUSE_MAX: Duration = Duration::from_secs(5);

/// How often nodes that have sealed their shards hear that the client waits for others: a quarter
/// of the time after which they give up.
pub(crate) const SEAL_RENEWED_EVERY: Duration = Duration::from_secs(5);

/// Bytes of rows asked of a node in one scan answer: half a control frame.
pub const SCAN_BYTES: usize = 4 << 20;

/// How long the client retries to void a sequence that no push waits for. The next push to that
/// shard makes it try again.
pub const VOID_WITHIN: Duration = Duration::from_secs(30);

/// Timeout of one request to void a sequence: a connection and one fsync.
pub(crate) const VOID_TIMEOUT: Duration = Duration::from_secs(3);

/// Keys and payload of one push part. Parts are atomic, so they are as large as frames allow.
pub const PART_BYTES_MAX: usize = FRAME_BODY_BYTES_MAX as usize - (64 << 10);

/// Keys and payload of a push frame with several parts: its fixed costs vanish, and parts that
/// depend on earlier ones do not wait long.
pub const PUSH_FRAME_BYTES: usize = 1 << 20;

/// How long a pull of a row beyond a sealed table waits to hear of a version that has it. A healthy
/// catalogue answers in milliseconds; without one the error must not take the whole deadline.
pub const NEWER_VERSION_WAIT: Duration = Duration::from_millis(500);

/// Keys of unfinished pushes that the order of a table has room for when it is idle; what a larger
/// push took is freed.
pub(crate) const ORDER_KEYS_KEPT: usize = 1 << 16;

/// Keys of finished pushes that stay in the order while others are unfinished, beside as many as
/// these have: taking keys out for each push would cost as much as putting them in.
pub(crate) const ORDER_KEYS_SLACK: usize = 1 << 12;

/// How often a blocking call that waits asks whether it shall end: a person who presses Ctrl-C
/// does not notice such a while, and no call does the asking.
pub const INTERRUPT_EVERY: Duration = Duration::from_millis(100);

/// Configuration files are small; anything larger is not read.
pub const CONFIG_BYTES_MAX: u64 = 1 << 20;

/// Keys of one pull frame for rows of `row_bytes`: within the frame's limits, and of about
/// [`FRAME_ROWS_BYTES`].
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

/// How often an RDMA session is renewed: two renewals can be late before its lease of 2 s is over.
pub(crate) const RDMA_RENEWED_EVERY: Duration = Duration::from_millis(500);

/// A session that has stalled or was not renewed for so long is closed. Its device should have
/// given up before.
pub(crate) const RDMA_GIVEN_UP_AFTER: Duration = Duration::from_secs(5);

/// A session whose failure has kept a call waiting so long is not replaced at once. A stale key
/// fails within microseconds, a lost packet after hundreds of milliseconds.
pub(crate) const RDMA_SLOW_FAILURE: Duration = Duration::from_millis(200);

/// RDMA that was found dearer than QUIC is measured again after so long.
pub(crate) const RDMA_RETRIED_AFTER: Duration = Duration::from_secs(5);

/// A session that is not used for so long gives its pairs back: longer than a training step.
pub(crate) const RDMA_UNUSED_MAX: Duration = Duration::from_secs(300);

/// How long a node may take to register shards: pinning a terabyte takes tens of seconds.
pub(crate) const RDMA_ATTACH_WITHIN: Duration = Duration::from_secs(60);

/// A node is asked for the windows of a table that grows no more often than this.
pub(crate) const RDMA_ATTACHES_APART: Duration = Duration::from_secs(1);

/// Slot hints of one table where the configuration names no number: 34 MiB when all are used.
pub(crate) const RDMA_HINTS_DEFAULT: usize = 1_500_000;

const _: () = assert!(IO_THREADS_MAX <= mneme_proto::limits::RDMA_SESSION_PAIRS_MAX);
