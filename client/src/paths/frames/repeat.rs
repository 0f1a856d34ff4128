//! The outcome of a frame that has failed or was late on one path, and was repeated over QUIC.

use mneme_proto::batch;
use mneme_proto::frame::{FrameKind, PushedView};

use super::message::Exchanged;
use crate::error::NodeFault;

/// Returns the outcome of a frame that failed with `lost` and was resent with the result
/// `repeated`. Resending a push is safe, because it is applied at most once (I-2). But unless the
/// second attempt was fully applied, the push is in doubt: the first attempt may have been applied.
pub(super) fn of_repeated(kind: FrameKind, repeated: Exchanged, lost: NodeFault) -> Exchanged {
    let is_accepted = match kind {
        FrameKind::Push => is_applied,
        FrameKind::Batch => refuses_no_item,
        _ => return repeated,
    };
    match repeated {
        Exchanged::Answered(body) => {
            let body = body.into_contiguous();
            if is_accepted(&body) {
                Exchanged::Answered(body.into())
            } else {
                Exchanged::InDoubt(lost)
            }
        }
        Exchanged::Refused(_) => Exchanged::InDoubt(lost),
        Exchanged::NotSent(why) | Exchanged::InDoubt(why) => Exchanged::InDoubt(why),
    }
}

fn is_applied(pushed: &[u8]) -> bool {
    PushedView::parse(pushed).is_ok_and(|view| view.refusals.is_empty())
}

fn refuses_no_item(answer: &[u8]) -> bool {
    batch::parse(answer).is_ok_and(|items| {
        items.into_iter().flatten().all(|(kind, body)| match kind {
            FrameKind::Pushed => is_applied(body),
            kind => kind != FrameKind::Refused,
        })
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use mneme_proto::refusal::Refusal;

    use super::*;

    /// I-2: a push in a batch must not be reported as not applied while its first copy may be.
    #[test]
    fn a_repeated_batch_is_in_doubt_unless_all_of_it_is_applied() {
        let lost = || NodeFault::Lost("the connection was closed".into());
        let repeated = |exchanged| of_repeated(FrameKind::Batch, exchanged, lost());
        let item = |kind, body| Some((kind, vec![Bytes::from_static(body)]));
        let applied = || item(FrameKind::Pushed, &[0; 8]);
        let answer = |second| {
            let body = Bytes::from(batch::encode(vec![applied(), second]).concat());
            Exchanged::Answered(body.into())
        };
        for exchanged in [
            Exchanged::NotSent(lost()),
            Exchanged::Refused(Refusal::NoNodes),
            answer(item(FrameKind::Refused, b"why")),
            answer(item(FrameKind::Pushed, b"\0\0\0\0\x03\0\0\0why")),
        ] {
            assert!(matches!(repeated(exchanged), Exchanged::InDoubt(_)));
        }
        for second in [applied(), item(FrameKind::Pulled, b"rows"), None] {
            assert!(matches!(repeated(answer(second)), Exchanged::Answered(_)));
        }
    }
}
