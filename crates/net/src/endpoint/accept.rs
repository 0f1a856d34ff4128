//! The server side of an endpoint: admits handshakes and assigns new links to threads.
//!
//! A socket's thread answers a dialer's first packet, because quinn does that under the socket's
//! lock. The rest of the handshake, including the certificate and signature checks, runs on the
//! endpoint's own runtime.
//!
//! Handshakes are [paced](crate::pacer), and one that has waited too long is refused before any
//! signature is made. Nodes and members put a hint into their first connection id. Anybody could,
//! so it only chooses between two queues, of which neither can starve the other.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, RwLock};

use mneme_host::sync::{read_lock, write_lock};
use quinn::crypto::rustls::QuicServerConfig;
use quinn::{Connecting, Incoming, ServerConfig};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::background::boxed;
use crate::backlog::SERVER_HINT;
use crate::cert::{CertError, Role};
use crate::guard::Guard;
use crate::handshake::greet;
use crate::identity::Identity;
use crate::limits::{
    HANDSHAKE_TIMEOUT, HANDSHAKE_WAIT, HANDSHAKES_BEFORE_RETRY, HANDSHAKES_BURST, HANDSHAKES_MAX,
    HANDSHAKES_WAITING_MAX, INCOMING_BUFFER_BYTES, INCOMING_BUFFER_BYTES_TOTAL, INCOMING_MAX,
    SERVER_HANDSHAKES_WAITING_MAX,
};
use crate::link::Link;
use crate::options::{End, LinkOptions, Transports};
use crate::pacer::Pacer;
use crate::resumption::ResumptionTicketer;
use crate::semaphore::{FairSemaphore, Party};
use crate::socket::{Driver, with_driver};
use crate::steering::{Steering, redirect};
use crate::tls;

/// Dialers that wait for their handshakes.
struct Queue {
    handshakes: FairSemaphore,
    pacer: Pacer,
}

impl Queue {
    fn new(waiting: usize) -> Self {
        Self {
            handshakes: FairSemaphore::new(HANDSHAKES_MAX, waiting),
            pacer: Pacer::new(mneme_host::limit!(HANDSHAKES_BURST), INCOMING_MAX),
        }
    }
}

/// The state that all sockets of an endpoint share to accept connections.
pub(super) struct Serving {
    role: Role,
    streams_max: u32,
    transports: Transports,
    /// The server configuration. Its TLS part is replaced when certificates are reloaded.
    config: RwLock<ServerConfig>,
    guard: Arc<Guard>,
    /// The runtime that runs handshakes.
    runtime: Handle,
    /// The runtime for the handshakes and links of clients, if they have their own.
    pub(super) client_runtime: OnceLock<Handle>,
    clients: Queue,
    servers: Queue,
    /// The permits that the endpoint's owner takes for links. Here they are only checked.
    links: Option<FairSemaphore>,
    /// Count of connection attempts, for assigning them to threads round-robin.
    dialers: AtomicUsize,
    pub(super) counts: HandshakeCounts,
}

/// Counts of an endpoint's handshakes as server.
#[derive(Debug, Default)]
pub(super) struct HandshakeCounts {
    pub(super) done: AtomicU64,
    pub(super) resumed: Arc<AtomicU64>,
    pub(super) failed: AtomicU64,
}

impl Serving {
    /// Creates the shared state. Handshakes will run on the current runtime.
    pub(super) fn new(
        identity: &Identity,
        options: &LinkOptions,
        guard: Arc<Guard>,
        links: Option<FairSemaphore>,
    ) -> Result<Self, CertError> {
        let role = identity.principal().role;
        if !role.may_serve() {
            return Err(CertError::MayNotServe(identity.principal().clone()));
        }
        let counts = HandshakeCounts::default();
        let mut config = ServerConfig::with_crypto(crypto(identity, &guard, &counts)?);
        config
            .max_incoming(INCOMING_MAX)
            .incoming_buffer_size(INCOMING_BUFFER_BYTES)
            .incoming_buffer_size_total(INCOMING_BUFFER_BYTES_TOTAL);
        Ok(Self {
            role,
            streams_max: options.streams_max,
            transports: Transports::new(options, End::Server),
            config: RwLock::new(config),
            guard,
            runtime: Handle::current(),
            client_runtime: OnceLock::new(),
            clients: Queue::new(HANDSHAKES_WAITING_MAX),
            servers: Queue::new(SERVER_HANDSHAKES_WAITING_MAX),
            links,
            dialers: AtomicUsize::new(0),
            counts,
        })
    }

    pub(super) fn config(&self) -> ServerConfig {
        read_lock(&self.config).clone()
    }

    /// Presents `identity` in all later handshakes.
    pub(super) fn show(&self, identity: &Identity) -> Result<(), CertError> {
        let crypto = crypto(identity, &self.guard, &self.counts)?;
        write_lock(&self.config).crypto = crypto;
        Ok(())
    }

