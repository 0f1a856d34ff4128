//! Opens, renews and closes the RDMA sessions with a node, and decides whether a pull uses READs.
//!
//! With the path `auto`, no call waits for a set-up. A session is opened in the background once it
//! would have paid for itself. READs are used while they are cheaper than frames on any path. With
//! the path `rdma`, calls wait for the session, and fail if RDMA has never worked to this node. In
//! both cases, later failures fall back to QUIC. With `rdma`, the first such call logs a warning.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use mneme_host::clock;
use mneme_host::sync::lock;
use mneme_net::background::boxed;
use mneme_net::rdma::{FramePair, Pair, ReadPair};
use mneme_net::{Breaker, SingleFlight};
use mneme_proto::map::PathCost;
use mneme_proto::rdma::Purpose;

use super::quic::QuicNode;
use super::rdma_rail::{MakePairs, soon};
use super::rdma_routes::{FailedRoutes, Ports};
use super::rdma_session::{RdmaSession, outdated};
use crate::clock::{halfway, now_ns};
use crate::error::NodeFault;
use crate::limits::{
    PATH_REST_FIRST, PATH_REST_MAX, RDMA_GIVEN_UP_AFTER, RDMA_PORTS_COMPARED_EVERY,
    RDMA_RENEWED_EVERY, RDMA_RETRIED_AFTER, RDMA_SLOW_FAILURE, RDMA_UNUSED_MAX,
};
use crate::options::Transport;
use crate::paths::adapter::{Adapter, Warning};
use crate::paths::choice::{Chooser, PathEstimate};
use crate::paths::cost::{Observed, RDMA_FRAME_COST};
use crate::router::NodeRoute;

/// The RDMA state for one incarnation (process) of a node. READs and frames use separate queue
/// pairs, because a stale remote key breaks the pair that it is used on.
#[derive(Debug)]
pub(crate) struct RdmaNode {
    pub(crate) reads: Arc<RdmaPath<ReadPair>>,
    pub(crate) frames: Arc<RdmaPath<FramePair>>,
    /// The choice between READs and frames.
    pub(super) chooser: Mutex<Chooser>,
    /// Why a call that required RDMA got no session for READs.
    reads_fault: Mutex<Option<NodeFault>>,
}

/// What both uses of RDMA have learned about a node.
#[derive(Debug, Clone)]
struct History {
    has_worked: Arc<AtomicBool>,
    failed_routes: Arc<FailedRoutes>,
}

impl RdmaNode {
    /// `earlier` is the state for the node's previous incarnation, if any.
    pub(super) fn new(route: &NodeRoute, earlier: Option<&Self>) -> Self {
        let history = History {
            has_worked: Arc::new(earlier.is_some_and(Self::has_worked).into()),
            failed_routes: Arc::default(),
        };
        let read_cost = route.rdma.unwrap_or(RDMA_FRAME_COST);
        Self {
            reads: RdmaPath::new(Adapter::read_pairs, read_cost, history.clone()),
            frames: RdmaPath::new(Adapter::frame_pairs, RDMA_FRAME_COST, history),
            chooser: Mutex::default(),
            reads_fault: Mutex::default(),
        }
    }

    /// Whether RDMA has ever worked to this node. Until then, calls that require RDMA do not fall
    /// back.
    pub(crate) fn has_worked(&self) -> bool {
        self.reads.history.has_worked.load(Ordering::Relaxed)
    }

    /// Stores why READs could not be set up, for the frames that replace them. A refusal is not
    /// stored, because the node would refuse a frame too.
    pub(crate) fn reads_failed(&self, why: NodeFault) {
        if why.is_final() || why.is_deadline() {
            *lock(&self.reads_fault) = Some(why);
        }
    }

    /// Lets a frame that requires RDMA, and has no session, take another path after a warning.
    ///
    /// # Errors
    /// The fault of the READs, if the cards take no frames and RDMA has never worked to this node.
    pub(super) fn leave(&self, to: &QuicNode) -> Result<(), NodeFault> {
        if !self.has_worked()
            && let Some(why) = lock(&self.reads_fault).clone()
        {
            return Err(why);
        }
        let (kind, why) = if self.frames.is_unsupported() {
            let why = "a card has no shared receive queue, so only READs use RDMA";
            (Warning::NoFrames, why)
        } else {
            let why = "RDMA has failed: try `mneme doctor --rdma-test NODE`";
            (Warning::RequiredPathLeft, why)
        };
        let what = format_args!("a call takes TCP or QUIC although its path is `rdma`: {why}");
        to.adapter().warn(kind, &to.route.name, what);
        Ok(())
    }
}

/// A call that could take RDMA.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Call {
    /// Whether the caller chose the `rdma` path explicitly.
    pub(crate) is_required: bool,
    pub(crate) purpose: Purpose,
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
    pub(crate) deadline: Instant,
}

