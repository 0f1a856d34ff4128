//! Sends a frame on the best path, and beside it over QUIC if that path fails or is late.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use futures::FutureExt;
use futures::future::{BoxFuture, FusedFuture};
use mneme_host::clock;
use mneme_net::background::boxed_from;
use mneme_net::{Answer, CallError, NetError, PeerLink};
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::frame::FrameKind;
use tokio::time::timeout_at;

use super::links::NodeLink;
use super::message::{Exchanged, Outgoing, classify, response};
use super::ranking::ChosenPath;
use super::repeat::of_repeated;
use crate::clock::now_ns;
use crate::error::NodeFault;
use crate::limits::HEDGE_RETRIED_EVERY;
use crate::options::{PathChoice, Transport};
use crate::paths::cost::{Observed, SOCKET_COST};
use crate::retry::{rate_pause, retry_at};

/// Sends one control request to a node.
pub(crate) async fn control(
    to: &Arc<NodeLink>,
    path: PathChoice,
    request: &NodeRequest,
    deadline: Instant,
) -> Result<NodeResponse, NodeFault> {
    let send = Outgoing::control(request);
    response(exchange_within_rate(to, path, send, deadline).await)
}

/// Sends a frame, and waits while the node refuses the frame for the tenant's rate limit. It is
/// for calls that try only a few times; pulls and pushes wait in their own retries.
pub(crate) fn exchange_within_rate<'a>(
    to: &'a Arc<NodeLink>,
    path: PathChoice,
    send: Outgoing,
    deadline: Instant,
) -> BoxFuture<'a, Exchanged> {
    Box::pin(async move {
        loop {
            let exchanged = Exchange::new(to, path, send.clone(), deadline).run().await;
            let pause = match &exchanged {
                Exchanged::Refused(refusal) => rate_pause(refusal, mneme_host::random()),
                _ => None,
            };
            match pause.map(|pause| retry_at(clock::now(), pause, deadline)) {
                Some(at) if at < deadline => tokio::time::sleep_until(at.into()).await,
                _ => return exchanged,
            }
        }
    })
}

/// One frame for a node.
#[derive(Clone)]
pub(crate) struct Exchange {
    pub(super) to: Arc<NodeLink>,
    pub(super) path: PathChoice,
    pub(super) send: Outgoing,
    pub(super) deadline: Instant,
}

/// An exchange that has begun on another path than QUIC.
pub(super) struct Begun {
    pub(super) of: Exchange,
    pub(super) chosen: ChosenPath,
    pub(super) at: Instant,
}

impl Exchange {
    pub(crate) fn new(
        to: &Arc<NodeLink>,
        path: PathChoice,
        send: Outgoing,
        until: Instant,
    ) -> Self {
        Self {
            to: Arc::clone(to),
            path,
            send,
            deadline: until,
        }
    }

    /// Counts the frame as a request on this path, unless it is a control request.
    pub(super) fn count(&self, path: Transport) {
        if self.send.kind != FrameKind::Control {
            self.to.counts.count_request(path);
        }
    }

    /// Sends the frame and waits for its answer, until the deadline.
    pub(super) async fn run(self) -> Exchanged {
        let deadline = self.deadline;
        let reserved = self.to.reserve(self.path, &self.send, deadline).await;
        let at = clock::now();
        if let Ok(reserved) = &reserved {
            self.count(match reserved {
                None => Transport::Quic,
                Some((_, ChosenPath::Local(_))) => Transport::Local,
                Some((_, ChosenPath::Rdma(..))) => Transport::Rdma,
                Some((_, ChosenPath::Tcp(_))) => self.to.tcp.transport(),
            });
        }
        let (connection, chosen) = match reserved {
            Err(why) => return Exchanged::NotSent(why),
            Ok(_) if at >= deadline => {
                return Exchanged::NotSent(NodeFault::Deadline("a connection"));
            }
            Ok(None) => return boxed_from(|| self.to.quic.exchange(self.send, deadline)).await,
            Ok(Some(reserved)) => reserved,
        };
        let of = self;
        let begun = Begun { of, chosen, at };
        let Exchange { to, send, .. } = &begun.of;
        let request = to.quic.next_request();
        let call = || connection.call(send.kind, request, send.body.clone(), deadline);
        let first = pin!(async {
            match begun.chosen {
                ChosenPath::Tcp(at) => {
                    (to.quic.endpoint(at).run(call).await).ok_or(NetError::Abandoned)?
                }
                _ => call().await,
            }
        });
        begun.hedged(first).await
    }
}

impl Begun {
    /// When the frame is repeated over QUIC if it has no answer.
    pub(super) fn hedged_at(&self) -> Instant {
        let left = self.of.deadline - self.at;
        let delay = match self.chosen {
            // No network lies in between, so only the node can be slow.
            ChosenPath::Local(_) => left,
            ChosenPath::Rdma(..) => left / 2,
            ChosenPath::Tcp(_) => {
                let Exchange { to, send, .. } = &self.of;
                to.tcp_hedge_delay([send.rows, send.bytes], send.reads_disk, left)
            }
        };
        self.at + delay.min(left)
    }

