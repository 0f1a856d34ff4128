//! The dialer's side of TCP links: a pool of connections to one node, one for each concurrent call.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use bytes::Bytes;
use futures::FutureExt;
use mneme_host::clock;
use mneme_host::sync::lock;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::frame::FrameKind;
use mneme_proto::refusal::Refusal;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout_at;

use super::arriving::Received;
use super::handshake;
use super::records::RecordError;
use super::socket::{TcpStream, files_limit_reached};
use super::stream::{Fault, FrameStream};
use crate::busy::BusyPoll;
use crate::cert::Certificate;
use crate::endpoint::Endpoint;
use crate::error::{HandshakeFault, NetError};
use crate::frames::frame_parts;
use crate::handshake::of_alert;
use crate::limits::{
    TCP_CONNECTIONS_PER_LINK, TCP_IDLE_CHECKED_AFTER, TCP_IDLE_KEPT, TCP_LIMIT_PAUSE,
};
use crate::link::{Answer, Link};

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
    idle: Mutex<Vec<Open>>,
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
    /// `None` during the call, so that a cancelled call closes the connection.
    open: Option<Open>,
}

/// A request that was sent without a runtime. Dropping it closes the connection.
#[derive(Debug)]
pub struct SentCall {
    connection: TcpConnection,
    open: Open,
    request: u64,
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
            self.0.idle().clear();
            return None;
        }
        let now = clock::now();
        let certificate = self.0.quic.certificate();
        let is_old = |open: &Open| now - open.used > TCP_IDLE_KEPT;
        let is_accepted = |shown: &Certificate| self.0.endpoint.guard().still_accepts(shown);
        loop {
            let open = {
                let mut idle = self.0.idle();
                let old = idle.iter().take_while(|open| is_old(open)).count();
                idle.drain(..old);
                idle.pop()?
            };
            if Arc::ptr_eq(&open.beside, &certificate)
                && open.shown.as_ref().is_none_or(is_accepted)
                && !open.stream.is_worn()
                && (now - open.used < TCP_IDLE_CHECKED_AFTER || open.stream.is_quiet())
            {
                return Some(self.reserved(open));
            }
        }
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
        Ok(Some(self.reserved(Open {
            stream,
            beside,
            shown,
            used: clock::now(),
            is_in_call: false,
            _permit: permit,
            _opened: Arc::clone(&self.0.opened),
        })))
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

    fn reserved(&self, open: Open) -> TcpConnection {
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
    fn idle(&self) -> MutexGuard<'_, Vec<Open>> {
        lock(&self.idle)
    }

    /// Connects, authenticates, and waits for the node's greeting.
    async fn open(
        &self,
        deadline: Instant,
    ) -> Result<(FrameStream, Option<Certificate>), NotOpened> {
        let socket = TcpStream::connect(self.quic.peer_addr()).await;
        let mut socket = socket.map_err(|error| other(Fault::Io(error)))?;
        check_spare_files(&socket)?;
        socket.set_nodelay(true).map_err(other)?;
        let (records, shown) = match self.clear {
            true => (None, None),
            false => {
                let expect = self.quic.peer().into();
                let dialled = handshake::dial(&mut socket, &self.endpoint, expect).await;
                Some(dialled.map_err(NotOpened::Failed)?).unzip()
            }
        };
        let mut stream = FrameStream::new(socket, records, self.endpoint.buffers());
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

impl TcpConnection {
    /// Like [`TcpConnection::call`], but also fails when the QUIC link to the same node closes.
    ///
    /// # Errors
    /// Those of [`TcpConnection::call`], and [`NetError::Closed`] as soon as the QUIC link closes.
    pub async fn call_while_linked(
        self,
        kind: FrameKind,
        request: u64,
        body: Vec<Bytes>,
        deadline: Instant,
    ) -> Result<Answer, NetError> {
        let link = self.link.clone();
        let closed = async {
            // A link that was renewed outlives its earlier QUIC connection.
            loop {
                link.0.quic.closed_for().await;
                if let Some(why) = link.0.quic.close_reason() {
                    return why;
                }
            }
        };
        tokio::select! {
            biased;
            answer = self.call(kind, request, body, deadline) => answer,
            why = closed => Err(link.closed(why)),
        }
    }

    /// Sends a request and waits for its answer. Dropping the future closes the connection, and
    /// disturbs no other call.
    ///
    /// # Errors
    /// [`NetError::TooLarge`] before anything is sent; [`NetError::Deadline`]; [`NetError::Closed`]
    /// if this connection broke; [`NetError::Frame`] for a malformed or damaged answer. A refusal
    /// is not an error but an answer of kind `Refused`.
    pub async fn call(
        mut self,
        kind: FrameKind,
        request: u64,
        body: Vec<Bytes>,
        deadline: Instant,
    ) -> Result<Answer, NetError> {
        let wire = self.link.0.quic.wire();
        let body = match wire.request(kind, body) {
            Ok(body) => body,
            Err(refusal) => return Ok(Answer::refused(request, &refusal)),
        };
        let parts = frame_parts(wire.version, kind, request, body)?;
        let mut open = self.open.take().expect("a connection makes one call");
        open.is_in_call = true;
        let exchange = async {
            open.stream.send(&parts).await?;
            open.stream.receive(u32::MAX).await
        };
        let waiting_for = "the answer";
        let received = timeout_at(deadline.into(), exchange).await;
        let received = received.map_err(|_| NetError::Deadline { waiting_for })?;
        self.end(open, request, received)
    }

    /// Sends a small request without blocking or using a runtime. Returns `None` if the send would
    /// block or fails; use [`TcpConnection::call`] to get the error.
    #[must_use]
    pub fn send_now(mut self, kind: FrameKind, request: u64, body: Vec<Bytes>) -> Option<SentCall> {
        let wire = self.link.0.quic.wire();
        let parts =
            frame_parts(wire.version, kind, request, wire.request(kind, body).ok()?).ok()?;
        let mut open = self.open.take().expect("a connection makes one call");
        open.is_in_call = true;
        open.stream.send(&parts).now_or_never()?.ok()?;
        Some(SentCall {
            connection: self,
            open,
            request,
        })
    }

    /// Checks the frame received for a request. If it is the answer, the connection is reused.
    fn end(
        mut self,
        mut open: Open,
        request: u64,
        received: Result<Received, Fault>,
    ) -> Result<Answer, NetError> {
        let (header, kind, body) = received.map_err(|fault| match fault {
            Fault::Frame(bad) => bad.error.into(),
            fault => self.link.closed(fault.to_string()),
        })?;
        let body = body.into();
        let wire = self.link.0.quic.wire();
        let answer = Answer { header, kind, body }.checked(request, wire)?;
        open.used = clock::now();
        open.is_in_call = false;
        self.open = Some(open);
        Ok(answer)
    }
}

impl SentCall {
    /// Blocks the thread until the answer arrives or `until` passes, busy-polling while `busy`
    /// allows. The wait cannot be cancelled, so `until` should be soon.
    ///
    /// # Errors
    /// [`NetError::Closed`] if the connection broke or the answer is late; [`NetError::Frame`].
    pub fn answer(mut self, busy: &BusyPoll, until: Instant) -> Result<Answer, NetError> {
        let received = self.open.stream.receive_blocking(busy, until);
        self.connection.end(self.open, self.request, received)
    }
}

impl Drop for TcpConnection {
    fn drop(&mut self) {
        if let Some(open) = self.open.take() {
            self.link.0.idle().push(open);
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
