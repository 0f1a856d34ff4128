//! A rail: the queue pairs between one port of the client and one port of a node. The node knows
//! each rail as a session of its own.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use futures::future::try_join_all;
use mneme_host::blocking::spawn_blocking;
use mneme_host::clock;
use mneme_net::rdma::{Device, Pair, RdmaError, Read, Route, Unconnected};
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::limits::RDMA_SESSION_PAIRS_MAX;
use mneme_proto::rdma::{PairAddress, Purpose, Qos, RdmaRequest, RdmaResponse, Window};
use tokio::time::timeout;

use super::quic::QuicNode;
use crate::error::NodeFault;
use crate::limits::{CONNECT_TIMEOUT, RDMA_PAIRS_PER_THREAD_MAX, RDMA_READS_UNDER_WAY};
use crate::options::Transport;
use crate::paths::adapter::{Adapter, NewPairs, Warning};

/// Creates the client's queue pairs of a rail on a device. The `usize` is the count per I/O thread.
pub(super) type MakePairs<P> = fn(&Adapter, &Device, usize) -> NewPairs<P>;

#[derive(Debug)]
pub(crate) struct Rail<P> {
    /// The id of the node's session.
    pub(crate) id: u64,
    pub(crate) route: Route,
    /// The first pair of each I/O thread, then the second of each, and so on.
    pub(super) pairs: Vec<Arc<P>>,
    threads: usize,
    turn: AtomicUsize,
    /// The memory that the node offers for READs, if the rail is for a test.
    pub(super) window: Option<Window>,
    /// The traffic class and service level of both ends.
    pub(super) qos: Qos,
}

/// Why a rail did not open.
#[derive(Debug)]
pub(super) struct RailFault {
    pub(super) why: NodeFault,
    /// Whether the node is out of queue pairs or memory.
    pub(super) is_full: bool,
}

impl From<NodeFault> for RailFault {
    fn from(why: NodeFault) -> Self {
        Self {
            why,
            is_full: false,
        }
    }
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
    to: &Arc<QuicNode>,
    request: RdmaRequest,
    deadline: Instant,
) -> Result<RdmaResponse, NodeFault> {
    match to.control(&NodeRequest::Rdma(request), deadline).await? {
        NodeResponse::Rdma(response) => Ok(response),
        _ => Err(unexpected()),
    }
}

pub(super) fn unexpected() -> NodeFault {
    NodeFault::Malformed("the node's response does not match the request".into())
}

/// Runs a blocking device operation on tokio's blocking pool.
pub(super) async fn in_device<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RdmaError> + Send + 'static,
) -> Result<T, NodeFault> {
    spawn_blocking(work)
        .await
        .map_err(no_path)?
        .map_err(no_path)
}

/// The deadline of one step of a set-up.
pub(super) fn soon() -> Instant {
    clock::now() + CONNECT_TIMEOUT
}

/// Connects queue pairs, and probes that they reach their peers. Pairs without a peer are dropped.
async fn connect<P: Pair>(
    own: Vec<Unconnected<P>>,
    peers: Vec<PairAddress>,
) -> Result<Vec<P>, NodeFault> {
    let connecting = own
        .into_iter()
        .zip(peers)
        .map(|(pair, peer)| pair.connect(&peer));
    let pairs: Vec<P> = in_device(move || connecting.collect()).await?;
    let probed = timeout(CONNECT_TIMEOUT, try_join_all(pairs.iter().map(P::probe))).await;
    if let Err(error) = probed.unwrap_or(Err(RdmaError::Deadline)) {
        let advice = "`mneme doctor --rdma-test NODE` shows which ports reach the node";
        return Err(no_path(format!("{error}: {advice}")));
    }
    Ok(pairs)
}

/// The number of queue pairs that each of `threads` I/O threads opens on a route.
fn pairs_per_thread(route: &Route, threads: usize) -> usize {
    // A card keeps only `reads_max` READs of one pair under way.
    RDMA_READS_UNDER_WAY
        .div_ceil(route.reads_max())
        .min(RDMA_PAIRS_PER_THREAD_MAX)
        .min(RDMA_SESSION_PAIRS_MAX / threads)
}

