//! Control requests: one frame that holds a message, answered by another message.

use std::sync::Arc;
use std::time::Instant;

use mneme_proto::control::{NodeRequest, NodeResponse};

use super::links::NodeLink;
use super::{Exchanged, Outgoing, exchange_within_rate};
use crate::error::NodeFault;
use crate::options::PathChoice;

/// Sends one control request to a node.
pub(crate) async fn control(
    to: &Arc<NodeLink>,
    path: PathChoice,
    request: &NodeRequest,
    deadline: Instant,
) -> Result<NodeResponse, NodeFault> {
    let send = Outgoing::control(request);
    response(exchange_within_rate(to, path, send, deadline).await)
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
