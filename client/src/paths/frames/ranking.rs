//! Ranks all paths that carry frames to a node, and reserves a connection on the best one.
//!
//! With the path `auto`, a frame takes the cheapest path that is ready. If a cheaper one is not, it
//! is set up in the background for later frames. Only the local socket is waited for. With any
//! other choice a frame waits for that path. It takes QUIC if TCP or RDMA has worked and now fails.
//!
//! QUIC ranks last whatever was observed. A frame costs the node twice as much there, and the times
//! on the path in use include queueing, which those on an unused path do not.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use mneme_host::clock;
use mneme_host::sync::lock;
use mneme_net::rdma::FramePair;
use mneme_net::tcp::TcpMode;
use mneme_net::{Connection, PeerLink};
use mneme_proto::frame::FrameKind;
use mneme_proto::rdma::Purpose;

use super::links::NodeLink;
use super::message::Outgoing;
use super::rdma_path::Call;
use super::rdma_session::RdmaSession;
use super::socket::{open_session, start};
use crate::clock::{halfway, now_ns};
use crate::error::NodeFault;
use crate::options::{PathChoice, Transport};
use crate::paths::choice::PathEstimate;
use crate::paths::cost::SOCKET_COST;

/// The path of a reserved connection.
pub(super) enum ChosenPath {
    /// The Unix socket, and whether its session is new, so that the call's time is not typical.
    Local(bool),
    Rdma(Arc<RdmaSession<FramePair>>, Arc<FramePair>),
    /// TCP, from the endpoint with this index.
    Tcp(usize),
}

/// A connection for one frame, or `None` if the frame should take another path.
type Reserved = Result<Option<(Connection, ChosenPath)>, NodeFault>;

impl NodeLink {
    /// Whether the node is on this host, and its socket has not failed.
    pub(super) fn is_local(&self) -> bool {
        self.local.offer().is_some() && !self.local.breaker.has_failed()
    }

    /// Whether a frame with this path choice should consider TCP at all.
    pub(crate) fn may_take_tcp(&self, path: PathChoice) -> bool {
        match path {
            PathChoice::Auto => self.tcp.path.mode() != TcpMode::Off && !self.is_local(),
            PathChoice::Tcp => true,
            PathChoice::Local | PathChoice::Quic | PathChoice::Rdma => false,
        }
    }

