//! A call: the pulls of some tables, whose frames for one node travel as one request.
//!
//! The tables share one plan. Each goes through its stages and retries by itself, and has its own
//! deadline. A node has at most [`FRAMES_IN_FLIGHT`] requests of a call, so a slow node holds back
//! only its own.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::BoxFuture;
use mneme_host::clock;
use mneme_net::background::boxed_from;
use mneme_net::tcp::SentCall;
use mneme_proto::frame::FrameKind;
use mneme_proto::limits::BATCH_ITEMS_MAX;
use mneme_proto::refusal::Refusal;
use tokio::time::sleep_until;

use super::frames::Sent;
use super::plan::{Plan, Plans};
use super::stages::{Pull, Stage, Step, Wait};
use super::trouble::{Trouble, Waited};
use super::{Outcome, PullArgs, Puller};
use crate::cluster::ClusterLinks;
use crate::error::{ClientError, NodeFault};
use crate::limits::{
    BATCH_BYTES, COALESCE_KEYS_MAX, COALESCED_FRAME_BYTES, COALESCED_IN_FLIGHT, DIRECT_WAIT,
    FRAMES_IN_FLIGHT, PULL_REVIEWED_EVERY,
};
use crate::options::PathChoice;
use crate::paths::frames::coalescer::{Admission, Awaited, Coalescer, InFlight, Share};
use crate::paths::frames::flight::{Flight, SharedFlight};
use crate::paths::frames::links::NodeLink;
use crate::paths::frames::message::{Answers, Exchanged, Reply, Requests};
use crate::paths::frames::together::{is_joining, join, may_join};

/// Dropping a call cancels it. Nothing writes to its buffers afterwards.
pub(crate) struct Call<'a> {
    tables: Vec<Slot<'a>>,
    plans: Plans,
    /// The size of the keys and rows of all tables.
    pub(crate) bytes: usize,
    nodes: Vec<Node<'a>>,
    /// The index of the node that was used last. The next frame is usually for it or the next one.
    latest: usize,
    /// The shared frames that this call has opened, while it is direct.
    shared: Vec<SharedFlight>,
    awaited: Awaited,
    /// Whether the caller's thread does the I/O itself, without the runtime.
    is_direct: bool,
    begun: Instant,
    review_at: Option<Instant>,
    /// Whether it has dropped a request that was unanswered.
    has_abandoned: bool,
    /// Whether all its tables have ended.
    has_ended: bool,
    trouble: Option<Box<Trouble<'a>>>,
}

enum Slot<'a> {
    Running(Pull<'a>),
    Waiting(BoxFuture<'a, Pull<'a>>, Waiting<'a>),
    Done(Outcome),
}

/// What is known of a pull while its future has it.
#[derive(Clone, Copy)]
struct Waiting<'a> {
    /// Its table and the number of its keys.
    pull: (&'a Puller, usize),
    on: Waited,
    since: Instant,
}

/// The call's requests to one node.
struct Node<'a> {
    cluster: &'a ClusterLinks,
    to: Arc<NodeLink>,
    path: PathChoice,
    queued: VecDeque<Request>,
    sent: Vec<(Vec<Item>, Sent, Way)>,
    /// The node's count of answers, and when it was last seen to change.
    heard: (u64, Instant),
    /// When the call's latest wait for the node began, and when its last answer came.
    awaited: [Instant; 2],
    /// The time of its earlier waits.
    waited: Duration,
}

struct Request {
    items: Vec<Item>,
    /// The bytes of its rows. One that must go alone counts as full.
    bytes: u64,
}

/// A frame of one attempt of one table's pull.
#[derive(Clone, Copy)]
struct Item {
    table: usize,
    attempt: u32,
    frame: usize,
}

enum Way {
    Alone(Box<(Flight, Option<InFlight>)>),
    Shared(Share),
}

/// What the thread of a direct call has to wait for, besides its waker.
pub(crate) struct DirectWait<'c> {
    pub(crate) sockets: Vec<&'c mut SentCall>,
    pub(crate) until: Instant,
    /// Until then it should not yield its core: see [`SharedFlight::spins_until`].
    pub(crate) spins_until: Option<Instant>,
    /// That of one of its nodes.
    pub(crate) coalescer: &'c Coalescer,
}

