//! The `tcp` path: its cost, and connections from the pools beside the QUIC links.
//!
//! The first pulls on a connection are slow, so TCP gets a trial of some pulls before it is
//! compared with QUIC. If it goes unused for a while, it gets another trial.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mneme_host::clock;
use mneme_net::tcp::{TcpConnection, TcpMode};
use mneme_net::{Breaker, Connection, NoLink, PeerLink, TcpPath};
use mneme_proto::map::PathCost;

use super::Outgoing;
use super::chosen::{ChosenPath, Reserved};
use super::links::{NodeLink, fault_of};
use crate::clock::{halfway, now_ns};
use crate::error::NodeFault;
use crate::limits::{
    DIRECT_WAIT, TCP_HEDGED_AFTER, TCP_HEDGED_TIMES_USUAL, TCP_RETRIED_AFTER, TCP_TRIAL_PULLS,
};
use crate::options::{PathChoice, Transport};
use crate::paths::choice::PathEstimate;
use crate::paths::cost::Observed;
use crate::router::NodeRoute;

/// The state of the `tcp` path to one incarnation (process) of a node.
#[derive(Debug)]
pub(crate) struct TcpNode {
    /// Its mode is what both the node and this client allow.
    pub(crate) path: Arc<TcpPath>,
    pub(crate) cost: PathCost,
    pub(crate) observed: Observed,
    /// The circuit breaker for blocking pulls that bypass the runtime.
    pub(crate) direct: Breaker,
    trial: Trial,
    /// Whether TCP has worked to this node before it restarted.
    had_worked: bool,
}

#[derive(Debug, Default)]
struct Trial {
    /// Pulls that were measured since the last trial began.
    measured: AtomicU32,
    /// When TCP last carried a call.
    used_ns: AtomicU64,
}

impl Trial {
    fn measured(&self, now_ns: u64) -> u32 {
        let unused_ns = now_ns.saturating_sub(self.used_ns.load(Ordering::Relaxed));
        let is_recent = Duration::from_nanos(unused_ns) <= TCP_RETRIED_AFTER;
        self.measured.load(Ordering::Relaxed) * u32::from(is_recent)
    }

    /// Returns TCP's cost for the ranking of paths: `call_ns`, capped during a trial at 75 % of
    /// `quic_ns`. The cap makes TCP win, because the ranking switches paths only to save 20 %.
    fn weigh(&self, call_ns: u64, quic_ns: u64, now_ns: u64) -> u64 {
        match self.measured(now_ns) < TCP_TRIAL_PULLS {
            true => call_ns.min(quic_ns / 4 * 3),
            false => call_ns,
        }
    }

    /// Records an answer over TCP. A race may lose a count, which only lengthens the trial.
    fn answered(&self, is_measured: bool, now_ns: u64) {
        let measured = TCP_TRIAL_PULLS.min(self.measured(now_ns) + u32::from(is_measured));
        self.measured.store(measured, Ordering::Relaxed);
        self.used_ns.store(now_ns, Ordering::Relaxed);
    }
}

