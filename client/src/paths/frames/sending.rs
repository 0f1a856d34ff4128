//! A push, or a pull of sums, on its way to a node: alone, or beside other frames of its caller.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker, ready};

use bytes::Bytes;
use futures::future::{BoxFuture, Either};
use mneme_host::clock;
use mneme_net::BusyPoll;
use mneme_net::background::boxed_from;
use mneme_net::limits::TCP_AT_ONCE_BYTES_MAX;
use tokio::time::timeout_at;

use super::coalescer::Share;
use super::exchange::{Begun, Exchange};
use super::flight::Target;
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

/// A frame that was sent, or is about to be.
pub(crate) enum Sending {
    Ended(Exchanged),
    /// Sent by the caller's thread, which may [wait](Sending::wait_directly) for the answer.
    Direct(Exchange, Sent),
    Alone(BoxFuture<'static, Exchanged>),
    /// Part of a shared frame. The exchange is kept in case the node takes no batches.
    Joined(Share<Requests>, Exchange),
}

impl Sending {
    /// Within [`together`](super::together), the frame joins others. Within [`DIRECT`], this sends
    /// it on an idle TCP connection, if there is one.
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
            of.count(to.tcp.transport());
            return Self::Direct(of, sent);
        }
        Self::Alone(boxed_from(|| of.run()))
    }

    /// Blocks the thread until a direct frame is answered, or has to go on with the runtime. That
    /// time counts from the frame's send, so the waits for several frames do not add up.
    pub(crate) fn wait_directly(self) -> Self {
        let Self::Direct(of, mut sent) = self else {
            return self;
        };
        let (chosen, at) = (ChosenPath::Tcp(sent.endpoint), sent.at);
        let begun = Begun { of, chosen, at };
        let polled = DIRECT.with(|busy| {
            busy.begin_direct();
            let polled = (sent.call).wait(busy, begun.hedged_at().min(at + DIRECT_WAIT));
            busy.end();
            polled
        });
        match polled {
            Poll::Ready(Ok(answer)) => Self::Ended(begun.answered(answer)),
            Poll::Ready(Err(error)) => Self::Alone(sent.go_on(begun.of, Some(error))),
            Poll::Pending => Self::Alone(sent.go_on(begun.of, None)),
        }
    }

    /// The destination of the shared frame, if this one has joined any.
    pub(crate) fn joined(&self) -> Option<Target> {
        let Self::Joined(_, Exchange { to, path, .. }) = self else {
            return None;
        };
        let (to, path) = (Arc::clone(to), *path);
        Some(Target { to, path })
    }

    /// Returns the frame's outcome if that is known, and otherwise the frame.
    pub(crate) fn try_outcome(mut self) -> Either<Exchanged, Self> {
        if let Self::Joined(share, of) = &mut self
            && let Poll::Ready(Some(exchanged)) = poll_share(share, of, Waker::noop())
        {
            return Either::Left(exchanged);
        }
        match self {
            Self::Ended(exchanged) => Either::Left(exchanged),
            unanswered => Either::Right(unanswered),
        }
    }

    /// Waits for the frame's answer, until its deadline.
    pub(crate) async fn outcome(self) -> Exchanged {
        let (mut share, of) = match self {
            Self::Ended(exchanged) => return exchanged,
            Self::Direct(of, sent) => return sent.go_on(of, None).await,
            Self::Alone(exchange) => return exchange.await,
            Self::Joined(share, of) => (share, of),
        };
        let answered = poll_fn(|cx| poll_share(&mut share, &of, cx.waker()));
        // The shared frame's own timeout has a better error, so let it fire first.
        match timeout_at((of.deadline + TIMER_STEP).into(), answered).await {
            Err(_) => Exchanged::InDoubt(NodeFault::Deadline("the answer")),
            Ok(Some(exchanged)) => exchanged,
            Ok(None) => boxed_from(|| of.run()).await,
        }
    }
}

/// The outcome of a request in a shared frame. `None` if the node wants it in a frame of its own.
fn poll_share(
    share: &mut Share<Requests>,
    of: &Exchange,
    waker: &Waker,
) -> Poll<Option<Exchanged>> {
    let (answers, at, _) = ready!(share.poll(waker));
    let reply = match answers {
        Answers::All(reply) => Some(reply.clone()),
        _ => (answers.items(at).next()).map(|item| item.reply(of.send.kind)),
    };
    Poll::Ready(match reply {
        Some(Reply::Frame(exchanged)) => Some(exchanged),
        Some(Reply::Item(body)) => Some(Exchanged::Answered(Bytes::copy_from_slice(body).into())),
        _ => None,
    })
}
