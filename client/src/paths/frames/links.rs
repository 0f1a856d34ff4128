//! The client's links to all nodes, each with the state of all paths to its node.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::future::{join, join_all};
use mneme_net::local::boot_id;
use mneme_net::{Endpoint, Identity, LinkOptions, PeerLink};
use mneme_proto::ids::{Incarnation, NodeId};

use super::coalescer::Coalescer;
use super::io_threads::IoEndpoint;
use super::probes::Probes;
use super::quic::{Dialer, QuicNode};
use super::rdma_path::RdmaNode;
use super::requests::Requests;
use super::socket::LocalNode;
use super::tcp::TcpNode;
use crate::clock::now_ns;
use crate::error::ClientError;
use crate::lateness::Strikes;
use crate::limits::{
    COALESCED_FRAME, OVERLOAD_PROBED_AFTER, OVERLOAD_WATCHED, TCP_HEDGED_AFTER,
    TCP_HEDGED_TIMES_USUAL, TCP_LATE_ANSWER_TRUSTED,
};
use crate::options::{PathChoice, Transport};
use crate::overload::Load;
use crate::paths::adapter::Adapter;
use crate::paths::choice::Chooser;
use crate::router::NodeRoute;
use crate::settings::ClientSettings;
use crate::shared_map::SharedMap;
use crate::stats::NodeStats;

/// The links to all nodes. Each incarnation (process) of a node has its own entry.
#[derive(Debug)]
pub(crate) struct NodeLinks {
    dialer: Arc<Dialer>,
    /// This host's boot id. Only nodes with the same one can be reached by `local`.
    host: Option<String>,
    by_node: SharedMap<(NodeId, Incarnation), Arc<NodeLink>>,
}

/// All connections to one incarnation of a node.
pub(crate) struct NodeLink {
    pub(crate) route: Arc<NodeRoute>,
    /// One for each [`PathChoice`].
    pub(crate) coalescers: [Arc<Coalescer<Requests>>; PathChoice::Tcp as usize + 1],
    /// The choice among all paths for frames.
    pub(super) chooser: Mutex<Chooser>,
    /// For each [`PathChoice`], whether the node has lacked that path on a new link.
    pub(super) lacks_path: [AtomicBool; PathChoice::Tcp as usize + 1],
    pub(crate) probes: Probes,
    pub(crate) strikes: Mutex<Strikes>,
    pub(crate) load: Arc<Load>,
    pub(crate) quic: Arc<QuicNode>,
    /// The state of the `local` path: the node's Unix socket and its mapped memory.
    pub(crate) local: Arc<LocalNode>,
    pub(crate) rdma: RdmaNode,
    pub(crate) tcp: TcpNode,
    /// All incarnations of the node share them.
    pub(crate) counts: Arc<NodeCounts>,
}

/// What [`NodeStats`] are made from.
#[derive(Debug, Default)]
pub(crate) struct NodeCounts {
    /// One more than the [`Transport`] of the latest pull or push request; 0 before the first.
    path: AtomicU8,
    quic_requests: AtomicU64,
    pub(crate) retries: AtomicU64,
    pub(crate) slow_calls: AtomicU64,
}

impl NodeCounts {
    /// Records the path of a pull or push request.
    pub(super) fn count_request(&self, path: Transport) {
        if self.path.load(Ordering::Relaxed) != path as u8 + 1 {
            self.path.store(path as u8 + 1, Ordering::Relaxed);
        }
        if path == Transport::Quic {
            self.quic_requests.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn path(&self) -> Option<&'static str> {
        use Transport::{Local, Quic, Rdma, Tcp, TcpClear};
        let latest = self.path.load(Ordering::Relaxed);
        let mut all = [Local, Rdma, Quic, Tcp, TcpClear].into_iter();
        all.find(|own| *own as u8 + 1 == latest)
            .map(Transport::word)
    }
}

impl NodeLink {
    /// Whether a request has lately missed its deadline there, and no answer has come.
    pub(crate) fn is_silent(&self, now_ns: u64) -> bool {
        let missed_ns = self.tcp.missed_ns.load(Ordering::Relaxed);
        now_ns < missed_ns + OVERLOAD_WATCHED.as_nanos() as u64 && self.load.is_unheard(now_ns)
    }

    /// Whether a late answer has come near the end of a request that has `waited`. If all calls are
    /// late, nothing else shows that the node answers.
    pub(crate) fn has_drained(&self, waited: Duration, now_ns: u64) -> bool {
        let lately = (waited / 2).max(OVERLOAD_PROBED_AFTER);
        self.quic.drained_ns() + lately.as_nanos() as u64 > now_ns
    }

