//! The requests that a dispatcher wants made, and the replies that it takes.

use std::sync::Arc;
use std::time::Instant;

use mneme_proto::ids::SessionId;
use mneme_proto::refusal::Refusal;

use super::part::{Applied, Part, Sequence};
use crate::error::NodeFault;
use crate::options::PathChoice;
use crate::router::Router;

/// One round trip. It is made once; the dispatcher decides about retries.
#[derive(Debug)]
pub(super) struct Request {
    /// The map that gives the node and the shards' epochs.
    pub(super) router: Arc<Router>,
    /// When the request times out.
    pub(super) timeout: Instant,
    pub(super) operation: Operation,
}

/// What a request asks for. All shards of a request are on one node, and there is at least one.
#[derive(Debug)]
pub(super) enum Operation {
    /// Apply these parts, in this order.
    Push(Vec<(Part, Sequence)>),
    /// Open a session on each of these shards.
    OpenSessions(Vec<u32>, PathChoice),
    /// Make sure that this part is not applied from now on, and tell whether it was before.
    Void(Part, Sequence),
    /// Fetch a newer map from the catalogue.
    RefreshMap,
}

/// How a request ended.
#[derive(Debug)]
pub(super) enum Reply {
    /// To [`Operation::Push`]: one result for each part.
    Pushed(Vec<Result<Applied, Refusal>>),
    /// To [`Operation::OpenSessions`]: one session for each shard.
    Opened(Vec<SessionId>),
    /// To [`Operation::Void`]: `None` if the part was not applied.
    Voided(Option<Applied>),
    /// To [`Operation::RefreshMap`], also if the catalogue did not answer.
    Refreshed,
    /// The request was not sent, or was refused as a whole. It had no effect.
    Failed(NodeFault),
    /// The request was sent and not answered. It may have had its effect, or may still have it.
    Unanswered(NodeFault),
}
