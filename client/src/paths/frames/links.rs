//! The client's links: one to each node from each of its QUIC endpoints. A client has one endpoint
//! for each I/O thread, or a single one if it has no such threads.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::future::{join, join_all};
use mneme_net::local::boot_id;
use mneme_net::tcp::TcpMode;
use mneme_net::{Background, Endpoint, Expected, Link, NoLink, PeerLink, Role};
use mneme_proto::ids::{Incarnation, NodeId};

use crate::error::NodeFault;
use crate::options::Transport;
use crate::paths::adapter::Adapter;
use crate::paths::choice::Chooser;
use crate::paths::cost::Observed;
use crate::paths::frames::distance::Distance;
use crate::paths::frames::io_threads::IoEndpoint;
use crate::paths::frames::rdma_path::RdmaNode;
use crate::paths::frames::socket::LocalNode;
use crate::paths::frames::tcp::TcpNode;
use crate::router::NodeRoute;
use crate::settings::ClientSettings;
use crate::shared_map::SharedMap;

/// The links to all nodes. Each incarnation (process) of a node has its own entry.
#[derive(Debug)]
pub(crate) struct NodeLinks {
    dialer: Arc<Dialer>,
    /// This host's boot id. Only nodes with the same one can be reached by `local`.
    host: Option<String>,
    by_node: SharedMap<(NodeId, Incarnation), Arc<NodeLink>>,
}

/// How nodes are dialed.
#[derive(Debug)]
struct Dialer {
    adapter: Arc<Adapter>,
    endpoints: Vec<IoEndpoint>,
    /// The background tasks of the callers' runtime.
    background: Background,
    connect_timeout: Duration,
    tcp: TcpMode,
}

/// All connections to one incarnation of a node.
pub(crate) struct NodeLink {
    pub(crate) route: Arc<NodeRoute>,
    dialer: Arc<Dialer>,
    /// The QUIC link and the TCP connections of each endpoint.
    pub(super) links: Box<[PeerLink]>,
    /// Answers received on all links. It distinguishes a slow node from a silent one.
    answers: AtomicU64,
    /// Counts the finished reads of replicated sealed rows, on any path. While the count grows, a
    /// waiting read treats the node as slow and does not switch to another replica.
    pub(crate) reads_ended: AtomicU64,
    requests: AtomicU64,
    /// The choice among all paths for frames.
    pub(super) chooser: Mutex<Chooser>,
    /// The observed cost of pulls over `quic`.
    pub(crate) observed: Observed,
    /// The node's round-trip time. Locked during a measurement.
    pub(super) distance: tokio::sync::Mutex<Distance>,
    /// The state of the `local` path: the node's Unix socket and its mapped memory.
    pub(crate) local: LocalNode,
    pub(crate) rdma: RdmaNode,
    pub(crate) tcp: TcpNode,
}

impl fmt::Debug for NodeLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeLink")
            .field("node", &self.route.name)
            .finish_non_exhaustive()
    }
}

impl NodeLinks {
    pub(crate) fn new(
        endpoints: Vec<IoEndpoint>,
        background: Background,
        settings: &ClientSettings,
    ) -> Self {
        let config = &settings.config;
        let runtime = |endpoint: &IoEndpoint| endpoint.quic.background().runtime().clone();
        let dialer = Dialer {
            adapter: Arc::new(Adapter::new(
                config,
                endpoints.iter().map(runtime).collect(),
            )),
            endpoints,
            background,
            connect_timeout: config.connect_timeout,
            tcp: settings.tcp,
        };
        Self {
            dialer: Arc::new(dialer),
            host: boot_id(),
            by_node: SharedMap::default(),
        }
    }

    /// This host's boot id.
    pub(crate) fn host(&self) -> Option<&str> {
        self.host.as_deref()
    }

    pub(crate) fn adapter(&self) -> &Arc<Adapter> {
        &self.dialer.adapter
    }

    /// Closes all RDMA sessions, so that the nodes can free their queue pairs at once.
    pub(crate) async fn close_rdma(&self, deadline: Instant) {
        let nodes: Vec<Arc<NodeLink>> = self.by_node.iter().map(|node| node.clone()).collect();
        let close = |to: Arc<NodeLink>| async move {
            join(
                to.rdma.reads.close(&to, deadline),
                to.rdma.frames.close(&to, deadline),
            )
            .await
        };
        join_all(nodes.into_iter().map(close)).await;
    }

    /// Closes the idle TCP connections to all nodes.
    pub(crate) fn close_tcp(&self) {
        self.by_node.iter().for_each(|node| node.close_tcp());
    }

