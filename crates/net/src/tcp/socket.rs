//! The kernel's TCP sockets. A simulation replaces this module, and runs all code above it.

use std::future::poll_fn;
use std::io::ErrorKind::{NotConnected, WouldBlock};
use std::io::{self, IoSlice, IoSliceMut};
pub(super) use std::net::TcpStream as Unregistered;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime};

use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg, setsockopt, sockopt};
use rustix::io::Errno;
use rustix::net::sockopt::set_tcp_nodelay;
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags, recv, sendmsg};
use rustix::process::{Resource, getrlimit};
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::io::Interest;
use tokio::runtime::Handle;
use zerocopy::IntoBytes;

use crate::limits::{TCP_BACKLOG, TCP_PARTS_PER_SEND};

#[derive(Debug)]
pub(super) struct Listener(tokio::net::TcpListener);

/// A non-blocking socket. Its runtime watches it only once a task has to wait for it, so answers
/// that callers read themselves wake no other thread.
#[derive(Debug)]
pub(super) struct TcpStream {
    /// One of the two has the socket, unless moving it to the other has failed.
    watched: Option<tokio::net::TcpStream>,
    unwatched: Option<Unregistered>,
    runtime: Handle,
    has_timestamps: bool,
}

/// The number of bytes that were read, and when the last of them reached this host, if known.
pub(super) type Read = (usize, Option<SystemTime>);

impl Listener {
    pub(super) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let (socket, addr) = self.0.accept().await?;
        Ok((TcpStream::from_std(socket.into_std()?), addr))
    }
}

impl TcpStream {
    pub(super) async fn connect(addr: SocketAddr) -> io::Result<Self> {
        Ok(Self::from_std(
            tokio::net::TcpStream::connect(addr).await?.into_std()?,
        ))
    }

    /// Gives a socket to the current runtime.
    pub(super) fn from_std(socket: Unregistered) -> Self {
        Self {
            watched: None,
            unwatched: Some(socket),
            runtime: Handle::current(),
            has_timestamps: false,
        }
    }

    pub(super) fn into_std(mut self) -> io::Result<Unregistered> {
        self.unwatch();
        Ok(self.unwatched.ok_or(NotConnected)?)
    }