    /// How long a frame over TCP that has the time `left` may take before it is repeated over QUIC.
    pub(super) fn tcp_hedge_delay(
        &self,
        size: [u64; 2],
        reads_disk: bool,
        left: Duration,
    ) -> Duration {
        let missed_ns = self.tcp.missed_ns.load(Ordering::Relaxed);
        // If TCP has delivered an answer after its deadline, the node is slow and the path is fine.
        let is_slow = missed_ns > 0
            && now_ns() < missed_ns + TCP_LATE_ANSWER_TRUSTED.as_nanos() as u64
            && self.quic.drained_ns() > missed_ns;
        let early = if is_slow { left } else { left / 2 };
        let longest = if reads_disk { left } else { TCP_HEDGED_AFTER };
        // If answers usually take that long, a second request would make it worse.
        let usual = Duration::from_nanos(self.tcp.expect_ns(size[0], size[1]));
        early.min(longest).max(usual * TCP_HEDGED_TIMES_USUAL)
    }
}

impl fmt::Debug for NodeLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeLink")
            .field("node", &self.route.name)
            .finish_non_exhaustive()
    }
}

impl NodeLinks {
    /// Opens the client's sockets. Returns the links, and the endpoint of the current runtime.
    pub(crate) fn new(
        identity: Identity,
        settings: &ClientSettings,
    ) -> Result<(Self, Endpoint), ClientError> {
        let config = &settings.config;
        let options = LinkOptions {
            segmentation_offload: config.segmentation_offload,
            ..LinkOptions::default()
        };
        let endpoint = Endpoint::dialer(identity, options.clone()).map_err(ClientError::Socket)?;
        let endpoints = IoEndpoint::all(config, &endpoint, &options)?;
        let runtime = |endpoint: &IoEndpoint| endpoint.quic.background().runtime().clone();
        let runtimes = endpoints.iter().map(runtime).collect();
        let dialer = Dialer {
            adapter: Arc::new(Adapter::new(config, runtimes)),
            endpoints,
            background: endpoint.background().clone(),
            connect_timeout: config.connect_timeout,
            tcp: settings.tcp,
        };
        let links = Self {
            dialer: Arc::new(dialer),
            host: boot_id(),
            by_node: SharedMap::default(),
        };
        Ok((links, endpoint))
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
            let reads = to.rdma.reads.close(&to.quic, deadline);
            join(reads, to.rdma.frames.close(&to.quic, deadline)).await
        };
        join_all(nodes.into_iter().map(close)).await;
    }

    /// The statistics of each node, by its name.
    pub(crate) fn stats(&self) -> BTreeMap<String, NodeStats> {
        let stats = |counts: &NodeCounts| NodeStats {
            path: counts.path(),
            quic_requests: counts.quic_requests.load(Ordering::Relaxed),
            retries: counts.retries.load(Ordering::Relaxed),
            slow_calls: counts.slow_calls.load(Ordering::Relaxed),
        };
        let all = self.by_node.iter();
        all.map(|node| (node.route.name.to_string(), stats(&node.counts)))
            .collect()
    }

    pub(crate) fn is_any_silent(&self, now_ns: u64) -> bool {
        self.by_node.iter().any(|node| node.is_silent(now_ns))
    }

    /// Closes the idle TCP connections to all nodes.
    pub(crate) fn close_tcp(&self) {
        for node in self.by_node.iter() {
            node.quic.links.iter().for_each(PeerLink::close_tcp);
        }
    }

    /// The sockets of the client's own threads.
    pub(crate) fn of_io_threads(&self) -> impl Iterator<Item = &Endpoint> {
        let all = self.dialer.endpoints.iter();
        all.filter_map(|own| own.thread.is_some().then_some(&own.quic))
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
        self.by_node.retain(|(node, incarnation), _| {
            *node != route.id || *incarnation >= route.incarnation
        });
        let earlier_tcp = earlier.as_ref().map(|link| &link.tcp);
        let tcp = TcpNode::new(route, self.dialer.tcp, earlier_tcp);

        let quic = Arc::new(QuicNode::new(route, &self.dialer, &tcp.path));
        let made = Arc::new(NodeLink {
            route: route.clone(),
            coalescers: std::array::from_fn(|_| Coalescer::new(COALESCED_FRAME)),
            chooser: Mutex::default(),
            lacks_path: Default::default(),
            probes: Probes::default(),
            strikes: Mutex::default(),
            load: Arc::default(),
            quic,
            local: Arc::default(),
            rdma: RdmaNode::new(route, earlier.as_ref().map(|link| &link.rdma)),
            tcp,
            counts: earlier.map(|link| link.counts.clone()).unwrap_or_default(),
        });
        made.local.offered(route, self.host.as_deref());
        // Threads that race here must end up with the same links.
        let mut entry = self.by_node.entry(key).or_insert_with(|| made.clone());
        if entry.route.address != route.address {
            *entry = made;
        }
        entry.clone()
    }
}
