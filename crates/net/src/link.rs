//! A link: one QUIC connection between two principals, one stream per request.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, RwLock, Weak};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use mneme_host::sync::{lock, read_lock, write_lock};
use mneme_proto::first_version::Server;
use mneme_proto::frame::{FrameError, FrameHeader, FrameKind};
use mneme_proto::refusal::Refusal;
use quinn::{ConnectionError, ReadError, RecvStream, SendStream, VarInt, WriteError};
use tokio::time::timeout_at;

use crate::body::Body;
use crate::cert::{Certificate, Principal};
use crate::date::utc;
use crate::error::NetError;
use crate::expiry::Dates;
use crate::frames::{ReadFault, read_frame, request_parts, write_frame};
use crate::limits::STREAMS_WIDENED_AT;
use crate::request::Request;
use crate::silence::{Peer, Silence};
use crate::versions::Wire;

/// Stream error code: the caller cancelled its request.
pub(crate) const CODE_CANCELLED: VarInt = VarInt::from_u32(1);
/// Stream error code: the server dropped a request without an answer.
pub(crate) const CODE_ABANDONED: VarInt = VarInt::from_u32(2);
/// Close code: a resumed TLS session's certificate has since expired or been revoked.
pub(crate) const CODE_STALE_SESSION: VarInt = VarInt::from_u32(3);
/// Close code: an orderly close.
pub(crate) const CODE_CLOSED: VarInt = VarInt::from_u32(0);

/// A link to a peer. Clones share it; it closes when the last clone, call and request is gone.
#[derive(Debug, Clone)]
pub struct Link(Arc<Inner>);

/// A weak reference to a link, which does not keep it open.
#[derive(Debug)]
pub(crate) struct WeakLink(Weak<Inner>);

#[derive(Debug)]
struct Inner {
    /// The current connection. It is replaced when either end has a new certificate.
    connected: RwLock<Arc<Connected>>,
    peer: Principal,
    addr: SocketAddr,
    wire: Wire,
    /// Calls and requests under way.
    open: AtomicUsize,
    /// The stream limit to grant once the peer uses many streams; 0 after it was granted.
    streams_max: AtomicU32,
    silence: Mutex<Silence>,
    /// Whether the link was closed because the peer fell silent.
    fell_silent: AtomicBool,
}

/// A connection, and the certificates that it was made with.
#[derive(Debug)]
struct Connected {
    quic: quinn::Connection,
    peer: Arc<Certificate>,
    /// This end's certificate, if this end dialled.
    own: Option<Certificate>,
}

/// The answer to a call.
#[derive(Debug)]
pub struct Answer {
    /// The answer's header.
    pub header: FrameHeader,
    /// The answer's kind: the expected one, or `Refused`.
    pub kind: FrameKind,
    /// The answer's body.
    pub body: Body,
}

/// Checks that a received frame answers `request`.
#[inline]
pub(crate) fn check_request(header: &FrameHeader, request: u64) -> Result<(), FrameError> {
    if header.request.get() == request {
        return Ok(());
    }
    let why = format!("answers request {}, not {request}", header.request);
    let what = "answer";
    Err(FrameError::Malformed { what, why })
}

impl Answer {
    /// Checks that a received frame answers `request`.
    pub(crate) fn checked(self, request: u64) -> Result<Self, FrameError> {
        check_request(&self.header, request)?;
        Ok(self)
    }

    /// Builds a refusal locally, for a request that the peer's version cannot express.
    pub(crate) fn refused(request: u64, refusal: &Refusal) -> Self {
        let body = refusal.to_bytes();
        Self {
            header: FrameHeader::checked(FrameKind::Refused, request, &body),
            kind: FrameKind::Refused,
            body: body.into(),
        }
    }
}

