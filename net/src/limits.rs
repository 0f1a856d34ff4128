//! Every bound of this crate, with its reason.

use std::time::Duration;

use mneme_proto::limits::FRAME_BODY_BYTES_MAX;

/// Largest UDP payload. GSO sends ten segments as one datagram of at most 65,507 B; above
/// 6550 B a segment they no longer fit and are lost without an error (DEPENDENCIES, quinn).
pub const MTU_BYTES_MAX: u16 = 6500;

/// UDP payload that every path carries: QUIC's own minimum. Discovery starts here.
pub const MTU_BYTES_MIN: u16 = 1200;

/// How often a link looks whether its path carries more. A search among losses may end too low, and
/// costs a few dozen packets.
pub const MTU_SEARCH_INTERVAL: Duration = Duration::from_secs(60);

/// The same after a path has suddenly carried less: long enough for a route to settle.
pub const MTU_SEARCH_AGAIN: Duration = Duration::from_secs(10);

/// What the loopback interface must carry before a link to this host starts at
/// [`MTU_BYTES_MAX`]: the payload and the IPv6 and UDP headers.
pub const LOOPBACK_MTU_BYTES: u32 = MTU_BYTES_MAX as u32 + 40 + 8;

/// Segments that the kernel may hand over as one datagram: 64 KiB of the largest ones. The
/// receive buffers are sized by it, 32 of them for an endpoint.
pub const RECEIVE_SEGMENTS_MAX: usize = 65_535 / MTU_BYTES_MAX as usize + 1;

/// Socket buffers asked for. A burst of several 270 KiB answers must fit while the receiver
/// decrypts the one before.
pub const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// Requests of one link in flight, default. Each costs a stream's state; QUIC libraries default
/// to 100, which a coalescing client with many tasks reaches.
pub const STREAMS_DEFAULT: u32 = 1024;

/// Those that a new link may have. The library keeps state for each stream that is allowed, which
/// would be most of the memory of an idle link.
pub const STREAMS_AT_FIRST: u32 = 96;

/// Requests under way at which a link is allowed all its streams: well before it runs out of them.
pub const STREAMS_WIDENED_AT: usize = 16;

/// Receive window of one stream: a whole frame with its header, so that one answer never waits
/// for window updates.
pub const STREAM_WINDOW_BYTES: u32 = FRAME_BODY_BYTES_MAX + 4096;

/// Receive window of a link: what an authenticated peer can make this end hold unread.
pub const LINK_WINDOW_BYTES: u32 = 4 * STREAM_WINDOW_BYTES;

/// Bytes that a link keeps until they are acknowledged; a writer waits above it.
pub const SEND_WINDOW_BYTES: u64 = 2 * STREAM_WINDOW_BYTES as u64;

/// First congestion window. Data-centre paths carry it at once, and one answer of 1024 Engram
/// rows fits without waiting for slow start.
pub const INITIAL_WINDOW_BYTES: u64 = 512 << 10;

/// Packets that may be in flight however many are lost. Fewer would wait for [`ACK_DELAY`] in every
/// round; so many are no more than TCP begins with.
pub const WINDOW_PACKETS_MIN: u64 = 16;

/// Packets after which the receiver acknowledges at once; fewer wait for something to send, or
/// for its acknowledgement delay. A packet of its own for every second packet, as is the
/// default, made a pull of 1024 Engram rows a tenth slower; 32 of the largest are well below
/// [`INITIAL_WINDOW_BYTES`], so a sender is never held up by it. Losses are told at once anyway.
pub const ACK_AFTER_PACKETS: u32 = 32;

/// How long an acknowledgement waits for company. The default of 25 ms would be a stall of that
/// length for a sender whose window has shrunk below [`ACK_AFTER_PACKETS`].
pub const ACK_DELAY: Duration = Duration::from_millis(2);

/// Round-trip time assumed before the first measurement: within a data centre, with margin.
/// The standard's 333 ms would make one lost handshake packet cost a second.
pub const INITIAL_RTT: Duration = Duration::from_millis(30);

/// A dialer sends something this often on an idle link to a node: within the 30 s for which NATs
/// and firewalls remember a UDP flow. At one a second, 15,000 idle links fill a thread.
pub const KEEP_ALIVE: Duration = Duration::from_secs(15);

