//! The server side of local links: a Unix listener, and the requests of each connection.

use std::io;
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener as StdListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mneme_proto::frame::{FrameHeader, FrameKind};
use mneme_proto::refusal::Refusal;
use mneme_proto::version::WIRE_VERSION;
use ring::rand::{SecureRandom, SystemRandom};
use tokio::net::UnixListener;
use tokio::time::timeout;

use super::file::{NAME_PREFIX, SocketFile};
use super::stream::{Arriving, Fault, FrameStream, Received};
use crate::buffers::Buffers;
use crate::error::NetError;
use crate::frames::{BadFrame, frame_parts};
use crate::limits::{
    LOCAL_HELLO_BYTES_MAX, LOCAL_HELLO_TIMEOUT, LOCAL_WRITE_TIMEOUT, REQUEST_READ_TIMEOUT,
};
use crate::pieces::{self, ReceivePace, Unpaced};
use crate::request::refusal_of;

/// A Unix socket that answers processes of this host.
#[derive(Debug)]
pub struct LocalListener {
    socket: UnixListener,
    name: String,
    buffers: LocalBuffers,
    _file: Option<SocketFile>,
}

/// An accepted connection that is not yet registered with a runtime.
#[derive(Debug)]
pub struct LocalArrival {
    socket: UnixStream,
    user: u32,
}

/// The pool of receive buffers for one thread's connections.
#[derive(Debug, Default)]
pub struct LocalBuffers(Arc<Buffers>);

/// The requests of one connection, one at a time. Dropping it closes the connection.
#[derive(Debug)]
pub struct LocalRequests {
    stream: FrameStream,
    user: u32,
    /// The id of the request to be answered next.
    id: u64,
    /// The wire version of that request, which its answer must use.
    version: u16,
}

/// A request on a local connection.
pub type LocalRequest = (FrameHeader, FrameKind, Bytes);

impl LocalListener {
    /// Listens under a random name in the abstract namespace. Must be called within a runtime.
    ///
    /// # Errors
    /// The operating system's error if no random name can be made or the socket cannot be bound.
    pub fn bind() -> io::Result<Self> {
        let name = random_name()?;
        let socket = StdListener::bind_addr(&SocketAddr::from_abstract_name(&name)?)?;
        Self::new(socket, name, None)
    }

    /// Listens at a file with a random name in `directory`. Any user who can reach the file may
    /// connect, as with an abstract name. Must be called within a runtime.
    ///
    /// # Errors
    /// The operating system's error if the directory cannot be written or its path is too long.
    pub fn bind_in(directory: &Path) -> io::Result<Self> {
        let (socket, file) = SocketFile::bind(directory, &random_name()?)?;
        Self::new(socket, file.path().to_owned(), Some(file))
    }

    fn new(socket: StdListener, name: String, file: Option<SocketFile>) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        Ok(Self {
            socket: UnixListener::from_std(socket)?,
            name,
            buffers: LocalBuffers::default(),
            _file: file,
        })
    }

    /// The abstract name or the absolute path, for [`super::LocalLink::connect`].
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Accepts the next connection. The peer is not authenticated; only its user id is known.
    ///
    /// # Errors
    /// The operating system's error, most often that this process has too many open files.
    pub async fn accept(&self) -> io::Result<LocalRequests> {
        self.arrival().await?.requests(&self.buffers)
    }

    /// Like [`LocalListener::accept`], but the connection can be moved to another runtime.
    ///
    /// # Errors
    /// As [`LocalListener::accept`].
    pub async fn arrival(&self) -> io::Result<LocalArrival> {
        let (socket, _) = self.socket.accept().await?;
        Ok(LocalArrival {
            user: socket.peer_cred()?.uid(),
            socket: socket.into_std()?,
        })
    }
}

fn random_name() -> io::Result<String> {
    let mut random = [0; 16];
    SystemRandom::new()
        .fill(&mut random)
        .map_err(|_| io::Error::other("the system gives no random numbers"))?;
    Ok(format!("{NAME_PREFIX}{:032x}", u128::from_le_bytes(random)))
}

impl LocalArrival {
    /// Registers the connection with the current runtime.
    ///
    /// # Errors
    /// The operating system's error if the socket cannot be configured or registered.
    pub fn requests(self, buffers: &LocalBuffers) -> io::Result<LocalRequests> {
        Ok(LocalRequests {
            stream: FrameStream::new(self.socket, Arc::clone(&buffers.0))?,
            user: self.user,
            id: 0,
            version: WIRE_VERSION,
        })
    }
}

impl LocalRequests {
    /// The user id of the process at the other end.
    #[must_use]
    pub fn user(&self) -> u32 {
        self.user
    }

