//! The items of `socket.rs` over the streams of a simulation. They are documented there, or in
//! tokio and rustix.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use mneme_host::simulated::{self, host};
use rustix::io::Errno;
use rustix::net::RecvFlags;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(super) type Unregistered = Box<dyn simulated::Stream>;

#[derive(Debug)]
pub(super) struct Listener(Box<dyn simulated::Listener>);

#[derive(Debug)]
pub(super) struct TcpStream(Unregistered);

impl Listener {
    pub(super) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let (stream, addr) = poll_fn(|task| self.0.poll_accept(task)).await;
        Ok((TcpStream(stream), addr))
    }
}

impl TcpStream {
    pub(super) async fn connect(addr: SocketAddr) -> io::Result<Self> {
        let stream = host().connect(addr);
        poll_fn(|task| stream.poll_connected(task)).await?;
        Ok(Self(stream))
    }

    pub(super) fn from_std(stream: Unregistered) -> io::Result<Self> {
        Ok(Self(stream))
    }

    pub(super) fn into_std(self) -> io::Result<Unregistered> {
        Ok(self.0)
    }

    pub(super) fn set_nodelay(&self, _: bool) -> io::Result<()> {
        Ok(())
    }

    pub(super) async fn peek(&self, out: &mut [u8]) -> io::Result<usize> {
        poll_fn(|task| self.0.poll_peek(task, out)).await
    }

    pub(super) fn poll_read_ready(&self, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.poll_peek(task, &mut [0]).map_ok(drop)
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let bytes = ready!(self.0.poll_peek(task, out.initialize_unfilled()))?;
        self.0.consume(bytes);
        out.advance(bytes);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Poll::Ready(self.0.send(bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.shut_down(false);
        Poll::Ready(Ok(()))
    }
}

pub(super) fn listen(addr: SocketAddr) -> io::Result<Listener> {
    Ok(Listener(host().listen(addr)))
}

pub(super) fn recv(
    socket: &TcpStream,
    out: &mut [u8],
    flags: RecvFlags,
) -> Result<(usize, usize), Errno> {
    let task = &mut Context::from_waker(Waker::noop());
    let Poll::Ready(peeked) = socket.0.poll_peek(task, out) else {
        return Err(Errno::AGAIN);
    };
    let bytes = peeked.map_err(|_| Errno::CONNRESET)?;
    if !flags.contains(RecvFlags::PEEK) {
        socket.0.consume(bytes);
    }
    Ok((bytes, bytes))
}

pub(super) async fn send(socket: &TcpStream, slices: &[IoSlice<'_>]) -> io::Result<usize> {
    let parts = Vec::from_iter(slices.iter().map(|slice| &**slice));
    socket.0.send(&parts.concat())
}

pub(super) fn shut_down(socket: &TcpStream, discard: bool) {
    socket.0.shut_down(discard);
}

pub(super) fn sleep_until_readable(_: &TcpStream, _: Duration) {
    unreachable!("blocking clients are not simulated");
}

pub(super) fn files_limit_reached(_: &TcpStream, _: impl Fn(u64) -> u64) -> Option<u64> {
    None
}
