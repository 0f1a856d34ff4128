//! A frame of pulls on its way to a node.
//!
//! A blocking caller sends it *directly* if a TCP connection is idle, and reads the answer on its
//! own thread. In every other case, and when that answer is late, the frame goes on with the
//! runtime.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use futures::FutureExt;
use futures::future::{BoxFuture, Either, select};
use mneme_host::clock;
use mneme_net::background::boxed_from;
use mneme_net::tcp::SentCall;

use super::batch::Sending;
use super::coalescer::Sender;
use super::exchange::{Begun, Exchange};
use super::links::NodeLink;
use super::message::{Answers, Exchanged, Pulls};
use super::ranking::ChosenPath;
use crate::limits::{COALESCED_FRAME_BYTES, DIRECT_REQUEST_BYTES_MAX, THREAD_SWITCH, TIMER_STEP};
use crate::options::PathChoice;

/// A frame that was sent, or is about to be. Dropping it discards the answer.
pub(crate) struct Flight {
    pulls: usize,
    /// Exactly one of the two is set.
    direct: Option<(SentCall, Begun)>,
    driven: Option<BoxFuture<'static, Exchanged>>,
}

impl Flight {
    pub(crate) fn start(
        to: &Arc<NodeLink>,
        path: PathChoice,
        pulls: Pulls,
        deadline: Instant,
        is_direct: bool,
    ) -> Self {
        let mut flight = Self {
            pulls: pulls.sizes.len(),
            direct: None,
            driven: None,
        };
        // A client has I/O threads in order to decrypt large answers in parallel.
        let fits = pulls.bodies.len() <= DIRECT_REQUEST_BYTES_MAX
            && (pulls.bytes <= COALESCED_FRAME_BYTES || to.quic.endpoint(0).thread.is_none());
        let of = Exchange::new(to, path, pulls.into_frame(), deadline);
        let at = clock::now();
        if is_direct
            && fits
            && at < deadline
            && to.takes_tcp(path)
            && let endpoint = to.quic.choose_endpoint()
            && let Some(tcp) = to.quic.links[endpoint].idle_tcp()
            && let body = of.send.body.clone()
            && let Some(call) =
                tcp.send_direct(of.send.kind, to.quic.next_request(), body, Some(deadline))
        {
            let chosen = ChosenPath::Tcp(endpoint);
            of.count(to.tcp.transport());
            flight.direct = Some((call, Begun { of, chosen, at }));
        } else {
            flight.driven = Some(boxed_from(|| Sending::new(of).outcome()));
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

    /// While `is_direct`, this does not use the runtime, and `cx` is not woken.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, is_direct: bool) -> Poll<Answers> {
        let mut error = None;
        if let Some((call, begun)) = self.direct.as_mut().filter(|_| is_direct) {
            match ready!(call.try_answer()) {
                Ok(answer) => return Poll::Ready(Answers::new(begun.answered(answer), self.pulls)),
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
        polled.map(|exchanged| Answers::new(exchanged, self.pulls))
    }
}

/// Sends a frame that several callers share, and delivers its answers. A direct call does that
/// itself while it lasts. Otherwise a task does, so that no pull depends on another's caller.
pub(crate) struct SharedFlight {
    to: Arc<NodeLink>,
    path: PathChoice,
    pub(crate) sender: Sender,
    /// `None` while the frame waits for further pulls.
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

    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, is_direct: bool) -> Poll<()> {
        if !self.sender.is_wanted(cx.waker()) {
            return Poll::Ready(());
        }
        if self.flight.is_none()
            && let Some((pulls, deadline)) = self.sender.take(clock::now())
        {
            self.flight = Some(Flight::start(
                &self.to, self.path, pulls, deadline, is_direct,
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
