//! The dialer's side of TCP links: a pool of connections to one node, one for each concurrent call.

mod call;

use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mneme_host::clock;
use mneme_host::sync::lock;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::frame::FrameKind;
use mneme_proto::refusal::Refusal;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{timeout, timeout_at};

use super::handshake;
use super::records::RecordError;
use super::socket::{TcpStream, files_limit_reached};
use super::stream::{Fault, FrameStream};
use crate::cert::Certificate;
use crate::endpoint::Endpoint;
use crate::error::{HandshakeFault, NetError};
use crate::frames::frame_parts;
use crate::handshake::of_alert;
use crate::limits::{
    TCP_CONNECTIONS_PER_LINK, TCP_DRAIN_SILENCE, TCP_IDLE_CHECKED_AFTER, TCP_IDLE_KEPT,
    TCP_LIMIT_PAUSE,
};
use crate::link::{Answer, Link};

pub use call::{BufferedAnswer, SentCall};

/// TCP connections to the node at the other end of a QUIC link. Clones share them.
///
/// The QUIC link vouches for the node: no connection is used once that link has closed, whether by
/// expiry, revocation or silence, and all are replaced when it has moved to new certificates.
#[derive(Debug, Clone)]
pub struct TcpLink(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    endpoint: Endpoint,
    quic: Link,
    clear: bool,
    /// Idle connections, the most recently used last.
    #[expect(
        clippy::vec_box,
        reason = "a connection moves several times in each call"
    )]
    idle: Mutex<Vec<Box<Open>>>,
    /// Notified and counted when a connection becomes idle.
    released: Notify,
    releases: AtomicU64,
    /// The connections are avoided until this time, because QUIC answered a request before TCP
    /// did. Any answer over TCP clears it.
    suspected_until_ns: AtomicU64,
    /// Whether that connection has ended without an answer, so that the path is at fault.
    has_failed: AtomicBool,
    /// When the answer to an abandoned call last came, by `clock::boot_ns`.
    drained_ns: AtomicU64,
    /// One permit for each connection: idle, in use or being opened.
    permits: Arc<Semaphore>,
    /// Each open connection holds a clone, so the reference count tells whether there are any.
    opened: Arc<()>,
    /// When a limit last prevented a new connection, and a description of that limit.
    limited: Mutex<Option<(Instant, String)>>,
}

#[derive(Debug)]
struct Open {
    stream: FrameStream,
    /// The QUIC link's peer certificate when this connection was opened. Renewing the link replaces
    /// its `Arc`, which reveals that this connection is outdated.
    beside: Arc<Certificate>,
    /// The certificate of the TLS handshake. It may be newer than that of the QUIC link.
    shown: Option<Certificate>,
    /// The version of the revocation list against which `shown` was last checked.
    checked: Option<u64>,
    /// The latest calls in a row that were read without the runtime.
    direct_calls: u8,
    /// See [`TcpConnection::second_socket`].
    second: Option<Arc<OwnedFd>>,
    used: Instant,
    is_in_call: bool,
    _permit: OwnedSemaphorePermit,
    _opened: Arc<()>,
}

impl Drop for Open {
    fn drop(&mut self) {
        self.stream.shut_down(self.is_in_call);
    }
}

/// Why a connection was not opened.
enum NotOpened {
    /// The node or this process has reached a limit of connections or open files.
    Limit(String),
    Failed(HandshakeFault),
}

/// A connection that is reserved for one call. Dropping it unused returns it to its link.
#[derive(Debug)]
pub struct TcpConnection {
    link: TcpLink,
    /// `None` only while it is dropped.
    open: Option<Box<Open>>,
}

impl TcpLink {
    /// Creates a link with TLS beside `quic`, which `endpoint` has dialled. It connects on demand.
    #[must_use]
    pub fn beside(endpoint: &Endpoint, quic: &Link) -> Self {
        Self::new(endpoint, quic, false)
    }

    /// Like [`TcpLink::beside`], but without encryption. Each connection fetches a ticket over
    /// `quic` first.
    #[must_use]
    pub fn in_the_clear(endpoint: &Endpoint, quic: &Link) -> Self {
        Self::new(endpoint, quic, true)
    }

    fn new(endpoint: &Endpoint, quic: &Link, clear: bool) -> Self {
        Self(Arc::new(Inner {
            endpoint: endpoint.clone(),
            quic: quic.clone(),
            clear,
            idle: Mutex::default(),
            released: Notify::new(),
            releases: AtomicU64::new(0),
            suspected_until_ns: AtomicU64::new(0),
            has_failed: AtomicBool::new(false),
            drained_ns: AtomicU64::new(0),
            permits: Arc::new(Semaphore::new(TCP_CONNECTIONS_PER_LINK)),
            opened: Arc::default(),
            limited: Mutex::default(),
        }))
    }

    /// The QUIC link that these TCP connections belong to.
    #[must_use]
    pub fn quic(&self) -> &Link {
        &self.0.quic
    }

