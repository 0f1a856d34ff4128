//! The `tcp` path: one frame and its answer on a TCP connection, with a fallback to QUIC within the
//! same call.
//!
//! With the path `auto`, no call waits for a connection. A call that finds none idle goes over
//! QUIC, and another connection is opened in the background. With the path `tcp`, calls wait for a
//! connection, and fail if TCP has never worked to this node.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::FutureExt;
use mneme_host::clock;
use mneme_net::tcp::{TcpConnection, TcpMode};
use mneme_net::{Answer, NetError, PeerLink, SingleFlight};
use mneme_proto::frame::FrameKind;
use mneme_proto::map::PathCost;
use tokio::time::timeout_at;

use super::links::NodeLink;
use super::repeat::repeat_by_quic;
use super::tcp_choice::TcpChoice;
use super::{Exchanged, Outgoing, by_quic, sort};
use crate::clock::{halfway, now_ns};
use crate::error::NodeFault;
use crate::limits::{TCP_HEDGED_AFTER, TCP_HEDGED_TIMES_USUAL, TCP_SLOW_FAILURE};
use crate::options::{PathChoice, Transport};
use crate::paths::choice::PathEstimate;
use crate::paths::cost::Observed;
use crate::router::NodeRoute;

/// The state of the `tcp` path to one incarnation of a node.
#[derive(Debug)]
pub(crate) struct TcpNode {
    /// What both the node and this client allow.
    pub(crate) mode: TcpMode,
    pub(crate) cost: PathCost,
    pub(crate) observed: Observed,
    opening: SingleFlight<Result<(), NodeFault>>,
    choice: Mutex<TcpChoice>,
    has_worked: AtomicBool,
}

impl TcpNode {
    /// `allowed` is the client's mode. `earlier` is the state for the node's previous incarnation.
    pub(super) fn new(route: &NodeRoute, allowed: TcpMode, earlier: Option<&Self>) -> Self {
        let (offered, cost) = route.tcp.unwrap_or((TcpMode::Off, route.cost));
        Self {
            mode: offered.min(allowed),
            cost,
            observed: Observed::default(),
            opening: SingleFlight::default(),
            choice: Mutex::default(),
            has_worked: earlier.is_some_and(Self::has_worked).into(),
        }
    }

    /// How frames travel on this path.
    pub(crate) fn transport(&self) -> Transport {
        match self.mode {
            TcpMode::Clear => Transport::TcpClear,
            _ => Transport::Tcp,
        }
    }

    /// Whether a connection to this node has ever been opened. Until then, calls that require TCP
    /// do not fall back.
    pub(crate) fn has_worked(&self) -> bool {
        self.has_worked.load(Ordering::Relaxed)
    }

    /// Whether a connection has been opened since the last failure.
    pub(crate) fn is_open(&self) -> bool {
        self.choice().is_open()
    }

    fn choice(&self) -> MutexGuard<'_, TcpChoice> {
        self.choice.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records an answer to `send` that took `took_ns`, where `usual_ns` was expected.
    fn answered(&self, send: &Outgoing, took_ns: u64, usual_ns: u64) {
        let is_measured = send.kind == FrameKind::Pull;
        self.choice().answered(is_measured, now_ns());
        if is_measured {
            // One call that was descheduled must not make the path look slow.
            let took_ns = took_ns.min(2 * usual_ns);
            self.observed
                .record(&self.cost, send.rows, send.bytes, took_ns);
        }
    }
}

impl NodeLink {
    fn tcp_failed(&self) {
        self.tcp.choice().failed(now_ns());
        self.close_tcp();
    }

    /// Whether a frame with this path choice should consider TCP at all.
    pub(crate) fn may_take_tcp(&self, path: PathChoice) -> bool {
        match path {
            PathChoice::Auto => self.tcp.mode != TcpMode::Off && !self.is_local(),
            PathChoice::Tcp => true,
            PathChoice::Local | PathChoice::Quic | PathChoice::Rdma => false,
        }
    }

