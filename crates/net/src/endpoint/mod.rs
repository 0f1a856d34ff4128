//! A QUIC endpoint: a UDP port that dials peers and, on servers, accepts connections.

mod accept;
mod maintenance;

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, RwLock, Weak};
use std::time::{Duration, Instant};

use mneme_host::blocking::spawn_blocking;
use mneme_host::clock;
use mneme_host::sync::{lock, read_lock, write_lock};
use quinn::{AsyncUdpSocket, ConnectionError, EndpointConfig};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout_at;

use crate::background::{Background, boxed};
use crate::buffers::{Buffers, BuffersByCore};
use crate::cert::{CertError, Role};
use crate::error::{HandshakeFault, NetError};
use crate::guard::Guard;
use crate::handshake::{GreetingFault, dial_error, peer_of, read_greeting};
use crate::identity::{Identity, Reload, Reloader};
use crate::limits::{ACCEPT_QUEUE, MTU_BYTES_MAX, RESETS_APART};
use crate::link::{CODE_CLOSED, CODE_STALE_SESSION, Link};
use crate::options::{End, LinkOptions, Transports};
use crate::rdma::current_cpu;
use crate::resumption::{KnownPeers, Target};
use crate::semaphore::FairSemaphore;
use crate::socket::{self, SocketRuntime};
use crate::steering::Steering;
use crate::tls::Expected;
use crate::versions::Wire;
use accept::{HandshakeCounts, Serving};

/// A UDP port with an identity. Clones share it. Dropping the last clone stops accepting and
/// watching files; links live on until they are dropped or closed.
#[derive(Debug, Clone)]
pub struct Endpoint(Arc<Inner>);

struct Inner {
    /// Dropping the set aborts the tasks.
    tasks: Mutex<JoinSet<()>>,
    /// One socket for each thread. Outgoing connections use the first.
    sockets: Vec<quinn::Endpoint>,
    local_addr: SocketAddr,
    /// An extra socket for peers that `local_addr` cannot reach. Opened on first use.
    aside: OnceLock<quinn::Endpoint>,
    options: LinkOptions,
    identity: RwLock<Identity>,
    to_nodes: Transports,
    to_catalogue: Transports,
    peers: KnownPeers,
    serving: Option<Arc<Serving>>,
    guard: Arc<Guard>,
    reloader: Mutex<Reloader>,
    reloads: AtomicU64,
    reloads_refused: AtomicU64,
    /// The queue of accepted links for each thread.
    accepted: Vec<tokio::sync::Mutex<mpsc::Receiver<Link>>>,
    background: Background,
    /// The buffer pool for the TCP connections that accompany this endpoint's QUIC links.
    buffers: BuffersByCore,
}

/// The initial state of an endpoint's server side. Empty for an endpoint that only dials.
#[derive(Default)]
struct Served {
    serving: Option<Arc<Serving>>,
    guard: Arc<Guard>,
    accepted: Vec<tokio::sync::Mutex<mpsc::Receiver<Link>>>,
    tasks: JoinSet<()>,
}

/// Statistics of an endpoint.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EndpointStats {
    /// Open links, incoming and outgoing. A closed link is counted for about three more round-trip
    /// times.
    pub links: usize,
    /// Handshakes done as server.
    pub handshakes: u64,
    /// Handshakes as server that resumed a TLS session.
    pub handshakes_resumed: u64,
    /// Handshakes failed as server.
    pub handshakes_failed: u64,
    /// Successful certificate reloads.
    pub reloads: u64,
    /// Reloads that failed; the old certificate stayed in use.
    pub reloads_refused: u64,
    /// Expiry of the current certificate, in seconds since 1970.
    pub cert_not_after_s: u64,
}

impl Endpoint {
    /// Listens on `listen` (port 0 picks a free port) and dials from the same socket. `[::]` also
    /// accepts IPv4. Must be called within a tokio runtime, which then drives the links.
    ///
    /// # Errors
    /// [`NetError::Cert`] if the identity may not serve; [`NetError::Socket`].
    pub fn bind(
        listen: SocketAddr,
        identity: Identity,
        options: LinkOptions,
    ) -> Result<Self, NetError> {
        Self::bind_threads(listen, identity, options, &[Handle::current()], None)
    }

