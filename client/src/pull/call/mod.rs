//! A call: the pulls of some tables, whose frames for one node travel as one request.
//!
//! * [`first`]: the first attempt, which the call makes for all healthy tables together.
//! * [`machines`]: gives a table its own state machine if it is refused, late or large.
//! * [`requests`]: sends the requests of each node, and hands their answers back.
//! * [`review`]: looks at requests that are unanswered after some time.
//! * [`load`]: records how long its nodes take, while they miss deadlines.
//! * [`event_loop`]: lets a program's event loop wait for a call's sockets.
//!
//! A healthy call allocates nothing: its [`Work`] is that of an earlier call of the thread.

pub(crate) mod event_loop;
mod first;
mod load;
mod machines;
mod requests;
mod review;

use std::future::poll_fn;
use std::os::fd::BorrowedFd;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use mneme_host::clock;
use tokio::time::sleep_until;

use super::plan::Plans;
use super::reused::{Kept, Pooled, Reused};
use super::stages::Pull;
use super::trouble::Trouble;
use super::{Failure, Outcome, PullArgs};
use crate::error::{ClientError, UnavailableKeys};
use crate::lateness::Latencies;
use crate::limits::{DIRECT_WAIT, PLAN_KEY_BYTES};
use crate::paths::frames::coalescer::{Awaited, Coalescer};
use crate::paths::frames::flight::{Flight, SharedFlight};
use crate::paths::frames::requests::Requests;
use first::First;
use machines::Waiting;
use requests::{Node, Request, Spare, Way};

/// Dropping a call cancels it. Nothing writes to its buffers afterwards.
pub(crate) struct Call<'c, 'a> {
    tables: &'c mut [Slot<'a>],
    work: &'c mut Work,
    /// The number of tables that have not ended, and of those among them that have a machine.
    unfinished: usize,
    machines: usize,
    /// The size of the keys and rows of all tables.
    pub(crate) bytes: usize,
    /// The index of the node that was used last. The next frame is usually for it or the next one.
    latest: usize,
    has_queued: bool,
    /// Whether its first requests have left. Only those share frames with the caller's others.
    has_sent: bool,
    driven_by: DrivenBy,
    begun: Instant,
    /// When the first attempt last served a table; `None` once all served tables are counted.
    served_at: Option<Instant>,
    review_at: Option<Instant>,
    /// The shortest time that any table may take.
    within: Duration,
    /// The latencies of the first table that has other copies. They time the whole first attempt.
    latencies: Option<&'a Latencies>,
    /// Whether the client's calls were missing their deadlines when this one began.
    is_watched: bool,
    /// Whether it has dropped a request that was unanswered.
    has_abandoned: bool,
    trouble: Option<Box<Trouble<'a>>>,
}

/// Who waits for a call's answers. Only a task uses the runtime; the other calls are *direct*.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DrivenBy {
    Task,
    Thread,
    /// A thread, while more threads are calling than there are cores.
    Crowd,
    EventLoop,
}

/// One table of a call.
pub(crate) struct Slot<'a> {
    /// A table's machine takes the buffers from here.
    pub(crate) args: PullArgs<'a>,
    state: State<'a>,
    /// The table's index in the caller's list.
    pub(crate) index: usize,
}

enum State<'a> {
    Plain(Progress),
    Running(Box<Pull<'a>>),
    Waiting(Box<Waiting<'a>>),
    Ended(Box<Outcome>),
}

/// How far a table without a machine is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    /// It is in its first attempt.
    Asked,
    Served,
    /// It has no rows by its deadline.
    Late,
    /// `Served` and `Late`, after they were added to the statistics.
    Counted,
    CountedLate,
}

/// The buffers of a call.
#[derive(Default)]
pub(crate) struct Work {
    plans: Plans,
    /// One for each table. They outlast the call, so that the next one finds its routers there.
    firsts: Vec<First>,
    nodes: Vec<Node>,
    #[expect(clippy::vec_box, reason = "a request moves between lists")]
    sent: Vec<Box<Request>>,
    spare: Spare,
    /// The shared frames that the call has opened, while it is direct.
    shared: Vec<SharedFlight>,
    awaited: Arc<Awaited>,
}