    /// The sockets of the client's own threads.
    pub(crate) fn of_io_threads(&self) -> impl Iterator<Item = &Endpoint> {
        let own = self
            .dialer
            .endpoints
            .iter()
            .filter(|endpoint| endpoint.thread.is_some());
        own.map(|endpoint| &endpoint.quic)
    }

    /// Returns the entry for a node, and creates it if needed. This does not dial.
    pub(crate) fn to(&self, route: &Arc<NodeRoute>) -> Arc<NodeLink> {
        let key = (route.id, route.incarnation);
        if let Some(found) = self
            .by_node
            .get(&key)
            .filter(|l| l.route.address == route.address)
        {
            found.local.offered(route, self.host.as_deref());
            return found.clone();
        }
        let earlier = self
            .by_node
            .iter()
            .find_map(|link| (link.route.id == route.id).then(|| link.clone()));
        // Drop the node's earlier incarnations. Their links close when their last call ends.
        self.by_node
            .retain(|(node, incarnation), _| *node != route.id || *incarnation > route.incarnation);
        let earlier_tcp = earlier.as_ref().map(|link| &link.tcp);
        let tcp = TcpNode::new(route, self.dialer.tcp, earlier_tcp);
        let link = |endpoint: &IoEndpoint| {
            let role = Role::Node;
            let name = Some(route.name.to_string());
            let expected = Expected { role, name };
            let timeout = self.dialer.connect_timeout;
            let tcp = Arc::clone(&tcp.path);
            PeerLink::with_tcp(&endpoint.quic, &route.address, expected, timeout, tcp)
        };
        let made = Arc::new(NodeLink {
            route: route.clone(),
            dialer: self.dialer.clone(),
            links: self.dialer.endpoints.iter().map(link).collect(),
            answers: AtomicU64::new(0),
            reads_ended: AtomicU64::new(0),
            requests: AtomicU64::new(1),
            chooser: Mutex::default(),
            observed: Observed::default(),
            distance: tokio::sync::Mutex::default(),
            local: LocalNode::default(),
            rdma: RdmaNode::new(route, earlier.as_ref().map(|link| &link.rdma)),
            tcp,
        });
        made.local.offered(route, self.host.as_deref());
        self.by_node.insert(key, made.clone());
        made
    }
}

impl NodeLink {
    pub(crate) fn adapter(&self) -> &Arc<Adapter> {
        &self.dialer.adapter
    }

    pub(super) fn endpoint(&self, endpoint: usize) -> &IoEndpoint {
        &self.dialer.endpoints[endpoint]
    }

    /// Chooses the endpoint for the next frame: the first of the least loaded, so that a lightly
    /// loaded client stays on one link. If that endpoint has no link but another has, it is dialed
    /// in the background and the frame uses the other.
    pub(super) fn choose_endpoint(&self) -> usize {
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
    pub(super) async fn link(&self, endpoint: usize, deadline: Instant) -> Result<Link, NodeFault> {
        self.links[endpoint].get(deadline).await.map_err(fault_of)
    }

    /// Closes the idle TCP connections. The others close when their calls end.
    pub(super) fn close_tcp(&self) {
        self.links.iter().for_each(PeerLink::close_tcp);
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

    /// A number for the next request.
    pub(crate) fn next_request(&self) -> u64 {
        self.requests.fetch_add(1, Ordering::Relaxed)
    }

    /// The number of answers received so far, to be passed to [`NodeLink::timed_out`].
    pub(crate) fn answer_count(&self) -> u64 {
        self.answers.load(Ordering::Relaxed)
    }

    /// Counts an answer.
    pub(crate) fn answered(&self) {
        self.answers.fetch_add(1, Ordering::Relaxed);
    }

    /// Handles a timeout on `link`. If the node has answered no call meanwhile, the link is suspect
    /// and is dropped: the next call dials a new one, while calls in flight keep the old one.
    pub(crate) fn timed_out(&self, link: &Link, answers_before: u64) {
        if self.answer_count() == answers_before {
            self.forget(link);
        }
    }

    /// Drops the links of all endpoints to this node, unless `link` was already replaced. Otherwise
    /// a call to an unreachable node would time out once on each link.
    pub(crate) fn forget(&self, link: &Link) {
        let found = Vec::from_iter(self.links.iter().map(PeerLink::last));
        if found.iter().flatten().any(|found| found.is_same(link)) {
            let links = self.links.iter().zip(&found);
            links.for_each(|(own, found)| own.forget(found));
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
