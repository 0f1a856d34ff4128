//! Decides whether a call to a node uses RDMA, and manages the session that it uses.
//!
//! With the path `auto`, no call waits for a set-up. A session is opened in the background once it
//! would have paid for itself, and is used while it is cheaper than QUIC and TCP; READs must
//! also be cheaper than frames over RDMA. With the path
//! `rdma`, calls wait for the session, and fail if RDMA has never worked to this node. In both
//! cases, later failures fall back to QUIC.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use mneme_host::clock;
use mneme_net::SingleFlight;
use mneme_net::background::boxed;
use mneme_net::rdma::{FramePair, Pair, ReadPair};
use mneme_proto::map::PathCost;
use mneme_proto::rdma::Purpose;

use super::links::NodeLink;
use super::rdma_rail::{MakePairs, soon};
use super::rdma_routes::{DeadEnds, outdated};
use super::rdma_session::RdmaSession;
use crate::clock::{halfway, now_ns};
use crate::error::NodeFault;
use crate::limits::{
    PATH_REST_MAX, RDMA_GIVEN_UP_AFTER, RDMA_PORTS_COMPARED_EVERY, RDMA_RENEWED_EVERY,
    RDMA_RETRIED_AFTER, RDMA_SLOW_FAILURE, RDMA_UNUSED_MAX,
};
use crate::options::{PathChoice, Transport};
use crate::paths::adapter::Adapter;
use crate::paths::choice::{Chooser, PathEstimate};
use crate::paths::cost::{Observed, RDMA_FRAME_COST};
use crate::router::NodeRoute;

/// The RDMA state for one incarnation of a node. READs and frames use separate queue pairs, because
/// a stale remote key breaks the pair that it is used on.
#[derive(Debug)]
pub(crate) struct RdmaNode {
    pub(crate) reads: Arc<RdmaPath<ReadPair>>,
    pub(crate) frames: Arc<RdmaPath<FramePair>>,
    has_worked: AtomicBool,
    pub(super) dead_ends: DeadEnds,
}

impl RdmaNode {
    /// `earlier` is the state for the node's previous incarnation, if any.
    pub(super) fn new(route: &NodeRoute, earlier: Option<&Self>) -> Self {
        Self {
            reads: RdmaPath::new(Adapter::read_pairs, route.rdma.unwrap_or(RDMA_FRAME_COST)),
            frames: RdmaPath::new(Adapter::frame_pairs, RDMA_FRAME_COST),
            has_worked: earlier.is_some_and(Self::has_worked).into(),
            dead_ends: DeadEnds::default(),
        }
    }

    /// Whether RDMA has ever worked to this node. Until then, calls that require RDMA do not fall
    /// back.
    pub(crate) fn has_worked(&self) -> bool {
        self.has_worked.load(Ordering::Relaxed)
    }
}

impl NodeLink {
    /// Whether a call with this path choice should consider RDMA at all.
    pub(crate) fn may_take_rdma(&self, path: PathChoice) -> bool {
        match path {
            PathChoice::Auto => {
                self.route.rdma.is_some() && !self.adapter().is_absent() && !self.is_local()
            }
            PathChoice::Rdma => true,
            PathChoice::Local | PathChoice::Quic | PathChoice::Tcp => false,
        }
    }
}

/// A call that could take RDMA.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Call {
    /// Whether the caller chose the `rdma` path explicitly.
    pub(crate) insists: bool,
    pub(crate) purpose: Purpose,
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
    pub(crate) by: Instant,
}

/// The session and path statistics for one use of RDMA: either READs or frames.
#[derive(Debug)]
pub(crate) struct RdmaPath<P> {
    make: MakePairs<P>,
    session: ArcSwapOption<RdmaSession<P>>,
    opening: SingleFlight<Result<(), NodeFault>>,
    chooser: Mutex<Chooser>,
    /// The circuit breaker for sessions that open but then stall calls, for example on a fabric
    /// that drops large packets.
    flapping: Mutex<Chooser>,
    /// Until this time the ports that are up are taken to lack what this use needs. Calls take
    /// another path, without a fault.
    unsupported_until_ns: AtomicU64,
    pub(crate) cost: PathCost,
    pub(crate) observed: Observed,
}

