//! A frame for a node, and what became of it, on any path.

use bytes::Bytes;
use mneme_net::{Body, CallError, NetError};
use mneme_proto::batch;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::frame::FrameKind;
use mneme_proto::limits::SUMMED_BYTES_MAX;
use mneme_proto::refusal::Refusal;
use mneme_proto::refusal_code::Code;

use crate::error::NodeFault;
use crate::limits::BATCH_BYTES;

/// A frame to be sent.
#[derive(Debug, Clone)]
pub(crate) struct Outgoing {
    pub(crate) kind: FrameKind,
    pub(crate) body: Vec<Bytes>,
    /// The number of rows transferred, in either direction.
    pub(crate) rows: u64,
    /// The size of these rows.
    pub(crate) bytes: u64,
    /// Whether the node may read them from disk. The call's time then says nothing of its path.
    pub(crate) reads_disk: bool,
    /// Whether other copies can answer all of it. After a reset they are asked, instead of QUIC.
    pub(crate) has_others: bool,
}

/// The outcome of an exchange.
#[derive(Debug, Clone)]
pub(crate) enum Exchanged {
    /// Answered by a frame of the wanted kind.
    Answered(Body),
    /// The node refused the request as a whole; nothing of it took effect.
    Refused(Refusal),
    /// No answer, and the node cannot have executed the request.
    NotSent(NodeFault),
    /// No answer, and the node may or may not have executed the request.
    InDoubt(NodeFault),
}

impl Outgoing {
    /// Whether the call's time counts towards the cost of its path.
    pub(super) fn is_timed(&self) -> bool {
        self.only_pulls() && !self.reads_disk
    }

    pub(super) fn only_pulls(&self) -> bool {
        self.kind == FrameKind::Pull
            || self.kind == FrameKind::Batch && !batch::has_push(&self.body)
    }

    pub(crate) fn body_bytes(&self) -> usize {
        self.body.iter().map(Bytes::len).sum()
    }

    /// Raises the size of a frame for which the node adds up `bytes`, so that no batch of such
    /// frames exceeds the limit on sums.
    pub(crate) fn adding(mut self, bytes: usize) -> Self {
        let share = (bytes as u64).div_ceil(SUMMED_BYTES_MAX as u64 / BATCH_BYTES);
        self.bytes = self.bytes.max(share);
        self
    }

    pub(super) fn control(request: &NodeRequest) -> Self {
        Self::new(FrameKind::Control, vec![request.to_bytes()], 0, 0)
    }

    pub(crate) const fn new(kind: FrameKind, body: Vec<Bytes>, rows: u64, bytes: u64) -> Self {
        Self {
            kind,
            body,
            rows,
            bytes,
            reads_disk: false,
            has_others: false,
        }
    }
}

impl Exchanged {
    /// Classifies the error of a call.
    pub(super) fn failed(error: CallError) -> Self {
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

/// Classifies the answer to a request of the kind `asked`: as wanted, a refusal, or malformed.
pub(super) fn classify(asked: FrameKind, kind: FrameKind, body: Body) -> Exchanged {
    let want = match asked {
        FrameKind::Pull => FrameKind::Pulled,
        FrameKind::Push => FrameKind::Pushed,
        FrameKind::Batch => FrameKind::Batch,
        _ => FrameKind::Control,
    };
    match kind {
        kind if kind == want => Exchanged::Answered(body),
        FrameKind::Refused => match Refusal::from_bytes(&body.into_contiguous()) {
            Ok(why) if why.has_code(Code::Expired) => {
                Exchanged::NotSent(NodeFault::Deadline("the answer"))
            }
            Ok(refusal) => Exchanged::Refused(refusal),
            Err(error) => Exchanged::InDoubt(NodeFault::Malformed(error.to_string())),
        },
        other => {
            let why = format!("it answered a {other:?} frame, not {want:?}");
            Exchanged::InDoubt(NodeFault::Malformed(why))
        }
    }
}

/// Decodes the result of an exchange as the response to a control request.
pub(crate) fn response(exchanged: Exchanged) -> Result<NodeResponse, NodeFault> {
    match exchanged {
        Exchanged::Answered(body) => match NodeResponse::from_bytes(&body.into_contiguous()) {
            Ok(NodeResponse::Refused(refusal)) => Err(NodeFault::Refused(refusal)),
            Ok(response) => Ok(response),
            Err(error) => Err(NodeFault::Malformed(error.to_string())),
        },
        Exchanged::Refused(refusal) => Err(NodeFault::Refused(refusal)),
        Exchanged::NotSent(fault) | Exchanged::InDoubt(fault) => Err(fault),
    }
}
