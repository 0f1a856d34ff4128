//! Adapters between quinn and tokio: a UDP socket whose receive buffers are no larger than the
//! kernel can fill, whose sends are batched and whose [backlog](crate::backlog) is limited, and the
//! runtime that drives it.

use std::cell::Cell;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Instant;

use mneme_host::clock;
use mneme_host::sync::lock;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};
use tokio::runtime::Handle;

use crate::backlog::Backlog;
use crate::limits::RECEIVE_SEGMENTS_MAX;
use crate::options::LinkOptions;
use crate::send_batch::BatchSender;
use crate::steering::{self, Steering};

/// A bound socket, and the connection ids that lead to it.
pub(crate) type Bound = (Arc<dyn AsyncUdpSocket>, Steering);

/// Binds the sockets of a simulation, which carry packets in memory.
#[cfg(mneme_simulation)]
pub static SIMULATED_BIND: std::sync::OnceLock<fn(SocketAddr) -> Arc<dyn AsyncUdpSocket>> =
    std::sync::OnceLock::new();

/// Binds one socket for each of at most 65,535 threads, all at `addr`.
pub(crate) fn bind(
    addr: SocketAddr,
    threads: &[Handle],
    options: &LinkOptions,
) -> io::Result<Vec<Bound>> {
    #[cfg(mneme_simulation)]
    if let Some(bind) = SIMULATED_BIND.get() {
        return Ok(vec![(bind(addr), Steering::NONE)]);
    }
    let count = u16::try_from(threads.len()).ok().filter(|count| *count > 0);
    let count = count.expect("an endpoint has 1 to 65,535 threads");
    let sockets = steering::bind(addr, count, options)?.into_iter();
    let drive = |((socket, steering), thread): (_, &Handle)| {
        Ok((
            SocketRuntime(thread.clone()).wrap_udp_socket(socket)?,
            steering,
        ))
    };
    sockets.zip(threads).map(drive).collect()
}

/// Delegates to tokio's socket, but sizes receive buffers for [`RECEIVE_SEGMENTS_MAX`] of the
/// largest packets. quinn would size them for 64, six times what one receive can return.
#[derive(Debug)]
struct Socket {
    inner: Arc<dyn AsyncUdpSocket>,
    sender: Arc<BatchSender>,
    backlog: Mutex<Backlog>,
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.sender.try_send(transmit)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let read = self.inner.poll_recv(cx, bufs, meta);
        let count = match read {
            Poll::Ready(Ok(count)) => count,
            _ => 0,
        };
        let dropped = lock(&self.backlog).shed(bufs, &mut meta[..count], clock::now);
        if dropped > 0 {
            tracing::warn!(
                dropped,
                "too many clients connect at once: some have to try again"
            );
        }
        read
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments().min(RECEIVE_SEGMENTS_MAX)
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}

/// quinn's task for one connection, which processes incoming packets and sends outgoing ones.
pub(crate) type Driver = Pin<Box<dyn Future<Output = ()> + Send>>;

tokio::task_local! {
    /// Captures the driver that quinn spawns inside [`with_driver`].
    static WITHHELD: Cell<Option<Driver>>;
}

/// Calls `make`, which starts a connection. Returns its result and the connection's driver, which
/// is not spawned: the caller must run it.
pub(crate) fn with_driver<T>(make: impl FnOnce() -> T) -> (T, Option<Driver>) {
    WITHHELD.sync_scope(Cell::new(None), || (make(), WITHHELD.with(Cell::take)))
}

/// The runtime of a socket. It runs the tasks and timers of all of the socket's connections,
/// whichever thread creates them.
#[derive(Debug)]
pub(crate) struct SocketRuntime(pub(crate) Handle);

impl Runtime for SocketRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        let _within = self.0.enter();
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, driver: Driver) {
        let mut driver = Some(driver);
        let _ = WITHHELD.try_with(|withheld| withheld.set(driver.take()));
        if let Some(driver) = driver {
            self.0.spawn(driver);
        }
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let _within = self.0.enter();
        let inner = TokioRuntime.wrap_udp_socket(socket)?;
        let sender = BatchSender::new(Arc::clone(&inner), self.0.clone());
        Ok(Arc::new(Socket {
            inner,
            sender,
            backlog: Mutex::default(),
        }))
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}
