//! Calls on paths other than QUIC: their timeouts, and how they update the path's cost and health.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use mneme_host::clock;
use mneme_net::rdma::FramePair;
use mneme_net::{CallError, Connection, NetError};
use mneme_proto::frame::FrameKind;

use super::links::NodeLink;
use super::rdma_session::RdmaSession;
use super::{Exchanged, Outgoing, classify};
use crate::clock::{halfway, now_ns};
use crate::error::NodeFault;
use crate::limits::TCP_SLOW_FAILURE;
use crate::options::PathChoice;
use crate::paths::cost::SOCKET_COST;

/// The path of a reserved connection.
pub(super) enum ChosenPath {
    /// The Unix socket. A session's first call (`is_new`) says little about the path's cost.
    Local {
        is_new: bool,
    },
    Rdma(Arc<RdmaSession<FramePair>>, Arc<FramePair>),
    Tcp {
        endpoint: usize,
    },
}

/// A connection for one frame, or `None` if the frame should take another path.
pub(super) type Reserved = Result<Option<(Connection, ChosenPath)>, NodeFault>;

impl ChosenPath {
    /// When a frame without an answer is repeated over QUIC.
    pub(super) fn hedged_at(
        &self,
        to: &NodeLink,
        send: &Outgoing,
        begun: Instant,
        deadline: Instant,
    ) -> Instant {
        match self {
            // No network lies in between, so only the node can be slow.
            Self::Local { .. } => deadline,
            Self::Rdma(..) => halfway(deadline),
            Self::Tcp { .. } if send.reads_disk => halfway(deadline),
            Self::Tcp { .. } => halfway(deadline).min(begun + to.tcp.hedge_delay(send)),
        }
    }

    pub(super) async fn call(
        &self,
        to: &NodeLink,
        connection: Connection,
        send: &Outgoing,
        deadline: Instant,
    ) -> Result<Exchanged, CallError> {
        let call = || connection.call(send.kind, to.next_request(), send.body.clone(), deadline);
        let answer = match self {
            Self::Tcp { endpoint } => {
                (to.endpoint(*endpoint).run(call).await).ok_or(NetError::Abandoned)?
            }
            _ => call().await,
        };
        Ok(classify(answer?, send.want))
    }

    /// Records a successful exchange on this path. `took_ns`, the duration of a served pull,
    /// updates the path's cost estimate.
    pub(super) fn worked(&self, to: &NodeLink, send: &Outgoing, took_ns: Option<u64>) {
        let (cost, observed, is_typical) = match self {
            Self::Tcp { .. } => return to.tcp.answered(send.rows, send.bytes, took_ns),
            Self::Local { is_new } => {
                to.local.breaker.worked();
                (&SOCKET_COST, &to.local.frames, !is_new)
            }
            Self::Rdma(..) => {
                to.adapter().counts.frames.fetch_add(1, Ordering::Relaxed);
                (&to.rdma.frames.cost, &to.rdma.frames.observed, true)
            }
        };
        if let Some(took_ns) = took_ns.filter(|_| is_typical) {
            observed.record(cost, send.rows, send.bytes, took_ns);
        }
    }

    /// Records a failed call against this path's health, and returns its outcome before any retry
    /// over QUIC. `error` is `None` if the call timed out at `hedged_at`.
    pub(super) fn failed(
        &self,
        to: &NodeLink,
        error: Option<CallError>,
        begun: Instant,
        hedged_at: Instant,
    ) -> Exchanged {
        let waiting_for = "the answer";
        let error = error.unwrap_or(NetError::Deadline { waiting_for }.into());
        let is_late = matches!(error, CallError::Net(NetError::Deadline { .. }));
        match (self, &error) {
            (_, CallError::Net(NetError::TooLarge { .. })) => {}
            (Self::Local { .. }, CallError::Net(error)) if error.is_link_lost() => {
                to.local.breaker.failed(now_ns());
            }
            (Self::Local { .. }, _) => {}
            (Self::Rdma(session, pair), _) => {
                if is_late {
                    pair.timed_out();
                }
                to.adapter().fell_back();
                let begun_ns = now_ns().saturating_sub(clock::since(begun).as_nanos() as u64);
                to.rdma
                    .frames
                    .record_incomplete(session, begun_ns, hedged_at);
            }
            (Self::Tcp { .. }, _) => {
                if !is_late || hedged_at.saturating_duration_since(begun) >= TCP_SLOW_FAILURE {
                    to.tcp_failed();
                }
            }
        }
        match self {
            Self::Rdma(..) | Self::Tcp { .. } if is_late => {
                Exchanged::InDoubt(NodeFault::Lost("no answer came on its first path".into()))
            }
            _ => Exchanged::failed(error),
        }
    }

    /// Whether to resend a failed frame over QUIC. After TCP or RDMA that is always done. After the
    /// Unix socket, only a pull with the path `auto` that has not timed out is resent.
    pub(super) fn repeats(&self, path: PathChoice, kind: FrameKind, why: &NodeFault) -> bool {
        let is_local = matches!(self, Self::Local { .. });
        !is_local || path == PathChoice::Auto && kind == FrameKind::Pull && !why.is_deadline()
    }
}
