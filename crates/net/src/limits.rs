//! Every bound of this crate, with its reason.

use std::time::Duration;

use mneme_proto::limits::FRAME_BODY_BYTES_MAX;

/// Largest UDP payload. GSO sends ten segments as one datagram of at most 65,507 B. Segments above
/// 6550 B do not fit, and are lost without an error.
pub const MTU_BYTES_MAX: u16 = 6500;

/// The UDP payload that every path supports: QUIC's minimum. MTU discovery starts here.
pub const MTU_BYTES_MIN: u16 = 1200;

/// How often a link probes for a larger path MTU. A search during packet loss may end too low, so
/// it is repeated; each costs a few dozen packets.
pub const MTU_SEARCH_INTERVAL: Duration = Duration::from_mins(1);

/// Pause before probing again after the path MTU has dropped: long enough for a route to stabilize.
pub const MTU_SEARCH_AGAIN: Duration = Duration::from_secs(10);

/// The loopback MTU that is required for a link within this host to start at [`MTU_BYTES_MAX`]: the
/// payload plus the IPv6 and UDP headers.
pub const LOOPBACK_MTU_BYTES: u32 = MTU_BYTES_MAX as u32 + 40 + 8;

/// Each of an endpoint's 32 receive buffers holds this many packets of the largest size. That
/// covers the 64 KiB that the kernel may coalesce into one datagram (GRO).
pub const RECEIVE_SEGMENTS_MAX: usize = 65_535 / MTU_BYTES_MAX as usize + 1;

/// The most packets that quinn hands to its socket at once. It stops there even if it has more.
pub(crate) const QUINN_SEND_SEGMENTS: usize = 10;

/// The most bytes of packets that one system call sends: the largest UDP payload over IPv4.
pub(crate) const SEND_BATCH_BYTES_MAX: usize = 65_507;

/// Requested size of the socket buffers. A burst of several 270 KiB answers must fit while the
/// receiver decrypts the previous one.
pub const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// Default limit of requests in flight on one link. Each costs a stream's state. QUIC libraries
/// default to 100, which a coalescing client with many tasks reaches.
pub const STREAMS_DEFAULT: u32 = 1024;

/// A new link allows only this many concurrent streams until it gets busy. quinn keeps state for
/// each allowed stream, so the full limit would take most of the memory of an idle link.
pub const STREAMS_AT_FIRST: u32 = 96;

/// With this many requests in flight, well below `STREAMS_AT_FIRST`, a link's stream limit is
/// raised to its full value.
pub const STREAMS_WIDENED_AT: usize = 16;

/// Receive window of one stream: a whole frame with its header, so that one answer never waits
/// for window updates.
pub const STREAM_WINDOW_BYTES: u32 = FRAME_BODY_BYTES_MAX + 4096;

/// Receive window of a link: the most unread data that an authenticated peer can make this end
/// hold.
pub const LINK_WINDOW_BYTES: u32 = 4 * STREAM_WINDOW_BYTES;

/// Unacknowledged bytes that a link may buffer. Above this, writers wait.
pub const SEND_WINDOW_BYTES: u64 = 2 * STREAM_WINDOW_BYTES as u64;

/// First congestion window. Data-centre paths carry it at once, and one answer of 1024 Engram
/// rows fits without waiting for slow start.
pub const INITIAL_WINDOW_BYTES: u64 = 512 << 10;

/// Smallest congestion window in packets, whatever the loss. A smaller one would wait for
/// [`ACK_DELAY`] in every round trip. This is no more than TCP starts with.
pub const WINDOW_PACKETS_MIN: u64 = 16;

/// Packets after which the receiver acknowledges immediately. With fewer, the acknowledgement waits
/// for outgoing data or for the acknowledgement delay. Losses are always reported at once.
///
/// The default, a separate acknowledgement for every second packet, made a pull of 1024 Engram rows
/// a tenth slower. 32 of the largest packets are well below [`INITIAL_WINDOW_BYTES`], so this
/// threshold does not stall a sender.
pub const ACK_AFTER_PACKETS: u32 = 32;

/// Longest delay of an acknowledgement. The default of 25 ms would stall a sender for that long
/// whenever its window has shrunk below [`ACK_AFTER_PACKETS`].
pub const ACK_DELAY: Duration = Duration::from_millis(2);

