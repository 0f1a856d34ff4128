//! The `quic` path: a link to the node from each of the client's endpoints, with one frame and its
//! answer on each stream. A client has one endpoint for each I/O thread, or else a single one.
//!
//! A deadline never ends a link. Its endpoint closes it after seconds of silence.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mneme_host::clock;
use mneme_net::tcp::TcpMode;
use mneme_net::{Background, Expected, Link, NoLink, PeerLink, Role, TcpPath};
use mneme_proto::control::{NodeRequest, NodeResponse};

use super::io_threads::IoEndpoint;
use super::message::{Exchanged, Outgoing, classify, response};
use crate::error::NodeFault;
use crate::options::Transport;
use crate::paths::adapter::Adapter;
use crate::paths::cost::Observed;
use crate::router::NodeRoute;

/// How nodes are dialed.
#[derive(Debug)]
pub(super) struct Dialer {
    pub(super) adapter: Arc<Adapter>,
    pub(super) endpoints: Vec<IoEndpoint>,
    /// The background tasks of the callers' runtime.
    pub(super) background: Background,
    pub(super) connect_timeout: Duration,
    pub(super) tcp: TcpMode,
}

/// The links to one incarnation of a node.
#[derive(Debug)]
pub(crate) struct QuicNode {
    pub(super) route: Arc<NodeRoute>,
    dialer: Arc<Dialer>,
    /// The QUIC link and the TCP connections of each endpoint.
    pub(super) links: Box<[PeerLink]>,
    /// Answers received on all paths. It distinguishes a slow node from a silent one.
    pub(crate) answers: AtomicU64,
    requests: AtomicU64,
    /// The observed cost of pulls.
    pub(crate) observed: Observed,
}

impl QuicNode {
    pub(super) fn new(route: &Arc<NodeRoute>, dialer: &Arc<Dialer>, tcp: &Arc<TcpPath>) -> Self {
        let link = |endpoint: &IoEndpoint| {
            let role = Role::Node;
            let name = Some(route.name.to_string());
            let expected = Expected { role, name };
            let timeout = dialer.connect_timeout;
            let tcp = Arc::clone(tcp);
            PeerLink::with_tcp(&endpoint.quic, &route.address, expected, timeout, tcp)
        };
        Self {
            route: route.clone(),
            dialer: dialer.clone(),
            links: dialer.endpoints.iter().map(link).collect(),
            answers: AtomicU64::new(0),
            requests: AtomicU64::new(1),
            observed: Observed::default(),
        }
    }

    pub(crate) fn adapter(&self) -> &Arc<Adapter> {
        &self.dialer.adapter
    }

    pub(super) fn endpoint(&self, endpoint: usize) -> &IoEndpoint {
        &self.dialer.endpoints[endpoint]
    }

    /// Chooses the endpoint for the next frame: the first of the least loaded, so that a lightly
    /// loaded client stays on one link. If that endpoint has no link but another has, it is dialed
    /// in the background and the frame uses the other.
    #[inline]
    pub(super) fn choose_endpoint(&self) -> usize {
        if self.links.len() == 1 {
            return 0;
        }
        let endpoints = 0..self.links.len();
        let load = |endpoint: &usize| self.endpoint(*endpoint).load();
        let best = endpoints.clone().min_by_key(load).unwrap_or(0);
        if self.links[best].is_made() {
            return best;
        }
        let made = endpoints.filter(|endpoint| self.links[*endpoint].is_made());
        let Some(connected) = made.min_by_key(load) else {
            return best;
        };
        self.links[best].begin_dial();
        connected
    }

    /// Returns the open link to this node from the client's endpoint with this index, or dials a
    /// new one.
    pub(crate) async fn link(&self, endpoint: usize, deadline: Instant) -> Result<Link, NodeFault> {
        self.links[endpoint].get(deadline).await.map_err(fault_of)
    }

    /// The background tasks of the callers' runtime.
    pub(crate) fn background(&self) -> &Background {
        &self.dialer.background
    }

