//! An incoming request, on the side that answers it.

use bytes::Bytes;
use mneme_proto::frame::{FrameError, FrameHeader, FrameKind};
use mneme_proto::refusal::Refusal;
use quinn::{RecvStream, SendStream};
use tokio::time::timeout;

use crate::body::Body;
use crate::cert::Principal;
use crate::error::NetError;
use crate::frames::{BadFrame, ReadFault, frame_parts, read_frame, write_frame};
use crate::limits::REQUEST_READ_TIMEOUT;
use crate::link::{CODE_ABANDONED, Link};
use crate::pieces;

/// An incoming request: read it, then answer or refuse it. If it is dropped without either, the
/// caller gets [`NetError::Abandoned`].
#[derive(Debug)]
pub struct Request {
    link: Link,
    send: SendStream,
    recv: RecvStream,
    /// The id that the answer echoes; known once read.
    id: u64,
    /// The wire version of the request, which its answer must use.
    version: u16,
    answered: bool,
}

impl Request {
    pub(crate) fn new(link: Link, send: SendStream, recv: RecvStream) -> Self {
        Self {
            version: link.version(),
            link,
            send,
            recv,
            id: 0,
            answered: false,
        }
    }

    /// The principal that sent the request.
    #[must_use]
    pub fn peer(&self) -> &Principal {
        self.link.peer()
    }

    /// The link that the request arrived on.
    #[must_use]
    pub fn link(&self) -> &Link {
        &self.link
    }

    /// Reads the whole request, and converts its body to the current wire version if the peer uses
    /// an older one. A frame that is malformed, of an unknown version or too large is answered with
    /// a refusal here, so that the peer learns why.
    ///
    /// # Errors
    /// [`NetError::Frame`] after such a refusal; [`NetError::Abandoned`] if the caller cancelled
    /// the request; [`NetError::Closed`]; [`NetError::Deadline`] if its bytes do not arrive.
    pub async fn read(&mut self) -> Result<(FrameHeader, FrameKind, Body), NetError> {
        let waiting_for = "the bytes of a request";
        let read = timeout(REQUEST_READ_TIMEOUT, read_frame(&mut self.recv))
            .await
            .map_err(|_| NetError::Deadline { waiting_for })?;
        match read {
            Ok((header, kind, body)) => {
                self.id = header.request.get();
                self.version = header.version.get();
                Ok((header, kind, body))
            }
            Err(ReadFault::Frame(BadFrame { request, error })) => {
                self.id = request;
                // Report the request's error, even if the refusal cannot be sent.
                let _ = self.send_refusal(&refusal_of(&error)).await;
                Err(error.into())
            }
            Err(fault) => Err(self.link.read_error(fault)),
        }
    }

    /// Sends the answer. The parts of `body` are sent in order, without copying. Returns once they
    /// are handed to the link, which may be before the peer has received them.
    ///
    /// # Errors
    /// [`NetError::TooLarge`], after which the request can no longer be refused;
    /// [`NetError::Abandoned`] if the caller cancelled; [`NetError::Closed`].
    pub async fn answer(mut self, kind: FrameKind, body: Vec<Bytes>) -> Result<(), NetError> {
        self.write(kind, body).await
    }

    /// Like [`Request::answer`], but hands the frame to the link in pieces of `piece_bytes`. It
    /// awaits `pace` before each piece, which may replace the piece's chunks by equal ones.
    ///
    /// # Errors
    /// As [`Request::answer`].
    pub async fn answer_in_pieces(
        mut self,
        kind: FrameKind,
        body: Vec<Bytes>,
        piece_bytes: usize,
        mut pace: impl AsyncFnMut(&mut [Bytes]),
    ) -> Result<(), NetError> {
        let parts = frame_parts(self.version, kind, self.id, body)?;
        let mut pieces = pieces::split(parts, piece_bytes);
        let mut last = pieces.pop().expect("a frame has a header");
        for mut piece in pieces {
            pace(&mut piece).await;
            let written = self.send.write_all_chunks(&mut piece).await;
            written.map_err(|error| self.link.write_error(&error))?;
        }
        pace(&mut last).await;
        let written = write_frame(&mut self.send, &mut last).await;
        written.map_err(|error| self.link.write_error(&error))?;
        self.answered = true;
        Ok(())
    }

    /// Refuses the whole request.
    ///
    /// # Errors
    /// As [`Request::answer`].
    pub async fn refuse(mut self, refusal: &Refusal) -> Result<(), NetError> {
        self.send_refusal(refusal).await
    }

    /// Resolves when the caller cancels the request or the link closes. Use it to stop long work.
    pub fn given_up(&self) -> impl Future<Output = ()> + Send + 'static {
        let stopped = self.send.stopped();
        async move {
            let _ = stopped.await;
        }
    }

    async fn send_refusal(&mut self, refusal: &Refusal) -> Result<(), NetError> {
        let body = refusal.to_bytes();
        self.write(FrameKind::Refused, vec![body]).await
    }

    async fn write(&mut self, kind: FrameKind, body: Vec<Bytes>) -> Result<(), NetError> {
        let mut parts = frame_parts(self.version, kind, self.id, body)?;
        let written = write_frame(&mut self.send, &mut parts).await;
        written.map_err(|error| self.link.write_error(&error))?;
        self.answered = true;
        Ok(())
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        if !self.answered {
            // This fails only if the stream is already closed, which is the goal.
            let _ = self.send.reset(CODE_ABANDONED);
        }
        self.link.one_less();
    }
}

/// The refusal to send to a peer whose bytes are not a valid request.
pub(crate) fn refusal_of(error: &FrameError) -> Refusal {
    match error {
        FrameError::Version { theirs, ours } => Refusal::Version {
            theirs: *theirs,
            ours: *ours,
        },
        other => Refusal::malformed(other.to_string()),
    }
}