/// Round-trip time assumed before the first measurement: within a data centre, with margin.
/// The standard's 333 ms would make one lost handshake packet cost a second.
pub const INITIAL_RTT: Duration = Duration::from_millis(30);

/// [`INITIAL_RTT`] for a client's dial of the catalogue. QUIC retransmits after three round trips,
/// which must exceed [`HANDSHAKE_WAIT`]. Otherwise each waiting client sends five packets instead
/// of one, and an overloaded member falls behind with the packets of Raft and of leases.
pub(crate) const CATALOGUE_CLIENT_RTT: Duration = Duration::from_millis(200);
const _: () = assert!(3 * CATALOGUE_CLIENT_RTT.as_millis() > HANDSHAKE_WAIT.as_millis());

/// Keep-alive interval of a dialer on an idle link to a node. It is below the 30 s for which NATs
/// and firewalls remember a UDP flow. At one per second, 15,000 idle links saturate a thread.
pub const KEEP_ALIVE: Duration = Duration::from_secs(15);

/// Idle timeout of a link to a node: three keep-alive intervals.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(50);

/// A link is closed if its peer acknowledges nothing for this many checks, [`LINKS_TENDED_EVERY`]
/// apart. With the two checks that first detect the silence, that lasts about two node leases.
pub(crate) const SILENT_CHECKS_MAX: u32 = 4;

/// [`KEEP_ALIVE`] for the links of nodes and members to the catalogue, which must always be ready.
pub const CATALOGUE_KEEP_ALIVE: Duration = Duration::from_secs(1);

/// [`IDLE_TIMEOUT`] for those links: several keep-alives, about two node leases. Members up to
/// release 0.4.0 apply it to clients too.
pub const CATALOGUE_IDLE_TIMEOUT: Duration = Duration::from_secs(6);

/// [`KEEP_ALIVE`] for a client's link to the catalogue. Keep-alives are the main cost of an idle
/// client to a member, and their interval dominates the time it takes to notice a lost leader.
pub(crate) const CATALOGUE_CLIENT_KEEP_ALIVE: Duration = Duration::from_secs(10);

/// Peers whose TLS sessions a dialer caches, at a few kilobytes each: enough for a large cluster.
pub const RESUMED_PEERS_MAX: usize = 4096;

/// Minimum interval between stateless resets, by which a restarted process tells peers that their
/// old links are gone. With the default of 20 ms, most of a thousand clients would wait for
/// [`IDLE_TIMEOUT`].
pub const RESETS_APART: Duration = Duration::from_millis(1);

/// The most concurrent handshakes at one endpoint. Each takes about 10 KiB, and a few hundred
/// microseconds for signatures. A burst of 960 clients is admitted in a few batches.
pub const HANDSHAKES_MAX: usize = 256;

/// Dialers that may wait for a handshake permit. It is below [`INCOMING_MAX`], so that dialers of
/// another host can still arrive when this queue is full.
pub const HANDSHAKES_WAITING_MAX: usize = 3072;

/// The same for dialers that say they are nodes or members, which have a queue of their own.
pub(crate) const SERVER_HANDSHAKES_WAITING_MAX: usize = 448;

/// Handshakes that begin at once: some milliseconds of work. One host gets all but one of them.
pub(crate) const HANDSHAKES_BURST: usize = 9;

/// A dialer that has waited this long for its handshake is refused as busy. Soon after, it would
/// turn to another member, and the signatures would be wasted.
pub(crate) const HANDSHAKE_WAIT: Duration = Duration::from_millis(500);

/// A socket whose queue has not drained for this long drops the first packets of clients. It is a
/// tenth of the time in which a member must answer Raft's heartbeat.
pub(crate) const BACKLOG_TOLERATED: Duration = Duration::from_millis(10);

/// The least time between two bursts of paced work: one tick of tokio's timers.
pub(crate) const PACE_STEP: Duration = Duration::from_millis(1);

/// Paced work pauses for this many times the delay of a timer, so that the runtime is behind for a
/// third of the time at most.
pub(crate) const PACE_DELAY_FACTOR: u32 = 2;

/// The longest such pause, since a stopped process has delays of any length.
pub(crate) const PACE_PAUSE_MAX: Duration = Duration::from_millis(250);