impl<'a> Call<'a> {
    pub(crate) fn new(tables: usize) -> Self {
        Self {
            tables: Vec::with_capacity(tables),
            plans: Plans::new(),
            bytes: 0,
            nodes: Vec::new(),
            latest: 0,
            shared: Vec::new(),
            awaited: Awaited::default(),
            is_direct: true,
            begun: clock::now(),
            review_at: None,
            has_abandoned: false,
            has_ended: false,
            trouble: None,
        }
    }

    /// Adds a table that [`PullArgs::read_in_place`] has not finished.
    #[inline]
    pub(crate) fn add(&mut self, args: PullArgs<'a>) {
        self.bytes += size_of_val(args.keys) + args.out.rows.len();
        self.tables.push(Slot::Running(Pull::new(args, self.begun)));
    }

    pub(crate) fn add_ended(&mut self, outcome: Outcome) {
        self.tables.push(Slot::Done(outcome));
    }

    /// The outcome of each table. One that has not ended counts as interrupted.
    pub(crate) fn outcomes(&mut self) -> impl Iterator<Item = Outcome> {
        self.tables.drain(..).map(|slot| match slot {
            Slot::Done(outcome) => outcome,
            _ => Err(ClientError::Interrupted),
        })
    }

    /// The async driver. It also takes over from a direct call.
    pub(crate) async fn run(&mut self) {
        self.is_direct = false;
        self.shared.drain(..).for_each(SharedFlight::spawn);
        let mut timer = pin!(sleep_until(self.begun.into()));
        let running = poll_fn(|cx| {
            while self.poll(cx).is_pending() {
                let Some(at) = self.review_at else {
                    return Poll::Pending;
                };
                if timer.deadline() != at.into() {
                    timer.as_mut().reset(at.into());
                }
                ready!(timer.as_mut().poll(cx));
            }
            Poll::Ready(())
        });
        running.await;
    }

