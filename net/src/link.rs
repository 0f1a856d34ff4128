//! A link: one QUIC connection between two principals, one stream per request.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use mneme_proto::codec;
use mneme_proto::frame::{FrameError, FrameHeader, FrameKind};
use mneme_proto::refusal::Refusal;
use mneme_proto::translation::Server;
use quinn::{ConnectionError, ReadError, RecvStream, SendStream, VarInt, WriteError};
use tokio::time::timeout_at;

use crate::body::Body;
use crate::cert::{Certificate, Principal};
use crate::date::utc;
use crate::error::NetError;
use crate::expiry::Dates;
use crate::frames::{ReadFault, frame_parts, read_frame, write_frame};
use crate::limits::STREAMS_WIDENED_AT;
use crate::request::Request;
use crate::silence::{Peer, Silence};
use crate::versions::Wire;

/// The caller gave its request up.
pub(crate) const CODE_CANCELLED: VarInt = VarInt::from_u32(1);
/// The server dropped a request without an answer.
pub(crate) const CODE_ABANDONED: VarInt = VarInt::from_u32(2);
/// A resumed TLS session stands for a certificate that has since expired or been revoked.
pub(crate) const CODE_STALE_SESSION: VarInt = VarInt::from_u32(3);
/// A link is closed in good order.
pub(crate) const CODE_CLOSED: VarInt = VarInt::from_u32(0);

/// A link to a peer. Clones share it; it closes when the last clone, call and request is gone.
#[derive(Debug, Clone)]
pub struct Link(Arc<Inner>);

/// A link as long as somebody else keeps it.
#[derive(Debug)]
pub(crate) struct WeakLink(Weak<Inner>);

#[derive(Debug)]
struct Inner {
    /// Another one from the day on that either end has a new certificate.
    connected: RwLock<Arc<Connected>>,
    peer: Principal,
    addr: SocketAddr,
    wire: Wire,
    /// Calls and requests under way.
    open: AtomicUsize,
    /// Streams that the peer is allowed once it uses many; 0 when it has them.
    streams_max: AtomicU32,
    silence: Mutex<Silence>,
    /// It was closed for that silence.
    fell_silent: AtomicBool,
}

/// A connection, and the certificates that it was made with.
#[derive(Debug)]
struct Connected {
    quic: quinn::Connection,
    peer: Arc<Certificate>,
    /// This end's, if it dialled.
    own: Option<Certificate>,
}

/// The answer to a call.
#[derive(Debug)]
pub struct Answer {
    /// The answer's header.
    pub header: FrameHeader,
    /// Its kind: the one that was wanted, or `Refused`.
    pub kind: FrameKind,
    /// Its body.
    pub body: Body,
}

impl Answer {
    /// What this end knows that the peer would answer.
    pub(crate) fn refused(request: u64, refusal: &Refusal) -> Self {
        let body = codec::encode_bytes(refusal);
        Self {
            header: FrameHeader::checked(FrameKind::Refused, request, &body),
            kind: FrameKind::Refused,
            body: body.into(),
        }
    }
}

