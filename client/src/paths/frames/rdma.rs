//! Frames over RDMA, with a fallback to QUIC within the same call.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use futures::FutureExt;
use futures::future::{Either, select};
use mneme_net::rdma::RdmaError;
use mneme_proto::frame::{FrameKind, PushedView};
use tokio::time::timeout_at;

use super::links::NodeLink;
use super::rdma_path::Call;
use super::{CostTimer, Exchanged, Outgoing, by_quic, sort};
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
        reads: None,
        rows: send.rows,
        bytes: send.bytes,
        by,
    };
    let session = match way.session(to, call).await {
        Ok(session) => session?,
        Err(why) => return Some(Exchanged::NotSent(why)),
    };
    let (watch, pair, begun_ns) = (CostTimer::of(send, true), session.pair(), now_ns());
    let mut first = pin!(
        pair.call_in(
            session.wire_version,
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
    // A hedged request: if the node is slow rather than the fabric, the RDMA frame still wins.
    let repeat = Box::pin(by_quic(to, send.clone(), by));
    let either = match select(first, repeat).await {
        Either::Left((Ok(answer), _)) => sort(answer, send.want),
        Either::Left((Err(_), repeat)) => repeat.await,
        Either::Right((repeated, _)) => repeated,
    };
    Some(match send.kind {
        FrameKind::Push => of_repeated_push(either, NodeFault::Lost(error.to_string())),
        _ => either,
    })
}

/// The outcome of a push that was sent over both RDMA and QUIC. That is safe, because each sequence
/// takes effect once (I-2). But if one copy was refused or not sent, the other may still have been
/// applied, so the outcome is in doubt. `lost` is the fault of the RDMA copy.
fn of_repeated_push(repeated: Exchanged, lost: NodeFault) -> Exchanged {
    match repeated {
        Exchanged::Answered(body) => {
            let body = body.into_contiguous();
            match PushedView::parse(&body).is_ok_and(|view| view.refusals.is_empty()) {
                true => Exchanged::Answered(body.into()),
                false => Exchanged::InDoubt(lost),
            }
        }
        Exchanged::Refused(_) => Exchanged::InDoubt(lost),
        Exchanged::NotSent(why) | Exchanged::InDoubt(why) => Exchanged::InDoubt(why),
    }
}
