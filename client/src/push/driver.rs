//! The I/O around a table's [`Dispatcher`]: a lock, one task for each request, and one timer.
//!
//! Whoever has an input takes the lock, passes the input in, and starts the actions that follow.
//! A push that succeeds thus costs one task for each frame, and frames of different callers are
//! sent in parallel. While requests are in flight, a small push leaves its start to the next input
//! or to a task, so that the pushes which come meanwhile share its frame. A blocking caller's
//! small push needs no task: its thread sends the frames, and reads the answers.
//! The pushes of a call of several tables share the task of their frame.

use std::future::ready;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, TryLockError, Weak};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{AbortHandle, AbortRegistration, Abortable, Either};
use mneme_host::clock;
use mneme_host::sync::lock;
use mneme_net::background::boxed;
use rustc_hash::FxHashMap;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{sleep_until, timeout_at};
use tracing::{Instrument, Span};

use super::dispatcher::{Action, Context, Dispatcher, PushId, RequestId};
use super::part::{Finished, Push};
use super::request::{Reply, Request};
use super::transport::{begin, close_sessions, perform};
use crate::limits::{COALESCE_WAITS_MAX, COALESCED_IN_FLIGHT};
use crate::maps::CachedMap;
use crate::paths::frames::flight::sleep_precisely;
use crate::paths::frames::sending::{Sending, may_wait_directly};
use crate::paths::frames::together::{after_frame, is_joining};
use crate::router::NodeRoute;

/// Receives the outcomes of a push's parts. It is closed if the client's runtime ends first.
pub(super) type Completion = oneshot::Receiver<Finished>;

/// Sends the pushes of one client to one table.
#[derive(Debug)]
pub(crate) struct Pusher {
    pub(crate) map: Arc<CachedMap>,
    state: Mutex<State>,
    /// Notified after an input when somebody waits for voids.
    progress: Notify,
    /// The process whose sessions these are. A forked child must not end them.
    process: u32,
}

#[derive(Debug)]
struct State {
    dispatcher: Dispatcher,
    callers: FxHashMap<PushId, oneshot::Sender<Finished>>,
    requests: FxHashMap<RequestId, AbortHandle>,
    /// The timer's due time and handle. It is reset only to an earlier time, which few pushes need.
    timer: Option<(Instant, AbortHandle)>,
    /// The task that starts the small pushes which wait for others, with its due time.
    collector: Option<(Instant, AbortHandle)>,
    /// Whether somebody waits for `Pusher::progress`.
    is_watched: bool,
    /// A task was lost with its runtime, so no push can complete.
    is_stopped: bool,
}

/// What is done after the lock is released.
enum Effect {
    Send(RequestId, Request, AbortRegistration),
    Finish(oneshot::Sender<Finished>, Finished),
    SetTimer(Instant, AbortRegistration),
    Collect(Instant, AbortRegistration),
    CountRetry(Arc<NodeRoute>),
}

impl Pusher {
    pub(super) fn new(map: Arc<CachedMap>) -> Self {
        let state = State {
            dispatcher: Dispatcher::new(map.router()),
            callers: FxHashMap::default(),
            requests: FxHashMap::default(),
            timer: None,
            collector: None,
            is_watched: false,
            is_stopped: false,
        };
        Self {
            map,
            state: Mutex::new(state),
            progress: Notify::new(),
            process: std::process::id(),
        }
    }

    /// Whether no part of any push is unfinished.
    pub(super) fn is_idle(&self) -> bool {
        lock(&self.state).dispatcher.is_idle()
    }

    /// Ends the sessions that are not needed, in the background. `running` is dropped after that.
    pub(super) fn close_sessions(&self, running: watch::Receiver<()>) {
        if self.process != std::process::id() {
            return;
        }
        let sessions = lock(&self.state).dispatcher.take_idle_sessions();
        if !sessions.is_empty() && !self.map.cluster.is_closed() {
            let closing = close_sessions(Arc::clone(&self.map), sessions).map(|()| drop(running));
            self.map.cluster.endpoint.background().spawn(closing);
        }
    }

