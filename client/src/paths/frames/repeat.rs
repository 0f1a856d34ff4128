//! Repeats over QUIC a frame that has failed or is late on RDMA or TCP, within the same call.

use std::sync::Arc;
use std::time::Instant;

use futures::future::{Either, FusedFuture, select};
use mneme_net::Answer;
use mneme_proto::frame::{FrameKind, PushedView};

use super::links::NodeLink;
use super::{Exchanged, Outgoing, by_quic, sort};
use crate::error::NodeFault;

/// Sends `send` again over QUIC. `first` is the call on the other path, and `lost` is its fault.
///
/// This is a hedged request: if the node is slow rather than the path, `first` still wins.
pub(super) async fn repeat_by_quic<E>(
    to: &Arc<NodeLink>,
    send: &Outgoing,
    first: impl FusedFuture<Output = Result<Answer, E>> + Unpin,
    lost: NodeFault,
    by: Instant,
) -> Exchanged {
    let repeat = Box::pin(by_quic(to, send.clone(), by));
    let either = match select(first, repeat).await {
        Either::Left((Ok(answer), _)) => sort(answer, send.want),
        Either::Left((Err(_), repeat)) => repeat.await,
        Either::Right((repeated, _)) => repeated,
    };
    match send.kind {
        FrameKind::Push => of_repeated_push(either, lost),
        _ => either,
    }
}

/// The outcome of a push that was sent over two paths. That is safe, because each sequence
/// takes effect once (I-2). But if one copy was refused or not sent, the other may still have been
/// applied, so the outcome is in doubt. `lost` is the fault of the first copy.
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
