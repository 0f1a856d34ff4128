//! The server side of one authenticated TCP connection: its requests, one at a time.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mneme_host::clock;
use mneme_proto::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use mneme_proto::refusal::Refusal;
use mneme_proto::version::GREETING_VERSION;
use tokio::task::unconstrained;
use tokio::time::{Sleep, sleep};

use super::arriving::Arriving;
use super::records::{CONTENT_BYTES_MAX, RECORD_BYTES_MAX, Records};
use super::socket::{TcpStream, Unregistered};
use super::stream::{Fault, FrameStream, IN_PLACE_BODY_AT};
use crate::buffers::Buffers;
use crate::cert::Certificate;
use crate::error::NetError;
use crate::frames::{BadFrame, frame_parts};
use crate::guard::Guard;
use crate::limits::{
    REQUEST_READ_TIMEOUT, TCP_IDLE_TIMEOUT, TCP_RECORDS_PER_SEND, TCP_WRITE_TIMEOUT,
};
use crate::pieces::{ReceivePace, Unpaced};
use crate::request::refusal_of;

/// An authenticated connection that is not yet registered with a runtime.
#[derive(Debug)]
pub struct TcpArrival {
    socket: Unregistered,
    records: Option<Box<Records>>,
    peer: Peer,
}

/// The pool of buffers for one thread's connections.
#[derive(Debug, Default)]
pub struct TcpBuffers(Arc<Buffers>);

/// The requests of one connection. Dropping it closes the connection, which fails the call that
/// is waiting on it and no other.
#[derive(Debug)]
pub struct TcpRequests {
    stream: FrameStream,
    peer: Peer,
    /// The id of the request to be answered next.
    id: u64,
    /// The wire version of that request, which its answer must use.
    version: u16,
    time_left: Option<Duration>,
    timer: Timer,
    /// A request that [`TcpRequests::answer_small`] has begun to read, and has declined.
    begun: Option<Result<Arriving, Fault>>,
}

/// A `Pull` or `Batch` frame that has arrived in one read.
#[derive(Debug, Clone, Copy)]
pub struct SmallRequest<'a> {
    /// The frame's kind.
    pub kind: FrameKind,
    /// The frame's body.
    pub body: &'a [u8],
    /// As [`TcpRequests::time_left`].
    pub time_left: Option<Duration>,
    /// As [`TcpRequests::queued`].
    pub queued: Duration,
}

/// What [`TcpRequests::answer_small`] has done with a request.
#[derive(Debug)]
pub enum SmallOutcome {
    /// The kernel has all of the answer.
    Sent,
    /// The socket is full. These bytes of the answer are left for [`TcpRequests::send_rest`].
    Unsent(Vec<u8>),
    /// The request is left for [`TcpRequests::next`].
    Declined,
    /// There is no request, and the connection is to be closed.
    Closed,
}

/// The buffer in which all connections of one thread write and encrypt their small answers.
#[derive(Debug)]
pub struct SmallBuffer(RefCell<Vec<u8>>);

impl Default for SmallBuffer {
    fn default() -> Self {
        Self(vec![0; TCP_RECORDS_PER_SEND * RECORD_BYTES_MAX].into())
    }
}

/// The largest body of an answer that is encrypted in place and sent in one system call.
const SMALL_BODY_BYTES_MAX: usize = TCP_RECORDS_PER_SEND * CONTENT_BYTES_MAX - FRAME_HEADER_BYTES;

/// The one timer of a connection.
#[derive(Debug)]
struct Timer {
    sleep: Pin<Box<Sleep>>,
    /// The task that `sleep` wakes before the connection has been idle for too long, if any.
    wakes: Option<Waker>,
}

#[derive(Debug)]
struct Peer {
    certificate: Arc<Certificate>,
    addr: SocketAddr,
    guard: Arc<Guard>,
    /// The version of the revocation list against which the certificate was last checked.
    checked: Option<u64>,
}

