//! Control requests: one frame that holds a message, answered by another message.

use std::sync::Arc;
use std::time::Instant;

use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::refusal::Refusal;

use super::links::NodeLink;
use super::{Exchanged, Outgoing, exchange_within_rate};
use crate::error::NodeFault;
use crate::options::PathChoice;

/// Why a control request failed.
#[derive(Debug)]
pub(crate) enum ControlFault {
    /// Refused; nothing changed.
    Refused(Refusal),
    /// Not answered.
    Node(NodeFault),
}

impl From<NodeFault> for ControlFault {
    fn from(fault: NodeFault) -> Self {
        match fault {
            NodeFault::Refused(refusal) => Self::Refused(refusal),
            fault => Self::Node(fault),
        }
    }
}

impl ControlFault {
    /// Whether the same request may succeed a little later, or with a new map.
    pub(crate) fn may_pass(&self) -> bool {
        match self {
            Self::Refused(refusal) => refusal.is_transient() || refusal.wants_new_map(),
            Self::Node(fault) => !matches!(fault, NodeFault::Malformed(_)),
        }
    }
}

/// Sends one control request to a node.
pub(crate) async fn control(
    to: &Arc<NodeLink>,
    path: PathChoice,
    request: &NodeRequest,
    deadline: Instant,
) -> Result<NodeResponse, ControlFault> {
    let send = Outgoing::control(request);
    response(exchange_within_rate(to, path, send, deadline).await)
}

/// Decodes the result of an exchange as the response to a control request.
pub(crate) fn response(exchanged: Exchanged) -> Result<NodeResponse, ControlFault> {
    match exchanged {
        Exchanged::Answered(body) => match NodeResponse::from_bytes(&body.into_contiguous()) {
            Ok(NodeResponse::Refused(refusal)) => Err(ControlFault::Refused(refusal)),
            Ok(response) => Ok(response),
            Err(error) => Err(ControlFault::Node(NodeFault::Malformed(error.to_string()))),
        },
        Exchanged::Refused(refusal) => Err(ControlFault::Refused(refusal)),
        Exchanged::NotSent(fault) | Exchanged::InDoubt(fault) => Err(ControlFault::Node(fault)),
    }
}
