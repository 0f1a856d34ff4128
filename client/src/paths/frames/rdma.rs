//! Frames over RDMA, with a fallback to QUIC within the same call.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use futures::FutureExt;
use mneme_net::rdma::RdmaError;
use mneme_proto::rdma::Purpose;
use tokio::time::timeout_at;

use super::links::NodeLink;
use super::rdma_path::Call;
use super::repeat::repeat_by_quic;
use super::{CostTimer, Exchanged, Outgoing, sort};
use crate::clock::{halfway, now_ns};
use crate::error::NodeFault;
use crate::options::PathChoice;

/// Sends one frame and waits for its answer, until `by`. Returns `None` if the caller should use
/// another path.
pub(super) async fn exchange(
    to: &Arc<NodeLink>,
    path: PathChoice,
    send: &Outgoing,
    by: Instant,
) -> Option<Exchanged> {
    let way = &to.rdma.frames;
    let call = Call {
        insists: path == PathChoice::Rdma,
        purpose: Purpose::Frames,
        rows: send.rows,
        bytes: send.bytes,
        by,
    };
    let session = match way.session(to, call).await {
        Ok(session) => session?,
        Err(why) => return Some(Exchanged::NotSent(why)),
    };
    let (watch, pair, begun_ns) = (
        CostTimer::of(send, true),
        session.pair(send.bytes),
        now_ns(),
    );
    let mut first = pin!(
        pair.call_in(
            session.ports.wire_version,
            send.kind,
            to.next_request(),
            send.body.clone(),
            by
        )
        .fuse()
    );
    let hedged_at = halfway(by);
    let error = match timeout_at(hedged_at.into(), &mut first).await {
        Ok(Ok(answer)) => {
            to.adapter().counts.frames.fetch_add(1, Ordering::Relaxed);
            let exchanged = sort(answer, send.want);
            watch.end(&exchanged, &way.cost, &way.observed);
            return Some(exchanged);
        }
        Ok(Err(error)) => error,
        Err(_) => {
            pair.timed_out();
            RdmaError::Deadline
        }
    };
    tracing::debug!(node = %to.route.name, %error, "a frame goes on by quic");
    to.adapter().fell_back();
    way.fell_short(&session, begun_ns, hedged_at);
    let lost = NodeFault::Lost(error.to_string());
    Some(repeat_by_quic(to, send, first, lost, by).await)
}