/// Above this many running handshakes, a client must first prove its address (QUIC Retry), so that
/// forged source addresses cannot hold the handshake permits.
pub const HANDSHAKES_BEFORE_RETRY: usize = 64;

/// A handshake that takes longer is aborted and releases its permit.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Connection attempts that may wait to be accepted. Further ones are refused at once.
pub const INCOMING_MAX: usize = 4096;

/// Bytes buffered for one waiting connection attempt, which is not yet authenticated (I-12).
pub const INCOMING_BUFFER_BYTES: u64 = 16 << 10;

/// Bytes buffered for all waiting connection attempts together (I-12).
pub const INCOMING_BUFFER_BYTES_TOTAL: u64 = 16 << 20;

/// Capacity of the queue in which authenticated links wait for `accept`.
pub const ACCEPT_QUEUE: usize = 1024;

/// A request whose bytes take longer to arrive is dropped, so that a stuck peer does not keep
/// streams for ever. Well above any caller's deadline.
pub const REQUEST_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The most chunks (packet payloads) in one read of a QUIC stream: enough for a 1024-row answer.
pub const CHUNKS_PER_READ: usize = 64;

/// A received chunk smaller than this is copied, because keeping it would hold its whole packet in
/// memory. This is below the payload of the smallest full packet, so bulk data is not copied.
pub const CHUNK_BYTES_MIN: usize = 1024;

/// How often the certificate files are checked for changes.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// How often an endpoint checks its links for expired certificates and silent peers.
pub const LINKS_TENDED_EVERY: Duration = Duration::from_secs(1);

/// Shortest pause before a dialer checks again whether either end has a new certificate. A
/// handshake on a busy host can take this long.
pub const RENEWAL_PAUSE_MIN: Duration = Duration::from_secs(1);

/// A node or catalogue member logs one warning at each of these times before its certificate
/// expires.
pub const CERT_WARNINGS: [Duration; 3] = [
    Duration::from_hours(30 * 24),
    Duration::from_hours(7 * 24),
    Duration::from_hours(24),
];

/// Certificate files are small; anything larger is not read.
pub const CERT_FILE_BYTES_MAX: u64 = 1 << 20;

/// Validity of an authority's certificate.
pub const AUTHORITY_VALIDITY: Duration = Duration::from_hours(3650 * 24);

/// Validity of an issued certificate.
pub const CERT_VALIDITY: Duration = Duration::from_hours(398 * 24);

/// A certificate's validity starts this long before it is issued, to allow for clock skew.
pub const CERT_BACKDATE: Duration = Duration::from_hours(1);

const _: () = assert!(MTU_BYTES_MAX as usize * 10 <= 65_507);
const _: () = assert!(STREAMS_WIDENED_AT < STREAMS_AT_FIRST as usize / 2);
const _: () = assert!(CATALOGUE_KEEP_ALIVE.as_secs() * 2 < CATALOGUE_IDLE_TIMEOUT.as_secs());
const _: () = assert!(KEEP_ALIVE.as_secs() * 2 < IDLE_TIMEOUT.as_secs());
const _: () =
    assert!((ACK_AFTER_PACKETS as u64 + 1) * (MTU_BYTES_MAX as u64) < INITIAL_WINDOW_BYTES);
const _: () = assert!(HANDSHAKES_BEFORE_RETRY < HANDSHAKES_MAX);
const _: () = assert!(
    2 * HANDSHAKES_MAX + HANDSHAKES_WAITING_MAX + SERVER_HANDSHAKES_WAITING_MAX < INCOMING_MAX
);
const _: () = assert!(STREAM_WINDOW_BYTES > FRAME_BODY_BYTES_MAX);

/// Smallest buffer on a Unix or TCP socket. A request of a few hundred keys fits, so it is read
/// with one system call.
pub const LOCAL_BUFFER_BYTES_MIN: usize = 64 << 10;

/// Total size of the idle receive buffers that one local listener or link keeps for reuse: a few of
/// the largest frames.
pub const LOCAL_IDLE_BYTES_MAX: usize = 4 * (FRAME_BODY_BYTES_MAX as usize + 4096);

/// Kernel buffer asked for at each end of a local connection: a push of 1024 rows fits, so that
/// its sender does not wait for the reader half-way.
pub const LOCAL_SOCKET_BYTES: usize = 1 << 20;