    /// Like [`Endpoint::bind`], with one socket for each of `threads`. New links are assigned to
    /// the threads round-robin and driven there; see [`Endpoint::accept_on`].
    ///
    /// Handshakes run on the current runtime, which must shut down before `threads` do. A host that
    /// could not get a permit from `links` is refused before its handshake.
    ///
    /// # Errors
    /// As [`Endpoint::bind`].
    ///
    /// # Panics
    /// If `threads` is empty or has more than 65,535 entries.
    pub fn bind_threads(
        listen: SocketAddr,
        identity: Identity,
        options: LinkOptions,
        threads: &[Handle],
        links: Option<FairSemaphore>,
    ) -> Result<Self, NetError> {
        let mut served = Served::default();
        let guard = served.guard.clone();
        let serving = Arc::new(Serving::new(&identity, &options, guard, links)?);
        let unusable = NetError::socket(listen);
        let bound = socket::bind(listen, threads, &options).map_err(unusable)?;
        let mut sockets = Vec::new();
        let mut accepting = Vec::new();
        for ((socket, steering), thread) in bound.into_iter().zip(threads) {
            let config = Some(serving.config());
            let socket =
                quic_endpoint(socket, steering, &identity, config, thread).map_err(unusable)?;
            let (sender, accepted) = mpsc::channel(ACCEPT_QUEUE);
            accepting.push(serving.clone().accept(socket.clone(), steering, sender));
            served.accepted.push(accepted.into());
            sockets.push(socket);
        }
        for (accept, thread) in accepting.into_iter().zip(threads) {
            served.tasks.spawn_on(boxed(accept), thread);
        }
        served.serving = Some(serving);
        Self::start(sockets, identity, options, served)
    }

    /// Creates an endpoint that only dials, from a free port, to IPv4 and IPv6 peers. Must be
    /// called within a tokio runtime, like [`Endpoint::bind`].
    ///
    /// # Errors
    /// [`NetError::Socket`].
    pub fn dialer(identity: Identity, options: LinkOptions) -> Result<Self, NetError> {
        let socket = dialing_endpoint(&identity, &options)?;
        Self::start(vec![socket], identity, options, Served::default())
    }

    fn start(
        sockets: Vec<quinn::Endpoint>,
        identity: Identity,
        options: LinkOptions,
        served: Served,
    ) -> Result<Self, NetError> {
        let unbound = NetError::socket((Ipv4Addr::UNSPECIFIED, 0).into());
        let local_addr = sockets[0].local_addr().map_err(unbound)?;
        let interval = options.reload_interval;
        let inner = Arc::new(Inner {
            sockets,
            local_addr,
            aside: OnceLock::new(),
            to_nodes: Transports::new(&options, End::Dialer),
            to_catalogue: Transports::to_catalogue(&options, identity.principal().role),
            peers: KnownPeers::default(),
            options,
            identity: RwLock::new(identity),
            serving: served.serving,
            guard: served.guard,
            reloader: Mutex::new(Reloader::new(interval, clock::now())),
            reloads: AtomicU64::new(0),
            reloads_refused: AtomicU64::new(0),
            accepted: served.accepted,
            background: Background::current(),
            buffers: BuffersByCore::default(),
            tasks: Mutex::new(served.tasks),
        });
        lock(&inner.tasks).spawn(boxed(watch_files(Arc::downgrade(&inner), interval)));
        lock(&inner.tasks).spawn(boxed(maintenance::maintain(Arc::downgrade(&inner))));
        Ok(Self(inner))
    }

