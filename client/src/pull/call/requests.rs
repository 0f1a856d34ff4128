//! The requests of a call. A node has at most [`FRAMES_IN_FLIGHT`] of them, so a slow node holds
//! back only its own.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use mneme_proto::frame::FrameKind;
use mneme_proto::limits::BATCH_ITEMS_MAX;

use super::{Call, DrivenBy, event_loop};
use crate::lateness::Latencies;
use crate::limits::{
    BATCH_BYTES, COALESCE_KEYS_MAX, COALESCE_US_DEFAULT, COALESCED_FRAME_BYTES,
    COALESCED_IN_FLIGHT, CROWDED_WAIT, FRAMES_IN_FLIGHT, PULL_REVIEWED_EVERY,
};
use crate::overload;
use crate::paths::frames::coalescer::{Admission, Entry, InFlight, Share};
use crate::paths::frames::flight::{Flight, SharedFlight, Target};
use crate::paths::frames::message::Exchanged;
use crate::paths::frames::requests::{Answers, Reply, Requests};
use crate::paths::frames::together::{is_joining, join, may_join};
use crate::pull::PullArgs;
use crate::router::NodeRoute;

/// The call's requests to one node.
pub(super) struct Node {
    pub(super) target: Target,
    /// The address of the client's links. An async call may have tables of several clients.
    cluster: usize,
    /// The requests that have not been sent: those that are full, and then the last one.
    pub(super) queued: VecDeque<Box<Request>>,
    pub(super) open: Option<Box<Request>>,
    pub(super) in_flight: usize,
    /// The node's count of answers, and when that was last seen to change. `None` before a request.
    pub(super) heard: Option<(u64, Instant)>,
    /// When the call's latest wait for the node began, and when its last answer came.
    pub(super) awaited: Option<[Instant; 2]>,
    /// The time of its earlier waits.
    waited: Duration,
    /// `Some` while the call counts in the node's load.
    pub(super) entry: Option<overload::Entry>,
    /// Whether the node's load is to learn no more of the call's time: it has learnt that the call
    /// was late, or a request may have waited for something else.
    pub(super) is_untimed: bool,
}

/// Frames for one node that travel together.
#[derive(Default)]
pub(super) struct Request {
    pub(super) items: Items,
    /// The encoded pulls. This flight is started only if they share no frame with other calls.
    pub(super) flight: Flight,
    pub(super) way: Way,
    pub(super) node: usize,
    pub(super) sent_at: Option<Instant>,
    /// The longest time that any of its tables may take.
    pub(super) within: Duration,
    must_go_alone: bool,
}

#[derive(Default)]
pub(super) struct Items {
    pub(super) all: Vec<Item>,
    /// Whether other copies may answer any item of the first attempt.
    pub(super) has_copies: bool,
    /// Whether a state machine has queued any item.
    pub(super) has_machines: bool,
    /// Whether any item is a retry or a hedge, or may wait for more than the node's processor.
    pub(super) is_untimed: bool,
}

/// A frame of one attempt of one table's pull.
#[derive(Clone, Copy)]
pub(super) struct Item {
    pub(super) table: usize,
    pub(super) attempt: u32,
    pub(super) frame: usize,
}

/// The frame of a table with one key in the first attempt, which is not in the plan.
pub(super) const LONE_KEY: usize = usize::MAX;

#[derive(Default)]
pub(super) enum Way {
    /// No answer will come. If it counts as sent, its deadline has passed and the review ends it.
    #[default]
    None,
    Alone(Option<InFlight<Requests>>),
    Shared(Share<Requests>),
}

/// Finished requests, whose buffers are reused.
#[derive(Default)]
pub(super) struct Spare {
    #[expect(clippy::vec_box, reason = "a request moves between lists")]
    requests: Vec<Box<Request>>,
    pub(super) bytes: usize,
}

impl Item {
    #[inline]
    pub(super) const fn first(table: usize, frame: usize) -> Self {
        Self {
            table,
            attempt: 1,
            frame,
        }
    }
}