    /// Does all that can be done without waiting.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let now = clock::now();
            let (tables, took) = (0..self.tables.len(), &mut None);
            let unfinished = tables.filter(|at| !self.advance(*at, now, took, cx));
            if unfinished.count() == 0 {
                self.has_ended = true;
                return Poll::Ready(());
            }
            (0..self.nodes.len()).for_each(|node| self.send(node, now, cx));
            self.shared
                .retain_mut(|shared| shared.poll(cx, true).is_pending());
            let mut has_answers = false;
            for node in &mut self.nodes {
                has_answers |=
                    node.receive(&mut self.tables, &mut self.plans, now, cx, self.is_direct);
            }
            if self.review_at.take_if(|at| *at <= now).is_some() {
                self.review(now);
            } else if !has_answers {
                return Poll::Pending;
            }
        }
    }

    /// What a direct call waits for next. `None` if it must go on with [`Call::run`].
    pub(crate) fn direct_wait(&mut self) -> Option<DirectWait<'_>> {
        let mut until = self.review_at?;
        let mut late = self.begun + DIRECT_WAIT;
        let mut sockets = Vec::new();
        let mut coalescer = None;
        let spins_until = self.shared.iter().filter_map(|own| own.spins_until).max();
        for node in &mut self.nodes {
            coalescer = Some(&*node.to.coalescers[node.path as usize]);
            for (.., way) in &mut node.sent {
                if let Way::Alone(own) = way {
                    sockets.push(own.0.socket(&mut late)?);
                }
            }
        }
        for shared in &mut self.shared {
            match &mut shared.flight {
                Some(flight) => sockets.push(flight.socket(&mut late)?),
                None => until = until.min(shared.sender.due),
            }
        }
        let waits = (self.tables.iter()).any(|slot| matches!(slot, Slot::Waiting(..)));
        let until = until.min(late);
        (!waits && clock::now() < late).then_some(DirectWait {
            sockets,
            until,
            spins_until,
            coalescer: coalescer?,
        })
    }

    /// Leaves unanswered requests to the runtime. Returns whether there have been any.
    pub(crate) fn abandon_requests(&mut self) -> bool {
        if !self.has_ended {
            self.give_up_tables();
        }
        if let Some(trouble) = self.trouble.take() {
            let now = clock::now();
            let waits = self.nodes.iter().map(|node| (&node.to, node.waited(now)));
            trouble.log(waits.max_by_key(|(_, waited)| *waited));
        }
        let has_any =
            !self.shared.is_empty() || self.nodes.iter().any(|node| !node.sent.is_empty());
        self.nodes.clear();
        self.shared.drain(..).for_each(SharedFlight::spawn);
        has_any || self.has_abandoned
    }

    /// Counts the tables of a call that its caller has given up.
    #[cold]
    fn give_up_tables(&mut self) {
        self.has_ended = true;
        let (trouble, took) = (&mut self.trouble, clock::since(self.begun));
        for slot in &self.tables {
            match slot {
                Slot::Running(pull) => Trouble::count(trouble, pull.size(), Some(pull), None, took),
                Slot::Waiting(_, Waiting { pull, on, since }) => {
                    Trouble::add_wait(trouble, pull.0, *on, clock::since(*since));
                    Trouble::count(trouble, *pull, None, None, took);
                }
                Slot::Done(_) => {}
            }
        }
    }

    /// Takes a table through its stages as far as possible. Returns whether it has ended.
    /// `took` keeps the call's duration for the other tables that end at this time.
    fn advance(
        &mut self,
        table: usize,
        mut now: Instant,
        took: &mut Option<Duration>,
        cx: &mut Context<'_>,
    ) -> bool {
        loop {
            let slot = &mut self.tables[table];
            match slot {
                Slot::Done(_) => return true,
                Slot::Waiting(..) if self.is_direct => return false,
                Slot::Waiting(future, Waiting { on, since, .. }) => {
                    let Poll::Ready(pull) = future.poll_unpin(cx) else {
                        return false;
                    };
                    (now, *took) = (clock::now(), None);
                    Trouble::add_wait(&mut self.trouble, pull.args.puller, *on, now - *since);
                    *slot = Slot::Running(pull);
                }
                Slot::Running(pull) if pull.unsettled > 0 => match pull.next_unqueued() {
                    Some(frame) => self.queue(table, frame, now),
                    None => return false,
                },
                Slot::Running(pull) => match pull.step(&mut self.plans, now) {
                    Step::Send => {}
                    Step::Wait(wait) => slot.wait(wait, now),
                    Step::Done(outcome) => {
                        if outcome.is_err() {
                            // Its frames at other nodes may be unanswered.
                            self.awaited.wake_at_each();
                        }
                        let took = *took.get_or_insert_with(|| now - self.begun);
                        let trouble = &mut self.trouble;
                        Trouble::count(trouble, pull.size(), Some(pull), Some(&outcome), took);
                        *slot = Slot::Done(outcome);
                        return true;
                    }
                },
            }
        }
    }

    /// Puts a frame of a table into a request for its node.
    fn queue(&mut self, table: usize, frame: usize, now: Instant) {
        let tables = self.tables.len();
        let Slot::Running(pull) = &mut self.tables[table] else {
            return;
        };
        advance_to(&mut self.review_at, pull.deadline);
        let plan = self.plans.get(pull.plan);
        let cluster = &*pull.args.puller.cluster;
        let path = pull.args.options.path;
        let cut = &plan.cuts[frame];
        let Some(route) = pull.router.nodes.get(cut.node as usize) else {
            let why = Refusal::unavailable("its shard has no primary at present");
            return pull.fail(plan, frame, NodeFault::Refused(why));
        };
        let is_own = |node: &Node<'_>| {
            node.to.route.is_process_of(route)
                && node.path == path
                && std::ptr::eq(node.cluster, cluster)
        };
        if !self.nodes.get(self.latest).is_some_and(is_own) {
            let mut known = (self.latest..self.nodes.len()).chain(0..self.latest);
            let found = known.find(|at| is_own(&self.nodes[*at]));
            self.latest = found.unwrap_or_else(|| {
                self.nodes.push(Node {
                    cluster,
                    to: cluster.nodes.to(route),
                    path,
                    queued: VecDeque::new(),
                    sent: Vec::new(),
                    heard: (0, now),
                    awaited: [now; 2],
                    waited: Duration::ZERO,
                });
                self.nodes.len() - 1
            });
        }
        let node = &mut self.nodes[self.latest];
        if route.dead && pull.wants(plan, frame) && pull.skips(&pull.router, &node.to) {
            return pull.fail(plan, frame, NodeFault::Dead);
        }
        let item = Item {
            table,
            attempt: pull.attempt,
            frame,
        };
        let bytes = (cut.keys.len() * pull.args.out.row_bytes) as u64;
        match node.queued.back_mut() {
            // The frames of one table were cut apart on purpose.
            Some(last)
                if last.bytes + bytes <= BATCH_BYTES
                    && last.items.len() < BATCH_ITEMS_MAX as usize
                    && (cut.copy > 0 || last.items[last.items.len() - 1].table != table) =>
            {
                last.items.push(item);
                last.bytes += bytes;
            }
            _ => {
                let mut items = Vec::with_capacity(tables - table);
                items.push(item);
                node.queued.push_back(Request { items, bytes });
            }
        }
    }

    /// Encodes and sends the queued requests of a node, without the frames that were given up.
    fn send(&mut self, node: usize, now: Instant, cx: &Context<'_>) {
        let has_other_nodes = self.nodes.len() > 1;
        let node = &mut self.nodes[node];
        if node.queued.is_empty() {
            return;
        }
        advance_to(&mut self.review_at, now + PULL_REVIEWED_EVERY);
        let Node { to, path, sent, .. } = node;
        while sent.len() < FRAMES_IN_FLIGHT
            && let Some(Request { mut items, bytes }) = node.queued.pop_front()
        {
            let wait = Duration::from_micros(node.cluster.config.coalesce_us);
            let mut may_share = bytes <= COALESCED_FRAME_BYTES / 2 && !wait.is_zero();
            let mut pulls = Requests::with_capacity(items.len());
            let mut deadline = now;
            let mut late = None;
            items.retain(|item| {
                let Some((pull, plan)) = item.pull(&mut self.tables, &mut self.plans) else {
                    return false;
                };
                pull.encode(plan, item.frame, &mut pulls);
                may_share &= pull.may_share();
                if let Some(own) = pull.late_after(bytes) {
                    late = Some(own.min(late.unwrap_or(own)));
                }
                deadline = deadline.max(pull.deadline);
                true
            });
            if items.is_empty() {
                continue;
            }
            if let Some(late) = late {
                node.cluster.hedges.earn();
                advance_to(&mut self.review_at, now + late);
            }
            let when = Sent { at: now, bytes };
            if sent.is_empty() {
                node.heard = (to.quic.answers.load(Ordering::Relaxed), now);
                let [began, ended] = std::mem::replace(&mut node.awaited, [now; 2]);
                if ended > began {
                    node.waited += ended - began;
                }
            }
            if may_join(to, *path, pulls.bytes) {
                let share = join(to, *path, pulls, deadline, cx.waker());
                sent.push((items, when, Way::Shared(share)));
                continue;
            }
            let start = |pulls| Flight::start(to, *path, pulls, deadline, self.is_direct);
            let alone = |pulls, counted| Way::Alone(Box::new((start(pulls), counted)));
            may_share &= pulls.rows <= COALESCE_KEYS_MAX as u64 && !is_joining();
            // At an older node, one pull of a batch that waits holds up all.
            if !may_share || to.quic.is_older() {
                sent.push((items, when, alone(pulls, None)));
                continue;
            }
            let alone_max = if self.is_direct {
                COALESCED_IN_FLIGHT
            } else {
                1
            };
            let coalescer = &to.coalescers[*path as usize];
            // An answer that makes room for a queued request must not wait for other nodes.
            let awaited = (has_other_nodes && node.queued.is_empty()).then_some(&mut self.awaited);
            let times = [now, deadline];
            let way = match coalescer.enter(pulls, times, (alone_max, wait), cx.waker(), awaited) {
                Admission::Alone(pulls, counted) => alone(pulls, Some(counted)),
                Admission::Shared(share, sender) => {
                    match sender.map(|sender| SharedFlight::new(to, *path, sender)) {
                        Some(opened) if !self.is_direct => opened.spawn(),
                        opened => self.shared.extend(opened),
                    }
                    Way::Shared(share)
                }
            };
            sent.push((items, when, way));
        }
    }

    /// Lets each table look at its unanswered frames, and drops the requests that none wants.
    #[cold]
    fn review(&mut self, now: Instant) {
        self.awaited.wake_at_each();
        for node in &mut self.nodes {
            let answers = node.to.quic.answers.load(Ordering::Relaxed);
            if answers != node.heard.0 {
                node.heard = (answers, now);
            }
            // A request that waits behind others is late only if these make no progress.
            let at = node.heard.1;
            let queued = node.queued.iter().map(|own| {
                (
                    &own.items,
                    Sent {
                        at,
                        bytes: own.bytes,
                    },
                )
            });
            for (items, sent) in node.sent.iter().map(|own| (&own.0, own.1)).chain(queued) {
                for item in items {
                    let Some((pull, plan)) = item.pull(&mut self.tables, &mut self.plans) else {
                        continue;
                    };
                    pull.review(plan, item.frame, &node.to, sent, now - at, now);
                    advance_to(&mut self.review_at, pull.next_review(sent, now));
                }
            }
            let mut is_wanted =
                |item: &Item| item.pull(&mut self.tables, &mut self.plans).is_some();
            let unwanted = (node.sent).extract_if(.., |sent| !sent.0.iter().any(&mut is_wanted));
            if unwanted.count() > 0 {
                self.has_abandoned = true;
                node.awaited[1] = now;
            }
        }
    }
}