/// Parts of a frame passed to one `sendmsg` call. Pushes and answers have only a few.
pub const LOCAL_PARTS_PER_SEND: usize = 32;

/// Largest body of the first frame on a local connection, which authenticates the peer. Nothing
/// larger is read from an unauthenticated peer (I-12).
pub const LOCAL_HELLO_BYTES_MAX: u32 = 256;

/// Timeout for the first frame on a local connection.
pub const LOCAL_HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// A local connection is closed if its peer does not read an answer for this long.
pub const LOCAL_WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// A link over a Unix socket uses at most this many connections for pushes, and as many again for
/// other calls. Further calls wait.
pub const LOCAL_CONNECTIONS_PER_LINK: usize = 32;

/// Pause before connecting again when the listener's backlog is full.
pub const LOCAL_CONNECT_PAUSE: Duration = Duration::from_millis(1);

/// The most connections of one TCP link, and thus its concurrent calls: twice the serving threads
/// of a large node. They are opened one at a time, while calls find none idle.
pub const TCP_CONNECTIONS_PER_LINK: usize = 128;

/// A call that finds all TCP connections busy takes QUIC if none becomes idle for this long.
pub(crate) const TCP_CONNECTION_WAIT: Duration = Duration::from_millis(20);

/// A TCP connection is closed if it owes the answer to an abandoned call and is silent this long.
pub(crate) const TCP_DRAIN_SILENCE: Duration = Duration::from_secs(3);

/// A runtime stops watching a socket that this many calls in a row have read without it.
pub(crate) const TCP_DIRECT_CALLS_WATCHED: u8 = 8;

/// The largest body that is sent without the runtime. The kernel accepts it in one write.
pub const TCP_AT_ONCE_BYTES_MAX: usize = 24 << 10;

/// A wait for this many sockets allocates nothing, and an event loop learns of as many at a time.
pub(crate) const SOCKETS_PER_WAIT: usize = 64;

/// The buffer pools for an endpoint's TCP connections.
pub(crate) const BUFFER_POOLS: usize = 32;

/// The idle bytes of each of these pools: enough for the frames that one pull has in flight.
pub(crate) const BUFFER_POOL_BYTES: usize = 4 << 20;

/// Connections that the kernel may hold for a TCP listener until they are accepted.
pub const TCP_BACKLOG: i32 = 1024;

/// Accepted TCP connections that wait for a handshake permit. Each holds a file descriptor.
pub const TCP_HANDSHAKES_WAITING_MAX: usize = 512;

/// Bytes of a TLS handshake that are read at a time: a whole flight with its certificate.
pub const TCP_HANDSHAKE_READ_BYTES: usize = 4096;

/// A server reads a large request this many bytes at a time, and may run other requests in between.
/// One such read takes some tens of microseconds.
pub(crate) const RECEIVED_PIECE_BYTES: usize = 64 << 10;

/// Busy polling pauses after a yield that takes this long, which shows that a CPU-bound thread
/// shares the core.
pub(crate) const YIELD_SLOW: Duration = Duration::from_micros(500);

/// After a slow yield, busy polling pauses for this many times the yield's duration. Slow yields
/// then waste only 3 % of a thread's time.
pub(crate) const POLLING_PAUSE_FACTOR: u64 = 32;

/// The longest pause in polling. A yield can take arbitrarily long if the process is stopped.
pub(crate) const POLLING_PAUSE_MAX: Duration = Duration::from_millis(250);

/// One system call sends up to this many TLS records: few enough to stay in the CPU cache after
/// encryption, and to fit the 64 KiB that the kernel hands to a network card at once.
pub const TCP_RECORDS_PER_SEND: usize = 3;

/// Replaces `TCP_RECORDS_PER_SEND` for a frame that would need more than two sends, where fewer
/// system calls matter more than how soon the receiver can begin. The records fit 128 KiB.
pub(crate) const TCP_RECORDS_PER_LARGE_SEND: usize = 7;

/// Bytes that are copied into a TLS record at a time. glibc uses `rep movsb` for longer copies,
/// which takes 15 times as long on AMD Zen 3 if the target lies 1 to 31 bytes further into its page
/// than the source. The headers of record and frame put a page-aligned body exactly there.
pub(crate) const TCP_COPY_BYTES_MAX: usize = 2048;

