//! The client side of local links: a session with one node, with one connection per concurrent
//! call.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use bytes::Bytes;
use mneme_host::sync::lock;
use mneme_proto::batch;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::frame::{FrameError, FrameKind};
use mneme_proto::refusal::Refusal;
use mneme_proto::version::{WIRE_VERSION, WIRE_VERSION_MIN};
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, connect, recv, socket_with};
use tokio::sync::Semaphore;
use tokio::time::timeout_at;

use super::listener::broken;
use super::stream::{Fault, FrameStream, Received};
use crate::buffers::Buffers;
use crate::cert::Role;
use crate::error::NetError;
use crate::frames::{frame_parts, request_parts};
use crate::limits::{LOCAL_CONNECT_PAUSE, LOCAL_CONNECTIONS_PER_LINK};
use crate::link::Answer;
use crate::pieces::Unpaced;
use crate::versions::Wire;

/// A link to a node on this host. Clones share it; its connections close with the last one.
#[derive(Debug, Clone)]
pub struct LocalLink(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    socket: String,
    wire: Wire,
    /// The session token that further connections present.
    session: [u8; 32],
    /// Idle connections. The most recently used is reused first.
    idle: Mutex<Vec<FrameStream>>,
    /// Bounds the number of connections in use by calls other than pushes.
    places: Semaphore,
    /// Pushes have their own bound, so that those that wait for a slow disk do not block pulls.
    push_places: Semaphore,
    buffers: Arc<Buffers>,
    closed: AtomicBool,
}

impl LocalLink {
    /// Connects to the socket with this abstract name or absolute path, and opens a session with a
    /// `ticket` from its node.
    ///
    /// # Errors
    /// [`NetError::Local`] if this host has no such socket or the ticket is refused;
    /// [`NetError::Deadline`].
    pub async fn connect(
        socket: &str,
        ticket: [u8; 32],
        deadline: Instant,
    ) -> Result<Self, NetError> {
        let buffers = Arc::default();
        let opening = async {
            let today = Wire::of(WIRE_VERSION, Role::Node);
            match open(socket, today, ticket, &buffers).await {
                // An older node refuses the frame before reading the ticket, which stays valid.
                Err(NetError::Frame(FrameError::Version { theirs, .. }))
                    if (WIRE_VERSION_MIN..WIRE_VERSION).contains(&theirs) =>
                {
                    let older = Wire::of(theirs, Role::Node);
                    Ok((older, open(socket, older, ticket, &buffers).await?))
                }
                opened => Ok((today, opened?)),
            }
        };
        let (wire, (stream, session)) = within(deadline, "the local socket", opening).await?;
        Ok(Self(Arc::new(Inner {
            socket: socket.to_owned(),
            wire,
            session,
            idle: Mutex::new(vec![stream]),
            places: Semaphore::new(LOCAL_CONNECTIONS_PER_LINK),
            push_places: Semaphore::new(LOCAL_CONNECTIONS_PER_LINK),
            buffers,
            closed: AtomicBool::new(false),
        })))
    }

    /// Sends a request and waits for its answer. `body` is sent in order without being copied.
    /// Dropping the future closes the connection that it used, and disturbs no other call.
    ///
    /// # Errors
    /// [`NetError::TooLarge`] before anything is sent; [`NetError::Deadline`]; [`NetError::Local`]
    /// if the node is gone; [`NetError::Frame`] for a malformed answer. A refusal is not an error
    /// but an answer of kind `Refused`.
    pub async fn call(
        &self,
        kind: FrameKind,
        request: u64,
        body: Vec<Bytes>,
        deadline: Instant,
    ) -> Result<Answer, NetError> {
        let answered = self.call_with_files(kind, request, body, deadline).await;
        answered.map(|(answer, _)| answer)
    }

    /// Like [`LocalLink::call`], and also returns the file descriptors of the answer.
    ///
    /// # Errors
    /// As [`LocalLink::call`].
    pub async fn call_with_files(
        &self,
        kind: FrameKind,
        request: u64,
        body: Vec<Bytes>,
        deadline: Instant,
    ) -> Result<(Answer, Vec<OwnedFd>), NetError> {
        let places = match kind {
            FrameKind::Push => &self.0.push_places,
            FrameKind::Batch if batch::has_push(&body) => &self.0.push_places,
            _ => &self.0.places,
        };
        let wire = self.0.wire;
        if let Err(refusal) = wire.check(kind, &body) {
            return Ok((Answer::refused(request, &refusal), Vec::new()));
        }
        let parts = request_parts(wire.version, kind, request, body, Some(deadline))?;
        let exchange = self.exchange(places, request, &parts);
        let called = within(deadline, "the answer", exchange).await;
        if matches!(called, Err(NetError::Local { .. })) {
            // A node closes all connections of a session together: when it stops, or when the
            // client's certificate is no longer valid.
            self.0.closed.store(true, Ordering::Relaxed);
        }
        called
    }

