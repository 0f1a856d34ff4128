//! The link to one peer, and the pool of TCP connections beside it with its circuit breaker.
//! Clients, primaries and members of the catalogue all reach their peers through it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use mneme_host::{clock, random};

use crate::addr::HostPort;
use crate::background::{Background, SingleFlight};
use crate::cert::Role;
use crate::endpoint::Endpoint;
use crate::error::{NetError, unanswered};
use crate::limits::{
    BUSY_PEER_PAUSES, CONNECT_SILENCE, FAILED_DIAL_KEPT, HANDSHAKE_WAIT, TCP_CONNECTION_WAIT,
};
use crate::link::Link;
use crate::retry::{Breaker, exponential, jittered};
use crate::tcp::{TcpConnection, TcpLink, TcpMode};
use crate::tls::Expected;

/// Why there is no link to a peer. Nothing was sent to it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoLink {
    /// The deadline was too short to tell if the peer is reachable. The field says what was
    /// awaited.
    #[error("the deadline passed while waiting for {0}")]
    Deadline(&'static str),
    /// The peer is silent or busy, or its address cannot be reached.
    #[error("{0}")]
    Unreachable(String),
    /// One end does not accept the other, so the same dial would fail again.
    #[error("{0}")]
    Rejected(String),
    /// The link was made, but has closed since.
    #[error("it closed the link at once")]
    Closed,
    /// The link works, but no TCP connection can be opened beside it.
    #[error("{0}")]
    NoTcp(String),
}

/// A link that is dialled on first use and again after it is lost. Clones share it.
///
/// One task dials for all callers, and continues after they time out. Callers whose deadlines are
/// shorter than a handshake thus get a link too.
#[derive(Debug, Clone)]
pub struct PeerLink(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    endpoint: Endpoint,
    address: String,
    expected: Expected,
    timeout: Duration,
    quic: ArcSwapOption<Link>,
    pool: ArcSwapOption<TcpLink>,
    tcp: Arc<TcpPath>,
    dialling: SingleFlight<Result<(), NoLink>>,
    /// When and why the last dial has failed, if it has.
    failure: ArcSwapOption<(Instant, NoLink)>,
}

/// Whether TCP works to a peer. The links from all endpoints to that peer share it.
#[derive(Debug)]
pub struct TcpPath {
    mode: TcpMode,
    breaker: Breaker,
    has_opened: AtomicBool,
    opening: SingleFlight<Result<(), NoLink>>,
}

impl TcpPath {
    /// A path that was never tried.
    #[must_use]
    pub fn new(mode: TcpMode, breaker: Breaker) -> Arc<Self> {
        Arc::new(Self {
            mode,
            breaker,
            has_opened: AtomicBool::new(false),
            opening: SingleFlight::default(),
        })
    }

    /// How its connections are made.
    #[must_use]
    pub const fn mode(&self) -> TcpMode {
        self.mode
    }

    /// The path's circuit breaker. A failure to open a connection also trips it.
    #[must_use]
    pub const fn breaker(&self) -> &Breaker {
        &self.breaker
    }

    /// Whether a connection was ever opened.
    #[must_use]
    pub fn has_opened(&self) -> bool {
        self.has_opened.load(Ordering::Relaxed)
    }

    /// Whether TCP has worked since its last failure.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.has_opened() && !self.breaker.has_failed()
    }

    fn may_open(&self) -> bool {
        self.mode != TcpMode::Off && !self.breaker.is_suspended(clock::boot_ns())
    }
}

impl PeerLink {
    /// A link from `endpoint` to the peer at `host:port`. Each dial takes `timeout` at most.
    #[must_use]
    pub fn new(endpoint: &Endpoint, address: &str, expected: Expected, timeout: Duration) -> Self {
        let tcp = TcpPath::new(TcpMode::Off, Breaker::default());
        Self::with_tcp(endpoint, address, expected, timeout, tcp)
    }

    /// Like [`PeerLink::new`], with TCP connections beside the link.
    #[must_use]
    pub fn with_tcp(
        endpoint: &Endpoint,
        address: &str,
        expected: Expected,
        timeout: Duration,
        tcp: Arc<TcpPath>,
    ) -> Self {
        Self(Arc::new(Inner {
            endpoint: endpoint.clone(),
            address: address.to_owned(),
            expected,
            timeout,
            quic: ArcSwapOption::empty(),
            pool: ArcSwapOption::empty(),
            tcp,
            dialling: SingleFlight::default(),
            failure: ArcSwapOption::empty(),
        }))
    }