    /// Checks whether a pull of one row would take TCP now, and says why or why not.
    pub(crate) fn tcp_verdict(
        &self,
        path: PathChoice,
        bytes: u64,
    ) -> Result<(Transport, &'static str), &'static str> {
        let tcp = &self.tcp.path;
        let transport = self.tcp.transport();
        let links = &self.quic.links;
        let is_limited = || links.iter().any(|link| link.tcp_limit_reached().is_some());
        match path {
            _ if tcp.mode() == TcpMode::Off => Err("the configuration forbids it"),
            PathChoice::Local | PathChoice::Quic | PathChoice::Rdma => {
                Err("the configuration asks for another path")
            }
            PathChoice::Auto if self.is_local() => Err("dearer"),
            _ if !tcp.is_open() && is_limited() => {
                Err("a limit on connections or open files was reached")
            }
            _ if tcp.breaker().has_failed() || links.iter().any(PeerLink::is_tcp_suspected) => {
                Err("it failed: is the node's port open for TCP?")
            }
            PathChoice::Tcp => Ok((transport, "the configuration says so")),
            _ if !tcp.is_open() => Err("not worth its set-up yet"),
            _ if self.best_for_frames(1, bytes) != Some(Transport::Tcp) => Err("dearer"),
            _ => Ok((transport, "cheaper than quic")),
        }
    }

    /// Whether a call with this path choice should consider RDMA at all.
    pub(crate) fn may_take_rdma(&self, path: PathChoice) -> bool {
        match path {
            PathChoice::Auto => {
                self.route.rdma.is_some() && !self.quic.adapter().is_absent() && !self.is_local()
            }
            PathChoice::Rdma => true,
            PathChoice::Local | PathChoice::Quic | PathChoice::Tcp => false,
        }
    }

    /// Estimates a pull's cost by RDMA READs, and by a request over the cheapest path. For many
    /// small rows, one request may be cheaper than one READ per row.
    fn estimate_reads(&self, rows: u64, bytes: u64) -> [Option<PathEstimate>; 2] {
        let frames = &self.rdma.frames;
        let now_ns = now_ns();
        let by_rdma = frames.estimate(rows, bytes, now_ns);
        let by_rdma = by_rdma.filter(|_| !frames.set_up.has_failed());
        let frames_ns = by_rdma.map_or(u64::MAX, |way| way.call_ns);
        let frames_ns = frames_ns.min(self.network_ns(rows, bytes));
        [
            self.rdma.reads.estimate(rows, bytes, now_ns),
            Some(PathEstimate::ready(Transport::Quic, frames_ns)),
        ]
    }

    /// Returns whether READs are cheapest for this pull, counting their amortized set-up cost.
    pub(crate) fn chooses_reads(&self, rows: u64, bytes: u64) -> bool {
        let ways = self.estimate_reads(rows, bytes);
        lock(&self.rdma.chooser).choose(&ways) == Some(Transport::Rdma)
    }

    /// Like [`NodeLink::chooses_reads`] for one row, without changing any state.
    pub(crate) fn prefers_reads(&self, bytes: u64) -> bool {
        let ways = self.estimate_reads(1, bytes);
        lock(&self.rdma.chooser).best(&ways) == Some(Transport::Rdma)
    }

    /// Whether frames with this path choice take TCP, because it is open and no other path
    /// competes.
    pub(crate) fn takes_tcp(&self, path: PathChoice) -> bool {
        let has_rival = self.local.offer().is_some() || self.may_take_rdma(path);
        self.tcp.path.is_open()
            && (path == PathChoice::Tcp || path == PathChoice::Auto && !has_rival)
    }

    /// Estimates the cost of a frame of this size over the local socket and over QUIC.
    pub(crate) fn estimate_frames(&self, rows: u64, bytes: u64) -> [PathEstimate; 2] {
        let us = |us: u32| u64::from(us) * 1000;
        let dial_ns = if self.quic.is_connected() {
            0
        } else {
            us(self.route.cost.setup_us)
        };
        let socket_ns = if self.local.is_connected() {
            0
        } else {
            // The socket's name and authentication ticket must first be requested over QUIC.
            us(SOCKET_COST.setup_us) + dial_ns
        };
        [
            PathEstimate {
                path: Transport::Local,
                call_ns: self.local.frames.expect_ns(&SOCKET_COST, rows, bytes),
                setup_ns: socket_ns,
            },
            PathEstimate {
                path: Transport::Quic,
                call_ns: self.quic_ns(rows, bytes),
                setup_ns: dial_ns,
            },
        ]
    }

    fn quic_ns(&self, rows: u64, bytes: u64) -> u64 {
        self.quic.observed.expect_ns(&self.route.cost, rows, bytes)
    }

    /// The expected time of a frame over QUIC, or over TCP if that is open and faster.
    pub(super) fn network_ns(&self, rows: u64, bytes: u64) -> u64 {
        let quic_ns = self.quic_ns(rows, bytes);
        if self.tcp.path.is_open() {
            quic_ns.min(self.tcp.expect_ns(rows, bytes))
        } else {
            quic_ns
        }
    }

    /// The costs of the paths that `auto` may take now: the socket, RDMA, TCP and QUIC. Control
    /// requests never use RDMA or TCP, which may lack encryption and may deliver a frame twice.
    fn estimate(&self, is_control: bool, rows: u64, bytes: u64) -> [Option<PathEstimate>; 4] {
        let now_ns = now_ns();
        let (local, mut quic) = match self.local.offer() {
            Some(_) if !self.local.breaker.is_suspended(now_ns) => {
                let [local, quic] = self.estimate_frames(rows, bytes);
                (Some(local), quic)
            }
            // All other paths need the QUIC link too, so its set-up does not count.
            _ => (
                None,
                PathEstimate::ready(Transport::Quic, self.quic_ns(rows, bytes)),
            ),
        };
        // Exclude TCP and RDMA if the local socket is a candidate, so a failed socket is retried.
        let are_allowed = !is_control && local.is_none();
        let rdma = (are_allowed && self.may_take_rdma(PathChoice::Auto))
            .then(|| self.rdma.frames.estimate(rows, bytes, now_ns));
        let tcp = (are_allowed && self.may_take_tcp(PathChoice::Auto))
            .then(|| self.tcp.estimate(rows, bytes, now_ns));
        let preferred_ns = local.or(tcp.flatten()).map_or(0, |way| way.call_ns);
        quic.call_ns = quic.call_ns.max(preferred_ns * 3 / 2);
        [local, rdma.flatten(), tcp.flatten(), Some(quic)]
    }

    /// The path that `auto` would choose now for a pull of this size.
    pub(crate) fn best_for_frames(&self, rows: u64, bytes: u64) -> Option<Transport> {
        let ways = self.estimate(false, rows, bytes);
        lock(&self.chooser).best(&ways)
    }

    /// Reserves a connection for a frame. Returns `None` if the frame should take QUIC.
    ///
    /// # Errors
    /// The caller has asked for a path that cannot be used, or the deadline has passed.
    pub(super) async fn reserve(
        &self,
        path: PathChoice,
        send: &Outgoing,
        deadline: Instant,
    ) -> Reserved {
        match self.reserve_chosen(path, send, deadline).await {
            Err(why) if why.is_final() && self.may_have_path(path) => {
                Box::pin(self.reserve_on_new_link(why, path, send, deadline)).await
            }
            reserved => reserved,
        }
    }

    /// Whether both ends offer this path, and it has not been found missing on a new link.
    fn may_have_path(&self, path: PathChoice) -> bool {
        let is_offered = match path {
            PathChoice::Tcp => self.tcp.path.mode() != TcpMode::Off,
            PathChoice::Local => self.local.offer().is_some(),
            PathChoice::Rdma => self.route.rdma.is_some() && !self.quic.adapter().is_absent(),
            PathChoice::Auto | PathChoice::Quic => false,
        };
        is_offered && !self.lacks_path[path as usize].load(Ordering::Relaxed)
    }

    /// Retries on a new link. When a node stops, its other paths fail before its QUIC link does, so
    /// the fault `lacking` is returned only if a new link lacks the path too.
    async fn reserve_on_new_link(
        &self,
        lacking: NodeFault,
        path: PathChoice,
        send: &Outgoing,
        deadline: Instant,
    ) -> Reserved {
        (self.quic.links.iter()).for_each(|link| link.forget(&link.last()));
        self.quic.link(0, deadline).await?;
        // Behind a firewall, the caller must learn the cause before its deadline hides that.
        match self.reserve_chosen(path, send, halfway(deadline)).await {
            Err(why) if why.is_final() || why.is_deadline() => {
                self.lacks_path[path as usize].fetch_or(why.is_final(), Ordering::Relaxed);
                Err(lacking)
            }
            reserved => reserved,
        }
    }

    async fn reserve_chosen(
        &self,
        path: PathChoice,
        send: &Outgoing,
        deadline: Instant,
    ) -> Reserved {
        let is_control = send.kind == FrameKind::Control;
        match path {
            PathChoice::Auto if !is_control && self.takes_tcp(path) => {
                self.reserve_tcp(false, deadline).await
            }
            PathChoice::Auto => self.reserve_cheapest(is_control, send, deadline).await,
            // A shared pool carries no frames.
            PathChoice::Local if self.local.pool.offer.get().is_none() => {
                self.reserve_socket(deadline).await
            }
            PathChoice::Rdma if !is_control => self.reserve_rdma(true, send, deadline).await,
            PathChoice::Tcp if !is_control => self.reserve_tcp(true, deadline).await,
            _ => Ok(None),
        }
    }

    async fn reserve_cheapest(
        &self,
        is_control: bool,
        send: &Outgoing,
        deadline: Instant,
    ) -> Reserved {
        let mut ways = self.estimate(is_control, send.rows, send.bytes);
        // Only a first choice among several paths updates the chooser's state.
        let has_choice = ways.iter().flatten().count() > 1;
        let mut best = has_choice
            .then(|| lock(&self.chooser).choose(&ways))
            .flatten();
        loop {
            let reserved = match (best, &ways) {
                (Some(Transport::Local), [Some(local), .., Some(quic)]) => {
                    let left = deadline.saturating_duration_since(clock::now());
                    let waits = local.setup_ns == 0 || local.is_worth_waiting(left, quic);
                    self.reserve_socket_if_usable(waits, deadline).await?
                }
                (Some(Transport::Rdma), _) => self.reserve_rdma(false, send, deadline).await?,
                (Some(Transport::Tcp), _) => self.reserve_tcp(false, deadline).await?,
                _ => return Ok(None),
            };
            if reserved.is_some() {
                return Ok(reserved);
            }
            ways = ways.map(|way| way.filter(|way| Some(way.path) != best));
            best = lock(&self.chooser).best(&ways);
        }
    }

    async fn reserve_tcp(&self, is_required: bool, deadline: Instant) -> Reserved {
        let endpoint = self.quic.choose_endpoint();
        let link = &self.quic.links[endpoint];
        let connection = match link.idle_tcp() {
            None if is_required => Box::pin(self.tcp.require(&self.route, link, deadline)).await?,
            None => Box::pin(link.next_tcp(deadline)).await,
            idle => idle,
        };
        Ok(connection.map(|own| (Connection::Tcp(own), ChosenPath::Tcp(endpoint))))
    }

    /// Reserves the node's socket for a frame, and opens a session if there is none.
    async fn reserve_socket(&self, deadline: Instant) -> Reserved {
        let is_new = !self.local.is_connected();
        let session = open_session(&self.local, &self.quic, deadline).await?;
        let connection = Connection::Local(session.link.clone());
        Ok(Some((connection, ChosenPath::Local(is_new))))
    }

    /// Like `reserve_socket`, but returns `None` if the socket is unusable, so that the frame takes
    /// another path. If `waits` is false, it opens the session in the background and returns at
    /// once.
    async fn reserve_socket_if_usable(&self, waits: bool, deadline: Instant) -> Reserved {
        if !waits {
            let start = || start(self.local.clone(), self.quic.clone());
            drop(self.local.opening.begin(self.quic.background(), start));
            return Ok(None);
        }
        self.local.breaker.probe(now_ns());
        match self.reserve_socket(deadline).await {
            Err(why) if !why.is_deadline() => {
                tracing::debug!(node = %self.route.name, %why, "no session at the local socket");
                Ok(None)
            }
            reserved => reserved,
        }
    }

    async fn reserve_rdma(
        &self,
        is_required: bool,
        send: &Outgoing,
        deadline: Instant,
    ) -> Reserved {
        let call = Call {
            is_required,
            purpose: Purpose::Frames,
            rows: send.rows,
            bytes: send.bytes,
            deadline,
        };
        let session = self.rdma.frames.session(&self.quic, call).await?;
        if is_required && session.is_none() {
            self.rdma.leave(&self.quic)?;
        }
        Ok(session.map(|session| {
            let pair = Arc::clone(session.pair(send.bytes));
            let connection = Connection::Rdma(Arc::clone(&pair), session.ports.wire_version);
            (connection, ChosenPath::Rdma(session, pair))
        }))
    }
}
