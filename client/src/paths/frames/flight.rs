//! A frame of pulls or pushes on its way to a node.
//!
//! If a TCP connection is idle, the frame is sent *directly*: its caller encrypts it, and later
//! reads its answer, without a future of its own. In every other case, and when that answer is
//! late, an [`Exchange`] on the runtime takes over.

use std::future::poll_fn;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{BoxFuture, Either, select};
use mneme_host::clock;
use mneme_net::NetError;
use mneme_net::background::boxed_from;
use mneme_net::tcp::BufferedAnswer;
use mneme_proto::frame::FrameKind;

use super::coalescer::Owner;
use super::exchange::{Begun, Exchange};
use super::links::NodeLink;
use super::message::{Exchanged, classify};
use super::ranking::ChosenPath;
use super::requests::{Answers, Body, Direct, Requests, Reserved, Sent};
use crate::limits::{COALESCE_WAITS_MAX, COALESCED_FRAME_BYTES, THREAD_SWITCH, TIMER_STEP};
use crate::options::PathChoice;

/// A node, and the choice among its paths.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) to: Arc<NodeLink>,
    pub(crate) path: PathChoice,
}

/// Requests that are sent together. Dropping it discards the answer.
#[derive(Default)]
pub(crate) struct Flight {
    pub(crate) requests: Requests,
    driven: Option<BoxFuture<'static, Exchanged>>,
    /// Whether a wait outside the runtime has found bytes in its socket.
    pub(crate) is_readable: bool,
}

impl NodeLink {
    /// Reserves a connection for a direct frame with so many `bytes` of rows.
    #[inline]
    pub(super) fn reserve_direct(&self, path: PathChoice, bytes: u64) -> Option<Reserved> {
        // A client has I/O threads in order to decrypt large answers in parallel.
        let fits = bytes <= COALESCED_FRAME_BYTES || !self.has_io_threads();
        let endpoint = (fits && self.takes_tcp(path)).then(|| self.quic.choose_endpoint())?;
        Some(Reserved {
            connection: self.quic.links[endpoint].idle_tcp()?,
            request: self.quic.next_request(),
            endpoint,
        })
    }

    pub(crate) fn has_io_threads(&self) -> bool {
        self.quic.endpoint(0).thread.is_some()
    }
}

impl Sent {
    /// Lets the runtime wait for the answer, or repeat the frame after an `error`.
    pub(super) fn go_on(
        self,
        of: Exchange,
        error: Option<NetError>,
    ) -> BoxFuture<'static, Exchanged> {
        let (chosen, at) = (ChosenPath::Tcp(self.endpoint), self.at);
        boxed_from(|| async move {
            let begun = Begun { of, chosen, at };
            let first = pin!(async {
                error.map_or(Ok(()), Err)?;
                Ok(self.call.answer_by(begun.of.deadline).await?)
            });
            begun.hedged(first).await
        })
    }
}

impl Flight {
    /// Sends the requests, unless another caller has already sent them.
    #[inline]
    pub(crate) fn start(&mut self, target: &Target, now: Instant, may_be_direct: bool) {
        let Target { to, path } = target;
        let requests = &mut self.requests;
        if may_be_direct
            && matches!(requests.direct, Direct::Unsent)
            && let Some(reserved) = to.reserve_direct(*path, requests.bytes)
        {
            requests.direct = Direct::Reserved(reserved);
        }
        requests.send_reserved(now);
        if matches!(requests.direct, Direct::Sent(_)) {
            to.counts.count_request(to.tcp.transport());
        } else {
            self.drive(target, now, None);
        }
    }

    /// Gives the frame to an exchange, with the request that is in flight if there is one.
    #[cold]
    pub(crate) fn drive(&mut self, target: &Target, now: Instant, error: Option<NetError>) {
        if self.driven.is_none() {
            let deadline = self.requests.deadline.unwrap_or(now);
            let of = Exchange::new(&target.to, target.path, self.requests.to_frame(), deadline);
            self.driven = Some(match std::mem::take(&mut self.requests.direct) {
                Direct::Sent(sent) => sent.go_on(of, error),
                _ => boxed_from(|| of.run()),
            });
        }
    }

    /// When a direct frame is to be repeated over QUIC, which needs [`Flight::drive`].
    pub(crate) fn hedged_at(&self, to: &NodeLink) -> Option<Instant> {
        let Requests { rows, bytes, .. } = self.requests;
        let Direct::Sent(Sent { at, .. }) = self.requests.direct else {
            return None;
        };
        let left = self.requests.deadline? - at;
        let delay = to.tcp_hedge_delay([rows, bytes], self.requests.reads_disk, left);
        Some(at + delay.min(left))
    }

    #[inline]
    pub(crate) const fn is_direct(&self) -> bool {
        matches!(self.requests.direct, Direct::Sent(_))
    }