/// The session and path statistics for one use of RDMA: either READs or frames.
#[derive(Debug)]
pub(crate) struct RdmaPath<P> {
    make: MakePairs<P>,
    history: History,
    session: ArcSwapOption<RdmaSession<P>>,
    opening: SingleFlight<Result<(), NodeFault>>,
    /// The circuit breaker for sessions that do not open.
    pub(crate) set_up: Breaker,
    /// When a set-up has last failed; 0 if none has.
    failed_ns: AtomicU64,
    /// The circuit breaker for sessions that open but then stall calls, for example on a fabric
    /// that drops large packets.
    pub(crate) flapping: Breaker,
    /// Until this time the active ports are assumed not to support this use of RDMA. Calls take
    /// another path, without a fault.
    unsupported_until_ns: AtomicU64,
    pub(crate) cost: PathCost,
    pub(crate) observed: Observed,
}

impl<P: Pair> RdmaPath<P> {
    fn new(make: MakePairs<P>, cost: PathCost, history: History) -> Arc<Self> {
        Arc::new(Self {
            make,
            history,
            session: ArcSwapOption::empty(),
            opening: SingleFlight::default(),
            set_up: Breaker::default(),
            failed_ns: AtomicU64::new(0),
            flapping: Breaker::default(),
            unsupported_until_ns: AtomicU64::new(0),
            cost,
            observed: Observed::default(),
        })
    }

    /// Records that a call from `begun_ns`, with this `deadline`, got an incomplete result from
    /// `session`. If the session is at fault and the failure was slow, this trips the circuit
    /// breaker.
    pub(crate) fn record_incomplete(
        &self,
        session: &RdmaSession<P>,
        begun_ns: u64,
        deadline: Instant,
    ) {
        let is_to_blame = session.broken().is_some() || session.is_stalled();
        let was_slow =
            now_ns() - begun_ns > RDMA_SLOW_FAILURE.as_nanos() as u64 || clock::now() >= deadline;
        if is_to_blame && was_slow && !session.has_cost_time.swap(true, Ordering::Relaxed) {
            self.flapping.failed(now_ns());
        }
    }

    fn live(&self) -> Option<Arc<RdmaSession<P>>> {
        self.session
            .load_full()
            .filter(|session| session.broken().is_none())
    }

    fn is_unsupported(&self) -> bool {
        let until_ns = self.unsupported_until_ns.load(Ordering::Relaxed);
        until_ns != 0 && now_ns() < until_ns
    }

    /// The cost of a call, unless this use of RDMA is known not to work now.
    pub(super) fn estimate(&self, rows: u64, bytes: u64, now_ns: u64) -> Option<PathEstimate> {
        let live = self.live();
        let works = match &live {
            Some(session) => !session.is_stalled(),
            None => !self.set_up.is_suspended(now_ns) && !self.flapping.is_suspended(now_ns),
        };
        (works && !self.is_unsupported()).then(|| PathEstimate {
            path: Transport::Rdma,
            call_ns: self.observed.expect_ns(&self.cost, rows, bytes),
            setup_ns: u64::from(self.cost.setup_us) * 1000 * u64::from(live.is_none()),
        })
    }

