//! One call on a reserved connection. A task may await its answer, or a thread may read it without
//! the runtime. The answer to a call that was given up is read and discarded in the background, so
//! that neither a deadline nor a cancel costs a handshake.

use std::future::poll_fn;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt;
use mneme_host::clock;
use mneme_proto::frame::FrameKind;
use tokio::time::{timeout, timeout_at};

use super::{Open, TcpConnection, TcpLink};
use crate::busy::BusyPoll;
use crate::error::NetError;
use crate::frames::request_parts;
use crate::limits::{TCP_DIRECT_CALLS_WATCHED, TCP_DRAIN_SILENCE};
use crate::link::Answer;
use crate::tcp::arriving::Arriving;
use crate::tcp::socket::readable;
use crate::tcp::stream::Fault;

const LATE: NetError = NetError::Deadline {
    waiting_for: "the answer",
};

/// A request that was sent. Dropping it discards the answer, and keeps the connection.
#[derive(Debug)]
pub struct SentCall {
    /// `None` once the call has ended.
    owed: Option<OwedAnswer>,
    is_readable: bool,
    /// The outcome, if a wait has read it already.
    answer: Option<Result<Answer, NetError>>,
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
        let parts = request_parts(wire.version, kind, request, body, Some(deadline))?;
        self.open().direct_calls = 0;
        let exchange = async {
            let mut sent = self.send(request, &parts).await?;
            poll_fn(|task| sent.poll(Some(task))).await
        };
        timeout_at(deadline.into(), exchange)
            .await
            .unwrap_or(Err(LATE))
    }

    /// Sends a small request without blocking or using a runtime. Returns `None` if the send would
    /// block or fails; use [`TcpConnection::call`] to get the error.
    #[must_use]
    pub fn send_now(self, kind: FrameKind, request: u64, body: Vec<Bytes>) -> Option<SentCall> {
        self.send_direct(kind, request, body, None)
    }

    /// Like [`TcpConnection::send_now`], and tells the node the caller's deadline.
    #[doc(hidden)]
    #[must_use]
    pub fn send_direct(
        mut self,
        kind: FrameKind,
        request: u64,
        body: Vec<Bytes>,
        deadline: Option<Instant>,
    ) -> Option<SentCall> {
        let wire = self.link.0.quic.wire();
        let body = wire.request(kind, body).ok()?;
        let parts = request_parts(wire.version, kind, request, body, deadline).ok()?;
        let open = self.open();
        if open.direct_calls < TCP_DIRECT_CALLS_WATCHED {
            open.direct_calls += 1;
        } else {
            open.stream.socket.unwatch();
        }
        self.send(request, &parts).now_or_never()?.ok()
    }

    async fn send(mut self, request: u64, parts: &[Bytes]) -> Result<SentCall, NetError> {
        self.open().is_in_call = true;
        let sent = self.open().stream.send(parts).await;
        sent.map_err(|fault| self.error(fault))?;
        let owed = Some(OwedAnswer {
            connection: self,
            request,
            so_far: None,
        });
        Ok(SentCall {
            owed,
            is_readable: false,
            answer: None,
        })
    }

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

impl OwedAnswer {
    /// Reads on. Once the answer has passed its checks, the connection can be used again.
    fn poll(&mut self, task: Option<&mut Context<'_>>) -> Poll<Result<Answer, NetError>> {
        let connection = &mut self.connection;
        let received = ready!(
            connection
                .open()
                .stream
                .poll_receive(&mut self.so_far, task)
        );
        let (header, kind, body) = received.map_err(|fault| connection.error(fault))?;
        let body = body.into();
        let link = &connection.link.0;
        let answer = Answer { header, kind, body }.checked(self.request, link.quic.wire())?;
        link.suspected_until_ns.store(0, Ordering::Relaxed);
        connection.open().used = clock::now();
        connection.open().is_in_call = false;
        Poll::Ready(Ok(answer))
    }

    /// Reads and discards the answer, for as long as its bytes keep coming.
    async fn drain(mut self) {
        let mut received = 0;
        while timeout(TCP_DRAIN_SILENCE, poll_fn(|task| self.poll(Some(task))))
            .await
            .is_err()
        {
            let now = self.so_far.as_ref().map_or(0, Arriving::received);
            if std::mem::replace(&mut received, now) == now {
                return;
            }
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
        loop {
            Self::wait_for_any(&mut [&mut self], || busy.poll_again(|| 0), until);
            match self.try_answer() {
                Poll::Ready(answer) => return answer,
                Poll::Pending if clock::now() < until => {}
                Poll::Pending => return Err(self.owed().connection.link.closed(LATE.to_string())),
            }
        }
    }

    /// Blocks the thread until one of the calls has bytes to read, or `until` passes. It does not
    /// sleep while `polls` returns true.
    #[doc(hidden)]
    pub fn wait_for_any(calls: &mut [&mut Self], polls: impl Fn() -> bool, until: Instant) {
        loop {
            let left = until.saturating_duration_since(clock::now());
            let sleep = if polls() { Duration::ZERO } else { left };
            // Polling one socket by reading it saves a system call.
            if let ([only], true) = (&mut *calls, sleep.is_zero()) {
                if let Poll::Ready(answer) = only.poll(None) {
                    only.answer = Some(answer);
                }
                if only.answer.is_some() || left.is_zero() {
                    return;
                } else {
                    continue;
                }
            }
            let sockets = calls
                .iter_mut()
                .map(|call| &call.owed().connection.open().stream.socket);
            let found = readable(sockets, sleep);
            if left.is_zero() || found.contains(&true) {
                return calls
                    .iter_mut()
                    .zip(found)
                    .for_each(|(call, is)| call.is_readable = is);
            }
        }
    }

    /// Reads what [`SentCall::wait_for_any`] has found, and returns the answer if it is complete.
    #[doc(hidden)]
    pub fn try_answer(&mut self) -> Poll<Result<Answer, NetError>> {
        if std::mem::take(&mut self.is_readable) {
            self.poll(None)
        } else {
            self.answer.take().map_or(Poll::Pending, Poll::Ready)
        }
    }

    /// Waits for the answer on the runtime, as [`TcpConnection::call_while_linked`] does.
    #[doc(hidden)]
    pub async fn answer_by(mut self, deadline: Instant) -> Result<Answer, NetError> {
        let link = self.owed().connection.link.clone();
        let answer = link.while_linked(poll_fn(|task| self.poll(Some(task))));
        timeout_at(deadline.into(), answer)
            .await
            .unwrap_or(Err(LATE))
    }

    const fn owed(&mut self) -> &mut OwedAnswer {
        self.owed.as_mut().expect("the call has not ended")
    }

    fn poll(&mut self, task: Option<&mut Context<'_>>) -> Poll<Result<Answer, NetError>> {
        let answer = ready!(self.owed().poll(task));
        self.owed = None;
        Poll::Ready(answer)
    }
}

impl Drop for SentCall {
    fn drop(&mut self) {
        if let Some(owed) = self.owed.take() {
            let link = owed.connection.link.clone();
            link.0.endpoint.background().spawn(owed.drain());
        }
    }
}