    /// The peer's `host:port`.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.0.address
    }

    /// The open link, if there is one.
    #[must_use]
    pub fn live(&self) -> Option<Link> {
        let link = self.0.quic.load();
        link.as_deref().filter(|link| !link.is_closed()).cloned()
    }

    /// The link that was dialled last, even if it has closed since. Unlike [`PeerLink::live`], this
    /// does not take the connection's lock, which another thread may be holding.
    #[must_use]
    pub fn last(&self) -> Option<Arc<Link>> {
        self.0.quic.load_full()
    }

    /// Whether [`PeerLink::last`] has a link.
    #[must_use]
    pub fn is_made(&self) -> bool {
        self.0.quic.load().is_some()
    }

    /// Returns the open link, or waits for a new one until `deadline`.
    ///
    /// # Errors
    /// [`NoLink`].
    pub async fn get(&self, deadline: Instant) -> Result<Link, NoLink> {
        if let Some(link) = self.live() {
            return Ok(link);
        }
        let background = self.0.endpoint.background();
        let asked = clock::now();
        let dial = || Arc::clone(&self.0).dial();
        match self.0.dialling.join(background, deadline, dial).await {
            Some(dialled) => dialled.and_then(|()| self.live().ok_or(NoLink::Closed)),
            None => Err(self.still_dialling(clock::since(asked))),
        }
    }

    /// The error of a call whose deadline has passed after it `waited` this long for the link.
    #[must_use]
    pub fn still_dialling(&self, waited: Duration) -> NoLink {
        match self.0.expected.role {
            _ if waited >= CONNECT_SILENCE => NoLink::Unreachable(unanswered(&self.0.address)),
            Role::Catalogue => NoLink::Deadline("a connection to the member"),
            _ => NoLink::Deadline("a connection to the node"),
        }
    }

    /// Begins a dial for later calls, unless one is under way.
    pub fn begin_dial(&self) {
        let background = self.0.endpoint.background();
        let dial = || Arc::clone(&self.0).dial();
        drop(self.0.dialling.begin(background, dial));
    }

    /// Makes the next call redial, unless `last` was already replaced. Calls in flight continue.
    pub fn forget(&self, last: &Option<Arc<Link>>) {
        self.0.quic.compare_and_swap(last, None);
        self.close_tcp();
    }

    /// Reserves an idle TCP connection. If there is none, returns `None` and opens one in the
    /// background for later calls, unless the circuit breaker has suspended TCP.
    #[must_use]
    pub fn ready_tcp(&self) -> Option<TcpConnection> {
        let idle = self.idle_tcp();
        if idle.is_none() && self.may_open_tcp() {
            drop((self.0.tcp.opening).begin(&self.untracked(), || self.clone().fill_pool()));
        }
        idle
    }

    /// Reserves an idle TCP connection, if there is one.
    #[must_use]
    pub fn idle_tcp(&self) -> Option<TcpConnection> {
        let pool = self.0.pool.load();
        if pool.as_ref()?.has_failed() {
            self.tcp_failed();
            return None;
        }
        pool.as_ref()?.idle()
    }

    /// Like [`PeerLink::ready_tcp`], but waits for a busy connection or a new one for as long as
    /// connections keep becoming idle. Returns `None` at once if none is open.
    pub async fn next_tcp(&self, deadline: Instant) -> Option<TcpConnection> {
        let left = || deadline.saturating_duration_since(clock::now());
        let patience = TCP_CONNECTION_WAIT.min(left() / 2);
        while !left().is_zero() {
            let idle = self.ready_tcp();
            if idle.is_some()
                || !self
                    .0
                    .pool
                    .load_full()?
                    .wait_for_idle(patience.min(left()))
                    .await
            {
                return idle;
            }
        }
        None
    }

    /// Whether TCP is neither suspended nor at a limit of connections.
    #[must_use]
    pub fn may_open_tcp(&self) -> bool {
        let may_grow = |pool: &Arc<TcpLink>| pool.quic().is_closed() || pool.may_grow();
        self.0.tcp.may_open() && self.0.pool.load().as_ref().is_none_or(may_grow)
    }

    /// Records that QUIC has answered a request which TCP has not. Calls avoid TCP until it answers
    /// too. If it does not within seconds, it is suspended.
    pub fn suspect_tcp(&self) {
        self.0.pool.load().iter().for_each(|pool| pool.suspect());
    }

    /// Whether calls avoid TCP after [`PeerLink::suspect_tcp`].
    #[must_use]
    pub fn is_tcp_suspected(&self) -> bool {
        self.0
            .pool
            .load()
            .as_ref()
            .is_some_and(|pool| pool.is_suspected())
    }

    /// When the answer to an abandoned call over TCP last came, by `clock::boot_ns`; else 0.
    #[must_use]
    pub fn tcp_drained_ns(&self) -> u64 {
        let pool = self.0.pool.load();
        pool.as_ref().map_or(0, |pool| pool.drained_ns())
    }

    /// Adds a TCP connection to the pool and waits until it is open, even if TCP is suspended.
    ///
    /// # Errors
    /// [`NoLink`].
    pub async fn try_tcp(&self, deadline: Instant) -> Result<(), NoLink> {
        let background = self.untracked();
        let open = || self.clone().fill_pool();
        let opened = self.0.tcp.opening.join(&background, deadline, open).await;
        opened.unwrap_or(Err(NoLink::Deadline("a TCP connection")))
    }

    /// Describes the limit that has recently kept a TCP connection from being opened, if any.
    #[must_use]
    pub fn tcp_limit_reached(&self) -> Option<String> {
        self.0.pool.load().as_ref()?.limit_reached()
    }

    /// Suspends TCP, because a call on it has failed or was slow.
    pub fn tcp_failed(&self) {
        self.0.tcp.breaker.failed(clock::boot_ns());
        self.close_tcp();
    }

    /// Closes the idle TCP connections. The others close when their calls end.
    pub fn close_tcp(&self) {
        self.0.pool.store(None);
    }

    /// Returns a separate task tracker for opening TCP connections, which a firewall can stall for
    /// seconds. On the endpoint's tracker, such a task would make a blocking client hand its
    /// runtime to another thread for that long.
    fn untracked(&self) -> Background {
        self.0.endpoint.background().beside()
    }

    async fn fill_pool(self) -> Result<(), NoLink> {
        self.open_tcp().await.map(drop)
    }

    /// Opens another TCP connection beside the QUIC link. Returns `None` at a connection limit.
    async fn open_tcp(self) -> Result<Option<TcpConnection>, NoLink> {
        let quic = self.get(clock::now() + self.0.timeout).await?;
        let tcp = &self.0.tcp;
        let pool = self.0.pool_beside(&quic);
        let why = match pool.connect(clock::now() + self.0.timeout).await {
            // Reaching a connection limit is not a path failure, so open connections stay in use.
            Ok(None) => {
                let limit = pool.limit_reached().filter(|_| !tcp.has_opened());
                return limit.map_or(Ok(None), |why| Err(NoLink::NoTcp(why)));
            }
            Ok(connection) => {
                tcp.breaker.resume(clock::boot_ns());
                tcp.has_opened.store(true, Ordering::Relaxed);
                return Ok(connection);
            }
            Err(NetError::Closed { .. }) => return Err(NoLink::Closed),
            Err(NetError::Deadline { .. }) => {
                let addr = quic.peer_addr();
                format!("TCP to {addr} unanswered: open that port for TCP, as it is for UDP")
            }
            Err(error) => error.to_string(),
        };
        tracing::debug!(peer = %quic.peer(), why, "no TCP connection");
        self.tcp_failed();
        Err(NoLink::NoTcp(why))
    }
}