/// Records that one TLS key may protect: the limit of AES-GCM (RFC 8446, section 5.5).
pub const TLS_RECORDS_MAX: u64 = 1 << 24;

/// A dialer does not use a TCP connection that was idle for longer. Some NATs and firewalls forget
/// one after four minutes.
pub const TCP_IDLE_KEPT: Duration = Duration::from_mins(2);

/// A link opens no TCP connection for this long after the node or this process has hit a limit on
/// connections or open files. Each refused attempt costs the node a handshake.
pub const TCP_LIMIT_PAUSE: Duration = Duration::from_secs(5);

/// The most parts of a frame that one system call sends: Linux's `IOV_MAX`.
pub(crate) const TCP_PARTS_PER_SEND: usize = 1024;

/// A node closes a TCP connection that is idle for this long, which also frees those of dead hosts.
pub const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(150);

/// After this much idle time a dialer checks that a TCP connection is still open before it sends.
/// The check is one system call, which is negligible after such a pause.
pub const TCP_IDLE_CHECKED_AFTER: Duration = Duration::from_millis(1);

/// A TCP connection is closed if its peer does not read an answer for this long.
pub const TCP_WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Lifetime of the ticket that authenticates an unencrypted TCP connection. It is used at once.
pub const TCP_TICKET_LIFE: Duration = Duration::from_secs(5);

/// The most unredeemed tickets for unencrypted TCP per listener. Principals share them fairly.
pub const TCP_TICKETS_MAX: usize = 4096;

const _: () = assert!(TCP_IDLE_KEPT.as_secs() < TCP_IDLE_TIMEOUT.as_secs());

/// First pause before the catalogue is asked again; doubled up to [`CATALOGUE_BACKOFF_MAX`].
pub const CATALOGUE_BACKOFF: Duration = Duration::from_millis(20);

/// Longest pause between two attempts. A new leader is found at most this long after its election.
pub const CATALOGUE_BACKOFF_MAX: Duration = Duration::from_millis(250);

/// Clients that lost the catalogue reconnect at a random time within this period, unless a call
/// needs it sooner. Two thousand handshakes take about this long.
pub const CATALOGUE_SPREAD: Duration = Duration::from_secs(3);

/// The first and the longest pause of a client whose dial has found the catalogue overloaded, and
/// of a watch that keeps failing.
pub(crate) const CATALOGUE_PAUSES: [Duration; 2] =
    [Duration::from_millis(500), Duration::from_secs(8)];

/// Minimum gap between one process's retries at the catalogue, however many callers are waiting.
pub const CATALOGUE_RETRY_GAP: Duration = Duration::from_millis(10);

/// A caller that has waited this long for a connection without any reply may report the peer as
/// unreachable. A handshake takes only a few round trips.
pub const CONNECT_SILENCE: Duration = Duration::from_millis(500);

/// How long a failed dial's error is cached for later callers, so that they do not each dial a peer
/// that refuses at once.
pub(crate) const FAILED_DIAL_KEPT: Duration = Duration::from_millis(50);

/// How long the circuit breaker suspends a failing transport: after the first failure, and at most.
/// The first value is long compared with a call, and short compared with a node's restart.
pub const SUSPENSIONS: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(30)];

/// The first and the longest pause before redialling a peer that refused a connection as busy.
pub(crate) const BUSY_PEER_PAUSES: [Duration; 2] =
    [Duration::from_millis(250), Duration::from_secs(2)];

/// Batches are paced after this many items in a row, as when a node with many tables restarts.
pub(crate) const BATCH_FLOOD_ITEMS: usize = 256;

/// Pacing ends after this long without a batch.
pub(crate) const BATCH_LULL: Duration = Duration::from_secs(1);

/// A paced batch is delayed by this much for each item after the first in the previous batch.
pub(crate) const BATCH_PAUSE_PER_ITEM: Duration = Duration::from_millis(10);

/// The longest such pause.
pub(crate) const BATCH_PAUSE_MAX: Duration = Duration::from_millis(100);

/// Timeout for one round of dials to the catalogue's members. Then all are dialled again.
pub const CATALOGUE_DIAL: Duration = Duration::from_secs(2);

/// How long a dial waits for one member before it also dials the next: several handshakes.
pub const CATALOGUE_STAGGER: Duration = Duration::from_millis(100);