    #[inline]
    pub(super) fn fd(&self) -> io::Result<BorrowedFd<'_>> {
        let watched = self.watched.as_ref().map(AsFd::as_fd);
        Ok(watched
            .or(self.unwatched.as_ref().map(AsFd::as_fd))
            .ok_or(NotConnected)?)
    }

    pub(super) fn set_nodelay(&self) -> io::Result<()> {
        Ok(set_tcp_nodelay(self.fd()?, true)?)
    }

    /// Enables receive timestamps, if the kernel supports them.
    pub(super) fn enable_timestamps(&mut self) {
        let enable = |fd| setsockopt(&fd, sockopt::ReceiveTimestampns, &true).is_ok();
        self.has_timestamps = self.fd().is_ok_and(enable);
    }

    /// Takes the socket out of the runtime's watch until a task waits for it again.
    pub(super) fn unwatch(&mut self) {
        if let Some(socket) = self.watched.take() {
            self.unwatched = socket.into_std().ok();
        }
    }

    fn watch(&mut self) -> io::Result<&tokio::net::TcpStream> {
        if let Some(socket) = self.unwatched.take() {
            let _within = self.runtime.enter();
            self.watched = Some(tokio::net::TcpStream::from_std(socket)?);
        }
        Ok(self.watched.as_ref().ok_or(NotConnected)?)
    }

    /// Waits for the first byte, and leaves it in the socket.
    pub(super) async fn peek(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.watch()?.peek(out).await
    }

    /// Whether the socket is open and has no bytes to read.
    pub(super) fn is_quiet(&self) -> bool {
        self.fd()
            .is_ok_and(|fd| recv(fd, &mut [0; 1], RecvFlags::PEEK) == Err(Errno::AGAIN))
    }

    pub(super) fn poll_read_ready(&mut self, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.watch()?.poll_read_ready(task)
    }

    /// Reads what has arrived. If nothing has, `task` is woken when that changes.
    pub(super) fn poll_read(
        &mut self,
        task: &mut Context<'_>,
        out: &mut [u8],
    ) -> Poll<io::Result<Read>> {
        loop {
            ready!(self.poll_read_ready(task))?;
            let socket = self.watched.as_ref().expect("it was just polled");
            let mut read = Poll::Pending;
            // The error clears the readiness. A short read has emptied the socket too, which saves
            // the system call to find that out.
            let _ = socket.try_io(Interest::READABLE, || {
                read = self.try_read(out);
                match read {
                    Poll::Ready(Ok((bytes, _))) if bytes == 0 || bytes == out.len() => Ok(()),
                    _ => Err(WouldBlock.into()),
                }
            });
            if read.is_ready() {
                return read;
            }
        }
    }

    /// Reads what has arrived, without the runtime.
    pub(super) fn try_read(&self, out: &mut [u8]) -> Poll<io::Result<Read>> {
        match self.receive(out) {
            Err(error) if error.kind() == WouldBlock => Poll::Pending,
            read => Poll::Ready(read),
        }
    }

    fn receive(&self, out: &mut [u8]) -> io::Result<Read> {
        if !self.has_timestamps {
            return Ok((recv(self.fd()?, out, RecvFlags::empty())?.0, None));
        }
        let mut control = [0_u64; 8];
        // gVisor may report the buffer as filled without writing it. It then reads as one unknown
        // message, because the first word is a message's length.
        control[0] = size_of_val(&control) as u64;
        let out = &mut [IoSliceMut::new(out)];
        let message = recvmsg::<()>(
            self.fd()?.as_raw_fd(),
            out,
            Some(control.as_mut_bytes()),
            MsgFlags::empty(),
        )?;
        let arrived = message.cmsgs()?.find_map(|control| match control {
            ControlMessageOwned::ScmTimestampns(time) => {
                SystemTime::UNIX_EPOCH.checked_add(time.into())
            }
            _ => None,
        });
        Ok((message.bytes, arrived))
    }

    pub(super) async fn read(&mut self, out: &mut [u8]) -> io::Result<Read> {
        poll_fn(|task| self.poll_read(task, out)).await
    }

    /// Sends as many bytes as the socket takes without waiting, and returns their number.
    pub(super) fn send_some(&self, bytes: &[u8]) -> io::Result<usize> {
        match rustix::net::send(self.fd()?, bytes, SendFlags::NOSIGNAL) {
            Err(Errno::AGAIN) => Ok(0),
            sent => Ok(sent?),
        }
    }

    /// Sends all bytes without copying them. It needs the runtime only if the socket is full.
    pub(super) async fn send(&mut self, mut slices: &mut [IoSlice<'_>]) -> io::Result<()> {
        while !slices.is_empty() {
            // `writev` could raise SIGPIPE, which ends a program that does not ignore it.
            let send = |fd: BorrowedFd<'_>| {
                if let [only] = &*slices {
                    return Ok(rustix::net::send(fd, only, SendFlags::NOSIGNAL)?);
                }
                let next = &slices[..slices.len().min(TCP_PARTS_PER_SEND)];
                let mut ancillary = SendAncillaryBuffer::default();
                sendmsg(fd, next, &mut ancillary, SendFlags::NOSIGNAL).map_err(io::Error::from)
            };
            let sent = match send(self.fd()?) {
                Err(error) if error.kind() == WouldBlock => {
                    let socket = self.watch()?;
                    socket
                        .async_io(Interest::WRITABLE, || send(socket.as_fd()))
                        .await
                }
                sent => sent,
            };
            IoSlice::advance_slices(&mut slices, sent?);
        }
        Ok(())
    }
}

/// Listens at `addr`; `[::]` takes IPv4 too.
pub(super) fn listen(addr: SocketAddr) -> io::Result<Listener> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, Some(Protocol::TCP))?;
    if addr.is_ipv6() {
        socket.set_only_v6(!addr.ip().is_unspecified())?;
    }
    // Otherwise a restart would have to wait until the old connections have left TIME_WAIT.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    socket.listen(TCP_BACKLOG)?;
    tokio::net::TcpListener::from_std(socket.into()).map(Listener)
}

/// Shuts both directions down. With `discard`, the later close resets the connection.
pub(super) fn shut_down(socket: &TcpStream, discard: bool) {
    // These calls fail only if the connection has ended already.
    let Ok(fd) = socket.fd() else { return };
    let socket = SockRef::from(&fd);
    if discard {
        let _ = socket.set_linger(Some(Duration::ZERO));
    }
    let _ = socket.shutdown(Shutdown::Both);
}

/// Returns the process's limit on open files if more than `share(limit)` files are open. The new
/// `socket`'s descriptor number serves as the count, since the kernel assigns the lowest free one.
pub(super) fn files_limit_reached(socket: &TcpStream, share: impl Fn(u64) -> u64) -> Option<u64> {
    let limit = getrlimit(Resource::Nofile).current?;
    (socket.fd().ok()?.as_raw_fd() as u64 >= share(limit)).then_some(limit)
}
