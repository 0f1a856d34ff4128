//! Moves the bytes of one connection.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Poll, ready};

use futures::FutureExt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::budget::{Share, Use};
use crate::info::{Count, Counters};
use crate::limits::{
    BATCH_BYTES, DRAIN_BUSY, DRAIN_QUIET, KEPT_BUFFER_BYTES, LINGER, READ_BYTES, STALL_MAX,
};
use crate::request::Parser;
use crate::session::Session;

/// When the gateway began its graceful shutdown; `None` until then.
pub(crate) type Draining = watch::Receiver<Option<Instant>>;

/// A stream, and the bytes from it that have not been answered.
struct Connection<'a, S> {
    stream: S,
    input: Vec<u8>,
    /// Where the next command begins in `input`.
    first: usize,
    /// Whether the client has sent its last byte.
    has_hung_up: bool,
    parser: Parser,
    share: &'a Share<'a>,
    counters: &'a Counters,
    draining: Draining,
}

/// Answers commands until the client disconnects, or has not authenticated by `login_by`.
pub(crate) async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    mut session: Session<'_>,
    login_by: Instant,
    draining: Draining,
) -> io::Result<()> {
    let mut connection = Connection {
        stream,
        input: Vec::new(),
        first: 0,
        has_hung_up: false,
        parser: Parser::default(),
        share: session.share,
        counters: &session.tables.counters,
        draining,
    };
    loop {
        let is_drained = connection.answer(&mut session).await;
        let is_logged_in = session.is_logged_in();
        let exchange = connection.exchange(&mut session, is_drained);
        let goes_on = if is_logged_in {
            exchange.await?
        } else {
            timeout_at(login_by, exchange).await??
        };
        if !goes_on {
            return timeout(LINGER, connection.close()).await?;
        }
    }
}

/// Resolves when the gateway's shutdown should close a connection that is between commands.
pub(crate) async fn drained(draining: &mut Draining) {
    let began = draining.wait_for(Option::is_some).await.map(|began| *began);
    if let Ok(Some(began)) = began {
        // A client that has just had a reply may have sent its next command already.
        let quiet = (Instant::now() + DRAIN_QUIET).min(began + DRAIN_BUSY);
        if quiet > Instant::now() {
            sleep_until(quiet).await;
        }
    }
}

