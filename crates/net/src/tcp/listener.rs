//! A node's TCP port: accepts connections, authenticates them, and hands them to serving threads.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use mneme_host::clock;
use mneme_proto::frame::{FRAME_MAGIC, FrameKind};
use mneme_proto::refusal::Refusal;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::handshake;
use super::requests::{TcpArrival, refuse_stranger};
use super::socket::{Listener, TcpStream, files_limit_reached, listen};
use super::stream::FrameStream;
use super::tickets::TcpTickets;
use crate::background::boxed;
use crate::cert::Certificate;
use crate::endpoint::Endpoint;
use crate::limits::{
    HANDSHAKE_TIMEOUT, HANDSHAKES_BURST, HANDSHAKES_MAX, HTTP_ACCEPT_PAUSE, LOCAL_HELLO_BYTES_MAX,
    TCP_HANDSHAKES_WAITING_MAX,
};
use crate::pacer::Pacer;
use crate::semaphore::{FairSemaphore, Party};

/// A bound TCP port.
#[derive(Debug)]
pub struct TcpListener {
    socket: Listener,
    tickets: Option<Arc<TcpTickets>>,
}

/// What the handshakes of a listener share.
struct Handshakes {
    endpoint: Endpoint,
    tickets: Option<Arc<TcpTickets>>,
    permits: FairSemaphore,
    pacer: Pacer,
    threads: Vec<mpsc::Sender<TcpArrival>>,
    /// Count of authenticated connections, for assigning them to threads round-robin.
    arrivals: AtomicUsize,
}

impl TcpListener {
    /// Listens at `addr`; `[::]` takes IPv4 too. With `clear` it also admits connections without
    /// encryption. Must be called within a runtime.
    ///
    /// # Errors
    /// The operating system's error, most often that the port is in use.
    pub fn bind(addr: SocketAddr, clear: bool) -> io::Result<Self> {
        Ok(Self {
            socket: listen(addr)?,
            tickets: clear.then(|| Arc::new(TcpTickets::new())),
        })
    }

    /// The tickets for connections in the clear, if the listener admits those.
    #[must_use]
    pub fn tickets(&self) -> Option<Arc<TcpTickets>> {
        self.tickets.clone()
    }

    /// Accepts connections until the future is dropped, and sends the authenticated ones to
    /// `threads` in turn. Handshakes run on the current runtime, with the identity and the
    /// revocations of `endpoint`. Hosts share the permits for handshakes fairly (I-12, I-13).
    pub async fn run(self, endpoint: Endpoint, threads: Vec<mpsc::Sender<TcpArrival>>) {
        let handshakes = Arc::new(Handshakes {
            endpoint,
            tickets: self.tickets,
            permits: FairSemaphore::new(HANDSHAKES_MAX, TCP_HANDSHAKES_WAITING_MAX),
            pacer: Pacer::new(HANDSHAKES_BURST, TCP_HANDSHAKES_WAITING_MAX),
            threads,
            arrivals: AtomicUsize::new(0),
        });
        loop {
            match self.socket.accept().await {
                Ok((socket, addr)) => {
                    // The last quarter of the descriptors stays free for logs and regions (I-12).
                    if let Some(limit) = files_limit_reached(&socket, |limit| limit - limit / 4) {
                        tracing::debug!(%addr, limit, "too many open files for a TCP connection");
                        handshakes.endpoint.count_handshake(false);
                        continue;
                    }
                    tokio::spawn(boxed(handshakes.clone().admit(socket, addr)));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a TCP connection: too many open files?");
                    tokio::time::sleep(HTTP_ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

impl Handshakes {
    async fn admit(self: Arc<Self>, socket: TcpStream, addr: SocketAddr) {
        let admitting = async {
            let permit = self.permits.clone().take(vec![Party::at(addr.ip())]).await;
            let permit =
                permit.ok_or_else(|| io::Error::other("its host has too many connections"))?;
            self.pacer.turn(addr.ip(), &Handle::current()).await;
            let (stream, certificate) = self.authenticate(socket).await?;
            let arrival = TcpArrival::new(stream, certificate, addr, self.endpoint.guard())?;
            io::Result::Ok((arrival, permit))
        };
        let admitted = timeout(HANDSHAKE_TIMEOUT, admitting).await;
        let admitted = admitted.unwrap_or_else(|late| Err(late.into()));
        self.endpoint.count_handshake(admitted.is_ok());
        match admitted {
            Ok((arrival, _permit)) => {
                let turn = self.arrivals.fetch_add(1, Ordering::Relaxed) % self.threads.len();
                // The send fails only when the node is stopping.
                let _ = self.threads[turn].send(arrival).await;
            }
            Err(why) => tracing::debug!(%addr, %why, "a TCP handshake failed"),
        }
    }

    async fn authenticate(&self, mut socket: TcpStream) -> io::Result<(FrameStream, Certificate)> {
        socket.set_nodelay()?;
        let mut first = [0];
        let buffers = Arc::clone(self.endpoint.buffers());
        socket.peek(&mut first).await?;
        if first[0] != FRAME_MAGIC[0] {
            let (records, certificate) = handshake::accept(&mut socket, &self.endpoint).await?;
            let stream = FrameStream::new(socket, Some(records), buffers);
            return Ok((stream, certificate));
        }
        let mut stream = FrameStream::new(socket, None, buffers);
        let hello = stream.receive(LOCAL_HELLO_BYTES_MAX).await;
        let (_, kind, token) = hello.map_err(io::Error::other)?;
        let tickets = self.tickets.as_ref().filter(|_| kind == FrameKind::Control);
        if let Some(certificate) = tickets.and_then(|all| all.redeem(&token, clock::now())) {
            return Ok((stream, certificate));
        }
        let refusal = Refusal::permission_denied(
            "a peer without a valid ticket",
            "use TCP without encryption",
        );
        refuse_stranger(&mut stream, &refusal).await;
        Err(io::Error::other(refusal))
    }
}
