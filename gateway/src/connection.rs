//! Moves the bytes of one connection.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::Poll;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, timeout, timeout_at};

use crate::limits::{BATCH_BYTES, KEPT_BUFFER_BYTES, LINGER, READ_BYTES, STALL_MAX};
use crate::request::Parser;
use crate::session::Session;

/// A stream, and the bytes from it that have not been answered.
struct Connection<S> {
    stream: S,
    input: Vec<u8>,
    /// Where the next command begins in `input`.
    first: usize,
    /// Whether the client has sent its last byte.
    has_hung_up: bool,
    parser: Parser,
}

/// Answers commands until the client leaves. Without the password it must leave at `login_by`.
pub(crate) async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    mut session: Session<'_>,
    login_by: Instant,
) -> io::Result<()> {
    let mut connection = Connection {
        stream,
        input: Vec::new(),
        first: 0,
        has_hung_up: false,
        parser: Parser::default(),
    };
    loop {
        let is_drained = connection.answer(&mut session).await;
        let is_logged_in = session.is_logged_in();
        let exchange = connection.exchange(&mut session, is_drained);
        let goes_on = match is_logged_in {
            true => exchange.await?,
            false => timeout_at(login_by, exchange).await??,
        };
        if !goes_on {
            return timeout(LINGER, connection.close()).await?;
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    /// Answers the commands that have arrived, until the replies are worth sending. Returns whether
    /// none is left.
    async fn answer(&mut self, session: &mut Session<'_>) -> bool {
        while session.replies.bytes.len() < BATCH_BYTES && !session.has_ended {
            let parsed = self
                .parser
                .parse(&self.input[self.first..], session.request_bytes_max());
            if let Ok(Some(request)) = parsed {
                self.first += request.bytes.len();
                session.take(request).await;
                continue;
            }
            session.flush().await;
            if let Err(error) = parsed {
                session
                    .replies
                    .error("ERR", format!("Protocol error: {error}"));
                session.has_ended = true;
            }
            return true;
        }
        false
    }

    /// Sends the replies, and waits for more commands if none is left. Returns false at the end.
    async fn exchange(&mut self, session: &mut Session<'_>, is_drained: bool) -> io::Result<bool> {
        // Moving the rest costs no more than reading what is dropped.
        if self.first >= self.input.len() / 2 {
            self.input.drain(..std::mem::take(&mut self.first));
        }
        let before = self.input.len();
        self.send(&session.replies.bytes, session.request_bytes_max())
            .await?;
        session.replies.bytes.clear();
        if session.has_ended || !is_drained || self.input.len() > before {
            return Ok(!session.has_ended);
        }
        if session.replies.bytes.capacity() > KEPT_BUFFER_BYTES {
            session.replies.bytes = Vec::new();
        }
        if self.input.is_empty() && self.input.capacity() > KEPT_BUFFER_BYTES {
            (self.input, self.parser) = Default::default();
        }
        self.input.reserve(READ_BYTES);
        Ok(!self.has_hung_up && self.stream.read_buf(&mut self.input).await? > 0)
    }

    /// Sends `bytes`. Meanwhile it receives until `waiting_max` bytes wait, because a client may
    /// send its whole pipeline before it reads the first reply. If it then reads nothing for long,
    /// both ends would wait for ever, so the connection fails.
    async fn send(&mut self, mut bytes: &[u8], waiting_max: usize) -> io::Result<()> {
        let mut stall = None;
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
                    (bytes, stall) = (&bytes[sent..], None);
                    continue;
                }
                if self.has_hung_up || self.input.len() - self.first >= waiting_max {
                    let stall =
                        stall.get_or_insert_with(|| Box::pin(tokio::time::sleep(STALL_MAX)));
                    return stall
                        .as_mut()
                        .poll(cx)
                        .map(|()| Err(io::ErrorKind::TimedOut.into()));
                }
                self.input.reserve(READ_BYTES);
                let received = pin!(self.stream.read_buf(&mut self.input)).poll(cx)?;
                self.has_hung_up = std::task::ready!(received) == 0;
            }
        })
        .await
    }

    /// Closes the sending side, and discards what still comes: a socket with unread bytes is reset,
    /// which would destroy the last reply.
    async fn close(&mut self) -> io::Result<()> {
        self.stream.shutdown().await?;
        tokio::io::copy(&mut self.stream, &mut tokio::io::sink())
            .await
            .map(drop)
    }
}