impl Reused for Work {
    fn kept() -> &'static std::thread::LocalKey<Kept<Self>> {
        thread_local!(static KEPT: Kept<Work> = const { Kept::new() });
        &KEPT
    }

    #[inline]
    fn room(&self) -> usize {
        let others = self.spare.bytes + self.firsts.capacity() * size_of::<First>();
        self.plans.room() + others / PLAN_KEY_BYTES
    }

    #[inline]
    fn clear(&mut self) {
        self.plans.clear();
    }
}

/// What a direct call has to wait for, besides its waker and [`Call::sockets`].
#[derive(Clone, Copy)]
pub(crate) struct DirectWait {
    pub(crate) sockets: usize,
    pub(crate) until: Instant,
    /// Whether a frame that it has opened is still waiting for other callers.
    pub(crate) has_open_frame: bool,
    /// Until then it should not yield its core: see [`SharedFlight::spins_until`].
    pub(crate) spins_until: Option<Instant>,
}

impl<'a> Slot<'a> {
    /// A table that [`PullArgs::read_in_place`] has not finished.
    #[inline]
    pub(crate) const fn new(args: PullArgs<'a>, index: usize) -> Self {
        let state = State::Plain(Progress::Asked);
        Self { args, state, index }
    }

    /// Ends a table that has had no call of its own.
    pub(crate) fn end(&mut self, outcome: Outcome) {
        self.state = State::Ended(outcome.into());
    }

    #[inline]
    const fn is_in_first_attempt(&self) -> bool {
        matches!(self.state, State::Plain(Progress::Asked))
    }

    #[inline]
    pub(crate) const fn has_all_rows(&self) -> bool {
        matches!(self.state, State::Plain(Progress::Counted))
    }

    /// The result of the table's pull. An unfinished pull counts as interrupted.
    #[inline]
    pub(crate) fn result(&mut self) -> Result<Vec<UnavailableKeys>, Failure> {
        match self.state {
            State::Plain(Progress::Counted) => return Ok(Vec::new()),
            State::Plain(Progress::CountedLate) => return Err(Failure::Late),
            _ => {}
        }
        match std::mem::replace(&mut self.state, State::Plain(Progress::Asked)) {
            State::Ended(outcome) => outcome.map_err(Failure::from),
            _ => Err(ClientError::Interrupted.into()),
        }
    }

    #[inline]
    pub(crate) fn outcome(&mut self) -> Outcome {
        (self.result()).map_err(|failure| failure.into_error(&self.args))
    }
}