    /// The address that the socket is bound to.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.0.local_addr
    }

    /// The background tasks of the runtime that drives this endpoint's links.
    #[must_use]
    pub fn background(&self) -> &Background {
        &self.0.background
    }

    pub(crate) fn buffers(&self) -> &Arc<Buffers> {
        self.0.buffers.of(current_cpu())
    }

    pub(crate) fn guard_ref(&self) -> &Guard {
        &self.0.guard
    }

    /// Counts a handshake at this server's TCP port in the endpoint's statistics.
    pub(crate) fn count_handshake(&self, is_done: bool) {
        if let Some(serving) = &self.0.serving {
            let HandshakeCounts { done, failed, .. } = &serving.counts;
            (if is_done { done } else { failed }).fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Runs the handshakes and the links of clients on `runtime` from now on, so that those of
    /// nodes and members do not queue behind them.
    pub fn serve_clients_on(&self, runtime: Handle) {
        if let Some(serving) = &self.0.serving {
            serving.client_runtime.get_or_init(|| runtime);
        }
    }

    /// The current identity.
    #[must_use]
    pub fn identity(&self) -> Identity {
        read_lock(&self.0.identity).clone()
    }

    /// Waits for the next incoming link whose certificate has been verified. Returns `None` once
    /// the endpoint is closed, or if it only dials.
    pub async fn accept(&self) -> Option<Link> {
        self.accept_on(0).await
    }

    /// Like [`Endpoint::accept`], for the thread with this index in [`Endpoint::bind_threads`].
    pub async fn accept_on(&self, thread: usize) -> Option<Link> {
        self.0.accepted.get(thread)?.lock().await.recv().await
    }

    /// Dials `addr` and returns once each end has accepted the other's certificate. `expect` is the
    /// peer's role, or its principal if the caller knows the name.
    ///
    /// The link closes when the peer's certificate expires. If either end has a newer certificate
    /// before then, calls move to a new connection.
    ///
    /// # Errors
    /// [`NetError::Unreachable`] if the peer has sent nothing by `deadline`; [`NetError::Deadline`]
    /// if it has, but the handshake is unfinished; [`NetError::Handshake`] with the reason;
    /// [`NetError::Socket`].
    pub async fn connect(
        &self,
        addr: SocketAddr,
        expect: impl Into<Expected>,
        deadline: Instant,
    ) -> Result<Link, NetError> {
        let link = self.dial(addr, expect.into(), deadline).await?;
        self.0.guard.watch(&link);
        Ok(link)
    }

    async fn dial(
        &self,
        addr: SocketAddr,
        expect: Expected,
        deadline: Instant,
    ) -> Result<Link, NetError> {
        let target = (addr, expect);
        // If a resumed session is stale, retry with a full handshake, which reports what is wrong
        // with the certificate.
        for _ in 0..2 {
            match self.handshake(&target, deadline).await? {
                Some(link) => return Ok(link),
                None => self.0.peers.forget(&target),
            }
        }
        let why = HandshakeFault::Other("a certificate became invalid during the handshake".into());
        Err(NetError::Handshake { addr, why })
    }

    /// Runs one handshake. Returns `None` if it resumed a TLS session whose certificate has since
    /// expired or been revoked.
    async fn handshake(
        &self,
        target: &Target,
        deadline: Instant,
    ) -> Result<Option<Link>, NetError> {
        let addr = target.0;
        let failed = |why| NetError::Handshake { addr, why };
        let other = |why| failed(HandshakeFault::Other(why));
        let known = self.0.peers.with(target, self.identity(), &self.0.guard);
        let known = known.map_err(other)?;
        let identity = &known.identity;
        let verdict = &known.verdict;
        let mut config = quinn::ClientConfig::new(known.crypto.clone());
        config.transport_config(match target.1.role {
            Role::Catalogue => self.0.to_catalogue.towards(addr),
            _ => self.0.to_nodes.towards(addr),
        });
        if identity.principal().role.may_serve() {
            config.initial_dst_cid_provider(Arc::new(crate::backlog::id_with_hint));
        }
        // The server name is ignored: the verifier checks principals, not host names.
        let socket = self.0.socket_towards(addr)?.clone();
        let connect = move || socket.connect_with(config, addr, "mneme");
        // `connect` needs 45 KiB of stack. A client's runtime may run on a caller's thread that has
        // only 64 KiB.
        let connecting = if identity.principal().role.may_serve() || cfg!(mneme_simulation) {
            connect()
        } else {
            let connecting = spawn_blocking(connect).await;
            connecting.map_err(|e| other(e.to_string()))?
        };
        let mut connecting = connecting.map_err(|e| other(e.to_string()))?;

        let not_after = identity.not_after();
        let connection = match timeout_at(deadline.into(), &mut connecting).await {
            Ok(Ok(connection)) => connection,
            Ok(Err(error)) => return Err(dial_error(addr, &error, verdict.get(), not_after)),
            Err(_) => return Err(handshake_unfinished(connecting, addr).await),
        };
        let greeting = read_greeting(&connection);
        let version = match timeout_at(deadline.into(), greeting).await {
            Ok(Ok(version)) => version,
            Ok(Err(GreetingFault::Lost(ConnectionError::ApplicationClosed(close))))
                if close.error_code == CODE_STALE_SESSION =>
            {
                return Ok(None);
            }
            Ok(Err(GreetingFault::Lost(error))) => {
                return Err(dial_error(addr, &error, verdict.get(), not_after));
            }
            Ok(Err(GreetingFault::Fault(why))) => return Err(failed(why)),
            Err(_) => {
                let waiting_for = "the peer's greeting";
                return Err(NetError::Deadline { waiting_for });
            }
        };
        let peer = peer_of(&connection).ok_or(failed(HandshakeFault::NoPrincipal))?;
        if !self.0.guard.still_accepts(&peer) {
            return Ok(None);
        }
        let wire = Wire::of(version, peer.principal.role);
        let own = identity.certificate().clone();
        Ok(Some(Link::new(connection, peer, Some(own), wire)))
    }

    /// Reloads the certificate files at once, as on SIGHUP, and returns whether they changed. Links
    /// that this end dialled reconnect with the new certificate. Accepted links keep the old one.
    ///
    /// # Errors
    /// [`CertError`] if the new files are invalid; the old identity stays in use.
    pub fn reload(&self) -> Result<bool, CertError> {
        self.0
            .reload(|reloader, current| reloader.check_now(current, clock::wall()))
    }

    /// Returns the endpoint's statistics.
    #[must_use]
    pub fn stats(&self) -> EndpointStats {
        let inner = &self.0;
        let counts = inner.serving.as_ref().map(|serving| &serving.counts);
        let of = |pick: fn(&HandshakeCounts) -> &AtomicU64| {
            counts.map_or(0, |counts| pick(counts).load(Ordering::Relaxed))
        };
        EndpointStats {
            links: inner
                .all_sockets()
                .map(quinn::Endpoint::open_connections)
                .sum(),
            handshakes: of(|counts| &counts.done),
            handshakes_resumed: of(|counts| &counts.resumed),
            handshakes_failed: of(|counts| &counts.failed),
            reloads: inner.reloads.load(Ordering::Relaxed),
            reloads_refused: inner.reloads_refused.load(Ordering::Relaxed),
            cert_not_after_s: read_lock(&inner.identity).not_after_s(),
        }
    }

    /// Closes all links, tells the peers, and waits until that is done or `deadline`.
    pub async fn close(&self, why: &str, deadline: Instant) {
        let inner = &self.0;
        *lock(&inner.tasks) = JoinSet::new();
        for socket in inner.all_sockets() {
            socket.close(CODE_CLOSED, why.as_bytes());
        }
        for socket in inner.all_sockets() {
            // A peer that misses the close notices through its idle timeout.
            let _ = timeout_at(deadline.into(), socket.wait_idle()).await;
        }
    }
}

impl Inner {
    fn all_sockets(&self) -> impl Iterator<Item = &quinn::Endpoint> {
        self.sockets.iter().chain(self.aside.get())
    }

    /// The socket whose address can reach `peer`.
    fn socket_towards(&self, peer: SocketAddr) -> Result<&quinn::Endpoint, NetError> {
        let local = self.local_addr.ip();
        let peer_ip = peer.ip().to_canonical();
        let family =
            local.is_ipv4() == peer_ip.is_ipv4() || (local.is_ipv6() && local.is_unspecified());
        let reach = !local.is_loopback() || peer_ip.is_loopback();
        if family && reach {
            return Ok(&self.sockets[0]);
        }
        if let Some(aside) = self.aside.get() {
            return Ok(aside);
        }
        let aside = dialing_endpoint(&read_lock(&self.identity), &self.options)?;
        // If two callers race here, one socket is kept and the other is closed unused.
        Ok(self.aside.get_or_init(|| aside))
    }

    fn reload(
        &self,
        check: impl FnOnce(&mut Reloader, &Identity) -> Reload,
    ) -> Result<bool, CertError> {
        let current = read_lock(&self.identity).clone();
        let found = check(&mut lock(&self.reloader), &current);
        let reloaded = match found {
            Reload::Unchanged => return Ok(false),
            Reload::Refused(error) => Err(error),
            Reload::Changed(new) => self.set_identity(new),
        };
        match reloaded {
            Ok(()) => self.reloads.fetch_add(1, Ordering::Relaxed),
            Err(_) => self.reloads_refused.fetch_add(1, Ordering::Relaxed),
        };
        reloaded.map(|()| true)
    }

    /// Makes `new` the endpoint's identity, and schedules its dialled links to reconnect with it.
    fn set_identity(&self, new: Identity) -> Result<(), CertError> {
        if let Some(serving) = &self.serving {
            serving.show(&new)?;
        }
        *write_lock(&self.identity) = new;
        self.guard.renew_now(clock::wall());
        Ok(())
    }
}

impl std::fmt::Debug for Inner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Endpoint")
            .field("local_addr", &self.local_addr)
            .field("principal", read_lock(&self.identity).principal())
            .finish_non_exhaustive()
    }
}