impl Timer {
    /// Whether a connection has been without a request for [`TCP_IDLE_TIMEOUT`] after `since`.
    /// Otherwise `task` is woken by then. The timer is set again only when it fires.
    fn is_idle(&mut self, since: Instant, task: &mut Context<'_>) -> bool {
        let is_armed = (self.wakes.as_ref()).is_some_and(|own| own.will_wake(task.waker()));
        if is_armed && !self.sleep.is_elapsed() {
            return false;
        }
        self.sleep.as_mut().reset((since + TCP_IDLE_TIMEOUT).into());
        self.wakes = Some(task.waker().clone());
        // Without the budget of its task, a poll would register no waker.
        let polled = pin!(unconstrained(self.sleep.as_mut())).poll(task);
        polled.is_ready()
    }

    /// Runs `work` with a timeout of `limit`, and returns `None` if it times out. The timer is not
    /// reset if `work` is ready at once.
    async fn within<T>(&mut self, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        let late = async {
            self.wakes = None;
            self.sleep.as_mut().reset((clock::now() + limit).into());
            self.sleep.as_mut().await;
        };
        tokio::select! {
            biased;
            done = work => Some(done),
            () = late => None,
        }
    }
}

impl Peer {
    /// Whether the certificate is neither expired nor revoked.
    fn is_valid(&mut self) -> bool {
        self.guard
            .accepts_cached(&self.certificate, &mut self.checked)
    }
}

impl TcpArrival {
    pub(super) fn new(
        stream: FrameStream,
        certificate: Certificate,
        addr: SocketAddr,
        guard: Arc<Guard>,
    ) -> io::Result<Self> {
        let (socket, records) = stream.into_parts();
        Ok(Self {
            socket: socket.into_std()?,
            records,
            peer: Peer {
                certificate: Arc::new(certificate),
                addr,
                guard,
                checked: None,
            },
        })
    }

    /// Registers the connection with the current runtime. The dialer then waits for
    /// [`TcpRequests::greet`] or [`TcpRequests::refuse`].
    ///
    /// # Errors
    /// None. A socket that cannot be registered fails its first read.
    pub fn requests(self, buffers: &TcpBuffers) -> io::Result<TcpRequests> {
        let mut socket = TcpStream::from_std(self.socket);
        socket.enable_timestamps();
        Ok(TcpRequests {
            stream: FrameStream::new(socket, self.records, Arc::clone(&buffers.0)),
            peer: self.peer,
            id: 0,
            time_left: None,
            begun: None,
            version: GREETING_VERSION,
            timer: Timer {
                sleep: Box::pin(sleep(TCP_IDLE_TIMEOUT)),
                wakes: None,
            },
        })
    }
}

impl TcpRequests {
    /// The certificate that the peer showed: in the handshake, or when it fetched its ticket.
    #[must_use]
    pub fn certificate(&self) -> Arc<Certificate> {
        Arc::clone(&self.peer.certificate)
    }

    /// The peer's address.
    #[must_use]
    pub const fn peer_addr(&self) -> SocketAddr {
        self.peer.addr
    }

    /// Whether the connection uses TLS.
    #[must_use]
    pub const fn is_encrypted(&self) -> bool {
        self.stream.is_encrypted()
    }

    /// The time that the current request's caller has allowed it, if it has said so.
    #[must_use]
    pub const fn time_left(&self) -> Option<Duration> {
        self.time_left
    }

    /// How long ago the current request reached this host. Under overload, requests queue in the
    /// kernel.
    #[must_use]
    pub fn queued(&self) -> Duration {
        let since = |arrived| clock::wall().duration_since(arrived).ok();
        self.stream.arrived.and_then(since).unwrap_or_default()
    }

    /// Tells the dialer that it may send requests.
    ///
    /// # Errors
    /// As [`TcpRequests::answer`].
    pub async fn greet(&mut self) -> Result<(), NetError> {
        self.answer(FrameKind::Control, Vec::new()).await
    }

    /// Reads the first bytes of a request. Returns `None` if the connection is to be closed.
    /// `since` is when this wait was first pending.
    fn poll_begin(
        &mut self,
        since: &mut Option<Instant>,
        task: &mut Context<'_>,
    ) -> Poll<Result<Option<Arriving>, NetError>> {
        Poll::Ready(match self.stream.poll_begin(task) {
            Poll::Ready(Ok(arriving)) => Ok(Some(arriving)),
            Poll::Ready(Err(Fault::Ended)) => Ok(None),
            Poll::Ready(Err(fault)) => Err(self.closed(&fault)),
            Poll::Pending if (self.timer).is_idle(*since.get_or_insert_with(clock::now), task) => {
                Ok(None)
            }
            Poll::Pending => return Poll::Pending,
        })
    }