/// Ends a connection whose client is too slow for the memory that it holds.
async fn evicted<T>(share: &Share<'_>, counters: &Counters) -> io::Result<T> {
    share.overdue().await;
    counters.add(Count::Evicted, 1);
    tracing::warn!("a slow client was disconnected, because --max-buffer-bytes is used up");
    Err(io::ErrorKind::TimedOut.into())
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<'_, S> {
    /// Answers buffered commands until enough replies have accumulated for a send. Returns true if
    /// no complete command is left in the buffer.
    async fn answer(&mut self, session: &mut Session<'_>) -> bool {
        let mut is_drained = false;
        while !is_drained && !session.has_ended && !session.should_send() {
            let bytes_max = session.request_bytes_max();
            match self.parser.parse(&self.input[self.first..], bytes_max) {
                Ok(Some(request)) => {
                    self.first += request.bytes.len();
                    session.take(request).await;
                }
                Ok(None) => is_drained = true,
                Err(error) => {
                    session
                        .replies
                        .error("ERR", format!("Protocol error: {error}"));
                    session.has_ended = true;
                }
            }
        }
        session.flush().await;
        is_drained
    }

    /// Sends the replies, and awaits more commands if `is_drained`. Returns false to disconnect.
    async fn exchange(&mut self, session: &mut Session<'_>, is_drained: bool) -> io::Result<bool> {
        // Compact the buffer only when half of it is consumed, which amortizes the copy.
        if self.first >= self.input.len() / 2 {
            self.input.drain(..std::mem::take(&mut self.first));
        }
        self.settle(session, KEPT_BUFFER_BYTES);
        let before = self.input.len();
        let share = self.share;
        let counters = self.counters;
        let replies = &session.replies.bytes;
        tokio::select! {
            biased;
            sent = self.send(replies, session.request_bytes_max()) => sent?,
            ended = evicted(share, counters) => return ended,
        }
        counters.add(Count::OutputBytes, replies.len() as u64);
        let is_behind = self.input.len() - self.first > BATCH_BYTES || session.is_in_transaction();
        if !replies.is_empty() && !is_behind {
            share.reset_waits();
        }
        // In a shutdown, close a busy connection after `DRAIN_BUSY`: it may never become idle.
        let is_late = (*self.draining.borrow()).is_some_and(|at| at.elapsed() >= DRAIN_BUSY);
        session.has_ended |= is_late && is_drained && !replies.is_empty() && !is_behind;
        session.replies.bytes.clear();
        self.settle(session, KEPT_BUFFER_BYTES);
        if session.has_ended || !is_drained || self.input.len() > before {
            return Ok(!session.has_ended);
        }
        Ok(!self.has_hung_up && self.receive(session).await?)
    }

    /// Shrinks buffers that are larger than `kept_max`, and updates the memory budget.
    fn settle(&mut self, session: &mut Session<'_>, kept_max: usize) {
        if self.input.capacity() > kept_max.max(2 * self.input.len() + READ_BYTES) {
            self.input.shrink_to(self.input.len() + READ_BYTES);
        }
        if self.input.is_empty() && self.parser.held_bytes() > kept_max {
            self.parser = Parser::default();
        }
        let (transaction, output) = session.trim(kept_max);
        let input = self.input.capacity() + self.parser.held_bytes();
        self.share.settle([input, transaction, output]);
    }

    /// The capacity that `input` needs for the next read.
    fn wanted_capacity(&self) -> usize {
        let used = self.input.len();
        let capacity = self.input.capacity();
        if capacity - used >= READ_BYTES / 2 {
            capacity
        } else {
            used + used.clamp(READ_BYTES, KEPT_BUFFER_BYTES)
        }
    }

    /// Grows `input` for the next read. Returns false if the memory budget is exhausted.
    fn try_grow(&mut self) -> bool {
        let wanted = self.wanted_capacity();
        let has_capacity = self
            .share
            .try_reserve(Use::Input, wanted + self.parser.held_bytes());
        if has_capacity {
            self.input.reserve_exact(wanted - self.input.len());
        }
        has_capacity
    }

    fn count(&mut self, received: usize) {
        self.counters.add(Count::InputBytes, received as u64);
        self.share.credit(received);
        self.has_hung_up = received == 0;
    }

    /// Waits for more bytes. Returns false if the connection is to be closed.
    async fn receive(&mut self, session: &mut Session<'_>) -> io::Result<bool> {
        let share = self.share;
        let counters = self.counters;
        let mut is_trimmed = false;
        let is_idle = self.input.is_empty() && !session.is_in_transaction();
        let received = loop {
            while !self.try_grow() {
                let wanted = self.wanted_capacity() + self.parser.held_bytes();
                share.reserve(Use::Input, wanted).await;
            }
            let is_charged = share.is_charged();
            tokio::select! {
                biased;
                received = self.stream.read_buf(&mut self.input) => break received?,
                () = drained(&mut self.draining), if is_idle => return Ok(false),
                () = share.budget.shortage(), if is_charged && !is_trimmed => {}
                ended = evicted(share, counters), if is_charged && !is_idle => return ended,
            }
            self.settle(session, 0);
            is_trimmed = true;
        };
        self.count(received);
        // All of a pipeline that has arrived goes into one batch.
        let most = BATCH_BYTES.min(session.request_bytes_max());
        while self.input.len() == self.input.capacity()
            && self.input.len() < most
            && self.try_grow()
        {
            match self.stream.read_buf(&mut self.input).now_or_never() {
                Some(more) => self.count(more?),
                None => break,
            }
        }
        Ok(received > 0)
    }

    /// Sends `bytes`, and meanwhile buffers up to `waiting_max` bytes of input, because a client
    /// may send its whole pipeline before it reads a reply. Fails if that buffer is full and the
    /// client reads nothing for `STALL_MAX`, since both ends would otherwise deadlock.
    async fn send(&mut self, mut bytes: &[u8], waiting_max: usize) -> io::Result<()> {
        let share = self.share;
        let mut stall = None;
        let mut reservation = None;
        poll_fn(|cx| {
            loop {
                let stream = Pin::new(&mut self.stream);
                if bytes.is_empty() {
                    if stream.poll_flush(cx)?.is_ready() {
                        return Poll::Ready(Ok(()));
                    }
                } else if let Poll::Ready(sent) = stream.poll_write(cx, bytes)? {
                    if sent == 0 {
                        return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
                    }
                    bytes = &bytes[sent..];
                    stall = None;
                    share.credit(sent);
                    continue;
                }
                if self.has_hung_up || self.input.len() - self.first >= waiting_max {
                    let stall = stall.get_or_insert_with(|| Box::pin(sleep(STALL_MAX)));
                    return stall
                        .poll_unpin(cx)
                        .map(|()| Err(io::ErrorKind::TimedOut.into()));
                }
                while !self.try_grow() {
                    let wanted = self.wanted_capacity() + self.parser.held_bytes();
                    let reserve = || Box::pin(share.reserve(Use::Input, wanted));
                    ready!(reservation.get_or_insert_with(reserve).poll_unpin(cx));
                    reservation = None;
                }
                reservation = None;
                let received = pin!(self.stream.read_buf(&mut self.input)).poll(cx)?;
                self.count(ready!(received));
            }
        })
        .await
    }

    /// Shuts down the sending side, and discards input until the client closes. Closing a socket
    /// with unread input resets the connection, which could destroy the last reply.
    async fn close(&mut self) -> io::Result<()> {
        self.stream.shutdown().await?;
        tokio::io::copy(&mut self.stream, &mut tokio::io::sink())
            .await
            .map(drop)
    }
}