/// Statistics of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkStats {
    /// Estimated round-trip time.
    pub rtt: Duration,
    /// Largest UDP payload in use.
    pub mtu_bytes: u16,
    /// Congestion window.
    pub window_bytes: u64,
    /// Packets sent.
    pub sent_packets: u64,
    /// Packets lost.
    pub lost_packets: u64,
    /// UDP payload sent.
    pub sent_bytes: u64,
    /// UDP payload received.
    pub received_bytes: u64,
    /// Calls (dialer) or requests (server) under way.
    pub open: usize,
}

impl Link {
    /// Creates a link over a new connection. `own` is this end's certificate if it dialled, and
    /// `None` if it accepted.
    pub(crate) fn new(
        quic: quinn::Connection,
        peer: Certificate,
        own: Option<Certificate>,
        wire: Wire,
    ) -> Self {
        let addr = quic.remote_address();
        let addr = SocketAddr::new(addr.ip().to_canonical(), addr.port());
        Self(Arc::new(Inner {
            peer: peer.principal.clone(),
            connected: RwLock::new(Arc::new(Connected {
                quic,
                peer: Arc::new(peer),
                own,
            })),
            addr,
            wire,
            open: AtomicUsize::new(0),
            streams_max: AtomicU32::new(0),
            silence: Mutex::default(),
            fell_silent: AtomicBool::new(false),
        }))
    }

    /// Sets the stream limit that the peer is granted once it has many requests in flight.
    pub(crate) fn allow_streams(&self, streams_max: u32) {
        self.0.streams_max.store(streams_max, Ordering::Relaxed);
    }

    /// Closes the link if the peer has stopped responding, and pings a quiet node while calls are
    /// waiting. Of the links to the catalogue, it checks only a client's end.
    pub(crate) fn check_silence(&self) {
        let connected = self.connected();
        let is_to_node = self.0.wire.server == Server::Node;
        let is_client = connected
            .own
            .as_ref()
            .is_some_and(|own| !own.principal.role.may_serve());
        if !(is_to_node || is_client) || self.is_closed() {
            return;
        }
        let stats = connected.quic.stats();
        let mut silence = lock(&self.0.silence);
        let calls_wait =
            is_to_node && connected.own.is_some() && self.0.open.load(Ordering::Relaxed) > 0;
        match silence.check(stats.udp_tx.datagrams, stats.udp_rx.datagrams) {
            Peer::Gone => {
                self.0.fell_silent.store(true, Ordering::Relaxed);
                self.close("its packets were not acknowledged");
            }
            Peer::Quiet if calls_wait => ping(&connected.quic),
            Peer::Quiet | Peer::Heard => {}
        }
    }

    fn reason(&self, error: &ConnectionError) -> String {
        if self.0.fell_silent.load(Ordering::Relaxed) {
            reason_text(&ConnectionError::TimedOut)
        } else {
            reason_text(error)
        }
    }

    fn connected(&self) -> Arc<Connected> {
        Arc::clone(&read_lock(&self.0.connected))
    }

    /// Switches to the connection of `fresh` if either end presented a different certificate on it,
    /// and returns whether it did. The old connection closes when its last call ends.
    pub(crate) fn renew(&self, fresh: &Self) -> bool {
        let fresh = (fresh.0.wire, fresh.connected());
        let mut connected = write_lock(&self.0.connected);
        let changed = (&fresh.1.peer, &fresh.1.own) != (&connected.peer, &connected.own);
        let renewed = changed && fresh.0 == self.0.wire && connected.quic.close_reason().is_none();
        if renewed {
            *connected = fresh.1;
        }
        renewed
    }

    /// When the link must be renewed or closed, given the certificates of both ends.
    pub(crate) fn dates(&self, now: SystemTime) -> Dates {
        let connected = self.connected();
        let ends = connected.peer.ends();
        match &connected.own {
            Some(own) => Dates::dialled(own.ends(), ends, now),
            None => Dates::accepted(ends),
        }
    }

