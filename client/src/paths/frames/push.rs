//! A push frame on its way to a node: alone, or beside other frames of its caller.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker, ready};

use futures::future::BoxFuture;
use mneme_host::clock;
use mneme_net::BusyPoll;
use mneme_net::background::boxed_from;
use mneme_net::limits::TCP_AT_ONCE_BYTES_MAX;
use mneme_proto::frame::FrameKind;
use tokio::time::timeout_at;

use super::coalescer::Share;
use super::exchange::{Begun, Exchange};
use super::message::Exchanged;
use super::ranking::ChosenPath;
use super::requests::{Answers, Reply, Requests, Sent};
use super::together::{join, may_join};
use crate::error::NodeFault;
use crate::limits::{DIRECT_WAIT, TIMER_STEP};

tokio::task_local! {
    /// Set while a blocking caller begins one push, with the busy polling of its thread.
    pub(crate) static DIRECT: Arc<BusyPoll>;
}

/// Whether this thread may block until the answer to a push has come.
pub(crate) fn may_wait_directly() -> bool {
    DIRECT.try_with(|_| ()).is_ok()
}

/// A push frame that was sent, or is about to be.
pub(crate) enum Sending {
    Ended(Exchanged),
    Alone(BoxFuture<'static, Exchanged>),
    /// With the frame, for a node that takes no batches.
    Joined(Share<Requests>, Exchange),
}

impl Sending {
    /// Within [`together`](super::together), the frame joins others. Within [`DIRECT`], this sends
    /// it on an idle TCP connection, if there is one, and blocks for a short time until it ends.
    pub(crate) fn begin(of: Exchange) -> Self {
        let Exchange { to, send, .. } = &of;
        if may_join(to, of.path, send.bytes) {
            let requests = Requests::of(send, of.deadline);
            let share = join(to, of.path, &requests, Waker::noop());
            return Self::Joined(share, of);
        }
        let body = send.body.iter().map(|part| &part[..]);
        if may_wait_directly()
            && send.body_bytes() <= TCP_AT_ONCE_BYTES_MAX
            && let Some(reserved) = to.reserve_direct(of.path, send.bytes)
            && let Some(sent) = reserved.send(send.kind, body, [clock::now(), of.deadline])
        {
            return DIRECT.with(|busy| Self::wait_directly(of, sent, busy));
        }
        Self::Alone(boxed_from(|| of.run()))
    }

    /// Blocks the thread until the frame is answered, or has to go on with the runtime.
    fn wait_directly(of: Exchange, mut sent: Sent, busy: &BusyPoll) -> Self {
        of.count(of.to.tcp.transport());
        let (chosen, at) = (ChosenPath::Tcp(sent.endpoint), sent.at);
        let begun = Begun { of, chosen, at };
        busy.begin_direct();
        let polled = (sent.call).wait(busy, begun.hedged_at().min(at + DIRECT_WAIT));
        busy.end();
        match polled {
            Poll::Ready(Ok(answer)) => Self::Ended(begun.answered(answer)),
            Poll::Ready(Err(error)) => Self::Alone(sent.go_on(begun.of, Some(error))),
            Poll::Pending => Self::Alone(sent.go_on(begun.of, None)),
        }
    }

    /// Waits for the frame's answer, until its deadline.
    pub(crate) async fn outcome(self) -> Exchanged {
        let (mut share, of) = match self {
            Self::Ended(exchanged) => return exchanged,
            Self::Alone(exchange) => return exchange.await,
            Self::Joined(share, of) => (share, of),
        };
        let answered = poll_fn(|cx| {
            let (answers, at, _) = ready!(share.poll(cx.waker()));
            let reply = match answers {
                Answers::All(reply) => Some(reply.clone()),
                _ => (answers.items(at).next()).map(|item| item.reply(FrameKind::Push)),
            };
            Poll::Ready(match reply {
                Some(Reply::Frame(exchanged)) => Some(exchanged),
                _ => None,
            })
        });
        // The shared frame's timeout tells more, so it comes first if both are due.
        match timeout_at((of.deadline + TIMER_STEP).into(), answered).await {
            Err(_) => Exchanged::InDoubt(NodeFault::Deadline("the answer")),
            Ok(Some(exchanged)) => exchanged,
            Ok(None) => boxed_from(|| of.run()).await,
        }
    }
}