/// Silence after which such a link is dead: three keep-alives.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(50);

/// Looks at a link, [`LINKS_TENDED_EVERY`] apart, after which a peer that acknowledges nothing is
/// given up. With the two that raise the suspicion they are about two node leases.
pub const SILENT_LOOKS_MAX: u32 = 4;

/// [`KEEP_ALIVE`] of links to the catalogue: they tell a watcher that its leader is lost.
pub const CATALOGUE_KEEP_ALIVE: Duration = Duration::from_secs(1);

/// [`IDLE_TIMEOUT`] of these: several keep-alives, about two node leases.
pub const CATALOGUE_IDLE_TIMEOUT: Duration = Duration::from_secs(6);

/// Peers whose TLS sessions a dialer keeps, a few kilobytes each: the nodes of a large cluster.
pub const RESUMED_PEERS_MAX: usize = 4096;

/// Distance of the resets by which a restarted process tells the peers of its predecessor's links.
/// The default of 20 ms would have most of a thousand clients wait for [`IDLE_TIMEOUT`].
pub const RESETS_APART: Duration = Duration::from_millis(1);

/// Handshakes under way at one endpoint. Each holds some 10 KiB and a few hundred microseconds
/// of signatures; 960 clients at once pass in a few rounds.
pub const HANDSHAKES_MAX: usize = 256;

/// Dialers that wait for such a place. Below [`INCOMING_MAX`], so that those of another host find
/// room behind them.
pub const HANDSHAKES_WAITING_MAX: usize = 3072;

/// From this many handshakes on, a client must first prove its address (QUIC Retry), so that
/// forged sources cannot hold the places.
pub const HANDSHAKES_BEFORE_RETRY: usize = 64;

/// A handshake that takes longer gives its place up.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Connection attempts that wait for a place; the rest are refused at once.
pub const INCOMING_MAX: usize = 4096;

/// Early bytes kept for one waiting attempt, before anything is known of it (I-12).
pub const INCOMING_BUFFER_BYTES: u64 = 16 << 10;

/// The same for all waiting attempts together (I-12).
pub const INCOMING_BUFFER_BYTES_TOTAL: u64 = 16 << 20;

/// Links authenticated and not yet taken by `accept`.
pub const ACCEPT_QUEUE: usize = 1024;

/// A request whose bytes take longer to arrive is dropped, so that a stuck peer does not keep
/// streams for ever. Well above any caller's deadline.
pub const REQUEST_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Chunks taken from a stream in one go: 64 packets are more than one answer of 1024 rows.
pub const CHUNKS_PER_READ: usize = 64;

/// A received chunk smaller than this is copied out of its packet: kept, it would hold the whole
/// packet in memory. Below the payload of the smallest full packet, so that bulk data is not.
pub const CHUNK_BYTES_MIN: usize = 1024;

/// How often certificate files are looked at.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// How often an endpoint looks whether a certificate is over, or a peer silent.
pub const LINKS_TENDED_EVERY: Duration = Duration::from_secs(1);

/// Shortest pause before a dialer looks again whether either end has a new certificate: a handshake
/// on a busy host.
pub const RENEWAL_PAUSE_MIN: Duration = Duration::from_secs(1);

/// How long before its certificate ends a node or member warns, each time once: time to plan, time
/// to act, the last day.
pub const CERT_WARNINGS: [Duration; 3] = [
    Duration::from_secs(30 * 86_400),
    Duration::from_secs(7 * 86_400),
    Duration::from_secs(86_400),
];

/// Certificate files are small; anything larger is not read.
pub const CERT_FILE_BYTES_MAX: u64 = 1 << 20;

/// Validity of an authority's certificate.
pub const AUTHORITY_VALIDITY: Duration = Duration::from_secs(3650 * 86_400);

/// Validity of an issued certificate.
pub const CERT_VALIDITY: Duration = Duration::from_secs(398 * 86_400);

/// Certificates start this long before they are made, for clocks that are behind.
pub const CERT_BACKDATE: Duration = Duration::from_secs(3600);