    /// Closes the link because the peer's certificate has expired.
    pub(crate) fn expire(&self) {
        let ended = utc(self.connected().peer.not_after);
        let peer = self.peer();
        self.close(&format!(
            "the certificate of {peer} expired on {ended}: issue a new one, or correct the clock"
        ));
    }

    /// Closes the link because the peer's certificate is revoked.
    pub(crate) fn revoke(&self) {
        let peer = self.peer();
        self.close(&format!(
            "the certificate of {peer} was revoked: issue a new one"
        ));
    }

    pub(crate) fn downgrade(&self) -> WeakLink {
        WeakLink(Arc::downgrade(&self.0))
    }

    /// The principal at the other end.
    #[must_use]
    pub fn peer(&self) -> &Principal {
        &self.0.peer
    }

    /// The latest certificate that the peer has presented.
    #[must_use]
    pub fn certificate(&self) -> Arc<Certificate> {
        Arc::clone(&self.connected().peer)
    }

    /// The peer's address when the link was made.
    #[must_use]
    pub fn peer_addr(&self) -> SocketAddr {
        self.0.addr
    }

    /// The wire version that the link uses.
    #[must_use]
    pub fn version(&self) -> u16 {
        self.0.wire.version
    }

    pub(crate) fn wire(&self) -> Wire {
        self.0.wire
    }

    /// Sends a request and waits for its answer. `body` is sent in order without being copied.
    /// Dropping the future cancels the request, and affects no other call.
    ///
    /// # Errors
    /// [`NetError::TooLarge`] before anything is sent; [`NetError::Deadline`] at `deadline`, also
    /// while waiting for a free stream; [`NetError::Closed`]; [`NetError::Abandoned`];
    /// [`NetError::Frame`] for a malformed answer. A refusal is not an error but an answer of kind
    /// `Refused`.
    pub async fn call(
        &self,
        kind: FrameKind,
        request: u64,
        body: Vec<Bytes>,
        deadline: Instant,
    ) -> Result<Answer, NetError> {
        let wire = self.0.wire;
        if let Err(refusal) = wire.check(kind, &body) {
            return Ok(Answer::refused(request, &refusal));
        }
        let mut parts = request_parts(wire.version, kind, request, body, Some(deadline))?;
        let mut waiting_for = "a stream slot";
        let exchange = async {
            let streams = self.connected().quic.open_bi().await;
            let (send, recv) = streams.map_err(|e| self.closed(&e))?;
            let mut call = Call {
                link: self,
                send,
                recv,
                done: false,
            };
            self.0.open.fetch_add(1, Ordering::Relaxed);
            waiting_for = "the request to be sent";
            match write_frame(&mut call.send, &mut parts).await {
                // A peer that refuses early stops reading; its answer says why.
                Ok(()) | Err(WriteError::Stopped(_)) => {}
                Err(error) => return Err(self.write_error(&error)),
            }
            waiting_for = "the answer";
            let read = read_frame(&mut call.recv).await;
            let (header, kind, body) = read.map_err(|fault| self.read_error(fault))?;
            call.done = true;
            Ok(Answer { header, kind, body }.checked(request)?)
        };
        match timeout_at(deadline.into(), exchange).await {
            Ok(result) => result,
            Err(_) => Err(NetError::Deadline { waiting_for }),
        }
    }

    /// Whether both are clones of one link.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Waits for the peer's next request. Returns `None` once the link is closed and all earlier
    /// requests have been returned.
    pub async fn next(&self) -> Option<Request> {
        let quic = &self.connected().quic;
        let (send, recv) = quic.accept_bi().await.ok()?;
        if self.0.open.fetch_add(1, Ordering::Relaxed) == STREAMS_WIDENED_AT
            && let streams @ 1.. = self.0.streams_max.swap(0, Ordering::Relaxed)
        {
            quic.set_max_concurrent_bi_streams(streams.into());
        }
        Some(Request::new(self.clone(), send, recv))
    }

