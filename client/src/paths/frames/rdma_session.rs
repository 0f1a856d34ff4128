//! An RDMA session: *rails* (the queue pairs between one local and one remote port) to one node
//! process, either all for frames or all for READs. It is opened, renewed and closed over QUIC, and
//! ends as soon as one of its pairs fails.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::future::join_all;
use mneme_host::blocking::spawn_blocking;
use mneme_host::clock;
use mneme_host::sync::lock;
use mneme_net::rdma::{Pair, current_cpu};
use mneme_proto::rdma::{Purpose, RdmaRequest, RdmaResponse};

use super::quic::QuicNode;
use super::rdma_rail::{MakePairs, Rail, ask};
use super::rdma_routes::{FailedRoutes, Ports, names};
use crate::clock::now_ns;
use crate::error::NodeFault;
use crate::limits::{
    RDMA_FAILED_ROUTE_KEPT, RDMA_PORTS_COMPARED_EVERY, RDMA_ROUTE_ROUNDS, RDMA_STRIPED_BYTES,
};
use crate::paths::lease::Lease;

#[derive(Debug)]
pub(crate) struct RdmaSession<P> {
    /// The ports that were up when it was opened.
    pub(super) ports: Ports,
    /// At least one, the best first.
    pub(crate) rails: Vec<Rail<P>>,
    turn: AtomicUsize,
    /// The lease that must be valid for the result of a READ to be used.
    pub(crate) lease: Lease,
    pub(super) used_ns: AtomicU64,
    /// Whether a slow failure of this session has already been reported to the circuit breaker.
    pub(super) has_cost_time: AtomicBool,
}

impl<P: Pair> RdmaSession<P> {
    /// Opens a session. `None` if it is for frames, and the devices cannot receive any.
    pub(super) async fn open(
        to: &Arc<QuicNode>,
        ports: Ports,
        failed_routes: &FailedRoutes,
        make: MakePairs<P>,
        purpose: Purpose,
    ) -> Result<Option<Self>, NodeFault> {
        let rails = ports.open_rails(to, failed_routes, make, purpose).await?;
        Ok((!rails.is_empty()).then(|| Self {
            ports,
            rails,
            turn: AtomicUsize::new(0),
            lease: Lease::default(),
            used_ns: AtomicU64::new(now_ns()),
            has_cost_time: AtomicBool::new(false),
        }))
    }

    /// The rails for a call of this size: all for a large one, else the first near this thread.
    pub(crate) fn rails_for(&self, bytes: u64) -> Range<usize> {
        if self.rails.len() == 1 || bytes >= RDMA_STRIPED_BYTES {
            return 0..self.rails.len();
        }
        let cpu = current_cpu();
        let near = self
            .rails
            .iter()
            .position(|rail| rail.route.port.is_near(cpu))
            .unwrap_or(0);
        near..near + 1
    }

    /// The queue pair for the next frame. Large frames use the rails round-robin.
    pub(super) fn pair(&self, bytes: u64) -> &Arc<P> {
        let rails = &self.rails[self.rails_for(bytes)];
        rails[self.turn.fetch_add(1, Ordering::Relaxed) % rails.len()].pair()
    }

    /// Why the session has ended, if it has.
    pub(super) fn broken(&self) -> Option<&str> {
        self.rails.iter().find_map(Rail::broken)
    }

    fn pairs(&self) -> impl Iterator<Item = &P> {
        self.rails
            .iter()
            .flat_map(|rail| &rail.pairs)
            .map(Arc::as_ref)
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.pairs().any(|pair| pair.health().is_stalled())
    }

    /// Renews the session and its lease at the node. Returns whether that succeeded.
    pub(crate) async fn renew(self: &Arc<Self>, to: &Arc<QuicNode>, deadline: Instant) -> bool {
        let renew = |rail: &Rail<P>| ask(to, RdmaRequest::Renew { session: rail.id }, deadline);
        let sent_ns = now_ns();
        let mut shortest = [u32::MAX; 2];
        for answer in join_all(self.rails.iter().map(renew)).await {
            match answer {
                Ok(RdmaResponse::Lease {
                    sealed_ms,
                    mutable_ms,
                }) => {
                    shortest = [shortest[0].min(sealed_ms), shortest[1].min(mutable_ms)];
                }
                Ok(_) => {
                    self.close_pairs().await;
                    return false;
                }
                Err(_) => return false,
            }
        }
        let [sealed, mutable] = shortest.map(|ms| Duration::from_millis(ms.into()));
        self.lease.renewed(sent_ns, sealed, mutable);
        true
    }

    /// Closes the session's queue pairs, and tells the node.
    pub(super) async fn close(self: &Arc<Self>, to: &Arc<QuicNode>, deadline: Instant) {
        self.close_pairs().await;
        let close = |rail: &Rail<P>| ask(to, RdmaRequest::Close { session: rail.id }, deadline);
        // If a request is lost, the node drops the session once it is not renewed.
        join_all(self.rails.iter().map(close)).await;
    }

    async fn close_pairs(self: &Arc<Self>) {
        let session = self.clone();
        // If the task does not run, the pairs are closed when they are dropped.
        let _ = spawn_blocking(move || session.pairs().for_each(P::close)).await;
    }
}

/// Returns when a session should be reopened: the ports of either end have changed, or a failed
/// route that would be chosen works again. It keeps the session alive only during a check.
pub(super) async fn outdated<P: Pair>(
    node: Weak<QuicNode>,
    session: Weak<RdmaSession<P>>,
    failed_routes: Arc<FailedRoutes>,
    make: MakePairs<P>,
    purpose: Purpose,
) {
    let mut pause = RDMA_PORTS_COMPARED_EVERY;
    let mut probed = clock::now();
    loop {
        tokio::time::sleep(RDMA_PORTS_COMPARED_EVERY).await;
        let Some((to, session)) = node.upgrade().zip(session.upgrade()) else {
            return;
        };
        let first = &session.rails[0].route;
        if Ports::of(&to)
            .await
            .is_ok_and(|ports| ports != session.ports)
        {
            return lock(&failed_routes.0).clear();
        }
        if lock(&failed_routes.0).is_empty() || clock::since(probed) < pause {
            continue;
        }
        let mut missed = session.ports.routes(&to).await.unwrap_or_default();
        missed.retain(|route| {
            route.is_as_good_as(first) && lock(&failed_routes.0).contains_key(&names(route))
        });
        for route in missed.into_iter().take(RDMA_ROUTE_ROUNDS) {
            let names = names(&route);
            if let Ok(rail) = Rail::open(&to, make, purpose, route, true).await {
                lock(&failed_routes.0).remove(&names);
                return rail.close(&to).await;
            }
        }
        pause = RDMA_FAILED_ROUTE_KEPT.min(2 * pause);
        probed = clock::now();
    }
}