impl Request {
    /// Adds an item, whose pull the caller encodes.
    #[inline]
    pub(super) fn add(&mut self, item: Item, within: Duration, may_share: bool) {
        self.items.all.push(item);
        if within != self.within {
            self.within = self.within.max(within);
        }
        self.must_go_alone |= !may_share;
    }

    #[inline]
    fn held_bytes(&self) -> usize {
        let items = self.items.all.capacity() * size_of::<Item>();
        size_of::<Self>() + items + self.flight.requests.bodies.capacity()
    }
}

impl Spare {
    #[inline]
    pub(super) fn keep(&mut self, mut request: Box<Request>) {
        request.items.all.clear();
        request.flight.clear();
        request.way = Way::None;
        request.within = Duration::ZERO;
        request.must_go_alone = false;
        let items = &mut request.items;
        (items.has_copies, items.has_machines, items.is_untimed) = (false, false, false);
        self.bytes += request.held_bytes();
        self.requests.push(request);
    }

    #[inline]
    fn take(&mut self) -> Box<Request> {
        let kept = self.requests.pop();
        (kept.inspect(|own| self.bytes -= own.held_bytes())).unwrap_or_default()
    }
}

/// The entry of a node among `nodes`, which is added if needed. The search begins at `latest`.
#[inline(always)]
pub(super) fn node<'n>(
    nodes: &'n mut Vec<Node>,
    latest: &mut usize,
    args: &PullArgs<'_>,
    route: &Arc<NodeRoute>,
) -> &'n mut Node {
    if !nodes.get(*latest).is_some_and(|own| own.is(args, route)) {
        *latest = find_node(nodes, *latest, args, route);
    }
    &mut nodes[*latest]
}

fn find_node(nodes: &mut Vec<Node>, at: usize, args: &PullArgs<'_>, to: &Arc<NodeRoute>) -> usize {
    let mut known = (at..nodes.len()).chain(0..at);
    known.find(|at| nodes[*at].is(args, to)).unwrap_or_else(|| {
        let cluster = &args.puller.cluster;
        nodes.push(Node {
            target: Target {
                to: cluster.nodes.to(to),
                path: args.options.path,
            },
            cluster: Arc::as_ptr(cluster).addr(),
            queued: VecDeque::new(),
            open: None,
            in_flight: 0,
            heard: None,
            awaited: None,
            waited: Duration::ZERO,
            entry: None,
            is_untimed: false,
        });
        nodes.len() - 1
    })
}

impl Node {
    #[inline]
    fn is(&self, args: &PullArgs<'_>, route: &NodeRoute) -> bool {
        self.target.to.route.is_process_of(route)
            && self.target.path == args.options.path
            && self.cluster == Arc::as_ptr(&args.puller.cluster).addr()
    }

    /// The request that has room for an item with so many `bytes` of rows. The frames of one table
    /// were cut apart on purpose, so only those for other copies travel together.
    #[inline(always)]
    pub(super) fn request_for(
        &mut self,
        item: Item,
        bytes: usize,
        is_for_copy: bool,
        spare: &mut Spare,
    ) -> &mut Request {
        let is_full = |open: &Request| {
            open.flight.requests.bytes + bytes as u64 > BATCH_BYTES
                || open.items.all.len() >= BATCH_ITEMS_MAX as usize
                || !is_for_copy
                    && open
                        .items
                        .all
                        .last()
                        .is_some_and(|own| own.table == item.table)
        };
        if self.open.as_deref().is_some_and(is_full) {
            self.close_request();
        }
        self.open.get_or_insert_with(|| spare.take())
    }

    #[cold]
    pub(super) fn close_request(&mut self) {
        self.queued.extend(self.open.take());
    }

    /// For how long the call has waited for this node's answers.
    pub(super) fn waited(&self, now: Instant) -> Duration {
        let [began, ended] = self.awaited.unwrap_or([now; 2]);
        self.waited + (if self.in_flight == 0 { ended } else { now } - began)
    }
}