    /// Like [`Link::call`], on an idle connection or a new one. If the link has all the connections
    /// that it may have and they are busy, the call goes over QUIC instead of waiting.
    ///
    /// # Errors
    /// Those of [`TcpLink::connect`], before anything is sent, and of [`TcpConnection::call`].
    /// [`NetError::Closed`] as soon as the QUIC link closes.
    pub async fn call(
        &self,
        kind: FrameKind,
        request: u64,
        body: Vec<Bytes>,
        deadline: Instant,
    ) -> Result<Answer, NetError> {
        let connection = match self.idle() {
            Some(idle) => Some(idle),
            None => Box::pin(self.connect(deadline)).await?,
        };
        let Some(connection) = connection else {
            return self.0.quic.call(kind, request, body, deadline).await;
        };
        connection
            .call_while_linked(kind, request, body, deadline)
            .await
    }

    /// Reserves an idle connection, if there is one. It never waits.
    #[must_use]
    pub fn idle(&self) -> Option<TcpConnection> {
        if self.0.quic.is_closed() {
            lock(&self.0.idle).clear();
            return None;
        }
        if self.is_suspected() {
            return None;
        }
        let now = clock::now();
        let certificate = self.0.quic.certificate();
        let is_old = |open: &Open| now - open.used > TCP_IDLE_KEPT;
        let guard = self.0.endpoint.guard_ref();
        loop {
            let mut open = {
                let mut idle = lock(&self.0.idle);
                let old = idle.iter().take_while(|open| is_old(open)).count();
                idle.drain(..old);
                idle.pop()?
            };
            if Arc::ptr_eq(&open.beside, &certificate)
                && open
                    .shown
                    .as_ref()
                    .is_none_or(|shown| guard.accepts_cached(shown, &mut open.checked))
                && !open.stream.is_worn()
                && (now - open.used < TCP_IDLE_CHECKED_AFTER || open.stream.socket.is_quiet())
            {
                return Some(self.reserved(open));
            }
        }
    }

    /// Waits until a connection becomes idle. Returns false if none has within `patience`.
    pub(crate) async fn wait_for_idle(&self, patience: Duration) -> bool {
        let releases = || self.0.releases.load(Ordering::Relaxed);
        let before = releases();
        Arc::strong_count(&self.0.opened) > 1
            && !self.is_suspected()
            && !self.0.quic.is_closed()
            && (timeout(patience, self.0.released.notified()).await.is_ok() || releases() != before)
    }

    /// Whether another connection may be opened now.
    pub(crate) fn may_grow(&self) -> bool {
        self.0.permits.available_permits() > 0
            && !self.is_suspected()
            && self.limit_reached().is_none()
    }

    /// Takes the connections out of use until one answers, or has been silent for too long.
    pub(crate) fn suspect(&self) {
        let until_ns = clock::boot_ns() + 2 * TCP_DRAIN_SILENCE.as_nanos() as u64;
        self.0.suspected_until_ns.store(until_ns, Ordering::Relaxed);
    }

    pub(crate) fn is_suspected(&self) -> bool {
        let until_ns = self.0.suspected_until_ns.load(Ordering::Relaxed);
        until_ns != 0 && clock::boot_ns() < until_ns
    }

    pub(crate) fn drained_ns(&self) -> u64 {
        self.0.drained_ns.load(Ordering::Relaxed)
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.0.has_failed.load(Ordering::Relaxed)
    }

    /// Opens a connection, which the current runtime then drives. Returns `None` if the link has
    /// [`TCP_CONNECTIONS_PER_LINK`] already, or has [reached another limit](Self::limit_reached).
    ///
    /// # Errors
    /// [`NetError::Handshake`] if the port is closed or the node rejects this end;
    /// [`NetError::Deadline`]; [`NetError::Closed`] if the QUIC link is.
    pub async fn connect(&self, deadline: Instant) -> Result<Option<TcpConnection>, NetError> {
        if let Some(why) = self.0.quic.close_reason() {
            return Err(self.closed(why));
        }
        if self.limit_reached().is_some() {
            return Ok(None);
        }
        let Ok(permit) = Arc::clone(&self.0.permits).try_acquire_owned() else {
            return Ok(None);
        };
        let beside = self.0.quic.certificate();
        let addr = self.0.quic.peer_addr();
        let waiting_for = "a TCP connection";
        let opened = timeout_at(deadline.into(), self.0.open(deadline)).await;
        let has_others = Arc::strong_count(&self.0.opened) > 1;
        let (stream, shown) = match opened.map_err(|_| NetError::Deadline { waiting_for })? {
            Ok(opened) => opened,
            Err(NotOpened::Limit(why)) => return Ok(self.pause(why)),
            // A node that is short of files closes new connections without a reason. If the path
            // is broken instead, the next call on an open connection finds that out.
            Err(NotOpened::Failed(HandshakeFault::Other(why))) if has_others => {
                return Ok(self.pause(why));
            }
            Err(NotOpened::Failed(why)) => return Err(NetError::Handshake { addr, why }),
        };
        Ok(Some(self.reserved(Box::new(Open {
            stream,
            beside,
            shown,
            checked: None,
            direct_calls: 0,
            second: None,
            used: clock::now(),
            is_in_call: false,
            _permit: permit,
            _opened: Arc::clone(&self.0.opened),
        }))))
    }

