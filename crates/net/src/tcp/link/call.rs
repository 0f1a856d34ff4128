//! One call on a reserved connection. A task may await its answer, or a thread may read it without
//! the runtime. The answer to a call that was given up is read and discarded in the background, so
//! that neither a deadline nor a cancel costs a handshake.

use std::future::poll_fn;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mneme_host::clock;
use mneme_proto::frame::{FrameHeader, FrameKind};
use tokio::time::{timeout, timeout_at};

use super::{Open, TcpConnection, TcpLink};
use crate::busy::BusyPoll;
use crate::error::NetError;
use crate::frames::request_parts;
use crate::limits::{TCP_AT_ONCE_BYTES_MAX, TCP_DIRECT_CALLS_WATCHED, TCP_DRAIN_SILENCE};
use crate::link::{Answer, check_request};
use crate::tcp::arriving::Arriving;
use crate::tcp::stream::Fault;
use crate::tcp::wait::readable;

const LATE: NetError = NetError::Deadline {
    waiting_for: "the answer",
};

/// A request that was sent. Dropping it discards the answer, and keeps the connection.
#[derive(Debug)]
pub struct SentCall {
    /// `None` once the call has ended.
    owed: Option<OwedAnswer>,
}

/// An answer in the buffer into which it was read.
#[derive(Debug)]
pub struct BufferedAnswer {
    header: FrameHeader,
    /// The expected kind, or `Refused`.
    pub kind: FrameKind,
    whole: Arriving,
}

/// A connection that owes an answer. Dropping it closes the connection.
#[derive(Debug)]
struct OwedAnswer {
    connection: TcpConnection,
    request: u64,
    so_far: Option<Arriving>,
}

impl TcpLink {
    /// Runs a call until it ends or the QUIC link closes.
    async fn while_linked(
        &self,
        call: impl Future<Output = Result<Answer, NetError>>,
    ) -> Result<Answer, NetError> {
        let closed = async {
            // A link that was renewed outlives its earlier QUIC connection.
            loop {
                self.0.quic.closed_for().await;
                if let Some(why) = self.0.quic.close_reason() {
                    return why;
                }
            }
        };
        tokio::select! {
            biased;
            answer = call => answer,
            why = closed => Err(self.closed(why)),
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
        link.while_linked(self.call(kind, request, body, deadline))
            .await
    }

    /// Sends a request and waits for its answer. Dropping the future disturbs no other call, and
    /// closes the connection only if the request was sent in part.
    ///
    /// # Errors
    /// [`NetError::TooLarge`] before anything is sent; [`NetError::Deadline`];
    /// [`NetError::Closed`] if this connection broke; [`NetError::Frame`] for a malformed or
    /// damaged answer. A refusal is not an error but an answer of kind `Refused`.
    pub async fn call(
        self,
        kind: FrameKind,
        request: u64,
        body: Vec<Bytes>,
        deadline: Instant,
    ) -> Result<Answer, NetError> {
        let wire = self.link.0.quic.wire();
        if let Err(refusal) = wire.check(kind, &body) {
            return Ok(Answer::refused(request, &refusal));
        }
        let parts = request_parts(wire.version, kind, request, body, Some(deadline))?;
        let exchange = async {
            let mut sent = self.send(request, &parts).await?;
            poll_fn(|task| sent.poll_answer(Some(task))).await
        };
        timeout_at(deadline.into(), exchange)
            .await
            .unwrap_or(Err(LATE))
    }

    /// Sends a small pull, push or batch without blocking, a runtime or an allocation. It
    /// tells the node how much time is `left`.
    #[must_use]
    #[inline]
    pub fn send_rows<'p>(
        mut self,
        (kind, request): (FrameKind, u64),
        body: impl Iterator<Item = &'p [u8]> + Clone,
        left: Duration,
    ) -> Option<SentCall> {
        let version = self.link.0.quic.version();
        let bytes: usize = body.clone().map(<[u8]>::len).sum();
        if bytes > TCP_AT_ONCE_BYTES_MAX {
            return None;
        }
        let mut header = FrameHeader::new(kind, request, bytes as u32);
        header.version = version.into();
        if kind != FrameKind::Push {
            header.set_time_left(left);
        }
        let open = self.open();
        open.count_direct_call();
        open.is_in_call = true;
        let buffer = open.stream.send_at_once(header, body)?;
        Some(self.owing(request, Some(Arriving::new(buffer))))
    }

    /// A second descriptor of the socket. A thread can wait on it while another sends the request.
    pub fn second_socket(&mut self) -> Option<Arc<OwnedFd>> {
        let Open { second, stream, .. } = self.open();
        if second.is_none() {
            *second = Some(stream.socket.fd().ok()?.try_clone_to_owned().ok()?.into());
        }
        second.clone()
    }

    async fn send(mut self, request: u64, parts: &[Bytes]) -> Result<SentCall, NetError> {
        self.open().is_in_call = true;
        let sent = self.open().stream.send(parts).await;
        sent.map_err(|fault| self.error(fault))?;
        Ok(self.owing(request, None))
    }

    #[inline]
    const fn owing(self, request: u64, so_far: Option<Arriving>) -> SentCall {
        let owed = Some(OwedAnswer {
            connection: self,
            request,
            so_far,
        });
        SentCall { owed }
    }

    #[inline]
    fn open(&mut self) -> &mut Open {
        self.open.as_mut().expect("it is there until the drop")
    }

    fn error(&self, fault: Fault) -> NetError {
        match fault {
            Fault::Frame(bad) => bad.error.into(),
            fault => self.link.closed(fault.to_string()),
        }
    }
}

