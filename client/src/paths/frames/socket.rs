//! The Unix socket of a node on this host. Its session carries frames, and the lease under which
//! the node's memory is read in place.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use arc_swap::ArcSwapOption;
use mneme_host::clock;
use mneme_net::local::{HeldLink, LocalLink};
use mneme_net::{Breaker, SingleFlight};
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::map::PathCost;

use super::message::{Outgoing, classify, response};
use super::pool::PoolNode;
use super::quic::QuicNode;
use crate::clock::now_ns;
use crate::error::NodeFault;
use crate::limits::CONNECT_TIMEOUT;
use crate::options::Transport;
use crate::paths::cost::Observed;
use crate::paths::lease::LeaseState;
use crate::router::NodeRoute;

/// The state of the `local` path to one node process.
#[derive(Debug, Default)]
pub(crate) struct LocalNode {
    /// The cost of reading the node's mapped rows. Unset for a node on another host.
    offer: OnceLock<PathCost>,
    session: ArcSwapOption<SocketSession>,
    pub(super) opening: SingleFlight<Result<(), NodeFault>>,
    pub(crate) breaker: Breaker,
    /// The observed cost of pulls over the socket.
    pub(crate) frames: Observed,
    /// The observed cost of pulls from mapped memory.
    pub(crate) rows: Observed,
    /// Access through shared pools, if the node is on another host.
    pub(crate) pool: PoolNode,
}

impl LocalNode {
    /// Records the node's offer of the `local` path from a map, if the node is on this `host`.
    pub(crate) fn offered(&self, route: &NodeRoute, host: Option<&str>) {
        if self.offer.get().is_none()
            && let Some(offer) = &route.local
            && host == Some(&*offer.host)
        {
            // If two maps race here, either offer will do.
            let _ = self.offer.set(offer.cost);
        }
    }

    /// What reading the node's mapped rows costs, if it is on this host.
    pub(crate) fn offer(&self) -> Option<&PathCost> {
        self.offer.get()
    }

    /// Like `offer`, but also for a node on another host that shares a pool with this one.
    pub(crate) fn load_cost(&self) -> Option<&PathCost> {
        self.offer().or(self.pool.offer.get())
    }

    /// The open session.
    pub(crate) fn live(&self) -> Option<Arc<SocketSession>> {
        self.session.load_full().filter(|session| session.is_open())
    }

    /// Whether a session is open.
    pub(crate) fn is_connected(&self) -> bool {
        self.live().is_some()
    }
}

/// An authenticated session on a node's Unix socket.
#[derive(Debug)]
pub(crate) struct SocketSession {
    pub(super) link: LocalLink,
    pub(crate) holder: LeaseState,
}

/// Returns the open session with a node, or opens one. Concurrent callers share one attempt, which
/// continues for later callers if they all time out.
pub(crate) async fn open_session(
    local: &Arc<LocalNode>,
    to: &Arc<QuicNode>,
    deadline: Instant,
) -> Result<Arc<SocketSession>, NodeFault> {
    if let Some(session) = local.live() {
        return Ok(session);
    }
    if local.offer().is_none() {
        return Err(no_path(
            "the node is on another host, or does not offer this path; a shared pool must be in \
             `devices`, with a coherence that allows this table",
        ));
    }
    let start = || start(local.clone(), to.clone());
    let opened = local.opening.join(to.background(), deadline, start).await;
    opened.ok_or(NodeFault::Deadline("a session at the node's socket"))??;
    let closed = || NodeFault::Lost("the node closed the session at once".into());
    local.live().ok_or_else(closed)
}

pub(super) async fn start(local: Arc<LocalNode>, to: Arc<QuicNode>) -> Result<(), NodeFault> {
    let opened = SocketSession::open(&to, clock::now() + CONNECT_TIMEOUT).await;
    let session = opened.inspect_err(|_| local.breaker.failed(now_ns()))?;
    local.session.store(Some(Arc::new(session)));
    Ok(())
}

fn no_path(why: impl Into<String>) -> NodeFault {
    NodeFault::NoPath {
        path: Transport::Local.word(),
        why: why.into(),
    }
}

impl SocketSession {
    /// Opens a session that no other caller shares. A Unix socket has no certificates, so the
    /// client authenticates with a ticket that it first requests over QUIC.
    pub(crate) async fn open(to: &Arc<QuicNode>, until: Instant) -> Result<Self, NodeFault> {
        let link = match to.control(&NodeRequest::LocalAccess, until).await {
            Ok(NodeResponse::LocalAccess { socket, ticket }) => {
                let connected = LocalLink::connect(&socket, ticket, until).await;
                connected.map_err(|e| no_path(format!("the node's socket cannot be used: {e}")))
            }
            Ok(_) => Err(no_path("the node's response does not match the request")),
            Err(NodeFault::Refused(refusal)) => Err(no_path(refusal.to_string())),
            Err(fault) => Err(fault),
        }?;
        let holder = LeaseState::default();
        Ok(Self { link, holder })
    }

    pub(crate) fn is_open(&self) -> bool {
        !self.link.is_closed()
    }

    /// Turns the session into a handle that keeps its connection open but makes no calls.
    pub(crate) fn into_held(self) -> Result<HeldLink, NodeFault> {
        let held = self.link.into_held();
        held.map_err(|error| no_path(error.to_string()))
    }

    /// Sends a control request whose answer may carry file descriptors.
    pub(crate) async fn control(
        &self,
        to: &QuicNode,
        request: &NodeRequest,
        deadline: Instant,
    ) -> Result<(NodeResponse, Vec<std::os::fd::OwnedFd>), NodeFault> {
        let send = Outgoing::control(request);
        let number = to.next_request();
        let called = self
            .link
            .call_with_files(send.kind, number, send.body, deadline)
            .await;
        let (answer, files) = called.map_err(|error| NodeFault::Lost(error.to_string()))?;
        let answer = response(classify(send.kind, answer.kind, answer.body))?;
        Ok((answer, files))
    }
}