const _: () = assert!(MTU_BYTES_MAX as usize * 10 <= 65_507);
const _: () = assert!(STREAMS_WIDENED_AT < STREAMS_AT_FIRST as usize / 2);
const _: () = assert!(CATALOGUE_KEEP_ALIVE.as_secs() * 2 < CATALOGUE_IDLE_TIMEOUT.as_secs());
const _: () = assert!(KEEP_ALIVE.as_secs() * 2 < IDLE_TIMEOUT.as_secs());
const _: () =
    assert!((ACK_AFTER_PACKETS as u64 + 1) * (MTU_BYTES_MAX as u64) < INITIAL_WINDOW_BYTES);
const _: () = assert!(HANDSHAKES_BEFORE_RETRY < HANDSHAKES_MAX);
const _: () = assert!(HANDSHAKES_MAX + HANDSHAKES_WAITING_MAX < INCOMING_MAX);
const _: () = assert!(STREAM_WINDOW_BYTES > FRAME_BODY_BYTES_MAX);

/// Smallest buffer that a frame on a local socket arrives in: requests of a few hundred keys come
/// with one system call.
pub const LOCAL_BUFFER_BYTES_MIN: usize = 64 << 10;

/// Idle buffers kept for the frames to come on local sockets, of one listener or link together: a
/// few of the largest frames.
pub const LOCAL_IDLE_BYTES_MAX: usize = 4 * (FRAME_BODY_BYTES_MAX as usize + 4096);

/// Kernel buffer asked for at each end of a local connection: a push of 1024 rows fits, so that
/// its sender does not wait for the reader half-way.
pub const LOCAL_SOCKET_BYTES: usize = 1 << 20;

/// Parts of a frame handed to the system in one go; pushes and answers have a few.
pub const LOCAL_PARTS_PER_SEND: usize = 32;

/// Body of the first frame on a local connection, which says who is there: nothing larger is
/// read from strangers (I-12).
pub const LOCAL_HELLO_BYTES_MAX: u32 = 256;

/// Time for that first frame.
pub const LOCAL_HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// An answer that its reader does not take for this long closes the connection.
pub const LOCAL_WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Connections of one local link: calls side by side. More calls wait for one of them.
pub const LOCAL_CONNECTIONS_PER_LINK: usize = 32;

/// Pause before a full queue of connections is tried again.
pub const LOCAL_CONNECT_PAUSE: Duration = Duration::from_millis(1);

/// First pause before the catalogue is asked again; doubled up to [`CATALOGUE_BACKOFF_MAX`].
pub const CATALOGUE_BACKOFF: Duration = Duration::from_millis(20);

/// Longest pause between two tries: a new leader is found within an election and this.
pub const CATALOGUE_BACKOFF_MAX: Duration = Duration::from_millis(250);

/// Time over which clients that lost the catalogue come back, if no call of theirs needs it: two
/// thousand handshakes take as long (B098).
pub const CATALOGUE_SPREAD: Duration = Duration::from_secs(3);

/// Retries of one process keep this distance, however many of its callers wait.
pub const CATALOGUE_RETRY_GAP: Duration = Duration::from_millis(10);

/// Whoever has waited so long for a connection, and heard nothing, may say that nobody is there: a
/// handshake is a few round trips.
pub const CONNECT_SILENCE: Duration = Duration::from_millis(500);

/// Time for members to answer a dial before all are tried anew.
pub const CATALOGUE_DIAL: Duration = Duration::from_secs(2);

/// How long a member is waited for before the next one is dialled beside it: several handshakes.
pub const CATALOGUE_STAGGER: Duration = Duration::from_millis(100);

/// How long other seeds are waited for where a new cluster answers that does not know them: it may
/// stand in the place of the one that they belong to.
pub const CATALOGUE_DOUBT: Duration = Duration::from_millis(500);

/// Silence after which a member is asked whether it is there: many round trips.
pub const CATALOGUE_QUIET: Duration = Duration::from_millis(200);

/// The time that it has to say so. With the silence before, a leader that is lost is noticed about
/// when the next one is elected.
pub const CATALOGUE_SILENCE: Duration = Duration::from_millis(400);

/// How long the member that is said to lead is waited for: a handshake on a busy host.
pub const CATALOGUE_LEADER_START: Duration = Duration::from_millis(600);

/// How long a member may go without a leader before another is asked: an election, with margin.
pub const CATALOGUE_ELECTION: Duration = Duration::from_millis(1500);

/// Connections to the HTTP service at a time: several scrapers and probes, with room.
pub const HTTP_CONNECTIONS_MAX: usize = 256;