impl Open {
    #[inline]
    fn count_direct_call(&mut self) {
        if self.direct_calls < TCP_DIRECT_CALLS_WATCHED {
            self.direct_calls += 1;
        } else {
            self.stream.socket.unwatch();
        }
    }
}

impl BufferedAnswer {
    /// The answer's body.
    #[must_use]
    #[inline]
    pub fn body(&self) -> &[u8] {
        self.whole.body()
    }
}

impl From<BufferedAnswer> for Answer {
    fn from(answer: BufferedAnswer) -> Self {
        Self {
            header: answer.header,
            kind: answer.kind,
            body: answer.whole.into_body().into(),
        }
    }
}

impl OwedAnswer {
    /// Reads on. Once the answer has passed its checks, the connection can be used again.
    fn poll(
        &mut self,
        task: Option<&mut Context<'_>>,
        now: Instant,
    ) -> Poll<Result<BufferedAnswer, NetError>> {
        let connection = &mut self.connection;
        let open = connection.open();
        if task.is_some() {
            open.direct_calls = 0;
        }
        let is_encrypted = open.stream.is_encrypted();
        let received = ready!(open.stream.poll_receive(&mut self.so_far, task));
        received.map_err(|fault| connection.error(fault))?;
        let whole = self.so_far.take().expect("it has been received");
        let (header, kind) = whole.check(is_encrypted).map_err(|bad| bad.error)?;
        check_request(&header, self.request)?;
        let link = &connection.link.0;
        link.suspected_until_ns.store(0, Ordering::Relaxed);
        connection.open().used = now;
        connection.open().is_in_call = false;
        Poll::Ready(Ok(BufferedAnswer {
            header,
            kind,
            whole,
        }))
    }

    /// Reads and discards the answer, for as long as its bytes keep coming.
    async fn drain(mut self) {
        let mut received = 0;
        let answer = loop {
            let read = poll_fn(|task| self.poll(Some(task), clock::now()));
            if let Ok(answer) = timeout(TCP_DRAIN_SILENCE, read).await {
                break answer;
            }
            let now = self.so_far.as_ref().map_or(0, Arriving::received);
            if std::mem::replace(&mut received, now) == now {
                return;
            }
        };
        if answer.is_ok() {
            let drained_ns = &self.connection.link.0.drained_ns;
            drained_ns.store(clock::boot_ns(), Ordering::Relaxed);
        }
        mneme_host::reached("an abandoned answer that was drained");
    }
}

impl SentCall {
    /// Blocks the thread until the answer arrives or `until` passes, busy-polling while `busy`
    /// allows. The wait cannot be cancelled, so `until` should be soon.
    ///
    /// # Errors
    /// [`NetError::Closed`] if the connection broke or the answer is late; [`NetError::Frame`].
    pub fn answer(mut self, busy: &BusyPoll, until: Instant) -> Result<Answer, NetError> {
        match self.wait(busy, until) {
            Poll::Ready(answer) => answer,
            Poll::Pending => Err(self.owed().connection.link.closed(LATE.to_string())),
        }
    }

    /// Like [`SentCall::answer`], but a late call can go on.
    pub fn wait(&mut self, busy: &BusyPoll, until: Instant) -> Poll<Result<Answer, NetError>> {
        loop {
            let left = until.saturating_duration_since(clock::now());
            // Polling the socket by reading it saves a system call.
            if busy.poll_again(|| 0) || readable(self.socket().into_iter(), left) != 0 {
                let answer = self.poll_answer(None);
                if answer.is_ready() {
                    return answer;
                }
            }
            if left.is_zero() {
                return Poll::Pending;
            }
        }
    }

    /// The socket on which the answer will come.
    #[must_use]
    #[inline]
    pub fn socket(&self) -> Option<BorrowedFd<'_>> {
        let open = self.owed.as_ref()?.connection.open.as_ref()?;
        open.stream.socket.fd().ok()
    }

    /// Reads on in the answer to [`TcpConnection::send_rows`]. Without a `task` to wake, it does
    /// not use the runtime.
    #[inline]
    pub fn poll(
        &mut self,
        task: Option<&mut Context<'_>>,
        now: Instant,
    ) -> Poll<Result<BufferedAnswer, NetError>> {
        let answer = self.owed().poll(task, now);
        if answer.is_ready() {
            self.owed = None;
        }
        answer
    }

    /// Waits for the answer on the runtime, as [`TcpConnection::call_while_linked`] does.
    pub async fn answer_by(mut self, deadline: Instant) -> Result<Answer, NetError> {
        let link = self.owed().connection.link.clone();
        let answer = link.while_linked(poll_fn(|task| self.poll_answer(Some(task))));
        timeout_at(deadline.into(), answer)
            .await
            .unwrap_or(Err(LATE))
    }

    const fn owed(&mut self) -> &mut OwedAnswer {
        self.owed.as_mut().expect("the call has not ended")
    }

    fn poll_answer(&mut self, task: Option<&mut Context<'_>>) -> Poll<Result<Answer, NetError>> {
        let request = self.owed().request;
        let answer = Answer::from(ready!(self.poll(task, clock::now()))?);
        Poll::Ready(Ok(answer.checked(request)?))
    }
}

impl Drop for SentCall {
    fn drop(&mut self) {
        if let Some(mut owed) = self.owed.take() {
            owed.so_far.take_if(|so_far| so_far.received() == 0);
            let link = owed.connection.link.clone();
            link.0.endpoint.background().spawn(owed.drain());
        }
    }
}