    async fn exchange(
        &self,
        places: &Semaphore,
        request: u64,
        parts: &[Bytes],
    ) -> Result<(Answer, Vec<OwnedFd>), NetError> {
        let inner = &*self.0;
        let place = places.acquire().await;
        let _place = place.expect("nobody closes the places of a link");
        let idle = lock(&inner.idle).pop();
        let stream = match idle {
            Some(stream) => stream,
            None => {
                let opened = open(&inner.socket, inner.wire, inner.session, &inner.buffers);
                opened.await?.0
            }
        };
        let Received {
            header,
            kind,
            body,
            files,
        } = ask(&stream, parts).await?;
        let body = body.into();
        let answer = Answer { header, kind, body }.checked(request)?;
        lock(&inner.idle).push(stream);
        Ok((answer, files))
    }

    /// Whether the node is gone, or has ended the session: a new link needs a new ticket.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.0.closed.load(Ordering::Relaxed)
    }

    /// Duplicates the sockets of the idle connections, so that they stay open without a runtime.
    /// The returned `HeldLink` cannot make calls.
    ///
    /// # Errors
    /// [`NetError::Local`] if this process has too many open files.
    pub fn into_held(self) -> Result<HeldLink, NetError> {
        let sockets: io::Result<_> = lock(&self.0.idle)
            .iter()
            .map(FrameStream::duplicate)
            .collect();
        sockets.map(HeldLink).map_err(|error| broken(&error))
    }

    /// Whether both are clones of one link.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// Connections that are only kept open. They can be watched from any thread, also after a fork.
#[derive(Debug)]
pub struct HeldLink(Vec<OwnedFd>);

impl HeldLink {
    /// Whether the node has sent an unsolicited frame. The frame is only peeked at, so the result
    /// stays true. A connection that has merely closed does not count.
    #[must_use]
    pub fn has_notice(&self) -> bool {
        let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT;
        let has_bytes =
            |socket| recv(socket, &mut [0_u8; 1], flags).is_ok_and(|(bytes, _)| bytes > 0);
        self.0.iter().any(has_bytes)
    }
}

async fn within<T>(
    deadline: Instant,
    waiting_for: &'static str,
    work: impl Future<Output = Result<T, NetError>>,
) -> Result<T, NetError> {
    timeout_at(deadline.into(), work)
        .await
        .unwrap_or(Err(NetError::Deadline { waiting_for }))
}

/// Sends a frame and receives its answer.
async fn ask(stream: &FrameStream, parts: &[Bytes]) -> Result<Received, NetError> {
    match stream.send(parts, &[]).await {
        Ok(()) => {}
        // A node that refuses early stops reading; its answer says why.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
        Err(error) => return Err(broken(&error)),
    }
    let arriving = stream.begin().await.map_err(|error| broken(&error))?;
    let arriving = arriving.ok_or_else(|| broken(&io::ErrorKind::BrokenPipe.into()))?;
    match stream.finish(arriving, u32::MAX, &Unpaced).await {
        Ok(received) => Ok(received),
        Err(Fault::Io(error)) => Err(broken(&error)),
        Err(Fault::Frame(bad)) => Err(bad.error.into()),
    }
}

/// Opens a connection and authenticates it with `ticket`. Returns it with its session's token.
async fn open(
    socket: &str,
    wire: Wire,
    ticket: [u8; 32],
    buffers: &Arc<Buffers>,
) -> Result<(FrameStream, [u8; 32]), NetError> {
    let stream = dial(socket, buffers).await.map_err(|error| {
        let why = format!("@{socket}: {error}");
        NetError::Local { why }
    })?;
    let hello = vec![NodeRequest::LocalHello { ticket }.to_bytes()];
    let parts = frame_parts(wire.version, FrameKind::Control, 0, hello)?;
    let answer = ask(&stream, &parts).await?;
    let body = answer.body;
    let why = match answer.kind {
        FrameKind::Control => match NodeResponse::from_bytes(&body) {
            Ok(NodeResponse::LocalSession { session }) => return Ok((stream, session)),
            Ok(other) => format!("the node answered a hello with {other:?}"),
            Err(error) => error.to_string(),
        },
        _ => match Refusal::from_bytes(&body) {
            Ok(Refusal::Version { theirs, ours }) => {
                let (theirs, ours) = (ours, theirs);
                return Err(FrameError::Version { theirs, ours }.into());
            }
            Ok(refusal) => refusal.to_string(),
            Err(error) => error.to_string(),
        },
    };
    Err(NetError::Local { why })
}

/// Connects without blocking the thread, even if a paused node's backlog is full.
async fn dial(name: &str, buffers: &Arc<Buffers>) -> io::Result<FrameStream> {
    let addr = super::file::address_of(name)?;
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    while let Err(error) = connect(&socket, &addr) {
        if error != Errno::AGAIN {
            return Err(error.into());
        }
        tokio::time::sleep(LOCAL_CONNECT_PAUSE).await;
    }
    FrameStream::new(socket.into(), Arc::clone(buffers))
}
