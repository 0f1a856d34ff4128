//! The kernel's TCP sockets. A simulation replaces this module, and runs all code above it.

use std::io::{self, IoSlice};
pub(super) use std::net::TcpStream as Unregistered;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::AsRawFd;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
pub(super) use rustix::net::recv;
use rustix::net::{SendAncillaryBuffer, SendFlags, sendmsg};
use rustix::process::{Resource, getrlimit};
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::io::Interest;
pub(super) use tokio::net::{TcpListener as Listener, TcpStream};

use crate::limits::TCP_BACKLOG;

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
    Listener::from_std(socket.into())
}

/// Sends some of the bytes without copying them, and returns their number.
pub(super) async fn send(socket: &TcpStream, slices: &[IoSlice<'_>]) -> io::Result<usize> {
    // `writev` could raise SIGPIPE, which ends a program that does not ignore it.
    let send = || {
        let mut ancillary = SendAncillaryBuffer::default();
        sendmsg(socket, slices, &mut ancillary, SendFlags::NOSIGNAL).map_err(io::Error::from)
    };
    socket.async_io(Interest::WRITABLE, send).await
}

/// Shuts both directions down. With `discard`, the later close resets the connection.
pub(super) fn shut_down(socket: &TcpStream, discard: bool) {
    // These calls fail only if the connection has ended already.
    let socket = SockRef::from(socket);
    if discard {
        let _ = socket.set_linger(Some(Duration::ZERO));
    }
    let _ = socket.shutdown(Shutdown::Both);
}

/// Returns when the socket has bytes or has ended, after `timeout`, or when a signal arrives.
pub(super) fn sleep_until_readable(socket: &TcpStream, timeout: Duration) {
    let timeout = Timespec::try_from(timeout).unwrap_or_default();
    // The next read reports what is wrong with the socket.
    let _ = poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&timeout));
}

/// Returns the process's limit on open files if more than `share(limit)` files are open. The new
/// `socket`'s descriptor number serves as the count, since the kernel assigns the lowest free one.
pub(super) fn files_limit_reached(socket: &TcpStream, share: impl Fn(u64) -> u64) -> Option<u64> {
    let limit = getrlimit(Resource::Nofile).current?;
    (socket.as_raw_fd() as u64 >= share(limit)).then_some(limit)
}
