//! Sends one frame to a node and receives its answer, over the cheapest path that carries frames.
//! All requests to nodes go through this module.
//!
//! * [`links`]: one entry for each incarnation of a node, with its QUIC links.
//! * [`io_threads`]: the threads that drive these links.
//! * [`ranking`]: chooses among the following paths. [`chosen`] records how a call on one ended.
//! * [`quic`]: frames over QUIC, to any node.
//! * [`tcp`]: frames over TCP connections beside these links.
//! * [`socket`]: frames over the Unix socket of a node on this host, and the lease on its memory.
//! * [`pool`]: the lease on a pool that a node on another host shares with this one.
//! * [`rdma_session`]: queue pairs for frames and for READs. [`rdma_path`] opens and closes them.
//! * [`repeat`]: the outcome of a frame that has fallen back to QUIC.
//! * [`batch`]: frames of several tables in one.
//! * [`control`]: control requests, which carry no rows.
//! * [`distance`]: the round-trip time of a node.

pub(crate) mod batch;
mod chosen;
pub(crate) mod control;
mod distance;
pub(crate) mod io_threads;
pub(crate) mod links;
pub(crate) mod pool;
mod quic;
mod ranking;
pub(crate) mod rdma_path;
pub(crate) mod rdma_rail;
mod rdma_routes;
pub(crate) mod rdma_session;
pub(crate) mod rdma_test;
mod repeat;
pub(crate) mod socket;
pub(crate) mod tcp;

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::future::BoxFuture;
use mneme_host::clock;
use mneme_net::retry::hedge;
use mneme_net::{Answer, Body, CallError, NetError};
use mneme_proto::control::NodeRequest;
use mneme_proto::frame::FrameKind;
use mneme_proto::refusal::Refusal;

use crate::error::NodeFault;
use crate::options::PathChoice;
use crate::retry::{rate_pause, retry_at};
use links::NodeLink;
use repeat::of_repeated;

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
    /// Whether the node may read them from disk. The call's time then says nothing of its path.
    pub(crate) reads_disk: bool,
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
    /// Whether the call's time counts towards the cost of its path.
    fn is_timed(&self) -> bool {
        self.kind == FrameKind::Pull && !self.reads_disk
    }

    pub(super) fn control(request: &NodeRequest) -> Self {
        Self {
            kind: FrameKind::Control,
            want: FrameKind::Control,
            body: vec![request.to_bytes()],
            rows: 0,
            bytes: 0,
            reads_disk: false,
        }
    }
}

impl Exchanged {
    /// Classifies the error of a call.
    fn failed(error: CallError) -> Self {
        match error {
            CallError::Net(NetError::Deadline { waiting_for }) => match waiting_for {
                // A call that was still waiting for a stream has sent nothing.
                "a stream slot" => Self::NotSent(NodeFault::Deadline(waiting_for)),
                _ => Self::InDoubt(NodeFault::Deadline(waiting_for)),
            },
            CallError::Net(NetError::TooLarge { .. }) => {
                Self::NotSent(NodeFault::Malformed(error.to_string()))
            }
            CallError::Net(NetError::Frame(error)) => {
                Self::InDoubt(NodeFault::Malformed(error.to_string()))
            }
            error => Self::InDoubt(NodeFault::Lost(error.to_string())),
        }
    }
}

/// Like [`exchange`], but waits while the node refuses the frame for the tenant's rate limit. It is
/// for calls that try only a few times; pulls and pushes wait in their own retries.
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

/// Sends one frame and waits for its answer, until `deadline`. A frame that fails or is late on
/// another path is sent again over QUIC, if that is safe.
pub(crate) async fn exchange(
    to: &Arc<NodeLink>,
    path: PathChoice,
    send: Outgoing,
    deadline: Instant,
) -> Exchanged {
    let (connection, chosen) = match to.reserve(path, &send, deadline).await {
        Ok(Some(reserved)) => reserved,
        Ok(None) => return quic::exchange(to, send, deadline).await,
        Err(why) => return Exchanged::NotSent(why),
    };
    let send = &send;
    let chosen = &chosen;
    let begun = clock::now();
    let hedged_at = chosen.hedged_at(to, send, begun, deadline);
    let first = chosen.call(to, connection, send, deadline);
    let mut lost = None;
    let first_fault = &mut lost;
    let second = |error| async move {
        match chosen.failed(to, error, begun, hedged_at) {
            Exchanged::InDoubt(why) if chosen.repeats(path, send.kind, &why) => {
                tracing::debug!(node = %to.route.name, %why, "a frame goes on by quic");
                *first_fault = Some(why);
                quic::exchange(to, send.clone(), deadline).await
            }
            failed => failed,
        }
    };
    let exchanged = hedge(first, hedged_at, second).await;
    if let Some(lost) = lost {
        return of_repeated(send.kind, exchanged, lost);
    }
    let took_ns = || clock::since(begun).as_nanos() as u64;
    match &exchanged {
        Exchanged::Answered(_) => chosen.worked(to, send, send.is_timed().then(took_ns)),
        Exchanged::Refused(_) => chosen.worked(to, send, None),
        Exchanged::NotSent(_) | Exchanged::InDoubt(_) => {}
    }
    exchanged
}

/// Classifies a peer's answer as the wanted frame, a refusal, or malformed.
pub(crate) fn classify(answer: Answer, want: FrameKind) -> Exchanged {
    classify_body(answer.kind, answer.body, want)
}

fn classify_body(kind: FrameKind, body: Body, want: FrameKind) -> Exchanged {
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