/// The async driver.
pub(crate) async fn run(tables: &mut [Slot<'_>]) {
    let mut work = Pooled::take();
    let mut call = Call::new(tables, &mut work, DrivenBy::Task);
    if !poll_fn(|cx| call.poll_in_event_loop(cx)).await {
        call.run().await;
    }
}

impl<'c, 'a> Call<'c, 'a> {
    /// Plans the first attempt. Nothing is sent before the first poll.
    #[inline]
    pub(crate) fn new(tables: &'c mut [Slot<'a>], work: &'c mut Work, driven_by: DrivenBy) -> Self {
        let mut call = Self {
            unfinished: tables.len(),
            tables,
            work,
            machines: 0,
            bytes: 0,
            latest: 0,
            has_queued: false,
            has_sent: false,
            driven_by,
            begun: clock::now(),
            served_at: None,
            review_at: None,
            within: Duration::MAX,
            latencies: None,
            is_watched: false,
            has_abandoned: false,
            trouble: None,
        };
        call.begin();
        call
    }

    /// Goes on as a task of the runtime.
    pub(crate) async fn run(&mut self) {
        self.driven_by = DrivenBy::Task;
        // The runtime has not been told of the bytes that have arrived so far.
        self.mark_readable(u64::MAX);
        self.work.shared.drain(..).for_each(SharedFlight::spawn);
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
            if self.machines > 0 {
                self.advance_machines(now, cx);
            }
            if self.unfinished == 0 {
                break;
            }
            if self.has_queued {
                self.send(now, cx);
            }
            if !self.work.shared.is_empty() {
                (self.work.shared).retain_mut(|own| own.poll(now, cx, true).is_pending());
            }
            let has_answers = self.receive(now, cx);
            if self.unfinished == 0 {
                break;
            }
            if self.review_at.take_if(|at| *at <= now).is_some() {
                self.review(now);
            } else if !has_answers {
                return Poll::Pending;
            }
        }
        self.count_served();
        Poll::Ready(())
    }

    /// What a direct call waits for next. `None` if it must go on with [`Call::run`].
    #[inline]
    pub(crate) fn direct_wait(&self, now: Instant) -> Option<DirectWait> {
        let late = self.begun + DIRECT_WAIT;
        let mut wait = DirectWait {
            sockets: 0,
            until: self.review_at?.min(late),
            has_open_frame: false,
            spins_until: None,
        };
        for request in &self.work.sent {
            if matches!(request.way, Way::Alone(_)) {
                request.flight.socket()?;
                wait.sockets += 1;
            }
        }
        for shared in &self.work.shared {
            if let Some(due) = shared.due {
                wait.until = wait.until.min(due);
                wait.has_open_frame = true;
            } else {
                shared.socket()?;
            }
            wait.sockets += usize::from(shared.socket().is_some());
            wait.spins_until = wait.spins_until.max(shared.spins_until);
        }
        let is_waiting = |slot: &Slot<'_>| matches!(slot.state, State::Waiting(_));
        let waits = self.machines > 0 && self.tables.iter().any(is_waiting);
        (!waits && now < late).then_some(wait)
    }

    /// The sockets on which a direct call expects answers.
    #[inline]
    pub(crate) fn sockets(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let own = self.work.sent.iter().filter_map(|own| own.flight.socket());
        own.chain(self.work.shared.iter().filter_map(SharedFlight::socket))
    }

    /// Has the next poll read socket `n` of [`Call::sockets`] if bit `n % 64` is set.
    #[inline]
    pub(crate) fn mark_readable(&mut self, mut bits: u64) {
        let mut mark = |flight: &mut Flight| {
            flight.is_readable = bits & 1 == 1;
            bits = bits.rotate_right(1);
        };
        for request in &mut self.work.sent {
            if request.flight.is_direct() {
                mark(&mut request.flight);
            }
        }
        for shared in &mut self.work.shared {
            if shared.socket().is_some() {
                mark(&mut shared.flight);
            }
        }
    }

    /// The coalescer of one of the call's nodes.
    pub(crate) fn coalescer(&self) -> Option<&Coalescer<Requests>> {
        let target = &self.work.nodes.first()?.target;
        Some(&target.to.coalescers[target.path as usize])
    }

    /// Ends the call, and leaves unanswered requests to the runtime. Returns whether there have
    /// been any.
    #[inline]
    pub(crate) fn end(&mut self) -> bool {
        if self.unfinished > 0 {
            self.give_up_tables();
        }
        if let Some(trouble) = self.trouble.take() {
            let now = clock::now();
            let waits = self.work.nodes.iter();
            let waits = waits.map(|node| (&node.target.to, node.waited(now)));
            trouble.log(waits.max_by_key(|(_, waited)| *waited));
        }
        if self.is_watched {
            self.leave();
        }
        let work = &mut *self.work;
        if !work.sent.is_empty() || !work.shared.is_empty() {
            self.has_abandoned = true;
            work.sent.drain(..).for_each(|own| work.spare.keep(own));
            work.shared.drain(..).for_each(SharedFlight::spawn);
        }
        work.nodes.clear();
        work.awaited.wake_at_each(false);
        self.has_abandoned
    }

    /// Has the call reviewed at `due` at the latest.
    #[inline]
    fn review_by(&mut self, due: Instant) {
        self.review_at = Some(self.review_at.map_or(due, |at| at.min(due)));
    }
}

impl Drop for Call<'_, '_> {
    #[inline]
    fn drop(&mut self) {
        if self.unfinished > 0 || self.trouble.is_some() || !self.work.nodes.is_empty() {
            self.end();
        }
    }
}