/// If a new cluster answers a dial and does not list the other seed addresses, the dial waits this
/// long for those seeds. The answer may come from a catalogue member that lost its disk.
pub const CATALOGUE_DOUBT: Duration = Duration::from_millis(500);

/// Silence after which a catalogue member is probed with `Hello`: many round trips.
pub const CATALOGUE_QUIET: Duration = Duration::from_millis(200);

/// A catalogue member counts as lost if no packet follows the `Hello` probe within this time. With
/// `CATALOGUE_QUIET`, this detects a lost leader about when its successor is elected.
pub const CATALOGUE_SILENCE: Duration = Duration::from_millis(400);

/// Head start of the reported leader before other members are dialled: a handshake on a busy host.
pub const CATALOGUE_LEADER_START: Duration = Duration::from_millis(600);

/// The head start that a client gives to a leader that is alive but slow. A dial that a follower
/// overtakes wastes the leader's signatures, or misses the refusal that makes the client back off.
pub(crate) const CATALOGUE_SLOW_LEADER_START: Duration = Duration::from_millis(1800);
const _: () = assert!(CATALOGUE_SLOW_LEADER_START.as_millis() < CATALOGUE_DIAL.as_millis());

/// How long a member may go without a leader before another is asked: an election, with margin.
pub const CATALOGUE_ELECTION: Duration = Duration::from_millis(1500);

/// Concurrent connections to an HTTP port: several scrapers, probes and browsers, with margin. At
/// the limit, the connection that has been idle longest is closed.
pub const HTTP_CONNECTIONS_MAX: usize = 256;

/// Timeout for the headers of an HTTP request. Idle connections are closed after the same time.
pub const HTTP_HEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// Pause after `accept` has failed on the HTTP listener.
pub const HTTP_ACCEPT_PAUSE: Duration = Duration::from_millis(200);

/// The depth of a queue pair's send queue, in READs. Large calls fill at most half of it.
pub const RDMA_DEPTH: u32 = 256;

/// The most work requests in a chain, which is posted with one doorbell and has one completion. The
/// device works on one chain while the next is built.
pub const RDMA_CHAIN_MAX: usize = 32;

/// The most READs in flight for all large calls of one RDMA reader together. This keeps a fast card
/// busy for a round trip, and bounds the queue ahead of a small call.
pub const RDMA_BULK_READS: usize = 128;

/// The most READ chains that one call has posted or queued: one for each node of a large cluster.
pub(crate) const RDMA_CALL_CHAINS: usize = 64;

/// The most READ chains, of any length, in flight from one reader to one node. Each holds a staging
/// block (a buffer for its results), so an unresponsive node ties up only a few blocks.
pub(crate) const RDMA_PAIR_CHAINS: usize = 16;

/// Count and size in bytes of the small staging blocks, the buffers that RDMA READs write to. One
/// block fits a whole chain of READs of Engram rows.
pub(crate) const RDMA_SMALL_BLOCKS: (usize, usize) = (64, 12 << 10);

/// Count and size in bytes of the large staging blocks, each of which fits the largest row with its
/// header. With the small blocks and a receive queue they stay below half of the 8 MiB that Linux
/// lets a process lock by default.
pub(crate) const RDMA_LARGE_BLOCKS: (usize, usize) = (8, 68 << 10);

/// The most large staging blocks in use for one node. A silent node ties them up for seconds.
pub const RDMA_PAIR_LARGE_BLOCKS: usize = RDMA_LARGE_BLOCKS.0 / 2;

/// How long a cancelled call waits for READs into its own buffer before it destroys the queue pair.
/// Destroying the pair takes about as long.
pub(crate) const RDMA_LATE_READ_WAIT: Duration = Duration::from_millis(1);

/// A queue pair fails once its send queue has refused this many posts with no completion pending.
pub(crate) const RDMA_POST_TRIES: u32 = 16;

/// How long a client keeps polling with nothing in flight, so that its next call needs no
/// interrupt.
pub(crate) const RDMA_IDLE_POLL: Duration = Duration::from_micros(50);

/// Frames travel over RDMA in segments of this size. One fits the 48 rows of an Engram step.
pub const RDMA_SLOT_BYTES: usize = 16 << 10;

/// Frame segments that one end may have in flight: 128 KiB are 10 µs at 100 Gbit/s.
pub const RDMA_CREDITS: usize = 8;

