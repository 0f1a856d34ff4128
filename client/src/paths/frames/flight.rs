//! A frame of pulls or pushes on its way to a node.
//!
//! A blocking caller sends it *directly* if a TCP connection is idle, and reads the answer on its
//! own thread. In every other case, and when that answer is late, the frame goes on with the
//! runtime.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Instant;

use futures::FutureExt;
use futures::future::{BoxFuture, Either, select};
use mneme_host::clock;
use mneme_net::BusyPoll;
use mneme_net::background::boxed_from;
use mneme_net::tcp::SentCall;

use super::coalescer::Sender;
use super::exchange::{Begun, Exchange};
use super::links::NodeLink;
use super::message::{Answers, Exchanged, Requests};
use super::ranking::ChosenPath;
use crate::limits::{
    COALESCED_FRAME_BYTES, DIRECT_REQUEST_BYTES_MAX, DIRECT_WAIT, THREAD_SWITCH, TIMER_STEP,
};
use crate::options::PathChoice;

/// A frame that was sent, or is about to be. Dropping it discards the answer.
pub(crate) struct Flight {
    requests: usize,
    /// Exactly one of the two is set.
    direct: Option<(SentCall, Begun)>,
    driven: Option<BoxFuture<'static, Exchanged>>,
}

impl Flight {
    pub(crate) fn start(
        to: &Arc<NodeLink>,
        path: PathChoice,
        requests: Requests,
        deadline: Instant,
        is_direct: bool,
    ) -> Self {
        let count = requests.items.len();
        let of = Exchange::new(to, path, requests.into_frame(), deadline);
        Self::of(of, count, is_direct)
    }

    /// Starts a frame that holds this many `requests`.
    pub(super) fn of(of: Exchange, requests: usize, is_direct: bool) -> Self {
        let mut flight = Self {
            requests,
            direct: None,
            driven: None,
        };
        let Exchange { to, path, send, .. } = &of;
        let deadline = of.deadline;
        // A client has I/O threads in order to decrypt large answers in parallel.
        let fits = send.body_bytes() <= DIRECT_REQUEST_BYTES_MAX
            && (send.bytes <= COALESCED_FRAME_BYTES || to.quic.endpoint(0).thread.is_none());
        let at = clock::now();
        if is_direct
            && fits
            && at < deadline
            && to.takes_tcp(*path)
            && let endpoint = to.quic.choose_endpoint()
            && let Some(tcp) = to.quic.links[endpoint].idle_tcp()
            && let body = send.body.clone()
            && let Some(call) =
                tcp.send_direct(send.kind, to.quic.next_request(), body, Some(deadline))
        {
            let chosen = ChosenPath::Tcp(endpoint);
            of.count(to.tcp.transport());
            flight.direct = Some((call, Begun { of, chosen, at }));
        } else {
            flight.driven = Some(boxed_from(|| of.run()));
        }
        flight
    }

    /// The call that a blocking caller waits on, or `None` if the frame needs the runtime. It moves
    /// `late` forward to when the frame is to be hedged.
    pub(crate) fn socket(&mut self, late: &mut Instant) -> Option<&mut SentCall> {
        let (call, begun) = self.direct.as_mut()?;
        *late = begun.hedged_at().min(*late);
        Some(call)
    }

    /// Blocks the thread until a direct frame is answered, or has to go on with the runtime.
    pub(super) fn wait_directly(&mut self, busy: &BusyPoll) -> Poll<Answers> {
        let mut until = clock::now() + DIRECT_WAIT;
        let mut answers = Poll::Pending;
        if self.direct.is_none() {
            return answers;
        }
        busy.begin_direct();
        while answers.is_pending()
            && let Some(call) = self.socket(&mut until)
            && clock::now() < until
        {
            SentCall::wait_for_any(&mut [call], || busy.poll_again(|| 0), until);
            answers = self.poll(&mut Context::from_waker(Waker::noop()), true);
        }
        busy.end();
        answers
    }

    /// While `is_direct`, this does not use the runtime, and `cx` is not woken.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, is_direct: bool) -> Poll<Answers> {
        let mut error = None;
        if let Some((call, begun)) = self.direct.as_mut().filter(|_| is_direct) {
            match ready!(call.try_answer()) {
                Ok(answer) => {
                    return Poll::Ready(Answers::new(begun.answered(answer), self.requests));
                }
                Err(failed) => error = Some(failed),
            }
        }
        if let Some((call, begun)) = self.direct.take() {
            self.driven = Some(boxed_from(|| async move {
                let first = pin!(async {
                    error.map_or(Ok(()), Err)?;
                    Ok(call.answer_by(begun.of.deadline).await?)
                });
                begun.hedged(first).await
            }));
        }
        let driven = self.driven.as_mut().filter(|_| !is_direct);
        let polled = driven.map_or(Poll::Pending, |driven| driven.poll_unpin(cx));
        polled.map(|exchanged| Answers::new(exchanged, self.requests))
    }
}

/// Sends a frame that several callers share, and delivers its answers. A direct call does that
/// itself while it lasts. Otherwise a task does, so that no request depends on another's caller.
pub(crate) struct SharedFlight {
    to: Arc<NodeLink>,
    path: PathChoice,
    pub(crate) sender: Sender,
    /// `None` while the frame waits for further requests.
    pub(crate) flight: Option<Flight>,
    /// If all callers wait for this frame, a yield would run each of those on this core in vain. So
    /// its sender first polls for as long as that would take.
    pub(crate) spins_until: Option<Instant>,
}

impl SharedFlight {
    pub(crate) fn new(to: &Arc<NodeLink>, path: PathChoice, sender: Sender) -> Self {
        Self {
            to: to.clone(),
            path,
            sender,
            flight: None,
            spins_until: None,
        }
    }

    pub(super) fn goes(&self, to: &Arc<NodeLink>, path: PathChoice) -> bool {
        Arc::ptr_eq(&self.to, to) && self.path == path
    }

    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, is_direct: bool) -> Poll<()> {
        if !self.sender.is_wanted(cx.waker()) {
            return Poll::Ready(());
        }
        if self.flight.is_none()
            && let Some((requests, deadline)) = self.sender.take(clock::now())
        {
            self.flight = Some(Flight::start(
                &self.to, self.path, requests, deadline, is_direct,
            ));
            self.spins_until =
                (self.sender.sole_callers()).map(|n| clock::now() + THREAD_SWITCH * n);
        }
        let Some(flight) = &mut self.flight else {
            return Poll::Pending;
        };
        let answers = ready!(flight.poll(cx, is_direct));
        self.sender.deliver(answers, clock::now());
        Poll::Ready(())
    }

    pub(crate) fn spawn(mut self) {
        mneme_host::reached("a frame that callers share");
        let quic = Arc::clone(&self.to.quic);
        quic.background().spawn(async move {
            let due = pin!(sleep_precisely(self.sender.due));
            if let Either::Right(((), rest)) = select(poll_fn(|cx| self.poll(cx, false)), due).await
            {
                rest.await;
            }
        });
    }
}

/// Sleeps until `at`. The runtime's timer has millisecond steps, so the last part is spent
/// yielding, which lets other tasks read answers meanwhile.
pub(crate) async fn sleep_precisely(at: Instant) {
    let left = at.saturating_duration_since(clock::now());
    if left > TIMER_STEP {
        tokio::time::sleep(left - TIMER_STEP).await;
    }
    while clock::now() < at {
        tokio::task::yield_now().await;
    }
}