    /// Checks whether a pull would use RDMA now. `is_preferred` says whether RDMA ranks above the
    /// other paths. The error says why it would not be used.
    pub(crate) fn verdict(&self, is_preferred: bool) -> Result<(), &'static str> {
        match self.live() {
            None if self.is_unsupported() => Err("a device cannot receive frames"),
            None if self.set_up.has_failed() => Err("its set-up failed"),
            None => Err("not worth its set-up yet"),
            Some(session) if session.is_stalled() => Err("it does not answer"),
            Some(_) if is_preferred => Ok(()),
            Some(_) => Err("dearer"),
        }
    }

    /// Returns the session for a call, or `None` if the call should use another path.
    ///
    /// # Errors
    /// If the call requires RDMA, RDMA has never worked to this node, and no session can be opened.
    pub(crate) async fn session(
        self: &Arc<Self>,
        to: &Arc<QuicNode>,
        call: Call,
    ) -> Result<Option<Arc<RdmaSession<P>>>, NodeFault> {
        let live = self.live();
        let now_ns = now_ns();
        if self.is_unsupported() {
            return Ok(None);
        }
        if let Some(session) = live {
            session.used_ns.store(now_ns, Ordering::Relaxed);
            return Ok((!session.is_stalled()).then_some(session));
        }
        if self.flapping.is_suspended(now_ns) {
            return Ok(None);
        }
        let background = to.background();
        let open = || Box::pin(self.clone().open(to.clone(), call));
        if call.is_required && !self.history.has_worked.load(Ordering::Relaxed) {
            let opened = self.opening.join(background, call.deadline, open).await;
            opened.unwrap_or(Err(NodeFault::Deadline("an RDMA session")))?;
        } else if call.is_required && !self.set_up.has_failed() {
            self.opening
                .join(background, halfway(call.deadline), open)
                .await;
        } else if !self.set_up.is_suspended(now_ns) {
            drop(self.opening.begin(background, open));
        }
        Ok(self.live())
    }

    async fn open(self: Arc<Self>, to: Arc<QuicNode>, call: Call) -> Result<(), NodeFault> {
        if self.live().is_some() {
            return Ok(()); // another call has opened one meanwhile
        }
        let opening = async {
            let ports = Ports::of(&to).await?;
            // Calls that require RDMA ignore the circuit breaker until it has worked once. So
            // attempts are spaced out here, where both ends have a port and queue pairs are made.
            let failed_ns = self.failed_ns.load(Ordering::Relaxed);
            let since = Duration::from_nanos(now_ns().saturating_sub(failed_ns));
            if failed_ns != 0 && since < PATH_REST_FIRST {
                tokio::time::sleep(PATH_REST_FIRST - since).await;
            }
            let failed_routes = &self.history.failed_routes;
            RdmaSession::open(&to, ports, failed_routes, self.make, call.purpose).await
        };
        let opened = opening.await.inspect_err(|why| {
            self.set_up.failed(now_ns());
            self.failed_ns.store(now_ns(), Ordering::Relaxed);
            let is_told = call.is_required && !self.history.has_worked.load(Ordering::Relaxed);
            if why.is_final() && !is_told {
                to.adapter().setup_failed(&to.route.name, why);
            }
        })?;
        let Some(session) = opened.map(Arc::new) else {
            let until_ns = now_ns() + RDMA_PORTS_COMPARED_EVERY.as_nanos() as u64;
            self.unsupported_until_ns.store(until_ns, Ordering::Relaxed);
            return Ok(());
        };
        self.set_up.worked();
        self.observed.forget();
        self.session.store(Some(session.clone()));
        self.history.has_worked.store(true, Ordering::Relaxed);
        tokio::spawn(boxed(self.keep(Arc::downgrade(&to), session, call.purpose)));
        Ok(())
    }

    /// Renews a session in the background, so that no call waits for its lease. Closes the session
    /// when it has failed or is unused, or when it is [`outdated`].
    async fn keep(
        self: Arc<Self>,
        node: Weak<QuicNode>,
        session: Arc<RdmaSession<P>>,
        purpose: Purpose,
    ) {
        let opened = clock::now();
        let mut worked = opened;
        let review = tokio::spawn(boxed(outdated(
            node.clone(),
            Arc::downgrade(&session),
            Arc::clone(&self.history.failed_routes),
            self.make,
            purpose,
        )));
        while let Some(to) = node.upgrade() {
            if session.broken().is_none()
                && session.renew(&to, soon()).await
                && !session.is_stalled()
            {
                worked = clock::now();
                if clock::since(opened) > PATH_REST_MAX {
                    self.flapping.worked();
                }
            }
            let unused = Duration::from_nanos(
                now_ns().saturating_sub(session.used_ns.load(Ordering::Relaxed)),
            );
            let silent =
                (clock::since(worked) > RDMA_GIVEN_UP_AFTER).then_some("it does not answer");
            let idle = (unused > RDMA_UNUSED_MAX).then_some("it is not used");
            let changed = review
                .is_finished()
                .then_some("it has other routes to choose from");
            if let Some(why) = session.broken().or(silent).or(idle).or(changed) {
                tracing::debug!(node = %to.route.name, why, "an RDMA session ends");
                // Forget the last, slow calls, or `auto` would never open a new session.
                self.observed.forget();
                // Drop the session, because it holds its devices open.
                self.session.compare_and_swap(&session, None);
                return session.close(&to, soon()).await;
            }
            if unused > RDMA_RETRIED_AFTER {
                self.observed.forget();
            }
            drop(to);
            tokio::time::sleep(RDMA_RENEWED_EVERY).await;
        }
    }

    /// Ends the session if its routes were chosen before a GPU changed the ranks of the cards.
    pub(crate) async fn follow_gpus(&self, to: &Arc<QuicNode>, deadline: Instant) {
        if let Some(session) = self.live().filter(|own| own.ports.has_new_ranks()) {
            session.close(to, deadline).await;
        }
    }

    /// Ends the session, if there is one.
    pub(super) async fn close(&self, to: &Arc<QuicNode>, deadline: Instant) {
        if let Some(session) = self.live() {
            session.close(to, deadline).await;
        }
    }
}