    /// Estimates the cost of a frame over TCP and over QUIC, whose link is needed for both.
    fn estimate_tcp(&self, rows: u64, bytes: u64) -> [PathEstimate; 2] {
        [
            PathEstimate {
                path: Transport::Tcp,
                call_ns: self.tcp.observed.expect_ns(&self.tcp.cost, rows, bytes),
                setup_ns: u64::from(self.tcp.cost.setup_us) * 1000,
            },
            PathEstimate {
                path: Transport::Quic,
                call_ns: self.observed.expect_ns(&self.route.cost, rows, bytes),
                setup_ns: 0,
            },
        ]
    }

    /// The expected time of a frame over QUIC, or over TCP if that is open and faster.
    pub(crate) fn network_ns(&self, rows: u64, bytes: u64) -> u64 {
        let [tcp, quic] = self.estimate_tcp(rows, bytes);
        match self.tcp.is_open() {
            true => quic.call_ns.min(tcp.call_ns),
            false => quic.call_ns,
        }
    }

    /// Checks whether a pull of one row would prefer TCP to QUIC now, and says why or why not.
    pub(crate) fn tcp_verdict(
        &self,
        path: PathChoice,
        bytes: u64,
    ) -> Result<(Transport, &'static str), &'static str> {
        match path {
            _ if self.tcp.mode == TcpMode::Off => Err("the configuration forbids it"),
            PathChoice::Auto if self.is_local() => Err("dearer"),
            PathChoice::Auto | PathChoice::Tcp => {
                let limit = self.links.iter().find_map(PeerLink::tcp_limit_reached);
                if !self.tcp.is_open() && limit.is_some() {
                    return Err("a limit on connections or open files was reached");
                }
                let ways = self.estimate_tcp(1, bytes);
                let insists = path == PathChoice::Tcp;
                self.tcp.choice().verdict(ways, insists, now_ns())?;
                let why = match insists {
                    true => "the configuration says so",
                    false => "cheaper than quic",
                };
                Ok((self.tcp.transport(), why))
            }
            _ => Err("the configuration asks for another path"),
        }
    }
}

/// Sends one frame over TCP, or else over QUIC, and waits for its answer until `by`.
pub(super) async fn exchange(
    to: &Arc<NodeLink>,
    path: PathChoice,
    send: Outgoing,
    by: Instant,
) -> Exchanged {
    let (insists, ways) = (
        path == PathChoice::Tcp,
        to.estimate_tcp(send.rows, send.bytes),
    );
    if !insists && !to.tcp.choice().choose(ways, now_ns()) {
        return Box::pin(by_quic(to, send, by)).await;
    }
    let (port, usual_ns) = (to.choose_port(), ways[0].call_ns);
    let connection = match to.links[port].idle_tcp() {
        Some(idle) => idle,
        None => match Box::pin(connect(to, port, insists, by)).await {
            Ok(Some(opened)) => opened,
            Ok(None) => return Box::pin(by_quic(to, send, by)).await,
            Err(why) => return Exchanged::NotSent(why),
        },
    };
    let begun = clock::now();
    let patience = TCP_HEDGED_AFTER.max(Duration::from_nanos(usual_ns) * TCP_HEDGED_TIMES_USUAL);
    let hedged_at = (begun + patience).min(halfway(by));
    let mut first = pin!(call(to, port, connection, &send, by).fuse());
    let lost = match timeout_at(hedged_at.into(), &mut first).await {
        Ok(Ok(answer)) => {
            let took_ns = clock::since(begun).as_nanos() as u64;
            to.tcp.answered(&send, took_ns, usual_ns);
            return sort(answer, send.want);
        }
        Ok(Err(error @ NetError::TooLarge { .. })) => return Exchanged::failed(error),
        Ok(Err(error)) => {
            to.tcp_failed();
            NodeFault::Lost(error.to_string())
        }
        Err(_) => {
            if hedged_at.saturating_duration_since(begun) >= TCP_SLOW_FAILURE {
                to.tcp_failed();
            }
            NodeFault::Lost("no answer came over TCP".into())
        }
    };
    tracing::debug!(node = %to.route.name, why = %lost, "a frame goes on by quic");
    Box::pin(repeat_by_quic(to, &send, first, lost, by)).await
}

/// Makes the call on the port's I/O thread, or on the caller's thread if there is none.
async fn call(
    to: &NodeLink,
    port: usize,
    connection: TcpConnection,
    send: &Outgoing,
    by: Instant,
) -> Result<Answer, NetError> {
    let called = connection.call_while_linked(send.kind, to.next_request(), send.body.clone(), by);
    match &to.port(port).thread {
        None => called.await,
        Some(thread) => {
            let carried = thread.carry(Box::pin(called)).await;
            carried.unwrap_or(Err(NetError::Abandoned))
        }
    }
}

/// Opens a connection for a call that found none idle. Returns `None` if the call should use QUIC.
///
/// # Errors
/// If the call requires TCP, TCP has never worked to this node, and no connection can be opened.
async fn connect(
    to: &Arc<NodeLink>,
    port: usize,
    insists: bool,
    by: Instant,
) -> Result<Option<TcpConnection>, NodeFault> {
    // A blocking client must not hand its runtime to another thread for the seconds in which a
    // firewall keeps this waiting, so the task is not tracked with the endpoint's own.
    let background = to.port(port).endpoint.background().beside();
    let open_idle = || open(to.clone(), port).map(|opened| opened.map(drop));
    if !insists {
        drop(to.tcp.opening.begin(&background, open_idle));
        return Ok(None);
    }
    if to.tcp.mode == TcpMode::Off {
        // The node has restarted without TCP.
        if to.tcp.has_worked() {
            return Ok(None);
        }
        return Err(no_path(match to.route.tcp {
            Some(_) => "this client's configuration says `tcp = \"off\"`".into(),
            None => "the node does not offer it: see `mneme status` and the node's log".into(),
        }));
    }
    if !to.tcp.has_worked() {
        let opened = to.tcp.opening.join(&background, by, open_idle).await;
        opened.unwrap_or(Err(NodeFault::Deadline("a TCP connection")))?;
        if let Some(idle) = to.links[port].idle_tcp() {
            return Ok(Some(idle));
        }
    }
    if to.tcp.choice().is_suspended(now_ns()) {
        return Ok(None);
    }
    let opening = background.spawn(open(to.clone(), port));
    let until = halfway(by).min(clock::now() + TCP_HEDGED_AFTER);
    match timeout_at(until.into(), opening).await {
        Ok(Ok(Ok(opened))) => Ok(opened),
        _ => Ok(None),
    }
}

/// Opens another connection beside the port's QUIC link. Returns `None` if there are enough.
async fn open(to: Arc<NodeLink>, port: usize) -> Result<Option<TcpConnection>, NodeFault> {
    let quic = to.link(port, to.connect_deadline()).await?;
    let (tcp, link) = (&to.tcp, to.links[port].tcp(&quic, to.tcp.mode));
    let why = match link.connect(to.connect_deadline()).await {
        // A limit is no failure of the path, so the open connections stay in use.
        Ok(None) => {
            let limit = link.limit_reached().filter(|_| !tcp.has_worked());
            return limit.map_or(Ok(None), |why| Err(no_path(why)));
        }
        Ok(connection) => {
            tcp.choice().opened();
            tcp.has_worked.store(true, Ordering::Relaxed);
            return Ok(connection);
        }
        Err(error @ NetError::Closed { .. }) => return Err(NodeFault::Lost(error.to_string())),
        Err(NetError::Deadline { .. }) => {
            let addr = quic.peer_addr();
            format!("TCP to {addr} unanswered: open that port for TCP, as it is for UDP")
        }
        Err(error) => error.to_string(),
    };
    tracing::debug!(node = %to.route.name, why, "no TCP connection");
    to.tcp_failed();
    Err(no_path(why))
}

fn no_path(why: String) -> NodeFault {
    let path = Transport::Tcp.word();
    NodeFault::NoPath { path, why }
}