    /// Awaits the `first` request. If it fails or is late, the frame is sent again over QUIC where
    /// that is safe. A late request stays alive, because the node may be the slow part.
    pub(super) async fn hedged(
        &self,
        first: Pin<&mut impl Future<Output = Result<Answer, CallError>>>,
    ) -> Exchanged {
        let Exchange { to, path, send, .. } = &self.of;
        let deadline = self.of.deadline;
        let tcp = match self.chosen {
            ChosenPath::Tcp(endpoint) => Some(&to.quic.links[endpoint]),
            _ => None,
        };
        // A hedge needs no budget if QUIC is known to do better.
        let may_hedge =
            |tcp: &PeerLink| tcp.is_tcp_suspected() || to.tcp.hedges.spend(clock::now());
        let mut first = first.fuse();
        let mut hedged_at = self.hedged_at();
        let error = loop {
            match timeout_at(hedged_at.into(), &mut first).await {
                Ok(Ok(answer)) => return self.answered(answer),
                Ok(Err(error)) => break error,
                Err(_) if clock::now() >= deadline || tcp.is_none_or(may_hedge) => {
                    let waiting_for = "the answer";
                    break NetError::Deadline { waiting_for }.into();
                }
                Err(_) => hedged_at = deadline.min(clock::now() + HEDGE_RETRIED_EVERY),
            }
        };
        self.failed(&error, hedged_at);
        let is_local = matches!(self.chosen, ChosenPath::Local(_));
        // A push is retried by its dispatcher. Other calls have no retries of their own.
        let is_push = matches!(send.kind, FrameKind::Push | FrameKind::Batch) && !send.only_pulls();
        let may_leave_socket = *path == PathChoice::Auto || send.kind == FrameKind::Control;
        let repeats = !is_local || may_leave_socket && !is_push;
        let is_rdma = matches!(self.chosen, ChosenPath::Rdma(..));
        let repeats = repeats && (is_rdma || !send.has_others || !first.is_terminated());
        let lost = match Exchanged::failed(error) {
            Exchanged::InDoubt(why) if repeats && clock::now() < deadline => why,
            failed => return failed,
        };
        tracing::debug!(node = %to.route.name, why = %lost, "a frame goes on by quic");
        let mut exchanged = tokio::select! {
            biased;
            Ok(answer) = &mut first => {
                mneme_host::reached("an answer after its request was repeated by QUIC");
                self.answered(answer)
            }
            second = boxed_from(|| to.quic.exchange(send.clone(), deadline)) => {
                if matches!(second, Exchanged::Answered(_)) {
                    self.of.count(Transport::Quic);
                }
                second
            }
        };
        match &exchanged {
            _ if first.is_terminated() => {}
            Exchanged::Answered(_) => tcp.into_iter().for_each(PeerLink::suspect_tcp),
            Exchanged::Refused(why) if why.retry_after().is_none() => {}
            _ => exchanged = first.await.map_or(exchanged, |own| self.answered(own)),
        }
        if send.only_pulls() {
            exchanged
        } else {
            of_repeated(send.kind, exchanged, lost)
        }
    }

    /// Classifies an answer, and records it in the path's cost and health.
    pub(super) fn answered(&self, answer: Answer) -> Exchanged {
        let Exchange { to, send, .. } = &self.of;
        let answer = classify(send.kind, answer.kind, answer.body);
        let is_timed = send.is_timed() && matches!(answer, Exchanged::Answered(_));
        let took_ns = is_timed.then(|| clock::since(self.at).as_nanos() as u64);
        let record = |observed: &Observed, cost| {
            took_ns.inspect(|took_ns| observed.record(cost, send.rows, send.bytes, *took_ns));
        };
        to.quic.count_answer();
        match self.chosen {
            ChosenPath::Tcp(_) => to.tcp.answered(send.rows, send.bytes, took_ns),
            ChosenPath::Local(is_new) => {
                to.local.breaker.worked();
                if !is_new {
                    record(&to.local.frames, &SOCKET_COST);
                }
            }
            ChosenPath::Rdma(..) => {
                (to.quic.adapter().counts.frames).fetch_add(1, Ordering::Relaxed);
                record(&to.rdma.frames.observed, &to.rdma.frames.cost);
            }
        }
        answer
    }

    /// Records in the path's health that the request has failed, or was unanswered at `hedged_at`.
    fn failed(&self, error: &CallError, hedged_at: Instant) {
        let to = &self.of.to;
        let is_late = matches!(error, CallError::Net(NetError::Deadline { .. }));
        match (&self.chosen, error) {
            (_, CallError::Net(NetError::TooLarge { .. })) => {}
            (ChosenPath::Local(_), CallError::Net(error)) if error.is_link_lost() => {
                to.local.breaker.failed(now_ns())
            }
            (ChosenPath::Rdma(session, pair), _) => {
                if is_late {
                    pair.timed_out();
                }
                to.quic.adapter().fell_back();
                let begun_ns = now_ns().saturating_sub(clock::since(self.at).as_nanos() as u64);
                (to.rdma.frames).record_incomplete(session, begun_ns, hedged_at);
            }
            (ChosenPath::Tcp(_), _) if !is_late => {
                to.quic.links.iter().for_each(PeerLink::tcp_failed)
            }
            _ => {}
        }
    }
}