    /// Passes an input to the dispatcher.
    pub(super) fn update<T>(
        self: &Arc<Self>,
        input: impl FnOnce(&mut Dispatcher, &Context<'_>) -> T,
    ) -> T {
        self.step(|state, cx| input(&mut state.dispatcher, cx))
    }

    /// Passes in an input that returns a push, and subscribes to that push's end. A small push
    /// gives its deadline, and may then wait for other pushes.
    pub(super) fn subscribe(
        self: &Arc<Self>,
        small_until: Option<Instant>,
        input: impl FnOnce(&mut Dispatcher, &Context<'_>) -> PushId,
    ) -> (PushId, Completion) {
        let (sender, completion) = oneshot::channel();
        let id = self.step_before(small_until, |state, cx| {
            let id = input(&mut state.dispatcher, cx);
            if !state.is_stopped {
                state.callers.insert(id, sender);
            }
            id
        });
        (id, completion)
    }

    /// Whether another pusher's `push` must wait because this pusher is still voiding (cancelling
    /// at the node) a part on one of its shards.
    pub(super) fn has_voids_before(self: &Arc<Self>, push: &Push, deadline: Instant) -> bool {
        self.step(|state, _| {
            let has_voids = !state.is_stopped && state.dispatcher.hasten_voids(push, deadline);
            state.is_watched |= has_voids;
            has_voids
        })
    }

    /// Waits until this pusher has cancelled its abandoned parts on all shards of `push`. Returns
    /// false if `deadline` passes first.
    pub(super) async fn wait_for_voids(self: &Arc<Self>, push: &Push, deadline: Instant) -> bool {
        loop {
            let progress = self.progress.notified();
            if !self.has_voids_before(push, deadline) {
                return true;
            }
            if timeout_at(deadline.into(), progress).await.is_err() {
                return false;
            }
        }
    }

    fn step<T>(self: &Arc<Self>, input: impl FnOnce(&mut State, &Context<'_>) -> T) -> T {
        self.step_before(None, input)
    }

    /// Passes an input in. With a `deadline`, its actions may be delayed by `coalesce_us` for each
    /// request in flight.
    fn step_before<T>(
        self: &Arc<Self>,
        deadline: Option<Instant>,
        input: impl FnOnce(&mut State, &Context<'_>) -> T,
    ) -> T {
        let cluster = &self.map.cluster;
        let chance = mneme_host::random();
        let mut state = lock(&self.state);
        let now = clock::now();
        let cx = Context::new(now, chance, &cluster.budget);
        state.dispatcher.set_router(self.map.router());
        if cluster.is_closed() {
            state.dispatcher.close();
        }
        // The pushes of other callers must not wait for the other tables of this one.
        let is_joining = is_joining();
        let of_others = (is_joining && !state.dispatcher.is_idle()).then(|| state.poll(&cx));
        let output = input(&mut state, &cx);
        let waits = COALESCE_WAITS_MAX.min(state.requests.len() as u32);
        let wait = Duration::from_micros(cluster.config.coalesce_us) * waits;
        let may_wait = waits >= COALESCED_IN_FLIGHT && !wait.is_zero() && !is_joining;
        let effects = match deadline.filter(|_| may_wait) {
            Some(deadline) => {
                Vec::from_iter(state.collect_until(now + wait.min((deadline - now) / 4)))
            }
            None => state.poll(&cx),
        };
        drop(state);
        self.carry_out(of_others.unwrap_or_default(), false);
        let allows_waiting = |effect: &Effect| match effect {
            // A frame with another caller's retry may have a later deadline.
            Effect::Send(_, request, _) => Some(request.timeout) <= deadline,
            other => matches!(other, Effect::SetTimer(..)),
        };
        let is_direct = effects.iter().all(allows_waiting) && may_wait_directly();
        self.carry_out(effects, is_joining || is_direct);
        output
    }

    /// With `by_caller`, push frames begin on this thread instead of in their tasks. If all of them
    /// are direct, it then waits for their answers. Otherwise that would hold up the tasks.
    fn carry_out(self: &Arc<Self>, effects: Vec<Effect>, by_caller: bool) {
        let count = effects.len();
        let mut direct = Vec::new();
        let mut are_all_direct = true;
        for effect in effects {
            match effect {
                Effect::Send(id, request, abort) => {
                    match by_caller.then(|| begin(&self.map, &request)).flatten() {
                        Some(frame @ Sending::Direct(..)) => {
                            direct.reserve_exact(count - direct.len());
                            direct.push((id, request, abort, frame));
                        }
                        frame => {
                            are_all_direct = false;
                            self.send(id, request, abort, frame);
                        }
                    }
                }
                Effect::SetTimer(at, abort) => self.spawn_timer(at, abort),
                Effect::Collect(until, abort) => self.spawn_collector(until, abort),
                Effect::CountRetry(node) => {
                    let to = self.map.cluster.nodes.to(&node);
                    to.counts.retries.fetch_add(1, Ordering::Relaxed);
                }
                // The caller may have gone.
                Effect::Finish(caller, outcomes) => drop(caller.send(outcomes)),
            }
        }
        for (id, request, abort, mut frame) in direct {
            if are_all_direct {
                frame = frame.wait_directly();
            }
            self.complete(id, request, abort, Some(frame));
        }
    }

    /// A caller holds the lock for long while it orders millions of keys. A task that blocked on it
    /// would stop the runtime, and with it the calls of other threads.
    async fn until_unlocked(&self) {
        while self.is_locked() {
            tokio::task::yield_now().await;
        }
    }

    fn is_locked(&self) -> bool {
        matches!(self.state.try_lock(), Err(TryLockError::WouldBlock))
    }

    fn handle_reply(self: &Arc<Self>, id: RequestId, reply: Reply) {
        let is_watched = self.step(|state, cx| {
            state.requests.remove(&id);
            state.dispatcher.handle_reply(id, reply, cx);
            std::mem::take(&mut state.is_watched)
        });
        if is_watched {
            self.progress.notify_waiters();
        }
    }

    /// Completes a request: after the frame that it has joined, or else now.
    fn send(
        self: &Arc<Self>,
        id: RequestId,
        request: Request,
        abort: AbortRegistration,
        frame: Option<Sending>,
    ) {
        let Some(target) = frame.as_ref().and_then(Sending::joined) else {
            return self.complete(id, request, abort, frame);
        };
        let (pusher, guard) = (self.clone(), StopGuard::new(self));
        let (timeout, span) = (request.timeout, Span::current());
        let complete = move || {
            span.in_scope(|| pusher.complete(id, request, abort, frame));
            guard.disarm();
        };
        after_frame(&target, timeout, Box::new(complete));
    }

    /// Passes the request's reply in: at once if its `frame` has ended, and otherwise from a task.
    fn complete(
        self: &Arc<Self>,
        id: RequestId,
        request: Request,
        abort: AbortRegistration,
        frame: Option<Sending>,
    ) {
        let performing = match perform(&self.map, request, frame) {
            Either::Left(reply) if may_wait_directly() || !self.is_locked() => {
                return self.handle_reply(id, reply);
            }
            Either::Left(reply) => Abortable::new(ready(reply).boxed(), abort),
            Either::Right(performing) => Abortable::new(performing, abort),
        };
        let pusher = self.clone();
        let guard = StopGuard::new(self);
        let task = async move {
            if let Ok(reply) = performing.await {
                pusher.until_unlocked().await;
                pusher.handle_reply(id, reply);
            }
            guard.disarm();
        };
        let background = self.map.cluster.endpoint.background();
        background.spawn(task.in_current_span());
    }

    /// Polls the dispatcher at `until`, but not before the tasks that are ready have run.
    fn spawn_collector(self: &Arc<Self>, until: Instant, abort: AbortRegistration) {
        let guard = StopGuard::new(self);
        let waiting = tokio::task::yield_now().then(move |()| sleep_precisely(until));
        self.map.cluster.endpoint.background().spawn(async move {
            let is_due = Abortable::new(waiting, abort).await.is_ok();
            if let Some(pusher) = guard.disarm().upgrade().filter(|_| is_due) {
                pusher.until_unlocked().await;
                pusher.step(|_, _| ());
            }
        });
    }

    /// Spawns a timer that polls the dispatcher at `at`. The timer does not keep the pusher alive.
    /// Nor does it count as background work, or a blocking client would wake its background thread
    /// after every push.
    fn spawn_timer(self: &Arc<Self>, at: Instant, abort: AbortRegistration) {
        let guard = StopGuard::new(self);
        self.map.cluster.runtime.spawn(boxed(async move {
            let fired = Abortable::new(sleep_until(at.into()), abort).await;
            if let (Ok(()), Some(pusher)) = (fired, guard.disarm().upgrade()) {
                pusher.until_unlocked().await;
                pusher.step(|state, _| state.timer.take_if(|(own, _)| *own == at));
            }
        }));
    }
}

impl State {
    /// Has a task poll the dispatcher at `until`, unless one does so earlier.
    fn collect_until(&mut self, until: Instant) -> Option<Effect> {
        (self.collector.as_ref().is_none_or(|(set, _)| until < *set)).then(|| {
            let (handle, abort) = AbortHandle::new_pair();
            (self.collector.replace((until, handle))).inspect(|(_, later)| later.abort());
            Effect::Collect(until, abort)
        })
    }

    fn poll(&mut self, cx: &Context<'_>) -> Vec<Effect> {
        self.collector.take().inspect(|(_, task)| task.abort());
        let actions = self.dispatcher.poll(cx);
        let mut effects = Vec::with_capacity(actions.len());
        for action in actions {
            match action {
                Action::Send(id, request) => {
                    let (handle, abort) = AbortHandle::new_pair();
                    self.requests.insert(id, handle);
                    effects.push(Effect::Send(id, request, abort));
                }
                Action::Abort(id) => self
                    .requests
                    .remove(&id)
                    .iter()
                    .for_each(AbortHandle::abort),
                Action::CountRetry(node) => effects.push(Effect::CountRetry(node)),
                Action::Finish(id, outcomes) => {
                    let caller = self.callers.remove(&id);
                    effects.extend(caller.map(|caller| Effect::Finish(caller, outcomes)));
                }
            }
        }
        if let Some(at) = self.dispatcher.next_timeout()
            && self.timer.as_ref().is_none_or(|(set, _)| at < *set)
        {
            let (handle, abort) = AbortHandle::new_pair();
            if let Some((_, later)) = self.timer.replace((at, handle)) {
                later.abort();
            }
            effects.push(Effect::SetTimer(at, abort));
        }
        effects
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.timer.iter().for_each(|(_, timer)| timer.abort());
    }
}

/// Fails all waiting callers if its task is dropped before its end, as at a runtime's shutdown.
/// They would wait for ever otherwise.
struct StopGuard(Weak<Pusher>);

impl StopGuard {
    fn new(pusher: &Arc<Pusher>) -> Self {
        Self(Arc::downgrade(pusher))
    }

    fn disarm(mut self) -> Weak<Pusher> {
        std::mem::take(&mut self.0)
    }
}

impl Drop for StopGuard {
    fn drop(&mut self) {
        if let Some(pusher) = self.0.upgrade() {
            let mut state = lock(&pusher.state);
            state.is_stopped = true;
            state.callers.clear();
        }
    }
}
