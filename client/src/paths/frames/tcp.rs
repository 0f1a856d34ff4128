//! The `tcp` path: its cost, and when its frames are hedged. `mneme_net` pools its connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use mneme_host::clock;
use mneme_net::tcp::{TcpConnection, TcpMode};
use mneme_net::{Breaker, NoLink, PeerLink, TcpPath};
use mneme_proto::map::PathCost;

use super::quic::fault_of;
use crate::clock::{halfway, now_ns};
use crate::error::NodeFault;
use crate::limits::{ROUND_TRIP_SHORT, TCP_HEDGED_AFTER};
use crate::options::Transport;
use crate::paths::choice::PathEstimate;
use crate::paths::cost::Observed;
use crate::retry::Budget;
use crate::router::NodeRoute;

/// The state of the `tcp` path to one incarnation (process) of a node.
#[derive(Debug)]
pub(crate) struct TcpNode {
    /// Its mode is what both the node and this client allow.
    pub(crate) path: Arc<TcpPath>,
    pub(crate) cost: PathCost,
    pub(crate) observed: Observed,
    /// The budget for repeating late frames over QUIC.
    pub(super) hedges: Budget,
    /// When a pull last missed its deadline at this node, by `clock::boot_ns`; else 0.
    pub(crate) missed_ns: AtomicU64,
    /// The shortest time of any frame, which shows the delay of the link.
    shortest_ns: AtomicU64,
    /// Whether TCP has worked to this node before it restarted.
    had_worked: bool,
}

impl TcpNode {
    /// `allowed` is the client's mode. `earlier` is the state for the node's previous incarnation.
    pub(super) fn new(route: &NodeRoute, allowed: TcpMode, earlier: Option<&Self>) -> Self {
        let (offered, cost) = route.tcp.unwrap_or((TcpMode::Off, route.cost));
        Self {
            path: TcpPath::new(offered.min(allowed), Breaker::default()),
            cost,
            observed: Observed::default(),
            hedges: Budget::new(clock::now()),
            missed_ns: 0.into(),
            shortest_ns: u64::MAX.into(),
            had_worked: earlier.is_some_and(Self::has_worked),
        }
    }

    /// How frames travel on this path.
    pub(crate) fn transport(&self) -> Transport {
        match self.path.mode() {
            TcpMode::Clear => Transport::TcpClear,
            _ => Transport::Tcp,
        }
    }

    /// Whether a connection to this node has ever been opened. Until then, calls that require TCP
    /// do not fall back.
    pub(crate) fn has_worked(&self) -> bool {
        self.had_worked || self.path.has_opened()
    }

    pub(super) fn expect_ns(&self, rows: u64, bytes: u64) -> u64 {
        self.observed.expect_ns(&self.cost, rows, bytes)
    }

    /// The cost of a frame, unless TCP is suspended.
    pub(super) fn estimate(&self, rows: u64, bytes: u64, now_ns: u64) -> Option<PathEstimate> {
        let setup_us = u64::from(self.cost.setup_us) * u64::from(!self.path.is_open());
        (!self.path.breaker().is_suspended(now_ns)).then(|| PathEstimate {
            path: Transport::Tcp,
            call_ns: self.expect_ns(rows, bytes),
            setup_ns: setup_us * 1000,
        })
    }

    /// Whether a round trip takes so little time that a frame may wait for the one before it.
    pub(crate) fn is_near(&self) -> bool {
        self.shortest_ns.load(Ordering::Relaxed) <= ROUND_TRIP_SHORT.as_nanos() as u64
    }

    /// Records the answer to a frame of this size, with its time if that shows the path's cost.
    pub(super) fn answered(&self, rows: u64, bytes: u64, took_ns: Option<u64>) {
        if self.path.breaker().has_failed() {
            self.path.breaker().resume(now_ns());
        }
        self.hedges.earn();
        if let Some(took_ns) = took_ns {
            if took_ns < self.shortest_ns.load(Ordering::Relaxed) {
                self.shortest_ns.store(took_ns, Ordering::Relaxed);
            }
            // One call that was descheduled must not make the path look slow.
            let took_ns = took_ns.min(2 * self.expect_ns(rows, bytes));
            self.observed.record(&self.cost, rows, bytes, took_ns);
        }
    }

    /// Reserves a connection for a call that requires TCP, and opens one if there is none.
    ///
    /// # Errors
    /// If TCP has never worked to this node, and no connection can be opened.
    pub(super) async fn require(
        &self,
        route: &NodeRoute,
        link: &PeerLink,
        deadline: Instant,
    ) -> Result<Option<TcpConnection>, NodeFault> {
        if !self.has_worked() {
            if self.path.mode() == TcpMode::Off {
                let why = match route.tcp {
                    Some(_) => "this client's configuration says `tcp = \"off\"`",
                    None => "the node does not offer it: see `mneme status` and the node's log",
                };
                return Err(fault_of(NoLink::NoTcp(why.into())));
            }
            link.try_tcp(deadline).await.map_err(fault_of)?;
        }
        let until = halfway(deadline).min(clock::now() + TCP_HEDGED_AFTER);
        loop {
            let next = link.next_tcp(deadline).await;
            if next.is_some() || !link.may_open_tcp() || link.try_tcp(until).await.is_err() {
                return Ok(next);
            }
        }
    }
}