impl Call<'_, '_> {
    /// Sends the queued requests for which their nodes have room.
    pub(super) fn send(&mut self, now: Instant, cx: &Context<'_>) {
        self.has_queued = false;
        for at in 0..self.work.nodes.len() {
            loop {
                let node = &mut self.work.nodes[at];
                if node.in_flight == FRAMES_IN_FLIGHT {
                    self.has_queued |= node.open.is_some() || !node.queued.is_empty();
                    break;
                }
                let Some(mut request) = node.queued.pop_front().or_else(|| node.open.take()) else {
                    break;
                };
                if !request.items.all.iter().any(|item| self.is_wanted(*item)) {
                    self.work.spare.keep(request);
                    continue;
                }
                (request.node, request.sent_at) = (at, Some(now));
                self.launch(&mut request, now, cx);
                self.work.sent.push(request);
            }
        }
        self.has_sent = true;
    }

    #[inline]
    fn launch(&mut self, request: &mut Request, now: Instant, cx: &Context<'_>) {
        let deadline = self.begun + request.within;
        let left = deadline.saturating_duration_since(now);
        let mut pause = PULL_REVIEWED_EVERY.min(left / 2);
        let cluster = &*self.tables[request.items.all[0].table].args.puller.cluster;
        let mut late = None;
        let bytes = request.flight.requests.bytes;
        self.each_timing(&request.items, |latencies, within| {
            late = Some(
                latencies
                    .late_after(bytes, within)
                    .min(late.unwrap_or(within)),
            );
        });
        if let Some(late) = late {
            cluster.hedges.earn();
            pause = pause.min(late);
        }
        self.review_by(now + pause);
        let is_probe = self.is_watched && self.enter(request);
        let has_other_nodes = self.work.nodes.len() > 1;
        let node = &mut self.work.nodes[request.node];
        let Target { to, path } = &node.target;
        if node.in_flight == 0 {
            node.heard = Some((to.quic.answers.load(Ordering::Relaxed), now));
            if let Some([began, ended]) = node.awaited.replace([now; 2]) {
                node.waited += ended.saturating_duration_since(began);
            }
        }
        node.in_flight += 1;
        // An expired request is still started if there is no link, so that later calls find one.
        if left.is_zero() && to.quic.is_connected() {
            return;
        }
        let pulls = &mut request.flight.requests;
        pulls.deadline = Some(deadline);
        let is_task = self.driven_by == DrivenBy::Task;
        if is_task && !self.has_sent && may_join(to, *path, pulls.bytes) {
            request.way = Way::Shared(join(to, *path, pulls, cx.waker()));
            return;
        }
        let wait_us = cluster.config.coalesce_us;
        let may_share = !(request.must_go_alone || is_probe)
            && pulls.bytes <= COALESCED_FRAME_BYTES / 2
            && pulls.rows <= COALESCE_KEYS_MAX as u64
            && wait_us > 0
            && !(is_task && is_joining());
        let mut counted = None;
        if may_share {
            let waits_longer = self.driven_by == DrivenBy::Crowd
                && wait_us == COALESCE_US_DEFAULT
                && to.tcp.is_near();
            let is_thread = matches!(self.driven_by, DrivenBy::Thread | DrivenBy::Crowd);
            let entry = Entry {
                size: pulls.size(),
                now,
                alone_max: [1, COALESCED_IN_FLIGHT][usize::from(is_thread && !waits_longer)],
                waker: cx.waker(),
                // An answer that makes room for a queued request must not wait for other nodes.
                awaited: (has_other_nodes && node.queued.is_empty() && node.open.is_none())
                    .then_some(&self.work.awaited),
            };
            let of_loop = (self.driven_by == DrivenBy::EventLoop)
                .then(|| event_loop::coalescer(&node.target));
            let coalescer = of_loop.as_ref().unwrap_or(&to.coalescers[*path as usize]);
            match coalescer.enter(&entry, |frame| frame.append(pulls)) {
                Admission::Alone(in_flight) => counted = Some(in_flight),
                Admission::Shared(share, owner) => {
                    request.way = Way::Shared(share);
                    let Some(owner) = owner else { return };
                    let least = CROWDED_WAIT.min(left / 4) * u32::from(waits_longer);
                    let waits = [Duration::from_micros(wait_us), least];
                    let mut opened = SharedFlight::new(node.target.clone(), owner, waits);
                    if is_task {
                        return opened.spawn();
                    }
                    opened.reserve();
                    return self.work.shared.push(opened);
                }
            }
        }
        request.way = Way::Alone(counted);
        (request.flight).start(&node.target, now, !(is_task && to.has_io_threads()));
    }