    /// Whether a call could be sent without dialing first.
    pub(crate) fn is_connected(&self) -> bool {
        match self.endpoint(0).thread {
            Some(_) => self.links.iter().any(PeerLink::is_made),
            None => self.links[0].live().is_some(),
        }
    }

    #[inline]
    pub(super) fn count_answer(&self) {
        self.answers.fetch_add(1, Ordering::Relaxed);
    }

    /// When the answer to an abandoned request last came, by `clock::boot_ns`; else 0.
    pub(crate) fn drained_ns(&self) -> u64 {
        let each = self.links.iter().map(PeerLink::tcp_drained_ns);
        each.max().unwrap_or(0)
    }

    /// A number for the next request.
    pub(crate) fn next_request(&self) -> u64 {
        self.requests.fetch_add(1, Ordering::Relaxed)
    }

    /// Drops the links of all endpoints to this node, unless `link` was already replaced. Otherwise
    /// a call to an unreachable node would time out once on each link.
    fn forget(&self, link: &Link) {
        let found = Vec::from_iter(self.links.iter().map(PeerLink::last));
        if found.iter().flatten().any(|found| found.is_same(link)) {
            let links = self.links.iter().zip(&found);
            links.for_each(|(own, found)| own.forget(found));
        }
    }

    /// Whether the node is known to speak wire 7, whose pushes have no fence.
    pub(crate) fn lacks_fence(&self) -> bool {
        let mut links = self.links.iter().filter_map(PeerLink::last);
        links.any(|link| link.version() <= 7)
    }

    /// The fault of a request whose deadline has passed after it has `waited` this long.
    pub(crate) fn why_late(&self, waited: Duration) -> NodeFault {
        if self.is_connected() {
            NodeFault::Deadline("the answer")
        } else {
            fault_of(self.links[0].still_dialling(waited))
        }
    }

    /// Sends one control request.
    pub(super) async fn control(
        self: &Arc<Self>,
        request: &NodeRequest,
        deadline: Instant,
    ) -> Result<NodeResponse, NodeFault> {
        response(self.exchange(Outgoing::control(request), deadline).await)
    }

    /// Sends one frame and waits for its answer, until `deadline`.
    pub(super) async fn exchange(self: &Arc<Self>, send: Outgoing, deadline: Instant) -> Exchanged {
        // A call that has to connect first says little about the path's cost.
        let begun = (send.is_timed() && self.is_connected()).then(clock::now);
        let endpoint = self.choose_endpoint();
        let Outgoing { rows, bytes, .. } = send;
        let call = || Arc::clone(self).call(endpoint, send, deadline);
        let called = self.endpoint(endpoint).run(call).await;
        if let (Some(Exchanged::Answered(_)), Some(begun)) = (&called, begun) {
            let took_ns = clock::since(begun).as_nanos() as u64;
            self.observed.record(&self.route.cost, rows, bytes, took_ns);
        }
        let ended = || Exchanged::InDoubt(NodeFault::Lost("the client is shutting down".into()));
        called.unwrap_or_else(ended)
    }

    async fn call(
        self: Arc<Self>,
        endpoint: usize,
        send: Outgoing,
        deadline: Instant,
    ) -> Exchanged {
        let link = match self.link(endpoint, deadline).await {
            Ok(link) => link,
            Err(fault) => return Exchanged::NotSent(fault),
        };
        let called = link.call(send.kind, self.next_request(), send.body, deadline);
        match called.await {
            Ok(answer) => {
                self.count_answer();
                classify(send.kind, answer.kind, answer.body)
            }
            Err(error) => {
                if error.is_link_lost() {
                    self.forget(&link);
                }
                Exchanged::failed(error.into())
            }
        }
    }
}

pub(super) fn fault_of(why: NoLink) -> NodeFault {
    match why {
        NoLink::Deadline(waiting_for) => NodeFault::Deadline(waiting_for),
        NoLink::Unreachable(why) => NodeFault::Unreachable(why),
        NoLink::Rejected(why) => NodeFault::Rejected(why),
        NoLink::Closed => NodeFault::Lost(why.to_string()),
        NoLink::NoTcp(why) => {
            let path = Transport::Tcp.word();
            NodeFault::NoPath { path, why }
        }
    }
}
