//! Decides whether a pull should request the shards that are not mapped yet, and wait for them.

use std::sync::Arc;
use std::time::Instant;

use mneme_host::clock;
use mneme_host::sync::lock;

use super::MappedTable;
use crate::clock::{halfway, now_ns};
use crate::limits::FLUSH_WAITED_BYTES;
use crate::options::{PathChoice, Transport};
use crate::paths::choice::PathEstimate;
use crate::paths::cost::SOCKET_COST;
use crate::paths::frames::links::{NodeLink, NodeLinks};
use crate::router::Router;

/// What a pull should do about shards that are not mapped.
pub(crate) enum AttachDecision {
    Skip,
    /// Start mapping them in the background.
    InBackground,
    /// Map them, and wait for that until this time.
    Wait(Instant),
}

/// The parts of a map that this host can read in place.
#[derive(Debug)]
pub(super) struct ReachableNodes {
    map: Arc<Router>,
    /// The map's first node that is on this host.
    node: Option<Arc<NodeLink>>,
    /// Bytes that must be flushed from caches to map other hosts' pools that are not coherent.
    /// `None` if this host shares no pool with them.
    flush_bytes: Option<u64>,
}

impl MappedTable {
    fn find_reachable(&self, map: &Arc<Router>, links: &NodeLinks) -> ReachableNodes {
        let mut here = ReachableNodes {
            map: map.clone(),
            node: None,
            flush_bytes: None,
        };
        for route in &map.nodes {
            let node = links.to(route);
            if node.local.offer().is_some() {
                here.node.get_or_insert(node);
                continue;
            }
            for (offer, _) in self.pools_here(route) {
                node.local.pool.offer.get_or_init(|| offer.cost);
                let sum = here.flush_bytes.get_or_insert(0);
                *sum = sum.saturating_add(if offer.coherent { 0 } else { offer.bytes });
            }
        }
        here
    }

    /// Decides whether a pull maps shards in memory pools shared with other hosts, and waits for
    /// that. Such pools exist to be read directly, so the first pull waits. No pull waits for later
    /// attempts, because they follow a failure and the node may be unresponsive.
    fn decide_for_pools(
        &self,
        router: &Arc<Router>,
        flush_bytes: u64,
        deadline: Instant,
    ) -> AttachDecision {
        let is_first = self
            .of(router)
            .is_none_or(|m| m.shards.iter().all(Option::is_none));
        if self.breaker.is_suspended(now_ns()) {
            AttachDecision::Skip
        } else if is_first && !self.breaker.has_failed() && flush_bytes <= FLUSH_WAITED_BYTES {
            AttachDecision::Wait(halfway(deadline))
        } else {
            AttachDecision::InBackground
        }
    }

    /// Decides whether a pull of `keys` keys should request the shards that are not mapped.
    pub(crate) fn decide_attach(
        &self,
        links: &NodeLinks,
        router: &Arc<Router>,
        keys: usize,
        path: PathChoice,
        deadline: Instant,
    ) -> AttachDecision {
        if router.is_on_disk {
            return AttachDecision::Skip;
        }
        let is_of = |here: &Arc<ReachableNodes>| Arc::ptr_eq(&here.map, router);
        if !self.here.load().as_ref().is_some_and(is_of) {
            self.here
                .store(Some(Arc::new(self.find_reachable(router, links))));
        }
        let here = self.here.load();
        if let Some(flush_bytes) = here.as_ref().and_then(|here| here.flush_bytes) {
            let waited = if path == PathChoice::Local {
                0
            } else {
                flush_bytes
            };
            return self.decide_for_pools(router, waited, deadline);
        }
        let node = here.as_ref().and_then(|here| here.node.as_ref());
        let Some((node, cost)) = node.and_then(|node| Some((node, node.local.offer()?))) else {
            return AttachDecision::Skip;
        };
        let rests = self.breaker.is_suspended(now_ns());
        if path == PathChoice::Local && (!rests || self.of(router).is_none()) {
            return AttachDecision::Wait(deadline);
        }
        if rests {
            return AttachDecision::Skip;
        }
        let rows = keys as u64;
        let bytes = keys as u64 * u64::from(router.spec.row_bytes());
        let [socket, quic] = node.estimate_frames(rows, bytes);
        let frames = match socket.setup_ns {
            0 => socket.call_ns.min(quic.call_ns),
            _ => quic.call_ns,
        };
        // The map's set-up cost includes connecting the socket, which first needs a QUIC link.
        let (connected_us, dial_ns) = match socket.setup_ns {
            0 => (SOCKET_COST.setup_us, 0),
            _ => (0, quic.setup_ns),
        };
        let setup_ns = u64::from(cost.setup_us.saturating_sub(connected_us)) * 1000 + dial_ns;
        let ways = [
            PathEstimate {
                path: Transport::Local,
                // Not the observed time: one slow read must not keep the client from coming back.
                call_ns: cost.predict_ns(rows, bytes),
                setup_ns: setup_ns.max(1), // never 0, because shards are missing
            },
            PathEstimate {
                path: Transport::Quic,
                call_ns: frames,
                setup_ns: quic.setup_ns.min(socket.setup_ns),
            },
        ];
        if lock(&self.chooser).choose(&ways.map(Some)) != Some(Transport::Local) {
            return AttachDecision::Skip;
        }
        self.breaker.probe(now_ns());
        if ways[0].is_worth_waiting(deadline.saturating_duration_since(clock::now()), &ways[1]) {
            AttachDecision::Wait(deadline)
        } else {
            AttachDecision::InBackground
        }
    }
}
