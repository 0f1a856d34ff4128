//! Sends one frame to a node and receives its answer, over the cheapest path that carries frames.
//! All requests to nodes go through this module.
//!
//! * [`links`]: one entry for each incarnation of a node, with its QUIC links.
//! * [`io_threads`]: the threads that drive these links.
//! * [`quic`]: frames over QUIC, to any node.
//! * [`tcp`]: frames over TCP connections beside these links, where [`tcp_choice`] prefers them.
//! * [`socket`]: frames over the Unix socket of a node on this host, and the lease on its memory.
//! * [`pool`]: the lease on a pool that a node on another host shares with this one.
//! * [`rdma`]: frames over queue pairs. [`rdma_session`] owns the pairs, including those for READs,
//!   and [`rdma_path`] decides when they are created and used.
//! * [`repeat`]: the fallback from RDMA and TCP to QUIC.
//! * [`batch`]: frames of several tables in one.
//! * [`control`]: control requests, which carry no rows.

pub(crate) mod batch;
pub(crate) mod control;
pub(crate) mod io_threads;
pub(crate) mod links;
pub(crate) mod pool;
mod quic;
mod rdma;
pub(crate) mod rdma_path;
pub(crate) mod rdma_rail;
mod rdma_routes;
pub(crate) mod rdma_session;
pub(crate) mod rdma_test;
mod repeat;
pub(crate) mod socket;
pub(crate) mod tcp;
mod tcp_choice;

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::future::BoxFuture;
use mneme_host::clock;
use mneme_net::{Answer, Body, NetError};
use mneme_proto::control::NodeRequest;
use mneme_proto::frame::FrameKind;
use mneme_proto::map::PathCost;
use mneme_proto::refusal::Refusal;

use crate::clock::now_ns;
use crate::error::NodeFault;
use crate::options::{PathChoice, Transport};
use crate::paths::choice::PathEstimate;
use crate::paths::cost::{Observed, SOCKET_COST};
use crate::retry::{rate_pause, retry_at};
use links::NodeLink;

/// A frame to be sent.
#[derive(Debug, Clone)]
pub(crate) struct Outgoing {
    pub(crate) kind: FrameKind,
    /// The expected kind of the answer.
    pub(crate) want: FrameKind,
    pub(crate) body: Vec<Bytes>,
    /// The number of rows transferred, in either direction.
    pub(crate) rows: u64,
    /// The size of these rows.
    pub(crate) bytes: u64,
}

/// The outcome of an exchange.
#[derive(Debug)]
pub(crate) enum Exchanged {
    /// Answered by a frame of the wanted kind.
    Answered(Body),
    /// The node refused the request as a whole; nothing of it took effect.
    Refused(Refusal),
    /// No answer, and the node cannot have received the request.
    NotSent(NodeFault),
    /// No answer, and the node may or may not have executed the request.
    InDoubt(NodeFault),
}

impl Outgoing {
    pub(super) fn control(request: &NodeRequest) -> Self {
        Self {
            kind: FrameKind::Control,
            want: FrameKind::Control,
            body: vec![request.to_bytes()],
            rows: 0,
            bytes: 0,
        }
    }
}

impl Exchanged {
    /// Returns the fault if the frame can safely be sent again: it was never sent, or it is a pull.
    /// A missed deadline is never repeated.
    fn may_be_repeated(&self, kind: FrameKind) -> Option<&NodeFault> {
        match self {
            Self::NotSent(why) => Some(why),
            Self::InDoubt(why) if kind == FrameKind::Pull => Some(why),
            _ => None,
        }
        .filter(|why| !why.is_deadline())
    }

    /// Classifies the error of a call that failed for a reason other than its deadline.
    pub(super) fn failed(error: NetError) -> Self {
        match error {
            NetError::TooLarge { .. } => Self::NotSent(NodeFault::Malformed(error.to_string())),
            NetError::Frame(error) => Self::InDoubt(NodeFault::Malformed(error.to_string())),
            error => Self::InDoubt(NodeFault::Lost(error.to_string())),
        }
    }
}

impl NodeLink {
    /// Whether the node is on this host, and its socket has not failed.
    fn is_local(&self) -> bool {
        self.local.offer().is_some() && !self.local.chooser().has_failed(Transport::Local)
    }

    /// Chooses between the local socket and the network, for a frame that does not go over RDMA.
    fn path_of_frames(
        self: &Arc<Self>,
        path: PathChoice,
        send: &Outgoing,
        deadline: Instant,
    ) -> Transport {
        match path {
            PathChoice::Quic | PathChoice::Rdma | PathChoice::Tcp => return Transport::Quic,
            // A shared pool carries no frames.
            PathChoice::Local if self.local.pool.offer.get().is_some() => return Transport::Quic,
            PathChoice::Local => return Transport::Local,
            PathChoice::Auto if self.local.offer().is_none() => return Transport::Quic,
            PathChoice::Auto => {}
        }
        let left = deadline.saturating_duration_since(clock::now());
        let ways = self.estimate_frames(send.rows, send.bytes);
        let mut chooser = self.local.chooser();
        let best = chooser.best(&ways, u64::MAX, now_ns());
        let chosen = chooser.choose(&ways, left.as_nanos() as u64, now_ns());
        drop(chooser);
        let chosen = chosen.unwrap_or(Transport::Quic);
        if best.is_some_and(|best| best.path != chosen && best.path == Transport::Local) {
            socket::begin_session(self); // too slow for this call, but later ones can use it
        }
        chosen
    }

