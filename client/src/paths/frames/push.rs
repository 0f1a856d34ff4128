//! A push frame on its way to a node: alone, or beside other frames of its caller.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use mneme_net::BusyPoll;
use mneme_proto::frame::FrameKind;
use tokio::time::timeout_at;

use super::coalescer::Share;
use super::exchange::Exchange;
use super::flight::Flight;
use super::message::{Answers, Exchanged, Reply, Requests};
use super::together::{join, may_join};
use crate::error::NodeFault;
use crate::limits::TIMER_STEP;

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
    Alone(Box<Flight>),
    /// With the frame, for a node that takes no batches.
    Joined(Share, Exchange),
}

impl Sending {
    /// Within [`together`](super::together), the frame joins others. Within [`DIRECT`], this sends
    /// it on an idle TCP connection, if there is one, and blocks for a short time until it ends.
    pub(crate) fn begin(of: Exchange) -> Self {
        if may_join(&of.to, of.path, of.send.bytes) {
            let requests = Requests::of(&of.send);
            let share = join(&of.to, of.path, requests, of.deadline, Waker::noop());
            return Self::Joined(share, of);
        }
        let mut flight = Flight::of(of, 1, may_wait_directly());
        match DIRECT.try_with(|busy| flight.wait_directly(busy)) {
            Ok(Poll::Ready(answers)) => Self::Ended(of_lone_frame(answers)),
            _ => Self::Alone(flight.into()),
        }
    }

    /// Waits for the frame's answer, until its deadline.
    pub(crate) async fn outcome(self) -> Exchanged {
        let mut flight = match self {
            Self::Ended(exchanged) => return exchanged,
            Self::Alone(flight) => flight,
            Self::Joined(share, of) => {
                // The shared frame's timeout tells more, so it comes first if both are due.
                let until = of.deadline + TIMER_STEP;
                match timeout_at(until.into(), poll_fn(|cx| share.poll(cx.waker()))).await {
                    Err(_) => return Exchanged::InDoubt(NodeFault::Deadline("the answer")),
                    Ok((answers, at, _)) => match answers.get(at, FrameKind::Push) {
                        Reply::Frame(exchanged) => return exchanged,
                        _ => Flight::of(of, 1, false).into(),
                    },
                }
            }
        };
        of_lone_frame(poll_fn(|cx| flight.poll(cx, false)).await)
    }
}

fn of_lone_frame(answers: Answers) -> Exchanged {
    match answers {
        Answers::All(Reply::Frame(exchanged)) => exchanged,
        _ => unreachable!("a frame of one request is answered as a whole"),
    }
}