    /// Waits for the next request, and offers it to `answer` if it is a [`SmallRequest`]. That
    /// writes the answer's body to the start of a part of `buffer`, and returns its kind and size.
    /// Nothing is allocated unless the socket is full.
    ///
    /// # Errors
    /// [`NetError::Closed`]. The connection is then of no further use.
    pub fn answer_small(
        &mut self,
        buffer: &SmallBuffer,
        mut answer: impl FnMut(SmallRequest<'_>, &mut [u8]) -> Option<(FrameKind, usize)>,
    ) -> impl Future<Output = Result<SmallOutcome, NetError>> {
        let mut since = None;
        poll_fn(move |task| {
            let Some(mut arriving) = ready!(self.poll_begin(&mut since, task))? else {
                return Poll::Ready(Ok(SmallOutcome::Closed));
            };
            if let Err(fault) = self.stream.advance(&mut arriving) {
                self.begun = Some(Err(fault));
                return Poll::Ready(Ok(SmallOutcome::Declined));
            }
            let outcome = self.answer_whole(&arriving, &mut buffer.0.borrow_mut(), &mut answer);
            if matches!(outcome, Ok(SmallOutcome::Declined)) {
                self.begun = Some(Ok(arriving));
            }
            Poll::Ready(outcome.map_err(|fault| self.closed(&fault)))
        })
    }

    fn answer_whole(
        &mut self,
        arriving: &Arriving,
        buffer: &mut [u8],
        answer: &mut impl FnMut(SmallRequest<'_>, &mut [u8]) -> Option<(FrameKind, usize)>,
    ) -> Result<SmallOutcome, Fault> {
        let whole = arriving.whole(self.is_encrypted());
        let Some((asked, kind @ (FrameKind::Pull | FrameKind::Batch), body)) = whole else {
            return Ok(SmallOutcome::Declined);
        };
        self.version = asked.version.get();
        if !self.peer.is_valid() {
            return Ok(SmallOutcome::Declined);
        }
        let request = SmallRequest {
            kind,
            body,
            time_left: asked.time_left(),
            queued: self.queued(),
        };
        let out = &mut buffer[IN_PLACE_BODY_AT..][..SMALL_BODY_BYTES_MAX];
        let Some((kind, bytes)) = answer(request, out) else {
            return Ok(SmallOutcome::Declined);
        };
        let mut header = if kind == FrameKind::Refused {
            FrameHeader::checked(kind, asked.request.get(), &out[..bytes])
        } else {
            FrameHeader::new(kind, asked.request.get(), bytes as u32)
        };
        header.version = asked.version;
        let frame = self.stream.seal_in_place(header, buffer)?;
        Ok(match &frame[self.stream.socket.send_some(frame)?..] {
            [] => SmallOutcome::Sent,
            rest => SmallOutcome::Unsent(rest.to_vec()),
        })
    }

    /// Sends the bytes of [`SmallOutcome::Unsent`].
    ///
    /// # Errors
    /// As [`TcpRequests::answer`].
    pub async fn send_rest(&mut self, rest: &[u8]) -> Result<(), NetError> {
        let mut rest = [IoSlice::new(rest)];
        let sending = self.stream.socket.send(&mut rest);
        let sent = self.timer.within(TCP_WRITE_TIMEOUT, sending).await;
        self.check_sent(sent.map(|sent| Ok(sent?)))
    }

    /// Reads the next request, and converts its body to the current wire version. Returns `None`
    /// when the connection is to be closed: the peer has closed it, it was idle for
    /// [`TCP_IDLE_TIMEOUT`], or the peer's certificate has expired or was revoked. A frame that is
    /// malformed, of an unsupported version or too large is answered with a refusal here, unless
    /// the network may have damaged it.
    ///
    /// # Errors
    /// [`NetError::Frame`] after such a frame, [`NetError::Deadline`] if a request's bytes do
    /// not arrive, [`NetError::Closed`]. The connection is then of no further use.
    pub async fn next(&mut self) -> Result<Option<(FrameKind, Bytes)>, NetError> {
        self.next_in_pieces(&Unpaced).await
    }

    /// Like [`TcpRequests::next`], but awaits `pace` between the reads of a large request.
    ///
    /// # Errors
    /// As [`TcpRequests::next`].
    pub async fn next_in_pieces(
        &mut self,
        pace: &impl ReceivePace,
    ) -> Result<Option<(FrameKind, Bytes)>, NetError> {
        if self.begun.is_none() {
            let mut since = None;
            let begun = poll_fn(|task| self.poll_begin(&mut since, task)).await?;
            self.begun = begun.map(Ok);
        }
        let Some(begun) = self.begun.take() else {
            return Ok(None);
        };
        let waiting_for = "the bytes of a request";
        let received = async { self.stream.finish(begun?, u32::MAX, pace).await };
        let received = self.timer.within(REQUEST_READ_TIMEOUT, received).await;
        let (refusal, error) = match received.ok_or(NetError::Deadline { waiting_for })? {
            _ if !self.peer.is_valid() => return Ok(None),
            Ok((header, kind, body)) => {
                self.id = header.request.get();
                self.time_left = header.time_left();
                self.version = header.version.get();
                return Ok(Some((kind, body)));
            }
            // The network may have corrupted the request, and without TLS any header field too. A
            // refusal would be final, so none is sent, and the dialer repeats the request.
            Err(Fault::Frame(bad)) if bad.is_damage() || !self.is_encrypted() => {
                return Err(bad.error.into());
            }
            Err(Fault::Frame(BadFrame { request, error })) => {
                self.id = request;
                (refusal_of(&error), error)
            }
            Err(fault) => return Err(self.closed(&fault)),
        };
        // Report the request's error, even if the refusal cannot be sent.
        let _ = self.refuse(&refusal).await;
        Err(error.into())
    }

    /// Answers the request, and returns once the kernel has all of the answer.
    ///
    /// # Errors
    /// After [`NetError::TooLarge`] the request can still be refused. After [`NetError::Deadline`]
    /// (the peer does not read) or [`NetError::Closed`] the connection is unusable.
    pub async fn answer(&mut self, kind: FrameKind, body: Vec<Bytes>) -> Result<(), NetError> {
        let parts = frame_parts(self.version, kind, self.id, body)?;
        let sending = self.stream.send(&parts);
        let sent = self.timer.within(TCP_WRITE_TIMEOUT, sending).await;
        self.check_sent(sent)
    }

    /// Like [`TcpRequests::answer`], but awaits `pace` with the size of each piece before it
    /// sends that piece.
    ///
    /// # Errors
    /// As [`TcpRequests::answer`].
    pub async fn answer_in_pieces(
        &mut self,
        kind: FrameKind,
        body: Vec<Bytes>,
        pace: impl AsyncFn(usize),
    ) -> Result<(), NetError> {
        let parts = frame_parts(self.version, kind, self.id, body)?;
        let sending = self.stream.send_in_pieces(parts, pace);
        let sent = self.timer.within(TCP_WRITE_TIMEOUT, sending).await;
        self.check_sent(sent)
    }

    fn check_sent(&self, sent: Option<Result<(), Fault>>) -> Result<(), NetError> {
        let waiting_for = "the other end to read its answer";
        match sent {
            Some(sent) => sent.map_err(|fault| self.closed(&fault)),
            None => Err(NetError::Deadline { waiting_for }),
        }
    }

    /// Sends a refusal as the request's answer. Sent before the greeting, it refuses the
    /// connection.
    ///
    /// # Errors
    /// As [`TcpRequests::answer`].
    pub async fn refuse(&mut self, refusal: &Refusal) -> Result<(), NetError> {
        let body = refusal.to_bytes();
        self.answer(FrameKind::Refused, vec![body]).await
    }

    fn closed(&self, fault: &Fault) -> NetError {
        NetError::Closed {
            addr: self.peer.addr,
            why: fault.to_string(),
        }
    }
}

/// Sends a refusal in place of the greeting. The connection is closed next, so errors are ignored.
pub(super) async fn refuse_stranger(stream: &mut FrameStream, refusal: &Refusal) {
    let body = vec![refusal.to_bytes()];
    if let Ok(parts) = frame_parts(GREETING_VERSION, FrameKind::Refused, 0, body) {
        let _ = stream.send(&parts).await;
    }
}