    /// Estimates the cost of a frame of this size over the local socket and over QUIC.
    pub(crate) fn estimate_frames(&self, rows: u64, bytes: u64) -> [PathEstimate; 2] {
        let us = |us: u32| u64::from(us) * 1000;
        let dial_ns = match self.is_connected() {
            true => 0,
            false => us(self.route.cost.setup_us),
        };
        let socket_ns = match self.local.is_connected() {
            true => 0,
            // The socket's name and ticket must first be requested over QUIC.
            false => us(SOCKET_COST.setup_us) + dial_ns,
        };
        [
            PathEstimate {
                path: Transport::Local,
                call_ns: self.local.frames.expect_ns(&SOCKET_COST, rows, bytes),
                setup_ns: socket_ns,
            },
            PathEstimate {
                path: Transport::Quic,
                call_ns: self.observed.expect_ns(&self.route.cost, rows, bytes),
                setup_ns: dial_ns,
            },
        ]
    }
}

/// Like [`exchange`], but waits while the node refuses the frame for a rate of the client's tenant.
/// It is for calls that try only a few times; pulls and pushes wait in their own retries.
pub(crate) fn exchange_within_rate<'a>(
    to: &'a Arc<NodeLink>,
    path: PathChoice,
    send: Outgoing,
    deadline: Instant,
) -> BoxFuture<'a, Exchanged> {
    Box::pin(async move {
        loop {
            let exchanged = exchange(to, path, send.clone(), deadline).await;
            let pause = match &exchanged {
                Exchanged::Refused(refusal) => rate_pause(refusal, mneme_host::random()),
                _ => None,
            };
            match pause.map(|pause| retry_at(clock::now(), pause, deadline)) {
                Some(at) if at < deadline => tokio::time::sleep_until(at.into()).await,
                _ => return exchanged,
            }
        }
    })
}

/// Sends one frame and waits for its answer, until `deadline`. Under `PathChoice::Auto`, a frame
/// that fails on the local socket is sent again over QUIC at once, if that is safe.
pub(crate) async fn exchange(
    to: &Arc<NodeLink>,
    path: PathChoice,
    send: Outgoing,
    deadline: Instant,
) -> Exchanged {
    // RDMA is not encrypted, so control requests never use it.
    if send.kind != FrameKind::Control
        && to.may_take_rdma(path)
        && let Some(exchanged) = Box::pin(rdma::exchange(to, path, &send, deadline)).await
    {
        return exchanged;
    }
    if to.path_of_frames(path, &send, deadline) == Transport::Local {
        let spare = (path == PathChoice::Auto).then(|| send.clone());
        let watch = CostTimer::of(&send, to.local.is_connected());
        let exchanged = socket::exchange(to, send, deadline).await;
        watch.end(&exchanged, &SOCKET_COST, &to.local.frames);
        let Some((spare, why)) = spare.zip(exchanged.may_be_repeated(watch.kind)) else {
            return exchanged;
        };
        tracing::debug!(node = %to.route.name, %why, "the local socket failed: on by quic");
        return by_quic(to, spare, deadline).await;
    }
    if send.kind != FrameKind::Control && to.may_take_tcp(path) {
        return tcp::exchange(to, path, send, deadline).await;
    }
    by_quic(to, send, deadline).await
}

async fn by_quic(to: &Arc<NodeLink>, send: Outgoing, deadline: Instant) -> Exchanged {
    let watch = CostTimer::of(&send, to.is_connected());
    let exchanged = quic::exchange(to, send, deadline).await;
    watch.end(&exchanged, &to.route.cost, &to.observed);
    exchanged
}

/// Times an exchange, to update the observed cost of its path.
#[derive(Clone, Copy)]
struct CostTimer {
    kind: FrameKind,
    rows: u64,
    /// `None` if the exchange would not reflect the path's cost: it is not a pull, or it has to
    /// connect first.
    begun: Option<Instant>,
}

impl CostTimer {
    fn of(send: &Outgoing, connected: bool) -> Self {
        let pulls = send.kind == FrameKind::Pull;
        Self {
            kind: send.kind,
            rows: send.rows,
            begun: (connected && pulls).then(clock::now),
        }
    }

    fn end(self, exchanged: &Exchanged, cost: &PathCost, observed: &Observed) {
        if let (Exchanged::Answered(body), Some(begun)) = (exchanged, self.begun) {
            let took_ns = clock::since(begun).as_nanos() as u64;
            observed.record(cost, self.rows, body.len() as u64, took_ns);
        }
    }
}

/// Classifies a peer's answer as the wanted frame, a refusal, or malformed.
pub(super) fn sort(answer: Answer, want: FrameKind) -> Exchanged {
    sort_body(answer.kind, answer.body, want)
}

fn sort_body(kind: FrameKind, body: Body, want: FrameKind) -> Exchanged {
    match kind {
        kind if kind == want => Exchanged::Answered(body),
        FrameKind::Refused => match Refusal::from_bytes(&body.into_contiguous()) {
            Ok(refusal) => Exchanged::Refused(refusal),
            Err(error) => Exchanged::InDoubt(NodeFault::Malformed(error.to_string())),
        },
        other => {
            let why = format!("it answered a {other:?} frame, not {want:?}");
            Exchanged::InDoubt(NodeFault::Malformed(why))
        }
    }
}
