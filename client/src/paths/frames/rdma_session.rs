//! An RDMA session: queue pairs to one incarnation of a node, either all for frames or all for
//! READs. It is opened, renewed and closed over QUIC, and ends as soon as one of its pairs fails.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use mneme_net::rdma::{Pair, RdmaError, Unconnected};
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::ids::TableId;
use mneme_proto::rdma::{PairAddress, RdmaRequest, RdmaResponse};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::control::{ControlFault, response};
use super::links::NodeLink;
use super::{Outgoing, quic};
use crate::clock::now_ns;
use crate::error::NodeFault;
use crate::limits::CONNECT_TIMEOUT;
use crate::options::Transport;
use crate::paths::adapter::Adapter;
use crate::paths::lease::Lease;

/// Creates the client's ends of a session's queue pairs.
pub(super) type MakePairs<P> = fn(&Adapter) -> Result<Vec<Unconnected<P>>, RdmaError>;

#[derive(Debug)]
pub(crate) struct RdmaSession<P> {
    pub(crate) id: u64,
    /// The version of the wire that the node speaks.
    pub(super) wire_version: u16,
    /// One for each I/O thread.
    pairs: Vec<P>,
    turn: AtomicUsize,
    /// The lease that must be valid for the result of a READ to be used.
    pub(crate) lease: Lease,
    pub(super) used_ns: AtomicU64,
    /// Whether a slow failure of this session has already been reported to the circuit breaker.
    pub(super) has_cost_time: AtomicBool,
}

/// The fault for a node that cannot be reached over RDMA.
pub(crate) fn no_path(why: impl ToString) -> NodeFault {
    NodeFault::NoPath {
        path: Transport::Rdma.word(),
        why: why.to_string(),
    }
}

/// Sends an RDMA control request over QUIC.
pub(crate) async fn ask(
    to: &Arc<NodeLink>,
    request: RdmaRequest,
    deadline: Instant,
) -> Result<RdmaResponse, NodeFault> {
    let send = Outgoing::control(&NodeRequest::Rdma(request));
    match response(quic::exchange(to, send, deadline).await) {
        Ok(NodeResponse::Rdma(response)) => Ok(response),
        Ok(_) => Err(unexpected()),
        Err(ControlFault::Refused(refusal)) => Err(NodeFault::Refused(refusal)),
        Err(ControlFault::Node(fault)) => Err(fault),
    }
}

fn unexpected() -> NodeFault {
    NodeFault::Malformed("the node answered something else than was asked".into())
}

/// Runs a blocking device operation on tokio's blocking pool.
async fn in_device<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RdmaError> + Send + 'static,
) -> Result<T, NodeFault> {
    spawn_blocking(work)
        .await
        .map_err(no_path)?
        .map_err(no_path)
}

/// Connects queue pairs, and probes that they reach their peers.
async fn connect<P: Pair>(
    own: Vec<Unconnected<P>>,
    peers: Vec<PairAddress>,
) -> Result<Vec<P>, NodeFault> {
    let connect = move || {
        own.into_iter()
            .zip(peers)
            .map(|(pair, peer)| pair.connect(&peer))
            .collect()
    };
    let pairs: Vec<P> = in_device(connect).await?;
    let probed = timeout(CONNECT_TIMEOUT, try_join_all(pairs.iter().map(P::probe))).await;
    probed
        .unwrap_or(Err(RdmaError::Deadline))
        .map_err(|error| {
            no_path(format!(
                "{error}: compare the GIDs that `mneme doctor` chooses on both hosts"
            ))
        })?;
    Ok(pairs)
}

impl<P: Pair> RdmaSession<P> {
    /// Opens a session. If `reads` names a table, the session is for READs.
    pub(super) async fn open(
        to: &Arc<NodeLink>,
        make: MakePairs<P>,
        reads: Option<TableId>,
    ) -> Result<Self, NodeFault> {
        let (adapter, soon) = (to.adapter().clone(), || Instant::now() + CONNECT_TIMEOUT);
        let own = in_device(move || make(&adapter)).await?;
        let wire_version = to.link(to.choose_port(), soon()).await?.version();
        let pairs = own.iter().map(Unconnected::address).collect();
        let (id, peers) = match ask(to, RdmaRequest::Connect { pairs, reads }, soon()).await? {
            RdmaResponse::Connected { session, pairs } if pairs.len() == own.len() => {
                (session, pairs)
            }
            RdmaResponse::Unavailable { why } => {
                return Err(no_path(format!("at the node: {why}")));
            }
            _ => return Err(unexpected()),
        };
        let pairs = connect(own, peers).await;
        if pairs.is_err() {
            // If this request is lost, the node drops the session once it is not renewed.
            let _ = ask(to, RdmaRequest::Close { session: id }, soon()).await;
        }
        Ok(Self {
            id,
            wire_version,
            pairs: pairs?,
            turn: AtomicUsize::new(0),
            lease: Lease::default(),
            used_ns: AtomicU64::new(now_ns()),
            has_cost_time: AtomicBool::new(false),
        })
    }

    /// The pair for the next call.
    pub(crate) fn pair(&self) -> &P {
        &self.pairs[self.turn.fetch_add(1, Ordering::Relaxed) % self.pairs.len()]
    }

    /// Why the session has ended, if it has.
    pub(super) fn broken(&self) -> Option<&str> {
        self.pairs.iter().find_map(|pair| pair.health().broken())
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.pairs.iter().any(|pair| pair.health().is_stalled())
    }

    /// Renews the session and its lease at the node. Returns whether that succeeded.
    pub(crate) async fn renew(self: &Arc<Self>, to: &Arc<NodeLink>, deadline: Instant) -> bool {
        let (sent_ns, time) = (now_ns(), |ms: u32| Duration::from_millis(ms.into()));
        match ask(to, RdmaRequest::Renew { session: self.id }, deadline).await {
            Ok(RdmaResponse::Lease {
                sealed_ms,
                mutable_ms,
            }) => {
                self.lease
                    .renewed(sent_ns, time(sealed_ms), time(mutable_ms));
                return true;
            }
            Ok(_) => self.close_pairs().await,
            Err(_) => {}
        }
        false
    }

    /// Closes the session's queue pairs, and tells the node.
    pub(super) async fn close(self: &Arc<Self>, to: &Arc<NodeLink>, deadline: Instant) {
        self.close_pairs().await;
        // If this request is lost, the node drops the session once it is not renewed.
        let _ = ask(to, RdmaRequest::Close { session: self.id }, deadline).await;
    }

    async fn close_pairs(self: &Arc<Self>) {
        let session = self.clone();
        // If the task does not run, the pairs are closed when they are dropped.
        let _ = spawn_blocking(move || session.pairs.iter().for_each(P::close)).await;
    }
}