impl<P: Pair> Rail<P> {
    /// Opens a rail. A node that is short of queue pairs refuses one that `is_spare`.
    pub(super) async fn open(
        to: &Arc<QuicNode>,
        make: MakePairs<P>,
        purpose: Purpose,
        route: Route,
        is_spare: bool,
    ) -> Result<Self, RailFault> {
        let adapter = to.adapter().clone();
        let threads = to.adapter().threads();
        let way = route.clone();
        let per_thread = pairs_per_thread(&route, threads);
        let own = in_device(move || {
            let mut pairs = make(&adapter, &way.device, per_thread)?;
            let (offer, gid) = way.peer;
            for pair in &mut pairs {
                pair.aim(gid, offer.is_infiniband);
            }
            Ok(pairs)
        });
        let own = own.await?;
        let pairs = own.iter().map(Unconnected::address).collect();
        let request = RdmaRequest::Open {
            port: route.peer.0.name.clone(),
            pairs,
            needed: if is_spare { 0 } else { threads as u16 },
            purpose,
        };
        let (id, peers, window) = match ask(to, request, soon()).await? {
            RdmaResponse::Connected { session, pairs } => (session, pairs, None),
            RdmaResponse::Testing {
                session,
                pairs,
                window,
            } => (session, pairs, Some(window)),
            RdmaResponse::Unavailable { why, is_full } => {
                let why = no_path(format!("at the node: {why}"));
                return Err(RailFault { why, is_full });
            }
            _ => return Err(unexpected().into()),
        };
        let wanted = own[0].address().qos;
        let qos = peers.first().map_or(wanted, |peer| peer.qos.or(wanted));
        if wanted.or(qos) != qos {
            let what = "the node's traffic class and service level replace this client's: remove \
                        `tclass` and `sl` from the client's `rdma`, or use the node's values";
            to.adapter().warn(Warning::OtherQos, &to.route.name, what);
        }
        let pairs = if [own.len(), threads].contains(&peers.len()) {
            connect(own, peers).await
        } else {
            Err(unexpected())
        };
        if pairs.is_err() {
            // If this request is lost, the node drops the session once it is not renewed.
            let _ = ask(to, RdmaRequest::Close { session: id }, soon()).await;
        }
        Ok(Self {
            id,
            route,
            pairs: pairs?.into_iter().map(Arc::new).collect(),
            threads,
            turn: AtomicUsize::new(0),
            window,
            qos,
        })
    }

    /// Closes the pairs, and tells the node.
    pub(super) async fn close(self, to: &Arc<QuicNode>) {
        let session = self.id;
        // If the task does not run, the pairs are dropped all the same.
        let _ = spawn_blocking(move || drop(self)).await;
        // If this request is lost, the node drops the session once it is not renewed.
        let _ = ask(to, RdmaRequest::Close { session }, soon()).await;
    }

    /// The pair for the next call.
    pub(super) fn pair(&self) -> &Arc<P> {
        &self.pairs[self.turn.fetch_add(1, Ordering::Relaxed) % self.pairs.len()]
    }

    /// Splits `reads` evenly over as few of one thread's queue pairs as can run them all at once.
    pub(crate) fn spread<'a>(
        &'a self,
        reads: &'a [Read],
    ) -> impl Iterator<Item = (&'a P, &'a [Read])> {
        let per_thread = reads
            .len()
            .div_ceil(self.route.reads_max())
            .clamp(1, self.pairs.len() / self.threads);
        let first = self.turn.fetch_add(1, Ordering::Relaxed) % self.pairs.len();
        let pairs = (first..)
            .step_by(self.threads)
            .map(|at| &*self.pairs[at % self.pairs.len()]);
        pairs.zip(reads.chunks(reads.len().div_ceil(per_thread).max(1)))
    }

    /// Why the rail has ended, if it has.
    pub(super) fn broken(&self) -> Option<&str> {
        if self.route.device.has_ended() {
            return Some("its device was removed");
        }
        self.pairs.iter().find_map(|pair| pair.health().broken())
    }
}