impl Inner {
    fn pool_beside(&self, quic: &Link) -> Arc<TcpLink> {
        let current = self.pool.load_full();
        let current = current.filter(|pool| pool.quic().is_same(quic));
        current.unwrap_or_else(|| {
            let pool = Arc::new(match self.tcp.mode {
                TcpMode::Clear => TcpLink::in_the_clear(&self.endpoint, quic),
                _ => TcpLink::beside(&self.endpoint, quic),
            });
            self.pool.store(Some(Arc::clone(&pool)));
            pool
        })
    }

    async fn dial(self: Arc<Self>) -> Result<(), NoLink> {
        let last = self.failure.load_full();
        if let Some((at, why)) = last.as_deref()
            && clock::since(*at) < FAILED_DIAL_KEPT
        {
            return Err(why.clone());
        }
        let dialled = self.connect().await;
        let was_away = last.is_some();
        let failure = dialled.clone().err().map(|why| (clock::now(), why));
        self.failure.store(failure.map(Arc::new));
        // Log outages of catalogue members only: the catalogue itself reports those of nodes.
        let address = &self.address;
        let is_member = self.expected.role == Role::Catalogue;
        match &dialled {
            Ok(_) if is_member && was_away => {
                tracing::info!(%address, "a member is reachable again")
            }
            Err(why) if is_member && !was_away => {
                tracing::warn!(%address, %why, "a member is unreachable");
            }
            _ => {}
        }
        dialled.map(|link| self.quic.store(Some(Arc::new(link))))
    }

    async fn connect(&self) -> Result<Link, NoLink> {
        let until = clock::now() + self.timeout;
        let target = self.address.parse::<HostPort>();
        let target = target.map_err(|error| NoLink::Unreachable(error.to_string()))?;
        let mut refusals = 0;
        loop {
            let expected = self.expected.clone();
            let dialled = clock::now();
            let error = match self.endpoint.connect_host(&target, expected, until).await {
                Ok(link) => return Ok(link),
                Err(error) => error,
            };
            // A peer that is stopping may be back soon. One that sheds handshakes needs longer.
            let pause = jittered(exponential(BUSY_PEER_PAUSES, refusals), random());
            refusals += u32::from(clock::since(dialled) >= HANDSHAKE_WAIT);
            if !error.is_busy() || clock::now() + pause >= until {
                return Err(match error {
                    NetError::Deadline { waiting_for } => NoLink::Deadline(waiting_for),
                    other if other.is_rejection() => NoLink::Rejected(other.to_string()),
                    other => NoLink::Unreachable(other.to_string()),
                });
            }
            tokio::time::sleep(pause).await;
        }
    }
}
