//! The `quic` path: one frame and its answer on a stream of a link to the node.

use std::sync::Arc;
use std::time::Instant;

use mneme_net::NetError;

use super::{Exchanged, Outgoing, sort};
use crate::error::NodeFault;
use crate::paths::frames::links::NodeLink;

/// Sends one frame and waits for its answer, until `deadline`.
pub(super) async fn exchange(to: &Arc<NodeLink>, send: Outgoing, deadline: Instant) -> Exchanged {
    let port = to.choose_port();
    let Some(thread) = &to.port(port).thread else {
        return call(to, port, send, deadline).await;
    };
    let to = Arc::clone(to);
    let called = Box::pin(async move { call(&to, port, send, deadline).await });
    let ended = || Exchanged::InDoubt(NodeFault::Lost("the client is shutting down".into()));
    thread.carry(called).await.unwrap_or_else(ended)
}

async fn call(to: &Arc<NodeLink>, port: usize, send: Outgoing, deadline: Instant) -> Exchanged {
    let link = match to.link(port, deadline).await {
        Ok(link) => link,
        Err(fault) => return Exchanged::NotSent(fault),
    };
    let heard = to.heard();
    let (kind, request) = (send.kind, to.next_request());
    match link.call(kind, request, send.body, deadline).await {
        Ok(answer) => {
            to.answered();
            sort(answer, send.want)
        }
        Err(NetError::Deadline { waiting_for }) => {
            to.timed_out(&link, heard);
            let fault = NodeFault::Deadline(waiting_for);
            // A call that was still waiting for a stream has sent nothing.
            if waiting_for == "a stream slot" {
                Exchanged::NotSent(fault)
            } else {
                Exchanged::InDoubt(fault)
            }
        }
        Err(error) => {
            if error.is_link_lost() {
                to.forget(&link);
            }
            Exchanged::failed(error)
        }
    }
}
