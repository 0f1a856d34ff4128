//! The items of `socket.rs` over the streams of a simulation. They are documented there.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use std::task::{Context, Poll, Waker, ready};
use std::time::SystemTime;

use mneme_host::simulated::{self, host};

use crate::limits::TCP_PARTS_PER_SEND;

pub(super) type Unregistered = Box<dyn simulated::Stream>;

#[derive(Debug)]
pub(super) struct Listener(Box<dyn simulated::Listener>);

#[derive(Debug)]
pub(super) struct TcpStream(Unregistered);

pub(super) type Read = (usize, Option<SystemTime>);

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

    pub(super) fn from_std(stream: Unregistered) -> Self {
        Self(stream)
    }

    pub(super) fn into_std(self) -> io::Result<Unregistered> {
        Ok(self.0)
    }

    pub(super) fn fd(&self) -> io::Result<BorrowedFd<'_>> {
        unreachable!("blocking clients are not simulated");
    }

    pub(super) fn set_nodelay(&self) -> io::Result<()> {
        Ok(())
    }

    pub(super) fn enable_timestamps(&mut self) {}

    pub(super) fn unwatch(&mut self) {}

    pub(super) fn is_quiet(&self) -> bool {
        self.poll_read_ready(&mut Context::from_waker(Waker::noop()))
            .is_pending()
    }

    pub(super) async fn peek(&self, out: &mut [u8]) -> io::Result<usize> {
        poll_fn(|task| self.0.poll_peek(task, out)).await
    }

    pub(super) fn poll_read_ready(&self, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.poll_peek(task, &mut [0]).map_ok(drop)
    }

    pub(super) fn poll_read(
        &self,
        task: &mut Context<'_>,
        out: &mut [u8],
    ) -> Poll<io::Result<Read>> {
        let bytes = ready!(self.0.poll_peek(task, out))?;
        self.0.consume(bytes);
        Poll::Ready(Ok((bytes, None)))
    }

    pub(super) fn try_read(&self, out: &mut [u8]) -> Poll<io::Result<Read>> {
        self.poll_read(&mut Context::from_waker(Waker::noop()), out)
    }

    pub(super) async fn read(&self, out: &mut [u8]) -> io::Result<Read> {
        poll_fn(|task| self.poll_read(task, out)).await
    }

    pub(super) fn send_some(&self, bytes: &[u8]) -> io::Result<usize> {
        self.0.send(bytes)
    }

    pub(super) async fn send(&self, slices: &mut [IoSlice<'_>]) -> io::Result<()> {
        for slices in slices.chunks(TCP_PARTS_PER_SEND) {
            let bytes = Vec::from_iter(slices.iter().map(|slice| &**slice)).concat();
            let mut sent = 0;
            while sent < bytes.len() {
                sent += self.0.send(&bytes[sent..])?;
            }
        }
        Ok(())
    }
}

pub(super) fn listen(addr: SocketAddr) -> io::Result<Listener> {
    Ok(Listener(host().listen(addr)))
}

pub(super) fn shut_down(socket: &TcpStream, discard: bool) {
    socket.0.shut_down(discard);
}

pub(super) fn files_limit_reached(_: &TcpStream, _: impl Fn(u64) -> u64) -> Option<u64> {
    None
}
