//! One frame to a node and its answer, over the cheapest path that carries frames: all requests are
//! made of them.
//!
//! * [`links`]: one entry for each life of a node, with its QUIC links.
//! * [`io_threads`]: who carries these links.
//! * [`quic`]: frames over them, to any node.
//! * [`socket`]: frames over the Unix socket of a node on this host, and the lease on its memory.
//! * [`pool`]: the lease on a pool that a node on another host shares with this one.
//! * [`rdma`]: frames over queue pairs. [`rdma_session`] has the pairs, also those for READs, and
//!   [`rdma_way`] decides when they are made and used.
//! * [`control`]: requests that are no rows.

pub(crate) mod control;
pub(crate) mod io_threads;
pub(crate) mod links;
pub(crate) mod pool;
mod quic;
mod rdma;
pub(crate) mod rdma_session;
pub(crate) mod rdma_way;
pub(crate) mod socket;

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use mneme_net::{Answer, Body, NetError};
use mneme_proto::codec;
use mneme_proto::control::NodeRequest;
use mneme_proto::frame::FrameKind;
use mneme_proto::map::{PathCost, PathKind};
use mneme_proto::refusal::Refusal;

use crate::clock::now_ns;
use crate::error::NodeFault;
use crate::options::PathChoice;
use crate::paths::choice::PathEstimate;
use crate::paths::cost::{Observed, SOCKET_COST};
use links::NodeLink;

/// A frame to be sent.
#[derive(Debug, Clone)]
pub(crate) struct Outgoing {
    pub(crate) kind: FrameKind,
    /// The kind of its answer.
    pub(crate) want: FrameKind,
    pub(crate) body: Vec<Bytes>,
    /// Rows that travel, in either direction.
    pub(crate) rows: u64,
    /// Their bytes.
    pub(crate) bytes: u64,
}

/// What became of an exchange.
#[derive(Debug)]
pub(crate) enum Exchanged {
    /// Answered by a frame of the wanted kind.
    Answered(Body),
    /// The node refused the request as a whole; nothing of it took effect.
    Refused(Refusal),
    /// No answer, and the node cannot have taken the request up.
    NotSent(NodeFault),
    /// No answer; whether the node took the request up is not known.
    InDoubt(NodeFault),
}

impl Outgoing {
    pub(super) fn control(request: &NodeRequest) -> Self {
        Self {
            kind: FrameKind::Control,
            want: FrameKind::Control,
            body: vec![codec::encode_bytes(request)],
            rows: 0,
            bytes: 0,
        }
    }
}

impl Exchanged {
    /// Why it was not answered, where the same frame may be sent again without a second thought:
    /// it did not leave, or is a pull.
    fn may_be_repeated(&self, kind: FrameKind) -> Option<&NodeFault> {
        match self {
            Self::NotSent(why) => Some(why),
            Self::InDoubt(why) if kind == FrameKind::Pull => Some(why),
            _ => None,
        }
        .filter(|why| !why.is_deadline())
    }

    /// A call that ended without an answer, for another reason than its deadline.
    pub(super) fn failed(error: NetError) -> Self {
        match error {
            NetError::TooLarge { .. } => Self::NotSent(NodeFault::Malformed(error.to_string())),
            NetError::Frame(error) => Self::InDoubt(NodeFault::Malformed(error.to_string())),
            error => Self::InDoubt(NodeFault::Lost(error.to_string())),
        }
    }
}

impl NodeLink {
    /// The path that carries a frame which RDMA does not.
    fn path_of_frames(
        self: &Arc<Self>,
        path: PathChoice,
        send: &Outgoing,
        deadline: Instant,
    ) -> PathKind {
        match path {
            PathChoice::Quic | PathChoice::Rdma => return PathKind::Quic,
            // A shared pool carries no frames.
            PathChoice::Local if self.local.pool.offer.get().is_some() => return PathKind::Quic,
            PathChoice::Local => return PathKind::Local,
            PathChoice::Auto if self.local.offer().is_none() => return PathKind::Quic,
            PathChoice::Auto => {}
        }
        let left = deadline.saturating_duration_since(Instant::now());
        let ways = self.estimate_frames(send.rows, send.bytes);
        let mut chooser = self.local.chooser();
        let best = chooser.best(&ways, u64::MAX, now_ns());
        let chosen = chooser.choose(&ways, left.as_nanos() as u64, now_ns());
        drop(chooser);
        let chosen = chosen.unwrap_or(PathKind::Quic);
        if best.is_some_and(|best| best.path != chosen && best.path == PathKind::Local) {
            socket::begin_session(self); // this call has no time for it, later ones will have it
        }
        chosen
    }