    /// The socket of a direct frame.
    #[inline]
    pub(crate) fn socket(&self) -> Option<BorrowedFd<'_>> {
        match &self.requests.direct {
            Direct::Sent(sent) => sent.call.socket(),
            _ => None,
        }
    }

    /// Without a `task`, this does not use the runtime, and reads only after `is_readable` was set.
    #[inline]
    pub(crate) fn poll(
        &mut self,
        target: &Target,
        now: Instant,
        mut task: Option<&mut Context<'_>>,
    ) -> Poll<Answers> {
        if let Direct::Sent(Sent { call, at, .. }) = &mut self.requests.direct {
            let mut polled = Poll::Pending;
            if std::mem::take(&mut self.is_readable) {
                polled = call.poll(None, now);
            }
            if polled.is_pending() && task.is_some() {
                polled = call.poll(task.as_deref_mut(), now);
            }
            match ready!(polled) {
                Ok(answer) => {
                    let took = now.saturating_duration_since(*at);
                    return Poll::Ready(self.answered(&target.to, answer, took));
                }
                Err(error) => self.drive(target, now, Some(error)),
            }
        }
        let (Some(driven), Some(task)) = (&mut self.driven, task) else {
            return Poll::Pending;
        };
        let exchanged = ready!(driven.poll_unpin(task));
        self.driven = None;
        Poll::Ready(Answers::new(exchanged, &self.requests))
    }

    /// Records a direct answer in the path's cost and health.
    #[inline]
    fn answered(&mut self, to: &NodeLink, answer: BufferedAnswer, took: Duration) -> Answers {
        let requests = &mut self.requests;
        requests.direct = Direct::Unsent;
        let count = requests.items.len();
        let is_served =
            answer.kind == [FrameKind::Pulled, FrameKind::Batch][usize::from(count > 1)];
        let took_ns = (is_served && !requests.reads_disk).then_some(took.as_nanos() as u64);
        to.quic.count_answer();
        to.tcp.answered(requests.rows, requests.bytes, took_ns);
        if is_served {
            return Answers::of(Body::Buffered(answer), count);
        }
        let answer = mneme_net::Answer::from(answer);
        let exchanged = classify(requests.kind(), answer.kind, answer.body);
        Answers::new(exchanged, requests)
    }

    /// Discards the answer, and keeps the buffers.
    #[inline]
    pub(crate) fn clear(&mut self) {
        super::coalescer::Frame::clear(&mut self.requests);
        self.driven = None;
        self.is_readable = false;
    }
}

/// Sends a frame that several callers share, and delivers its answers. A direct call does that
/// itself while it lasts. Otherwise a task does, so that no request depends on another's caller.
pub(crate) struct SharedFlight {
    pub(crate) target: Target,
    owner: Owner<Requests>,
    /// When the frame stops waiting for further requests; `None` once it has.
    pub(crate) due: Option<Instant>,
    pub(crate) flight: Flight,
    /// Until the frame is due, the socket of the connection that is reserved for it.
    reserved: Option<Arc<OwnedFd>>,
    /// If all callers wait for this frame, a yield would only switch to each of them in vain. The
    /// owner therefore spins until this time, which is as long as those switches would take.
    pub(crate) spins_until: Option<Instant>,
}

impl SharedFlight {
    /// The frame waits `wait` for each frame in flight, and at least `least`.
    pub(crate) fn new(
        target: Target,
        owner: Owner<Requests>,
        [wait, least]: [Duration; 2],
    ) -> Self {
        let wait = wait * COALESCE_WAITS_MAX.min(owner.behind);
        Self {
            due: Some(owner.opened + wait.max(least)),
            target,
            owner,
            flight: Flight::default(),
            reserved: None,
            spins_until: None,
        }
    }

    /// Reserves a connection, so that the caller which ends the previous frame can send this one.
    pub(crate) fn reserve(&mut self) {
        let Target { to, path } = &self.target;
        if let Some(mut reserved) = to.reserve_direct(*path, 0) {
            self.reserved = reserved.connection.second_socket();
            (self.owner).prepare(|frame| frame.direct = Direct::Reserved(reserved));
        } else if to.takes_tcp(*path) {
            // This opens one for later frames.
            drop(to.quic.links[to.quic.choose_endpoint()].ready_tcp());
        }
    }

    /// The socket on which the answer will come, if the frame is direct.
    pub(crate) fn socket(&self) -> Option<BorrowedFd<'_>> {
        (self.reserved.as_deref().map(AsFd::as_fd)).or_else(|| self.flight.socket())
    }

    pub(crate) fn poll(&mut self, now: Instant, cx: &mut Context<'_>, is_direct: bool) -> Poll<()> {
        if !(is_direct && self.socket().is_some() || self.owner.is_wanted(cx.waker())) {
            return Poll::Ready(());
        }
        if let Some(due) = self.due {
            if !self.owner.take(due <= now, &mut self.flight.requests) {
                return Poll::Pending;
            }
            (self.due, self.reserved) = (None, None);
            if self.flight.requests.items.is_empty() {
                return Poll::Ready(());
            }
            self.flight.start(&self.target, now, is_direct);
            if is_direct && !self.flight.is_readable {
                self.spins_until = (self.owner.sole_callers()).map(|n| now + THREAD_SWITCH * n);
            }
        }
        let mut polled = self.flight.poll(&self.target, now, None);
        if polled.is_pending() && !is_direct {
            // No call reviews this frame, so an exchange must take care of hedging it.
            self.flight.drive(&self.target, now, None);
            polled = self.flight.poll(&self.target, now, Some(cx));
        }
        let answers = ready!(polled);
        (self.owner).deliver(answers, now, &mut self.flight.requests);
        Poll::Ready(())
    }

    pub(crate) fn spawn(self) {
        let quic = Arc::clone(&self.target.to.quic);
        quic.background().spawn(self.run());
    }

    /// Sends the frame when it is due, and delivers its answers.
    pub(super) async fn run(mut self) {
        mneme_host::reached("a frame that callers share");
        let due = pin!(sleep_precisely(self.due.unwrap_or(self.owner.opened)));
        let sent = poll_fn(|cx| self.poll(clock::now(), cx, false));
        if let Either::Right(((), rest)) = select(sent, due).await {
            rest.await;
        }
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