impl<P: Pair> RdmaPath<P> {
    fn new(make: MakePairs<P>, cost: PathCost) -> Arc<Self> {
        Arc::new(Self {
            make,
            session: ArcSwapOption::empty(),
            opening: SingleFlight::default(),
            chooser: Mutex::default(),
            flapping: Mutex::default(),
            unsupported_until_ns: AtomicU64::new(0),
            cost,
            observed: Observed::default(),
        })
    }

    fn chooser(&self) -> MutexGuard<'_, Chooser> {
        self.chooser.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn flapping(&self) -> MutexGuard<'_, Chooser> {
        self.flapping.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a call from `begun_ns`, with the deadline `by`, got an incomplete result from
    /// `session`. If the session is at fault and the failure was slow, this trips the circuit
    /// breaker.
    pub(crate) fn fell_short(&self, session: &RdmaSession<P>, begun_ns: u64, by: Instant) {
        let is_to_blame = session.broken().is_some() || session.is_stalled();
        let was_slow =
            now_ns() - begun_ns > RDMA_SLOW_FAILURE.as_nanos() as u64 || clock::now() >= by;
        if is_to_blame && was_slow && !session.has_cost_time.swap(true, Ordering::Relaxed) {
            self.flapping().failed(Transport::Rdma, now_ns());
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

    /// The expected time of a call, unless this use of RDMA is known not to work.
    fn expect_ns(&self, rows: u64, bytes: u64) -> Option<u64> {
        let works = !self.is_unsupported() && !self.chooser().has_failed(Transport::Rdma);
        works.then(|| self.observed.expect_ns(&self.cost, rows, bytes))
    }

    /// `rival_ns` is the time of the call if it does not take this use of RDMA.
    fn estimate(&self, rival_ns: u64, rows: u64, bytes: u64, is_open: bool) -> [PathEstimate; 2] {
        [
            PathEstimate {
                path: Transport::Rdma,
                call_ns: self.observed.expect_ns(&self.cost, rows, bytes),
                setup_ns: if is_open {
                    0
                } else {
                    u64::from(self.cost.setup_us) * 1000
                },
            },
            // No set-up cost: the QUIC link is needed for RDMA too.
            PathEstimate {
                path: Transport::Quic,
                call_ns: rival_ns,
                setup_ns: 0,
            },
        ]
    }

    /// Checks whether a pull of one row would use RDMA at this moment. The error says why not.
    pub(crate) fn verdict(
        &self,
        to: &NodeLink,
        insists: bool,
        bytes: u64,
    ) -> Result<(), &'static str> {
        let chooser = self.chooser();
        let best = chooser.best(
            &self.estimate(to.network_ns(1, bytes), 1, bytes, true),
            u64::MAX,
            now_ns(),
        );
        match self.live() {
            None if self.is_unsupported() => Err("a device cannot receive frames"),
            None if chooser.has_failed(Transport::Rdma) => Err("its set-up failed"),
            None => Err("not worth its set-up yet"),
            Some(session) if session.is_stalled() => Err("it does not answer"),
            Some(_) if insists || best.is_some_and(|way| way.path == Transport::Rdma) => Ok(()),
            Some(_) => Err("dearer"),
        }
    }

    /// Returns the session for a call, or `None` if the call should use another path.
    ///
    /// # Errors
    /// If the call requires RDMA, RDMA has never worked to this node, and no session can be opened.
    pub(crate) async fn session(
        self: &Arc<Self>,
        to: &Arc<NodeLink>,
        call: Call,
    ) -> Result<Option<Arc<RdmaSession<P>>>, NodeFault> {
        let (live, now_ns) = (self.live(), now_ns());
        if self.is_unsupported() {
            return Ok(None);
        }
        if !call.insists {
            // One gathered answer may be cheaper than a READ for each of many small rows.
            let by_frames = (call.purpose != Purpose::Frames)
                .then(|| to.rdma.frames.expect_ns(call.rows, call.bytes));
            let rival_ns = to
                .network_ns(call.rows, call.bytes)
                .min(by_frames.flatten().unwrap_or(u64::MAX));
            let ways = self.estimate(rival_ns, call.rows, call.bytes, live.is_some());
            if self.chooser().choose(&ways, u64::MAX, now_ns) != Some(Transport::Rdma) {
                return Ok(None);
            }
        }
        if let Some(session) = live {
            session.used_ns.store(now_ns, Ordering::Relaxed);
            return Ok((!session.is_stalled()).then_some(session));
        }
        if self.flapping().is_suspended(Transport::Rdma, now_ns) {
            return Ok(None);
        }
        let (background, open) = (to.background(), || {
            Box::pin(self.clone().open(to.clone(), call))
        });
        if call.insists && !to.rdma.has_worked() {
            let opened = self.opening.join(background, call.by, open).await;
            opened.unwrap_or(Err(NodeFault::Deadline("an RDMA session")))?;
        } else if call.insists && !self.chooser().has_failed(Transport::Rdma) {
            self.opening.join(background, halfway(call.by), open).await;
        } else if !call.insists || !self.chooser().is_suspended(Transport::Rdma, now_ns) {
            drop(self.opening.begin(background, open));
        }
        Ok(self.live())
    }

    async fn open(self: Arc<Self>, to: Arc<NodeLink>, call: Call) -> Result<(), NodeFault> {
        if self.live().is_some() {
            return Ok(()); // another call has opened one meanwhile
        }
        let opened = RdmaSession::open(&to, self.make, call.purpose).await;
        let opened = opened.inspect_err(|why| {
            self.chooser().failed(Transport::Rdma, now_ns());
            let is_told = call.insists && !to.rdma.has_worked();
            if why.is_final() && !is_told {
                to.adapter().cannot(&to.route.name, why);
            }
        })?;
        let Some(session) = opened.map(Arc::new) else {
            let until_ns = now_ns() + RDMA_PORTS_COMPARED_EVERY.as_nanos() as u64;
            self.unsupported_until_ns.store(until_ns, Ordering::Relaxed);
            return Ok(());
        };
        self.chooser().worked(Transport::Rdma);
        self.observed.forget();
        self.session.store(Some(session.clone()));
        to.rdma.has_worked.store(true, Ordering::Relaxed);
        tokio::spawn(boxed(self.keep(Arc::downgrade(&to), session, call.purpose)));
        Ok(())
    }

    /// Renews a session in the background, so that no call waits for its lease. Closes the session
    /// when it has failed or is unused, or when it is [`outdated`].
    async fn keep(
        self: Arc<Self>,
        node: Weak<NodeLink>,
        session: Arc<RdmaSession<P>>,
        purpose: Purpose,
    ) {
        let opened = clock::now();
        let mut worked = opened;
        let review = tokio::spawn(boxed(outdated(
            node.clone(),
            Arc::downgrade(&session),
            (self.make, purpose),
        )));
        while let Some(to) = node.upgrade() {
            if session.broken().is_none()
                && session.renew(&to, soon()).await
                && !session.is_stalled()
            {
                worked = clock::now();
                if clock::since(opened) > PATH_REST_MAX {
                    self.flapping().worked(Transport::Rdma);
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
                // Otherwise its last, slow calls would keep `auto` from ever opening a new session.
                self.observed.forget();
                // The session holds its devices open.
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

    /// Ends the session, if there is one.
    pub(super) async fn close(&self, to: &Arc<NodeLink>, deadline: Instant) {
        if let Some(session) = self.live() {
            session.close(to, deadline).await;
        }
    }
}