/// A shared receive queue starts with this many buffers. It grows by as many whenever its queue
/// pairs could have more segments in flight than it has buffers.
pub const RDMA_RECEIVE_SLOTS: usize = 128;

/// The largest shared receive queue, in multiples of `RDMA_RECEIVE_SLOTS`: 16 MiB, for 128 queue
/// pairs. When more peers send at once, their devices retry.
pub const RDMA_RECEIVE_STEPS: usize = 8;

/// Inline data sizes to try, in order, when creating a queue pair, until the device accepts one. A
/// pull of 16 keys fits the first size, and a pull of one key the second.
#[cfg(feature = "rdma")]
pub(crate) const RDMA_INLINE_BYTES: [u32; 3] = [220, 96, 0];

/// How long an RDMA port's attributes are cached, unless its device reports an event first.
pub(crate) const RDMA_FACTS_KEPT: Duration = Duration::from_secs(5);

/// How often a process looks in sysfs for devices that have appeared.
pub(crate) const RDMA_LISTED_EVERY: Duration = Duration::from_secs(2);

/// A new device may not be usable before udev has named it and made its file. So devices are listed
/// again after this many seconds, and then after pauses that grow by this factor.
pub(crate) const RDMA_LISTING_BACKOFF: u32 = 5;

/// The longest such pause. A device whose permissions were fixed is found within it.
pub(crate) const RDMA_LISTING_PAUSE_MAX: Duration = Duration::from_mins(10);

/// The most queue pairs for READs that share a completion queue on a node.
pub const RDMA_TARGETS_PER_QUEUE: usize = 127;

/// How long the kernel may take to destroy the objects of a device that is being removed.
#[cfg(feature = "rdma")]
pub(crate) const RDMA_REMOVAL_WAIT: Duration = Duration::from_secs(30);

/// How often a process checks whether the kernel has finished removing a device.
#[cfg(feature = "rdma")]
pub(crate) const RDMA_REMOVAL_POLL: Duration = Duration::from_millis(10);

/// The most RDMA ports a client uses per node. Each costs queue pairs, renewals and locked memory.
pub const RDMA_RAILS_MAX: usize = 4;

/// The smallest memlock limit at which a client uses more than one RDMA port.
pub(crate) const RDMA_RAILS_MEMLOCK_BYTES: u64 = 256 << 20;

/// The most queue pairs for frames on one thread and port.
pub const RDMA_PORT_PAIRS: usize = 1000;

/// Unanswered requests on one queue pair: as many as a push session's window.
pub const RDMA_PAIR_CALLS: usize = 64;

/// Delay between stopping a queue pair for frames and destroying it. A device flushes a pair in
/// microseconds.
pub(crate) const RDMA_DRAIN: Duration = Duration::from_millis(200);

/// A packet is sent again after 4.096 µs times two to this power: 268 ms. A pair whose peer is
/// silent fails after about two seconds.
pub const RDMA_ACK_TIMEOUT: u8 = 16;

/// How long the self-test of a card waits for its message, which takes microseconds.
#[cfg(feature = "ibverbs")]
pub(crate) const RDMA_LOOPBACK_WAIT: Duration = Duration::from_secs(5);

/// The encoded RNR timer, which is the pause after a SEND that found no receive buffer: 0.16 ms.
pub const RDMA_RNR_TIMER: u8 = 8;

/// Remote addresses keep their offset within the largest page, so that a device can map huge pages.
pub(crate) const RDMA_ADDRESS_ALIGN_BYTES: u64 = 1 << 30;

/// Bytes that drivers pin for one completion queue entry. Used in errors about the memlock limit.
pub(crate) const RDMA_COMPLETION_BYTES: u64 = 64;

/// Bytes that drivers pin for one send queue entry. Used in errors about the memlock limit.
pub(crate) const RDMA_WORK_BYTES: u64 = 256;

const _: () = assert!(RDMA_CHAIN_MAX <= RDMA_BULK_READS && RDMA_BULK_READS < RDMA_DEPTH as usize);
const _: () = assert!(RDMA_CREDITS + 2 < RDMA_RECEIVE_SLOTS);
const _: () = assert!(
    mneme_proto::limits::ROW_BYTES_MAX + mneme_proto::layout::SLOT_HEADER_BYTES
        <= RDMA_LARGE_BLOCKS.1 as u32
);