    /// Visits the latencies that say when a request is late, each with the time of its pulls.
    #[inline]
    fn each_timing(&mut self, items: &Items, mut visit: impl FnMut(&Latencies, Duration)) {
        if let Some(latencies) = self.latencies.filter(|_| items.has_copies)
            && items.all.iter().any(|item| self.is_wanted(*item))
        {
            visit(latencies, self.within);
        }
        for &item in items.all.iter().take_while(|_| items.has_machines) {
            if let Some((pull, ..)) = self.machine_of(item)
                && pull.routes().reads_any_copy()
            {
                visit(pull.latencies, pull.args.within);
            }
        }
    }

    /// Hands the answers that have come to their tables. Returns whether there were any.
    #[inline]
    pub(super) fn receive(&mut self, now: Instant, cx: &mut Context<'_>) -> bool {
        let mut sent = std::mem::take(&mut self.work.sent);
        let (before, mut at) = (sent.len(), 0);
        while let Some(request) = sent.get_mut(at) {
            if let Poll::Ready(came) = self.poll_request(request, now, cx) {
                self.retire(sent.remove(at), came);
            } else {
                at += 1;
            }
        }
        self.work.sent = sent;
        at < before
    }

    /// Ends a request that was answered or given up at this time.
    #[inline]
    pub(super) fn retire(&mut self, request: Box<Request>, at: Instant) {
        let node = &mut self.work.nodes[request.node];
        node.in_flight -= 1;
        node.awaited = node.awaited.map(|[began, _]| [began, at]);
        self.work.spare.keep(request);
    }

    /// Delivers the answers of a request if they have come, and returns when that was.
    #[inline(always)]
    fn poll_request(
        &mut self,
        request: &mut Request,
        now: Instant,
        cx: &mut Context<'_>,
    ) -> Poll<Instant> {
        let target = &self.work.nodes[request.node].target;
        let mut own = None;
        let (answers, first, came) = match &mut request.way {
            Way::None => return Poll::Pending,
            Way::Shared(share) => ready!(share.poll(cx.waker())),
            Way::Alone(counted) => {
                let task = (self.driven_by == DrivenBy::Task).then_some(cx);
                let answers = ready!(request.flight.poll(target, now, task));
                // The next frame is sent before this one is read.
                *counted = None;
                (&*own.insert(answers), 0, now)
            }
        };
        let is_late = Some(now) >= request.flight.requests.deadline;
        let mut is_answered = true;
        if let Answers::All(reply) = answers {
            if let Reply::Frame(Exchanged::NotSent(why) | Exchanged::InDoubt(why)) = reply
                && why.is_deadline()
                && is_late
            {
                request.way = Way::None;
                self.review_by(now);
                return Poll::Pending;
            }
            is_answered = matches!(reply, Reply::Frame(Exchanged::Answered(_)));
        }
        if is_answered && (is_late || self.is_watched) {
            self.note_answer(request.node, &request.items, now, is_late);
        }
        if is_answered && (request.items.has_copies || request.items.has_machines) {
            let took = came.saturating_duration_since(request.sent_at.unwrap_or(came));
            let bytes = request.flight.requests.bytes;
            self.each_timing(&request.items, |latencies, _| latencies.record(bytes, took));
        }
        if let Answers::All(reply) = answers {
            (request.items.all.iter()).for_each(|item| self.deliver(*item, reply.clone()));
            return Poll::Ready(came);
        }
        for (item, answer) in request.items.all.iter().zip(answers.items(first)) {
            if !(answer.pulled()).is_some_and(|body| self.take_first(*item, body, now)) {
                self.deliver(*item, answer.reply(FrameKind::Pull));
            }
        }
        Poll::Ready(came)
    }
}