    /// Reads the first frame, which must authenticate the peer. It is limited to
    /// `LOCAL_HELLO_BYTES_MAX` bytes and must arrive within `LOCAL_HELLO_TIMEOUT`.
    ///
    /// # Errors
    /// As [`LocalRequests::next`].
    pub async fn first(&mut self) -> Result<Option<LocalRequest>, NetError> {
        let waiting_for = "the first frame of a connection";
        let Ok(begun) = timeout(LOCAL_HELLO_TIMEOUT, self.stream.begin()).await else {
            return Err(NetError::Deadline { waiting_for });
        };
        self.finish(begun, LOCAL_HELLO_BYTES_MAX, LOCAL_HELLO_TIMEOUT, &Unpaced)
            .await
    }

    /// Reads the next request. Returns `None` when the peer has closed the connection. A frame that
    /// is malformed, of an unsupported version or too large is answered with a refusal here.
    ///
    /// # Errors
    /// [`NetError::Frame`] after such a refusal, [`NetError::Deadline`] if a request's bytes do
    /// not arrive, [`NetError::Local`]: the connection is then of no further use.
    pub async fn next(&mut self) -> Result<Option<LocalRequest>, NetError> {
        self.next_in_pieces(&Unpaced).await
    }

    /// Like [`LocalRequests::next`], but awaits `pace` between the reads of a large request.
    ///
    /// # Errors
    /// As [`LocalRequests::next`].
    pub async fn next_in_pieces(
        &mut self,
        pace: &impl ReceivePace,
    ) -> Result<Option<LocalRequest>, NetError> {
        let begun = self.stream.begin().await;
        self.finish(begun, u32::MAX, REQUEST_READ_TIMEOUT, pace)
            .await
    }

    async fn finish(
        &mut self,
        begun: io::Result<Option<Arriving>>,
        body_max: u32,
        within: Duration,
        pace: &impl ReceivePace,
    ) -> Result<Option<LocalRequest>, NetError> {
        let Some(arriving) = begun.map_err(|error| broken(&error))? else {
            return Ok(None);
        };
        let waiting_for = "the bytes of a request";
        let received = timeout(within, self.stream.finish(arriving, body_max, pace))
            .await
            .map_err(|_| NetError::Deadline { waiting_for })?;
        match received {
            Ok(Received {
                header, kind, body, ..
            }) => {
                self.id = header.request.get();
                self.version = header.version.get();
                Ok(Some((header, kind, body)))
            }
            Err(Fault::Frame(BadFrame { request, error })) => {
                self.id = request;
                // Report the request's error, even if the refusal cannot be sent.
                let _ = self.refuse(&refusal_of(&error)).await;
                Err(error.into())
            }
            Err(Fault::Io(error)) => Err(broken(&error)),
        }
    }

    /// Answers the request and passes `files`, at most [`mneme_proto::limits::LOCAL_FILES_MAX`].
    ///
    /// # Errors
    /// After [`NetError::TooLarge`] the request can still be refused. After [`NetError::Deadline`]
    /// (the peer does not read) or [`NetError::Local`] the connection is unusable.
    pub async fn answer(
        &mut self,
        kind: FrameKind,
        body: Vec<Bytes>,
        files: &[OwnedFd],
    ) -> Result<(), NetError> {
        let parts = frame_parts(self.version, kind, self.id, body)?;
        sent_in_time(self.stream.send(&parts, files)).await
    }

    /// Like [`LocalRequests::answer`], but awaits `pace` with the size of each piece before it
    /// sends that piece.
    ///
    /// # Errors
    /// As [`LocalRequests::answer`].
    pub async fn answer_in_pieces(
        &mut self,
        kind: FrameKind,
        body: Vec<Bytes>,
        mut files: &[OwnedFd],
        piece_bytes: usize,
        pace: impl AsyncFn(usize),
    ) -> Result<(), NetError> {
        let parts = frame_parts(self.version, kind, self.id, body)?;
        let sending = async {
            for piece in pieces::split(parts, piece_bytes) {
                pace(piece.iter().map(Bytes::len).sum()).await;
                self.stream.send(&piece, std::mem::take(&mut files)).await?;
            }
            Ok(())
        };
        sent_in_time(sending).await
    }

    /// Refuses the request as a whole.
    ///
    /// # Errors
    /// As [`LocalRequests::answer`].
    pub async fn refuse(&mut self, refusal: &Refusal) -> Result<(), NetError> {
        let body = refusal.to_bytes();
        self.answer(FrameKind::Refused, vec![body], &[]).await
    }
}

async fn sent_in_time(sending: impl Future<Output = io::Result<()>>) -> Result<(), NetError> {
    let waiting_for = "the other end to read its answer";
    timeout(LOCAL_WRITE_TIMEOUT, sending)
        .await
        .map_err(|_| NetError::Deadline { waiting_for })?
        .map_err(|error| broken(&error))
}

pub(super) fn broken(error: &io::Error) -> NetError {
    let why = match error.kind() {
        io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => {
            "the other end closed the connection".into()
        }
        _ => error.to_string(),
    };
    NetError::Local { why }
}