/// How long an HTTP client has for the head of a request; an idle connection is closed as late.
pub const HTTP_HEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// Pause after an HTTP connection that the system could not give.
pub const HTTP_ACCEPT_PAUSE: Duration = Duration::from_millis(200);

/// READs in the send queue of one pair: large calls fill half of it at most.
pub const RDMA_DEPTH: u32 = 256;

/// Work requests under one doorbell and one completion. The device works on one chain while the
/// next is built.
pub const RDMA_CHAIN_MAX: usize = 32;

/// READs that all larger calls of a reader together have posted. They cover the round trip of a
/// fast card, and are all that a small call waits behind.
pub const RDMA_BULK_READS: usize = 128;

/// Chains of one call that are posted or wait for room: one for each node of a large cluster.
pub(crate) const RDMA_CALL_CHAINS: usize = 64;

/// Chains on one pair, however short: a node that is silent holds few of the staging blocks.
pub(crate) const RDMA_PAIR_CHAINS: u32 = 16;

/// Number and bytes of the staging blocks that hold a whole chain of Engram rows.
pub(crate) const RDMA_SMALL_BLOCKS: (usize, usize) = (64, 12 << 10);

/// The same of those that hold the largest slot. With the small ones and a receive queue they stay
/// below half of the 8 MiB that Linux lets a process lock by default.
pub(crate) const RDMA_LARGE_BLOCKS: (usize, usize) = (8, 68 << 10);

/// Large blocks that one pair may hold: a silent node keeps its share for seconds.
pub const RDMA_PAIR_LARGE_BLOCKS: usize = RDMA_LARGE_BLOCKS.0 / 2;

/// How long a call that gives up waits for READs into its own buffer, before it destroys the pair:
/// about what that takes.
pub(crate) const RDMA_LATE_READ_WAIT: Duration = Duration::from_millis(1);

/// Refusals of a send queue from which no completion is to come, before its pair is given up.
pub(crate) const RDMA_POST_TRIES: u32 = 16;

/// How long a client polls with nothing under way: its next call then needs no interrupt.
pub(crate) const RDMA_IDLE_POLL: Duration = Duration::from_micros(50);

/// Bytes of one segment of a frame: the 48 rows of an Engram step fit one.
pub const RDMA_SLOT_BYTES: usize = 16 << 10;

/// Segments that one end may have under way: 128 KiB are 10 µs at 100 Gbit/s.
pub const RDMA_CREDITS: usize = 8;

/// Slots of a shared receive queue. When more peers send at once than it has room for, their
/// devices try again.
pub const RDMA_RECEIVE_SLOTS: usize = 128;

/// Pairs for frames on one thread. Their completions fill a queue of 8192 entries.
pub const RDMA_PORT_PAIRS: usize = 1000;

/// Requests without an answer on one pair: as many as a push session's window.
pub const RDMA_PAIR_CALLS: usize = 64;

/// From stopping a pair for frames to destroying it. A device flushes a pair in microseconds.
pub(crate) const RDMA_DRAIN: Duration = Duration::from_millis(200);

/// A packet is sent again after 4.096 µs times two to this power: 268 ms. A pair whose peer is
/// silent fails after about two seconds.
pub const RDMA_ACK_TIMEOUT: u8 = 16;

/// The code of the pause after a SEND that found no slot: 0.16 ms.
pub const RDMA_RNR_TIMER: u8 = 8;

/// Remote addresses keep their offset within the largest page, so that a device can map huge pages.
pub(crate) const RDMA_ADDRESS_ALIGN_BYTES: u64 = 1 << 30;

/// What drivers pin for an entry of a completion queue, for messages about the limit.
pub(crate) const RDMA_COMPLETION_BYTES: u64 = 64;

/// The same of a send queue.
pub(crate) const RDMA_WORK_BYTES: u64 = 256;

const _: () = assert!(RDMA_CHAIN_MAX <= RDMA_BULK_READS && RDMA_BULK_READS < RDMA_DEPTH as usize);
const _: () = assert!(RDMA_CREDITS + 2 < RDMA_RECEIVE_SLOTS);
const _: () = assert!(
    mneme_proto::limits::ROW_BYTES_MAX + mneme_proto::layout::SLOT_HEADER_BYTES
        <= RDMA_LARGE_BLOCKS.1 as u32
);