/// The error for a handshake that reached its deadline: the peer was either silent or slow.
async fn handshake_unfinished(mut connecting: quinn::Connecting, addr: SocketAddr) -> NetError {
    // This is ready immediately if the peer's first TLS message has arrived.
    let heard = tokio::time::timeout(Duration::ZERO, connecting.handshake_data()).await;
    if matches!(heard, Ok(Ok(_))) {
        let waiting_for = "the handshake";
        return NetError::Deadline { waiting_for };
    }
    NetError::Unreachable { addr }
}

/// Checks the certificate files for changes every `interval`, until the endpoint is dropped.
async fn watch_files(endpoint: Weak<Inner>, interval: Duration) {
    loop {
        tokio::time::sleep(interval).await;
        let Some(inner) = endpoint.upgrade() else {
            return;
        };
        let check = move || {
            inner.reload(|reloader, current| reloader.poll(current, clock::now(), clock::wall()))
        };
        match spawn_blocking(check).await {
            Ok(Ok(true)) => tracing::info!("new certificates are in use"),
            Ok(Err(error)) => tracing::warn!(%error, "new certificates refused, old ones kept"),
            Ok(Ok(false)) | Err(_) => {}
        }
    }
}

/// Creates a quinn endpoint on `socket`, driven by `runtime`.
fn quic_endpoint(
    socket: Arc<dyn AsyncUdpSocket>,
    steering: Steering,
    identity: &Identity,
    serving: Option<quinn::ServerConfig>,
    runtime: &Handle,
) -> std::io::Result<quinn::Endpoint> {
    let home = SocketRuntime(runtime.clone());
    let mut config = EndpointConfig::new(identity.reset_key.clone());
    config
        .cid_generator(move || Box::new(steering))
        .rng_seed(Some(mneme_host::random()))
        .min_reset_interval(RESETS_APART)
        .max_udp_payload_size(MTU_BYTES_MAX)
        .expect("the limit is within QUIC's own");
    quinn::Endpoint::new_with_abstract_socket(config, serving, socket, Arc::new(home))
}

/// A socket for dialing: both families, or IPv4 alone on a host without IPv6.
fn dialing_endpoint(
    identity: &Identity,
    options: &LinkOptions,
) -> Result<quinn::Endpoint, NetError> {
    let at = |addr: SocketAddr| {
        let made = socket::bind(addr, &[Handle::current()], options).and_then(|mut bound| {
            let (socket, steering) = bound.remove(0);
            quic_endpoint(socket, steering, identity, None, &Handle::current())
        });
        made.map_err(NetError::socket(addr))
    };
    at((Ipv6Addr::UNSPECIFIED, 0).into()).or_else(|_| at((Ipv4Addr::UNSPECIFIED, 0).into()))
}