    /// Accepts connections on one socket, on that socket's runtime, until it is closed. Sends new
    /// links to `accepted`. While more than `HANDSHAKES_BEFORE_RETRY` handshakes are running, a
    /// dialer must first prove its address with a QUIC Retry (I-12).
    pub(super) async fn accept(
        self: Arc<Self>,
        socket: quinn::Endpoint,
        steering: Steering,
        accepted: mpsc::Sender<Link>,
    ) {
        while let Some(incoming) = socket.accept().await {
            let addr = incoming.remote_address();
            let is_full = |links: &FairSemaphore| !links.has_capacity(&[Party::at(addr.ip())]);
            if self.links.as_ref().is_some_and(is_full) {
                self.failed(addr, "its host has reached the limit of links");
                incoming.refuse();
                continue;
            }
            if incoming.may_retry() {
                let turn = self.dialers.fetch_add(1, Ordering::Relaxed);
                let thread = (turn % usize::from(steering.threads)) as u16;
                let is_doubted = self.queue_of(&incoming).0.handshakes.taken()
                    > HANDSHAKES_BEFORE_RETRY
                    && !incoming.remote_address_validated();
                if thread != steering.thread || is_doubted {
                    redirect(incoming, thread);
                    continue;
                }
            }
            tokio::spawn(boxed(self.clone().admit(incoming, accepted.clone())));
        }
    }

    /// A dialer's queue, and the runtime for its handshake.
    fn queue_of(&self, incoming: &Incoming) -> (&Queue, &Handle) {
        if incoming.orig_dst_cid().ends_with(SERVER_HINT) {
            return (&self.servers, &self.runtime);
        }
        let runtime = self.client_runtime.get().unwrap_or(&self.runtime);
        (&self.clients, runtime)
    }

    /// Waits for a handshake permit and runs the handshake. Permits are shared fairly among hosts:
    /// dialers of other hosts overtake those of a host that has used up its share (I-13).
    async fn admit(self: Arc<Self>, incoming: Incoming, accepted: mpsc::Sender<Link>) {
        let addr = incoming.remote_address();
        let (queue, runtime) = self.queue_of(&incoming);
        let turn = async {
            let permit = queue
                .handshakes
                .clone()
                .take(vec![Party::at(addr.ip())])
                .await?;
            queue.pacer.turn(addr.ip(), runtime).await.map(|()| permit)
        };
        let Ok(Some(_permit)) = timeout(HANDSHAKE_WAIT, turn).await else {
            incoming.refuse();
            return self.failed(addr, "too many handshakes are waiting");
        };
        mneme_host::reached("a handshake");
        match self.handshake(incoming, runtime).await {
            // A closed queue means that the endpoint is gone, and the link with it.
            Ok(link) => drop(accepted.send(link).await),
            Err(why) => self.failed(addr, &why),
        }
    }

    async fn handshake(
        self: &Arc<Self>,
        incoming: Incoming,
        runtime: &Handle,
    ) -> Result<Link, String> {
        let mut config = self.config();
        config.transport_config(self.transports.towards(incoming.remote_address()));
        let (connecting, driver) = with_driver(|| incoming.accept_with(Arc::new(config)));
        let connecting = connecting.map_err(|e| e.to_string())?;
        let driver = driver.ok_or("its connection has no driver")?;
        let finishing = self.clone().finish(connecting, driver, Handle::current());
        let finished = runtime.spawn(boxed(finishing)).await;
        finished.map_err(|e| e.to_string())?
    }

    /// Drives a connection through its handshake, then moves its driver to the link's runtime.
    async fn finish(
        self: Arc<Self>,
        connecting: Connecting,
        mut driver: Driver,
        home: Handle,
    ) -> Result<Link, String> {
        let greeting = greet(connecting, self.role, &self.guard);
        let greeted = tokio::select! {
            greeted = timeout(HANDSHAKE_TIMEOUT, greeting) => greeted,
            () = &mut driver => return Err("its connection ended".into()),
        };
        if let Ok(Ok(link)) = &greeted {
            link.allow_streams(self.streams_max);
            self.counts.done.fetch_add(1, Ordering::Relaxed);
            self.guard.watch(link);
        }
        let is_server = matches!(&greeted, Ok(Ok(link)) if link.peer().role.may_serve());
        let for_clients = self.client_runtime.get().filter(|_| !is_server);
        // The driver must also run after a failure, to send the close to the dialer.
        for_clients.unwrap_or(&home).spawn(driver);
        greeted.map_err(|_| "the handshake timed out")?
    }

    fn failed(&self, addr: SocketAddr, why: &str) {
        self.counts.failed.fetch_add(1, Ordering::Relaxed);
        tracing::debug!(%addr, why, "handshake failed");
    }
}

fn crypto(
    identity: &Identity,
    guard: &Arc<Guard>,
    counts: &HandshakeCounts,
) -> Result<Arc<QuicServerConfig>, CertError> {
    let refused = |error: rustls::Error| CertError::Make(error.to_string());
    let mut config = tls::server_config(identity, guard.clone()).map_err(refused)?;
    config.ticketer = Arc::new(ResumptionTicketer::new(counts.resumed.clone()).map_err(refused)?);
    let crypto = QuicServerConfig::try_from(config).map_err(|e| CertError::Make(e.to_string()))?;
    Ok(Arc::new(crypto))
}