/// Figures of a link.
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
    /// A link over a new connection. `own` is the certificate that the dialer showed: none at the
    /// end that was dialled.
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

    /// Lets the peer have up to `streams_max` requests in flight, when it needs them.
    pub(crate) fn allow_streams(&self, streams_max: u32) {
        self.0.streams_max.store(streams_max, Ordering::Relaxed);
    }

    /// Closes a node's link whose peer is gone, and asks a quiet node for a sign of life while
    /// calls wait. Links of the catalogue have keep-alives for both.
    pub(crate) fn look_for_silence(&self) {
        if self.0.wire.server != Server::Node || self.is_closed() {
            return;
        }
        let connected = self.connected();
        let stats = connected.quic.stats();
        let mut silence = self
            .0
            .silence
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let calls_wait = connected.own.is_some() && self.0.open.load(Ordering::Relaxed) > 0;
        match silence.look(stats.udp_tx.datagrams, stats.udp_rx.datagrams) {
            Peer::Gone => {
                self.0.fell_silent.store(true, Ordering::Relaxed);
                self.close("its packets were not acknowledged");
            }
            Peer::Quiet if calls_wait => ping(&connected.quic),
            Peer::Quiet | Peer::Heard => {}
        }
    }

    fn reason(&self, error: &ConnectionError) -> String {
        match self.0.fell_silent.load(Ordering::Relaxed) {
            true => reason_text(&ConnectionError::TimedOut),
            false => reason_text(error),
        }
    }

    fn connected(&self) -> Arc<Connected> {
        let connected = self.0.connected.read();
        Arc::clone(&connected.unwrap_or_else(PoisonError::into_inner))
    }

    /// Goes on over the connection of `fresh`, if either end showed another certificate there.
    /// Calls under way end on the old one, which closes with the last of them.
    pub(crate) fn renew(&self, fresh: &Self) -> bool {
        let fresh = (fresh.0.wire, fresh.connected());
        let connected = self.0.connected.write();
        let mut connected = connected.unwrap_or_else(PoisonError::into_inner);
        let changed = (&fresh.1.peer, &fresh.1.own) != (&connected.peer, &connected.own);
        let renewed = changed && fresh.0 == self.0.wire && connected.quic.close_reason().is_none();
        if renewed {
            *connected = fresh.1;
        }
        renewed
    }

    /// What the certificates of both ends ask for.
    pub(crate) fn dates(&self, now: SystemTime) -> Dates {
        let connected = self.connected();
        let ends = connected.peer.ends();
        match &connected.own {
            Some(own) => Dates::dialled(own.ends(), ends, now),
            None => Dates::accepted(ends),
        }
    }

    /// Closes the link because the peer's certificate is over.
    pub(crate) fn expire(&self) {
        let ended = utc(self.connected().peer.not_after);
        let peer = self.peer();
        self.close(&format!(
            "the certificate of {peer} expired on {ended}: issue a new one"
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

    /// Who is at the other end.
    #[must_use]
    pub fn peer(&self) -> &Principal {
        &self.0.peer
    }

    /// The certificate that the peer showed last.
    #[must_use]
    pub fn certificate(&self) -> Arc<Certificate> {
        Arc::clone(&self.connected().peer)
    }

    /// Where it was when the link was made.
    #[must_use]
    pub fn peer_addr(&self) -> SocketAddr {
        self.0.addr
    }

    /// The version of the wire that it speaks.
    #[must_use]
    pub fn version(&self) -> u16 {
        self.0.wire.version
    }

    pub(crate) fn wire(&self) -> Wire {
        self.0.wire
    }

    /// Sends a request and waits for its answer. `body` is sent in order without being copied.
    /// Dropping the future takes the request back, and disturbs no other call.
    ///
    /// # Errors
    /// [`NetError::TooLarge`] before anything is sent; [`NetError::Deadline`] at `deadline`,
    /// also while the peer's stream limit holds the request back; [`NetError::Closed`];
    /// [`NetError::Abandoned`]; [`NetError::Frame`] for an answer that is none. A refusal is an
    /// answer, of kind `Refused`.
    pub async fn call(
        &self,
        kind: FrameKind,
        request: u64,
        body: Vec<Bytes>,
        deadline: Instant,
    ) -> Result<Answer, NetError> {
        let wire = self.0.wire;
        let body = match wire.request(kind, body) {
            Ok(body) => body,
            Err(refusal) => return Ok(Answer::refused(request, &refusal)),
        };
        let mut parts = frame_parts(wire.version, kind, request, body)?;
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
            let (header, kind, mut body) = read.map_err(|fault| self.read_error(fault))?;
            call.done = true;
            if header.request.get() != request {
                let why = format!("answers request {}, not {request}", header.request);
                return Err(FrameError::Malformed {
                    what: "answer",
                    why,
                }
                .into());
            }
            if !wire.is_today() {
                body = wire.answer_today(kind, body.into_contiguous())?.into();
            }
            Ok(Answer { header, kind, body })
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

    /// The peer's next request; `None` when the link is closed and what had arrived before was
    /// handed out.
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
        self.connected()
            .quic
            .close_reason()
            .as_ref()
            .map(|error| self.reason(error))
    }

    /// Waits until the link is closed, and says why.
    pub async fn closed_for(&self) -> String {
        self.reason(&self.connected().quic.closed().await)
    }

    /// Closes the link at once; calls under way fail with [`NetError::Closed`] at both ends,
    /// with `why` in it.
    pub fn close(&self, why: &str) {
        self.connected().quic.close(CODE_CLOSED, why.as_bytes());
    }

    /// Figures.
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

    /// A call or request ended.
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

/// Sends something that the peer acknowledges. The library offers no PING; a request that is taken
/// back before its first byte does the same, at nodes of every version.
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

/// A call under way. Dropped before its end, it takes the request back.
struct Call<'a> {
    link: &'a Link,
    send: SendStream,
    recv: RecvStream,
    done: bool,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        if !self.done {
            // Fails only where the stream is over, which is what is wanted.
            let _ = self.send.reset(CODE_CANCELLED);
            let _ = self.recv.stop(CODE_CANCELLED);
        }
        self.link.one_less();
    }
}
