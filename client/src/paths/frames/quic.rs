//! The `quic` path: one frame and its answer on a stream of a link to the node.

use std::sync::Arc;
use std::time::Instant;

use mneme_host::clock;
use mneme_net::{CallError, Connection, NetError};

use super::links::NodeLink;
use super::{Exchanged, Outgoing, classify};
use crate::error::NodeFault;

/// Sends one frame and waits for its answer, until `deadline`.
pub(super) async fn exchange(to: &Arc<NodeLink>, send: Outgoing, deadline: Instant) -> Exchanged {
    // A call that has to connect first says little about the path's cost.
    let begun = (send.is_timed() && to.is_connected()).then(clock::now);
    let endpoint = to.choose_endpoint();
    let own = Arc::clone(to);
    let rows = send.rows;
    let bytes = send.bytes;
    let called = to
        .endpoint(endpoint)
        .run(|| call(own, endpoint, send, deadline))
        .await;
    let ended = || Exchanged::InDoubt(NodeFault::Lost("the client is shutting down".into()));
    if let (Some(Exchanged::Answered(_)), Some(begun)) = (&called, begun) {
        let took_ns = clock::since(begun).as_nanos() as u64;
        to.observed.record(&to.route.cost, rows, bytes, took_ns);
    }
    called.unwrap_or_else(ended)
}

async fn call(to: Arc<NodeLink>, endpoint: usize, send: Outgoing, deadline: Instant) -> Exchanged {
    let link = match to.link(endpoint, deadline).await {
        Ok(link) => link,
        Err(fault) => return Exchanged::NotSent(fault),
    };
    let answer_count = to.answer_count();
    let connection = Connection::Quic(link.clone());
    let called = connection.call(send.kind, to.next_request(), send.body, deadline);
    let error = match called.await {
        Ok(answer) => {
            to.answered();
            return classify(answer, send.want);
        }
        Err(error) => error,
    };
    match &error {
        CallError::Net(NetError::Deadline { .. }) => to.timed_out(&link, answer_count),
        CallError::Net(error) if error.is_link_lost() => to.forget(&link),
        _ => {}
    }
    Exchanged::failed(error)
}