    /// Whether the link is closed, by either end or by silence.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.connected().quic.close_reason().is_some()
    }

    /// Why the link is closed; `None` while it is open.
    #[must_use]
    pub fn close_reason(&self) -> Option<String> {
        Some(self.reason(&self.connected().quic.close_reason()?))
    }

    /// Waits until the link is closed, and returns the reason.
    pub async fn closed_for(&self) -> String {
        self.reason(&self.connected().quic.closed().await)
    }

    /// Closes the link at once; calls under way fail with [`NetError::Closed`] at both ends,
    /// with `why` in it.
    pub fn close(&self, why: &str) {
        self.connected().quic.close(CODE_CLOSED, why.as_bytes());
    }

    /// Returns the link's statistics.
    #[must_use]
    pub fn stats(&self) -> LinkStats {
        let stats = self.connected().quic.stats();
        LinkStats {
            rtt: stats.path.rtt,
            mtu_bytes: stats.path.current_mtu,
            window_bytes: stats.path.cwnd,
            sent_packets: stats.path.sent_packets,
            lost_packets: stats.path.lost_packets,
            sent_bytes: stats.udp_tx.bytes,
            received_bytes: stats.udp_rx.bytes,
            open: self.0.open.load(Ordering::Relaxed),
        }
    }

    /// Records that a call or request has ended.
    pub(crate) fn one_less(&self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
    }

    fn closed(&self, error: &ConnectionError) -> NetError {
        NetError::Closed {
            addr: self.0.addr,
            why: self.reason(error),
        }
    }

    pub(crate) fn write_error(&self, error: &WriteError) -> NetError {
        match error {
            WriteError::ConnectionLost(error) => self.closed(error),
            WriteError::Stopped(_) | WriteError::ClosedStream | WriteError::ZeroRttRejected => {
                NetError::Abandoned
            }
        }
    }

    pub(crate) fn read_error(&self, fault: ReadFault) -> NetError {
        match fault {
            ReadFault::Frame(bad) => bad.error.into(),
            ReadFault::Stream(ReadError::ConnectionLost(error)) => self.closed(&error),
            ReadFault::Stream(_) => NetError::Abandoned,
        }
    }
}

impl WeakLink {
    pub(crate) fn upgrade(&self) -> Option<Link> {
        self.0.upgrade().map(Link)
    }

    pub(crate) fn is_there(&self) -> bool {
        self.0.strong_count() > 0
    }

    pub(crate) fn is(&self, link: &Link) -> bool {
        self.0.as_ptr() == Arc::as_ptr(&link.0)
    }
}

/// Sends a packet that the peer must acknowledge. quinn has no API for PING, so this opens a stream
/// and resets it, which works with nodes of every version.
fn ping(quic: &quinn::Connection) {
    let opened = pin!(quic.open_bi()).poll(&mut Context::from_waker(Waker::noop()));
    if let Poll::Ready(Ok((mut send, _))) = opened {
        let _ = send.reset(CODE_CANCELLED);
    }
}

fn reason_text(error: &ConnectionError) -> String {
    match error {
        ConnectionError::TimedOut => "nothing was heard from it for too long".into(),
        ConnectionError::LocallyClosed => "this end closed it".into(),
        ConnectionError::Reset => "it was restarted".into(),
        ConnectionError::ApplicationClosed(close) if close.reason.is_empty() => {
            "it closed the link".into()
        }
        ConnectionError::ApplicationClosed(close) => {
            format!(
                "it closed the link: {}",
                String::from_utf8_lossy(&close.reason)
            )
        }
        other => other.to_string(),
    }
}

/// A call in progress. Dropping it before it is done cancels the request.
struct Call<'a> {
    link: &'a Link,
    send: SendStream,
    recv: RecvStream,
    done: bool,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        if !self.done {
            // This fails only if the stream is already closed, which is the goal.
            let _ = self.send.reset(CODE_CANCELLED);
            let _ = self.recv.stop(CODE_CANCELLED);
        }
        self.link.one_less();
    }
}