    /// What the ways of a frame would cost that moves so many rows.
    pub(crate) fn estimate_frames(&self, rows: u64, bytes: u64) -> [PathEstimate; 2] {
        let us = |us: u32| u64::from(us) * 1000;
        let dial_ns = match self.is_connected() {
            true => 0,
            false => us(self.route.cost.setup_us),
        };
        let socket_ns = match self.local.is_connected() {
            true => 0,
            // The node is asked for the way to its socket by QUIC.
            false => us(SOCKET_COST.setup_us) + dial_ns,
        };
        [
            PathEstimate {
                path: PathKind::Local,
                call_ns: self.local.frames.expect_ns(&SOCKET_COST, rows, bytes),
                setup_ns: socket_ns,
            },
            PathEstimate {
                path: PathKind::Quic,
                call_ns: self.observed.expect_ns(&self.route.cost, rows, bytes),
                setup_ns: dial_ns,
            },
        ]
    }
}

/// Sends one frame and waits for its answer, until `deadline`. What the local socket did not
/// carry goes by QUIC at once, where it was the client that chose the socket.
pub(crate) async fn exchange(
    to: &Arc<NodeLink>,
    path: PathChoice,
    send: Outgoing,
    deadline: Instant,
) -> Exchanged {
    // RDMA is not encrypted, and carries nothing but rows.
    if send.kind != FrameKind::Control
        && to.may_take_rdma(path)
        && let Some(exchanged) = Box::pin(rdma::exchange(to, path, &send, deadline)).await
    {
        return exchanged;
    }
    if to.path_of_frames(path, &send, deadline) == PathKind::Local {
        let spare = (path == PathChoice::Auto).then(|| send.clone());
        let watch = Watch::of(&send, to.local.is_connected());
        let exchanged = socket::exchange(to, send, deadline).await;
        watch.end(&exchanged, &SOCKET_COST, &to.local.frames);
        let Some((spare, why)) = spare.zip(exchanged.may_be_repeated(watch.kind)) else {
            return exchanged;
        };
        tracing::debug!(node = %to.route.name, %why, "the local socket failed: on by quic");
        return by_quic(to, spare, deadline).await;
    }
    by_quic(to, send, deadline).await
}

async fn by_quic(to: &Arc<NodeLink>, send: Outgoing, deadline: Instant) -> Exchanged {
    let watch = Watch::of(&send, to.is_connected());
    let exchanged = quic::exchange(to, send, deadline).await;
    watch.end(&exchanged, &to.route.cost, &to.observed);
    exchanged
}

/// Observes what an exchange costs.
#[derive(Clone, Copy)]
struct Watch {
    kind: FrameKind,
    rows: u64,
    /// None where it says nothing of the path's own cost: another kind of work than a pull, or a
    /// call that has to connect first.
    begun: Option<Instant>,
}

impl Watch {
    fn of(send: &Outgoing, connected: bool) -> Self {
        let pulls = send.kind == FrameKind::Pull;
        Self {
            kind: send.kind,
            rows: send.rows,
            begun: (connected && pulls).then(Instant::now),
        }
    }

    fn end(self, exchanged: &Exchanged, cost: &PathCost, observed: &Observed) {
        if let (Exchanged::Answered(body), Some(begun)) = (exchanged, self.begun) {
            let took_ns = begun.elapsed().as_nanos() as u64;
            observed.record(cost, self.rows, body.len() as u64, took_ns);
        }
    }
}

/// Sorts what a peer answered.
pub(super) fn sort(answer: Answer, want: FrameKind) -> Exchanged {
    match answer.kind {
        kind if kind == want => Exchanged::Answered(answer.body),
        FrameKind::Refused => match codec::decode::<Refusal>(&answer.body.into_contiguous()) {
            Ok(refusal) => Exchanged::Refused(refusal),
            Err(error) => Exchanged::InDoubt(NodeFault::Malformed(error.to_string())),
        },
        other => {
            let why = format!("it answered a {other:?} frame, not {want:?}");
            Exchanged::InDoubt(NodeFault::Malformed(why))
        }
    }
}
