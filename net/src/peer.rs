//! The link to one peer, and the pool of TCP connections beside it. Clients, primaries and members
//! of the catalogue all reach their peers through it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use mneme_host::{clock, random};

use crate::addr::HostPort;
use crate::background::SingleFlight;
use crate::cert::Role;
use crate::endpoint::Endpoint;
use crate::error::{NetError, unanswered};
use crate::limits::{BUSY_PEER_PAUSE, CONNECT_SILENCE, FAILED_DIAL_KEPT};
use crate::link::Link;
use crate::tcp::{TcpConnection, TcpLink, TcpMode};
use crate::tls::Expected;

/// Why there is no link to a peer. Nothing was sent to it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoLink {
    /// The time was too short to tell. The field says what was waited for.
    #[error("the deadline passed while waiting for {0}")]
    Deadline(&'static str),
    /// The peer is silent or busy, or its address leads nowhere.
    #[error("{0}")]
    Unreachable(String),
    /// One end does not accept the other, so the same dial would fail again.
    #[error("{0}")]
    Rejected(String),
    /// The link was made, but has closed since.
    #[error("it closed the link at once")]
    Closed,
}

/// A link that is dialled on first use and again after it is lost. Clones share it.
///
/// One task dials for all callers, and goes on when they give up. Callers whose deadlines are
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
    tcp: ArcSwapOption<TcpLink>,
    dialling: SingleFlight<Result<(), NoLink>>,
    /// When and why the last dial has failed, if it has.
    failure: ArcSwapOption<(Instant, NoLink)>,
}

impl PeerLink {
    /// A link from `endpoint` to the peer at `host:port`. Each dial takes `timeout` at most.
    #[must_use]
    pub fn new(endpoint: &Endpoint, address: &str, expected: Expected, timeout: Duration) -> Self {
        Self(Arc::new(Inner {
            endpoint: endpoint.clone(),
            address: address.to_owned(),
            expected,
            timeout,
            quic: ArcSwapOption::empty(),
            tcp: ArcSwapOption::empty(),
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
        let (background, asked) = (self.0.endpoint.background(), clock::now());
        let dial = || Arc::clone(&self.0).dial();
        match self.0.dialling.join(background, deadline, dial).await {
            Some(dialled) => dialled.and_then(|()| self.live().ok_or(NoLink::Closed)),
            None if clock::since(asked) >= CONNECT_SILENCE => {
                Err(NoLink::Unreachable(unanswered(&self.0.address)))
            }
            None => Err(NoLink::Deadline(match self.0.expected.role {
                Role::Catalogue => "a connection to the member",
                _ => "a connection to the node",
            })),
        }
    }

    /// Begins a dial for later calls, unless one is under way.
    pub fn begin_dial(&self) {
        let (background, dial) = (self.0.endpoint.background(), || Arc::clone(&self.0).dial());
        drop(self.0.dialling.begin(background, dial));
    }

    /// Makes the next call dial anew, unless `last` was replaced already. Calls in flight keep it.
    pub fn forget(&self, last: &Option<Arc<Link>>) {
        self.0.quic.compare_and_swap(last, None);
        self.close_tcp();
    }

    /// The pool of TCP connections beside `quic`, which [`PeerLink::get`] has returned.
    #[must_use]
    pub fn tcp(&self, quic: &Link, mode: TcpMode) -> Arc<TcpLink> {
        let current = self.0.tcp.load_full();
        let current = current.filter(|pool| pool.quic().is_same(quic));
        current.unwrap_or_else(|| {
            let pool = Arc::new(match mode {
                TcpMode::Clear => TcpLink::in_the_clear(&self.0.endpoint, quic),
                _ => TcpLink::beside(&self.0.endpoint, quic),
            });
            self.0.tcp.store(Some(Arc::clone(&pool)));
            pool
        })
    }

    /// Reserves an idle TCP connection, if there is one.
    #[must_use]
    pub fn idle_tcp(&self) -> Option<TcpConnection> {
        self.0.tcp.load().as_ref()?.idle()
    }

    /// See [`TcpLink::limit_reached`].
    #[must_use]
    pub fn tcp_limit_reached(&self) -> Option<String> {
        self.0.tcp.load().as_ref()?.limit_reached()
    }

    /// Closes the idle TCP connections. The others close when their calls end.
    pub fn close_tcp(&self) {
        self.0.tcp.store(None);
    }
}

impl Inner {
    async fn dial(self: Arc<Self>) -> Result<(), NoLink> {
        let last = self.failure.load_full();
        if let Some((at, why)) = last.as_deref()
            && clock::since(*at) < FAILED_DIAL_KEPT
        {
            return Err(why.clone());
        }
        let (dialled, was_away) = (self.connect().await, last.is_some());
        let failure = dialled.clone().err().map(|why| (clock::now(), why));
        self.failure.store(failure.map(Arc::new));
        // The catalogue reports nodes that are away, but nothing else reports its members.
        let (address, is_member) = (&self.address, self.expected.role == Role::Catalogue);
        match &dialled {
            Ok(_) if is_member && was_away => tracing::info!(%address, "a member is back"),
            Err(why) if is_member && !was_away => {
                tracing::warn!(%address, %why, "a member is away");
            }
            _ => {}
        }
        dialled.map(|link| self.quic.store(Some(Arc::new(link))))
    }

    async fn connect(&self) -> Result<Link, NoLink> {
        let (until, target) = (
            clock::now() + self.timeout,
            self.address.parse::<HostPort>(),
        );
        let target = target.map_err(|error| NoLink::Unreachable(error.to_string()))?;
        loop {
            let expected = self.expected.clone();
            let error = match self.endpoint.connect_host(&target, expected, until).await {
                Ok(link) => return Ok(link),
                Err(error) => error,
            };
            // A peer that is stopping may be back soon.
            let pause = jittered(BUSY_PEER_PAUSE);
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

/// A random pause between half and all of `full`, so that callers do not retry in step.
pub(crate) fn jittered(full: Duration) -> Duration {
    full.mul_f64(0.5 + 0.5 * random::<f64>())
}
