//! The node's end: a socket that accepts connections, and the requests of each.

use std::io;
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener as StdListener, UnixStream};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mneme_proto::codec;
use mneme_proto::frame::{FrameHeader, FrameKind};
use mneme_proto::refusal::Refusal;
use mneme_proto::version::WIRE_VERSION;
use ring::rand::{SecureRandom, SystemRandom};
use tokio::net::UnixListener;
use tokio::time::timeout;

use super::buffers::Buffers;
use super::stream::{Arriving, Fault, FrameStream, Received};
use crate::cert::Role;
use crate::error::NetError;
use crate::frames::{BadFrame, frame_parts};
use crate::limits::{
    LOCAL_HELLO_BYTES_MAX, LOCAL_HELLO_TIMEOUT, LOCAL_WRITE_TIMEOUT, REQUEST_READ_TIMEOUT,
};
use crate::request::{refusal_of, refused_request};
use crate::versions::Wire;

/// A Unix socket that answers processes of this host.
#[derive(Debug)]
pub struct LocalListener {
    socket: UnixListener,
    name: String,
    buffers: LocalBuffers,
}

/// A connection that no runtime carries yet.
#[derive(Debug)]
pub struct LocalArrival {
    socket: UnixStream,
    user: u32,
}

/// What the frames of one thread's connections arrive in.
#[derive(Debug, Default)]
pub struct LocalBuffers(Arc<Buffers>);

/// The requests of one connection, one at a time. Dropped, the connection is closed.
#[derive(Debug)]
pub struct LocalRequests {
    stream: FrameStream,
    user: u32,
    /// The request that the next answer is to.
    id: u64,
    /// What that request was written in.
    wire: Wire,
}

/// A request on a local connection.
pub type LocalRequest = (FrameHeader, FrameKind, Bytes);

impl LocalListener {
    /// Listens under a random abstract name. Called within a runtime.
    ///
    /// # Errors
    /// What the system says.
    pub fn bind() -> io::Result<Self> {
        let mut random = [0; 16];
        SystemRandom::new()
            .fill(&mut random)
            .map_err(|_| io::Error::other("the system gives no random numbers"))?;
        let name = format!("mneme-{:032x}", u128::from_le_bytes(random));
        let socket = StdListener::bind_addr(&SocketAddr::from_abstract_name(&name)?)?;
        socket.set_nonblocking(true)?;
        Ok(Self {
            socket: UnixListener::from_std(socket)?,
            name,
            buffers: LocalBuffers::default(),
        })
    }

    /// The abstract name, for [`super::LocalLink::connect`].
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The next connection. Only the user of this host that made it is known.
    ///
    /// # Errors
    /// What the system says: most often that this process has too many files open.
    pub async fn accept(&self) -> io::Result<LocalRequests> {
        self.arrival().await?.requests(&self.buffers)
    }

    /// The same, to be handed to another thread.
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

impl LocalArrival {
    /// Has the current runtime carry it.
    ///
    /// # Errors
    /// What the system says.
    pub fn requests(self, buffers: &LocalBuffers) -> io::Result<LocalRequests> {
        Ok(LocalRequests {
            stream: FrameStream::new(self.socket, Arc::clone(&buffers.0))?,
            user: self.user,
            id: 0,
            wire: Wire::of(WIRE_VERSION, Role::Node),
        })
    }
}

impl LocalRequests {
    /// The user id of the process at the other end.
    #[must_use]
    pub fn user(&self) -> u32 {
        self.user
    }

    /// The first frame, which must say who is there; it is small and comes soon, or not at all.
    ///
    /// # Errors
    /// As [`LocalRequests::next`].
    pub async fn first(&mut self) -> Result<Option<LocalRequest>, NetError> {
        let waiting_for = "the first frame of a connection";
        let Ok(begun) = timeout(LOCAL_HELLO_TIMEOUT, self.stream.begin()).await else {
            return Err(NetError::Deadline { waiting_for });
        };
        self.finish(begun, LOCAL_HELLO_BYTES_MAX, LOCAL_HELLO_TIMEOUT)
            .await
    }

    /// The next request, of any size; `None` when the other end has closed the connection. What
    /// is no frame, or one of another version or over a limit, is refused here already.
    ///
    /// # Errors
    /// [`NetError::Frame`] after such a refusal, [`NetError::Deadline`] if a request's bytes do
    /// not arrive, [`NetError::Local`]: the connection is then of no further use.
    pub async fn next(&mut self) -> Result<Option<LocalRequest>, NetError> {
        let begun = self.stream.begin().await;
        self.finish(begun, u32::MAX, REQUEST_READ_TIMEOUT).await
    }

    async fn finish(
        &mut self,
        begun: io::Result<Option<Arriving>>,
        body_max: u32,
        within: Duration,
    ) -> Result<Option<LocalRequest>, NetError> {
        let Some(arriving) = begun.map_err(|error| broken(&error))? else {
            return Ok(None);
        };
        let waiting_for = "the bytes of a request";
        let received = timeout(within, self.stream.finish(arriving, body_max))
            .await
            .map_err(|_| NetError::Deadline { waiting_for })?;
        match received {
            Ok(Received {
                header, kind, body, ..
            }) => {
                self.id = header.request.get();
                self.wire.version = header.version.get();
                match self.wire.request_today(kind, body) {
                    Ok(body) => Ok(Some((header, kind, body))),
                    Err(refusal) => {
                        let _ = self.refuse(&refusal).await;
                        Err(refused_request(&refusal).into())
                    }
                }
            }
            Err(Fault::Frame(BadFrame { request, error })) => {
                self.id = request;
                // The fault of the request counts, not that of a peer that does not listen.
                let _ = self.refuse(&refusal_of(&error)).await;
                Err(error.into())
            }
            Err(Fault::Io(error)) => Err(broken(&error)),
        }
    }

    /// Answers the request; `files` go along, at most
    /// [`mneme_proto::limits::LOCAL_FILES_MAX`].
    ///
    /// # Errors
    /// [`NetError::TooLarge`]: the request can then still be refused; [`NetError::Deadline`] if
    /// the other end does not read, [`NetError::Local`]: the connection is of no further use.
    pub async fn answer(
        &mut self,
        kind: FrameKind,
        body: Vec<Bytes>,
        files: &[OwnedFd],
    ) -> Result<(), NetError> {
        let (kind, body) = self.wire.answer(kind, body);
        let parts = frame_parts(self.wire.version, kind, self.id, body)?;
        let waiting_for = "the other end to read its answer";
        timeout(LOCAL_WRITE_TIMEOUT, self.stream.send(&parts, files))
            .await
            .map_err(|_| NetError::Deadline { waiting_for })?
            .map_err(|error| broken(&error))
    }

    /// Refuses the request as a whole.
    ///
    /// # Errors
    /// As [`LocalRequests::answer`].
    pub async fn refuse(&mut self, refusal: &Refusal) -> Result<(), NetError> {
        let body = codec::encode_bytes(refusal);
        self.answer(FrameKind::Refused, vec![body], &[]).await
    }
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