impl TcpNode {
    /// `allowed` is the client's mode. `earlier` is the state for the node's previous incarnation.
    pub(super) fn new(route: &NodeRoute, allowed: TcpMode, earlier: Option<&Self>) -> Self {
        let (offered, cost) = route.tcp.unwrap_or((TcpMode::Off, route.cost));
        Self {
            path: TcpPath::new(offered.min(allowed), Breaker::default()),
            cost,
            observed: Observed::default(),
            direct: Breaker::default(),
            trial: Trial::default(),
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

    /// The cost of a frame that takes `quic_ns` over QUIC, unless TCP is suspended.
    pub(super) fn estimate(
        &self,
        rows: u64,
        bytes: u64,
        quic_ns: u64,
        now_ns: u64,
    ) -> Option<PathEstimate> {
        let setup_us = u64::from(self.cost.setup_us) * u64::from(!self.path.is_open());
        (!self.path.breaker().is_suspended(now_ns)).then(|| PathEstimate {
            path: Transport::Tcp,
            call_ns: (self.trial).weigh(self.expect_ns(rows, bytes), quic_ns, now_ns),
            setup_ns: setup_us * 1000,
        })
    }

    /// How long a frame may take before it is repeated over QUIC.
    pub(super) fn hedge_delay(&self, send: &Outgoing) -> Duration {
        let usual = Duration::from_nanos(self.expect_ns(send.rows, send.bytes));
        TCP_HEDGED_AFTER.max(usual * TCP_HEDGED_TIMES_USUAL)
    }

    /// Records the answer to a frame of this size, with its time if that shows the path's cost.
    pub(crate) fn answered(&self, rows: u64, bytes: u64, took_ns: Option<u64>) {
        let now_ns = now_ns();
        self.path.breaker().resume(now_ns);
        self.trial.answered(took_ns.is_some(), now_ns);
        if let Some(took_ns) = took_ns {
            // One call that was descheduled must not make the path look slow.
            let took_ns = took_ns.min(2 * self.expect_ns(rows, bytes));
            self.observed.record(&self.cost, rows, bytes, took_ns);
        }
    }
}

impl NodeLink {
    /// Whether a frame with this path choice should consider TCP at all.
    pub(crate) fn may_take_tcp(&self, path: PathChoice) -> bool {
        match path {
            PathChoice::Auto => self.tcp.path.mode() != TcpMode::Off && !self.is_local(),
            PathChoice::Tcp => true,
            PathChoice::Local | PathChoice::Quic | PathChoice::Rdma => false,
        }
    }

    /// Whether a pull may use TCP directly, bypassing the runtime. False if I/O threads own the
    /// connections, or if the pull could use mapped memory or RDMA, which the bypass never tries.
    pub(crate) fn has_only_frames(&self, path: PathChoice) -> bool {
        let has_others = self.local.load_cost().is_some() || self.may_take_rdma(path);
        self.may_take_tcp(path)
            && (path == PathChoice::Tcp || !has_others)
            && self.endpoint(0).thread.is_none()
    }

    /// Reserves an idle connection for a pull without the runtime, if TCP is the best path for a
    /// frame of this size and usually takes far less than [`DIRECT_WAIT`] for it.
    pub(crate) fn direct_tcp(
        &self,
        path: PathChoice,
        rows: u64,
        bytes: u64,
    ) -> Option<TcpConnection> {
        let usual = Duration::from_nanos(self.tcp.expect_ns(rows, bytes));
        let is_quick = usual * TCP_HEDGED_TIMES_USUAL <= DIRECT_WAIT;
        if !is_quick || self.tcp.direct.is_suspended(now_ns()) {
            return None;
        }
        let is_best = || self.best_for_frames(rows, bytes) == Some(Transport::Tcp);
        (path == PathChoice::Tcp || is_best()).then(|| self.links[0].idle_tcp())?
    }

    /// Checks whether a pull of one row would take TCP now, and says why or why not.
    pub(crate) fn tcp_verdict(
        &self,
        path: PathChoice,
        bytes: u64,
    ) -> Result<(Transport, &'static str), &'static str> {
        let tcp = &self.tcp.path;
        let transport = self.tcp.transport();
        let is_limited = || self.links.iter().any(|l| l.tcp_limit_reached().is_some());
        match path {
            _ if tcp.mode() == TcpMode::Off => Err("the configuration forbids it"),
            PathChoice::Local | PathChoice::Quic | PathChoice::Rdma => {
                Err("the configuration asks for another path")
            }
            PathChoice::Auto if self.is_local() => Err("dearer"),
            _ if !tcp.is_open() && is_limited() => {
                Err("a limit on connections or open files was reached")
            }
            _ if tcp.breaker().has_failed() => Err("it failed: is the node's port open for TCP?"),
            PathChoice::Tcp => Ok((transport, "the configuration says so")),
            _ if !tcp.is_open() => Err("not worth its set-up yet"),
            _ if self.best_for_frames(1, bytes) != Some(Transport::Tcp) => Err("dearer"),
            _ => Ok((transport, "cheaper than quic")),
        }
    }

    pub(super) fn tcp_failed(&self) {
        self.links.iter().for_each(PeerLink::tcp_failed);
    }

    /// Reserves an idle connection. If there is none, one is opened for later calls.
    pub(super) fn ready_tcp(&self) -> Option<(Connection, ChosenPath)> {
        let endpoint = self.choose_endpoint();
        chosen(self.links[endpoint].ready_tcp(), endpoint)
    }

    /// Reserves a connection for a call that requires TCP, and waits for a new one if none is idle.
    ///
    /// # Errors
    /// If TCP has never worked to this node, and no connection can be opened.
    pub(super) async fn require_tcp(&self, deadline: Instant) -> Reserved {
        let endpoint = self.choose_endpoint();
        let connection = match self.links[endpoint].idle_tcp() {
            None => Box::pin(self.open_tcp(&self.links[endpoint], deadline)).await?,
            idle => idle,
        };
        Ok(chosen(connection, endpoint))
    }

    async fn open_tcp(
        &self,
        link: &PeerLink,
        deadline: Instant,
    ) -> Result<Option<TcpConnection>, NodeFault> {
        if !self.tcp.has_worked() {
            if self.tcp.path.mode() == TcpMode::Off {
                return Err(no_tcp(match self.route.tcp {
                    Some(_) => "this client's configuration says `tcp = \"off\"`",
                    None => "the node does not offer it: see `mneme status` and the node's log",
                }));
            }
            link.try_tcp(deadline).await.map_err(fault_of)?;
            if let Some(idle) = link.idle_tcp() {
                return Ok(Some(idle));
            }
        }
        let until = halfway(deadline).min(clock::now() + TCP_HEDGED_AFTER);
        Ok(link.new_tcp(until).await)
    }
}

fn chosen(connection: Option<TcpConnection>, endpoint: usize) -> Option<(Connection, ChosenPath)> {
    Some((Connection::Tcp(connection?), ChosenPath::Tcp { endpoint }))
}

fn no_tcp(why: &str) -> NodeFault {
    fault_of(NoLink::NoTcp(why.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slower_tcp_is_left_after_its_trial_and_tried_again_later() {
        let trial = Trial::default();
        let replaces_quic = |tcp_ns, now_ns| trial.weigh(tcp_ns, 500, now_ns) < 400;
        for begun_ns in [0, TCP_RETRIED_AFTER.as_nanos() as u64 + 1] {
            for _ in 0..TCP_TRIAL_PULLS {
                assert!(replaces_quic(2000, begun_ns));
                trial.answered(false, begun_ns);
                trial.answered(true, begun_ns);
            }
            assert!(replaces_quic(200, begun_ns) && !replaces_quic(2000, begun_ns));
        }
    }
}