fn advance_to(time: &mut Option<Instant>, due: Instant) {
    *time = Some(time.map_or(due, |at| at.min(due)));
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.abandon_requests();
    }
}

impl Slot<'_> {
    fn wait(&mut self, wait: Wait, since: Instant) {
        if let Self::Running(mut pull) = std::mem::replace(self, Self::Done(Ok(Vec::new()))) {
            let waiting = Waiting {
                pull: pull.size(),
                on: Waited::of(&wait),
                since,
            };
            let future = boxed_from(|| async move {
                if let Err(error) = pull.wait(wait).await {
                    pull.stage = Stage::Failed(error.into());
                }
                pull
            });
            *self = Self::Waiting(future, waiting);
        }
    }
}

impl Node<'_> {
    /// For how long the call has waited for this node's answers.
    fn waited(&self, now: Instant) -> Duration {
        let [began, ended] = self.awaited;
        self.waited + (if self.sent.is_empty() { ended } else { now } - began)
    }

    /// Hands the answers that have come to their tables. Returns whether there were any.
    fn receive(
        &mut self,
        tables: &mut [Slot<'_>],
        plans: &mut Plans,
        now: Instant,
        cx: &mut Context<'_>,
        is_direct: bool,
    ) -> bool {
        let before = self.sent.len();
        let mut deliver = |item: &Item, sent, came: Option<_>, reply: Reply<'_>| match (
            item.pull(tables, plans),
            reply,
        ) {
            (Some(_), Reply::Unanswered) => self.queued.push_back(Request {
                items: vec![*item],
                bytes: BATCH_BYTES,
            }),
            (Some((pull, plan)), reply) => {
                if matches!(reply, Reply::Item(_) | Reply::Frame(Exchanged::Answered(_))) {
                    pull.record_latency(sent, || came.unwrap_or_else(clock::now));
                }
                pull.receive(plan, item.frame, reply);
            }
            (None, _) => {}
        };
        let mut came_at = now;
        let mut poll = |items: &[Item], sent: Sent, way: &mut Way| {
            let own;
            let (answers, first, came) = match way {
                Way::Shared(share) => {
                    let (answers, first, came) = ready!(share.poll(cx.waker()));
                    came_at = came;
                    (answers, first, Some(came))
                }
                Way::Alone(alone) => match ready!(alone.0.poll(cx, is_direct)) {
                    Answers::All(reply) if items.len() == 1 => {
                        deliver(&items[0], sent, None, reply);
                        return Poll::Ready(());
                    }
                    answers => {
                        own = answers;
                        (&own, 0, None)
                    }
                },
            };
            for (item, at) in items.iter().zip(first..) {
                deliver(item, sent, came, answers.get(at, FrameKind::Pull));
            }
            Poll::Ready(())
        };
        self.sent
            .retain_mut(|(items, sent, way)| poll(items, *sent, way).is_pending());
        let has_answers = self.sent.len() < before;
        if has_answers {
            self.awaited[1] = came_at;
        }
        has_answers
    }
}

impl Item {
    /// The item's pull with its plan, if it still wants the answer.
    #[inline(always)]
    fn pull<'t, 'a>(
        &self,
        tables: &'t mut [Slot<'a>],
        plans: &'t mut Plans,
    ) -> Option<(&'t mut Pull<'a>, &'t mut Plan)> {
        let Slot::Running(pull) = &mut tables[self.table] else {
            return None;
        };
        let plan = plans.get(pull.plan);
        (pull.attempt == self.attempt && pull.wants(plan, self.frame)).then_some((pull, plan))
    }
}