    /// Describes the limit on connections or open files, at the node or in this process, that was
    /// hit within the last [`TCP_LIMIT_PAUSE`], if any. No connection is opened during that time.
    #[must_use]
    pub fn limit_reached(&self) -> Option<String> {
        let limited = lock(&self.0.limited);
        let (at, why) = limited.as_ref()?;
        (clock::since(*at) < TCP_LIMIT_PAUSE).then(|| why.clone())
    }

    fn pause(&self, why: String) -> Option<TcpConnection> {
        tracing::debug!(peer = %self.0.quic.peer(), why, "no further TCP connection");
        *lock(&self.0.limited) = Some((clock::now(), why));
        None
    }

    fn reserved(&self, mut open: Box<Open>) -> TcpConnection {
        let buffers = self.0.endpoint.buffers();
        if !Arc::ptr_eq(&open.stream.buffers, buffers) {
            open.stream.buffers = Arc::clone(buffers);
        }
        TcpConnection {
            link: self.clone(),
            open: Some(open),
        }
    }

    fn closed(&self, why: String) -> NetError {
        let addr = self.0.quic.peer_addr();
        NetError::Closed { addr, why }
    }
}

impl Inner {
    /// Connects, authenticates, and waits for the node's greeting.
    async fn open(
        &self,
        deadline: Instant,
    ) -> Result<(FrameStream, Option<Certificate>), NotOpened> {
        let socket = TcpStream::connect(self.quic.peer_addr()).await;
        let mut socket = socket.map_err(|error| other(Fault::Io(error)))?;
        check_spare_files(&socket)?;
        socket.set_nodelay().map_err(other)?;
        let (records, shown) = if self.clear {
            (None, None)
        } else {
            let expect = self.quic.peer().into();
            let dialled = handshake::dial(&mut socket, &self.endpoint, expect).await;
            Some(dialled.map_err(NotOpened::Failed)?).unzip()
        };
        let mut stream = FrameStream::new(socket, records, Arc::clone(self.endpoint.buffers()));
        if self.clear {
            let ticket = vec![self.ticket(deadline).await?];
            let hello = frame_parts(self.quic.version(), FrameKind::Control, 0, ticket);
            stream.send(&hello.map_err(other)?).await.map_err(other)?;
        }
        match stream.receive(u32::MAX).await {
            Ok((_, FrameKind::Control, _)) => Ok((stream, shown)),
            Ok((_, _, refusal)) => Err(refused(&refusal)),
            Err(fault @ Fault::Record(RecordError::Alert(alert))) => {
                let not_after = self.endpoint.identity().not_after();
                Err(of_alert(alert.into(), not_after)
                    .map_or_else(|| other(fault), NotOpened::Failed))
            }
            Err(fault) => Err(other(fault)),
        }
    }

    async fn ticket(&self, deadline: Instant) -> Result<Bytes, NotOpened> {
        let ask = vec![NodeRequest::TcpTicket.to_bytes()];
        let answer = self.quic.call(FrameKind::Control, 0, ask, deadline).await;
        let Answer { kind, body, .. } = answer.map_err(other)?;
        let body = body.into_contiguous();
        if kind == FrameKind::Refused {
            return Err(refused(&body));
        }
        match NodeResponse::from_bytes(&body).map_err(other)? {
            NodeResponse::TcpTicket { ticket } => Ok(Bytes::copy_from_slice(&ticket)),
            _ => Err(other("the node did not answer with a ticket")),
        }
    }
}

impl Drop for TcpConnection {
    fn drop(&mut self) {
        let link = &*self.link.0;
        if let Some(open) = self.open.take().filter(|open| !open.is_in_call) {
            lock(&link.idle).push(open);
            link.releases.fetch_add(1, Ordering::Relaxed);
            link.released.notify_one();
        } else if self.link.is_suspected() {
            link.has_failed.store(true, Ordering::Relaxed);
        }
    }
}

/// Fails once half of the process's file descriptors are in use. The rest is left to the
/// application, since calls can fall back to QUIC, which needs no descriptor per node.
fn check_spare_files(socket: &TcpStream) -> Result<(), NotOpened> {
    match files_limit_reached(socket, |limit| limit / 2) {
        Some(limit) => Err(NotOpened::Limit(format!(
            "this process uses half of the {limit} files that it may open: raise `ulimit -n`"
        ))),
        None => Ok(()),
    }
}

fn refused(body: &[u8]) -> NotOpened {
    match Refusal::from_bytes(body) {
        Ok(refusal @ Refusal::Unavailable { .. }) => NotOpened::Limit(refusal.to_string()),
        decoded => decoded.map_or_else(other, other),
    }
}

fn other(why: impl std::fmt::Display) -> NotOpened {
    NotOpened::Failed(HandshakeFault::Other(why.to_string()))
}
