//! The dispatcher: the state machine that owns every unfinished part of a client's pushes to one
//! table. It does no I/O and reads no clock.
//!
//! Its inputs are [`Dispatcher::submit`], [`Dispatcher::start`], [`Dispatcher::cancel`] and the
//! like from callers, and [`Dispatcher::handle_reply`] from the network. After each input, and at
//! [`Dispatcher::next_timeout`], its driver calls [`Dispatcher::poll`] and carries out the actions.
//!
//! ```text
//! Held --> Blocked --> Queued --> InFlight --> finished
//!             ^                      |
//!             +-- Delayed <-- (AwaitingMap) <-- failed
//! ```
//!
//! A part keeps its sequence number through all retries (I-2). If its push ends first, the part
//! stays here and goes through the same loop to *void* its sequence: the shard then never applies
//! it, and reports whether it already had. Later parts with one of its keys wait until that is
//! done, however long it takes, because an earlier frame could still arrive.
//!
//! Small pushes that are queued together share a frame, each under its own sequence. A node answers
//! a frame as a whole. If that is late, the parts are sent again so that none waits for another's
//! shard, and the node recognizes them as duplicates.
//!
//! * [`send`]: turns queued parts into requests.
//! * [`receive`]: takes replies in, and decides about retries.
//! * [`finish`]: ends parts and pushes.
//! * [`state`]: the records that all of these work on. [`parts`] holds those of the parts.

mod finish;
mod parts;
mod receive;
mod send;
mod state;

use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use mneme_proto::ids::{NodeId, SessionId};
use rustc_hash::FxHashMap;

use super::order::Order;
use super::part::{Finished, Part, Push};
use super::request::Request;
use crate::error::{Fate, NodeFault};
use crate::limits::PRIMARY_CHECKED_EVERY;
use crate::retry::{Backoff, Budget};
use crate::router::{NodeRoute, Router};
use parts::Parts;
use state::{InFlight, NodeState, PartState, PushState, ShardState, Slot, Stage};
pub(super) use state::{PushId, RequestId};

/// What the driver has to do.
#[derive(Debug)]
pub(super) enum Action {
    /// Make this request, and pass its reply to [`Dispatcher::handle_reply`].
    Send(RequestId, Request),
    /// Drop this request. Its reply would be ignored.
    Abort(RequestId),
    /// Tell the caller what became of each part of this push.
    Finish(PushId, Finished),
    /// Count that a request to this node is repeated.
    CountRetry(Arc<NodeRoute>),
}

/// The time and the randomness for one input and the poll after it.
#[derive(Debug)]
pub(super) struct Context<'a> {
    now: Instant,
    /// Uniform in `[0, 1)`.
    chance: f64,
    budget: &'a Budget,
    /// Whether the retry budget allowed a retry. Parts that fail together share one request.
    is_paid: OnceCell<bool>,
}

impl<'a> Context<'a> {
    pub(super) const fn new(now: Instant, chance: f64, budget: &'a Budget) -> Self {
        Self {
            now,
            chance,
            budget,
            is_paid: OnceCell::new(),
        }
    }
}

/// The unfinished parts of all pushes to one table, with their sessions and requests.
#[derive(Debug)]
pub(super) struct Dispatcher {
    router: Arc<Router>,
    /// The dependencies of all unfinished parts. It is empty while they all belong to one push.
    order: Order,
    parts: Parts,
    /// The pushes that are running, and failed ones that may be resumed.
    pushes: FxHashMap<PushId, PushState>,
    /// The state of each shard, by index. It is empty until the first push.
    shards: Vec<ShardState>,
    /// The shards that have queued parts.
    queued_shards: Vec<u32>,
    /// `None` stands for the shards that have no primary.
    nodes: FxHashMap<Option<NodeId>, NodeState>,
    requests: FxHashMap<RequestId, InFlight>,
    /// The deadlines of the running pushes.
    deadlines: BTreeSet<(Instant, PushId)>,
    /// When the frames of small pushes are late.
    late: BTreeSet<(Instant, RequestId)>,
    /// The late frames whose parts were sent again, until their replies.
    repeated: FxHashMap<RequestId, Vec<u64>>,
    // The next two lists may name parts that have moved on; `PartState::stage` is authoritative.
    delayed: BTreeSet<(Instant, u64)>,
    awaiting_map: Vec<u64>,
    /// When the driver is to pass in its current router, which may name a new primary.
    map_due: Option<Instant>,
    /// Whether a queued part may have become sendable.
    is_dirty: bool,
    is_refreshing: bool,
    is_closed: bool,
    next_id: u64,
    actions: Vec<Action>,
}

impl Dispatcher {
    pub(super) fn new(router: Arc<Router>) -> Self {
        Self {
            order: Order::new(router.spec.padding_key),
            router,
            parts: Parts::default(),
            pushes: FxHashMap::default(),
            shards: Vec::new(),
            queued_shards: Vec::new(),
            nodes: FxHashMap::default(),
            requests: FxHashMap::default(),
            deadlines: BTreeSet::new(),
            late: BTreeSet::new(),
            repeated: FxHashMap::default(),
            delayed: BTreeSet::new(),
            awaiting_map: Vec::new(),
            map_due: None,
            is_dirty: false,
            is_refreshing: false,
            is_closed: false,
            next_id: 0,
            actions: Vec::new(),
        }
    }

    /// Orders a push after all earlier ones. Nothing is sent before [`Dispatcher::start`].
    pub(super) fn submit(&mut self, push: Arc<Push>, cx: &Context<'_>) -> PushId {
        let id = PushId(self.next_id());
        (self.shards).resize_with(self.router.shards() as usize, ShardState::default);
        let parts = &push.merged.parts;
        let unsent = |_| Fate::NotSent(NodeFault::Deadline("its turn")).into();
        let state = PushState {
            slots: vec![Slot::default(); parts.len()],
            outcomes: parts.iter().map(unsent).collect(),
            push,
            awaited: 0,
            deadline: None,
            has_failed: false,
            cause: None,
        };
        self.pushes.insert(id, state);
        self.resubmit(id, cx);
        id
    }

    /// Submits again, like [`Dispatcher::submit`], the parts of a push that are known not to be
    /// applied. They get new sequence numbers.
    pub(super) fn resubmit(&mut self, id: PushId, cx: &Context<'_>) {
        let overlaps = !self.is_idle();
        self.order_lone_push();
        let Some(state) = self.pushes.get_mut(&id) else {
            return;
        };
        for (index, (slot, outcome)) in state.slots.iter_mut().zip(&state.outcomes).enumerate() {
            if outcome.is_applied() || outcome.is_in_doubt() {
                continue;
            }
            let part = Part::of(&state.push, index);
            let number = (self.parts).insert(|number| PartState::new(number, part, id, cx.now));
            if overlaps {
                self.order.add(number, self.parts[number].part.key_values());
            }
            slot.number = Some(number);
            slot.is_awaited = true;
            state.awaited += 1;
        }
    }

    /// Adds the parts of a push that has been alone so far to the order, before others join them.
    fn order_lone_push(&mut self) {
        if self.order.is_empty() {
            for state in self.parts.iter() {
                self.order.add(state.number, state.part.key_values());
            }
        }
    }

    /// Runs a submitted push until all its parts are finished, at most until `deadline`.
    /// [`Action::Finish`] reports its end.
    pub(super) fn start(&mut self, id: PushId, deadline: Instant) {
        let Some(state) = self.pushes.get_mut(&id) else {
            return;
        };
        if state.awaited == 0 {
            return self.finish_push(id);
        }
        state.deadline = Some(deadline);
        self.deadlines.insert((deadline, id));
        for number in self.awaited_parts(id) {
            let part = &mut self.parts[number];
            part.deadline = deadline;
            let shard = part.part.shard();
            if part.stage == Stage::Held {
                self.schedule(number);
            }
            self.need_shard(shard, deadline);
        }
    }

    /// Asks the shards whether they applied the in-doubt parts of a failed push, and retries until
    /// `deadline`. This applies nothing. [`Action::Finish`] reports the outcomes.
    pub(super) fn resolve(&mut self, id: PushId, deadline: Instant) {
        self.order_lone_push();
        let Some(state) = self.pushes.get_mut(&id) else {
            return;
        };
        for (index, slot) in state.slots.iter_mut().enumerate() {
            let Fate::InDoubt(doubt) = &state.outcomes[index].fate else {
                continue;
            };
            slot.is_awaited = true;
            state.awaited += 1;
            if slot.number.is_some() {
                continue; // Its void is still being retried.
            }
            let number = self.parts.insert(|number| PartState {
                is_voiding: true,
                sequence: slot.sequence,
                doubt: Some(doubt.clone()),
                fault: Some(doubt.clone()),
                ..PartState::new(number, Part::of(&state.push, index), id, deadline)
            });
            // The earlier void failed for good, so the part blocks no key.
            self.order.add(number, std::iter::empty());
            slot.number = Some(number);
        }
        self.start(id, deadline);
    }

    /// Ends a push at once. Parts that have a sequence are voided.
    pub(super) fn cancel(&mut self, id: PushId, cx: &Context<'_>) {
        for number in self.awaited_parts(id) {
            self.give_up(number, cx);
        }
    }

    /// Cancels a push and forgets it: it cannot be resumed.
    pub(super) fn release(&mut self, id: PushId, cx: &Context<'_>) {
        self.cancel(id, cx);
        self.pushes.remove(&id);
    }

    /// The client was closed: nothing is retried any more.
    pub(super) const fn close(&mut self) {
        self.is_closed = true;
    }

    /// Routes by this map from now on.
    pub(super) fn set_router(&mut self, router: Arc<Router>) {
        if Arc::ptr_eq(&self.router, &router) {
            return;
        }
        let before = std::mem::replace(&mut self.router, router);
        if self.router.epochs != before.epochs {
            self.fail_over(&before);
        }
        self.is_dirty = true;
    }

    /// Resets the back-off of the parts whose shards have a new epoch, and ends their pauses.
    fn fail_over(&mut self, before: &Router) {
        let has_moved = |shard| before.epoch(shard) != self.router.epoch(shard);
        let moved = self.parts.iter().filter(|own| has_moved(own.part.shard()));
        for number in Vec::from_iter(moved.map(|own| own.number)) {
            let part = &mut self.parts[number];
            part.backoff = Backoff::after_fail_over();
            if matches!(part.stage, Stage::Delayed(_) | Stage::AwaitingMap) {
                self.schedule(number);
            }
        }
    }

    /// Handles the timeouts that are due, and returns what has to be done.
    pub(super) fn poll(&mut self, cx: &Context<'_>) -> std::vec::Drain<'_, Action> {
        // First, because a push that expires relies on its requests to end.
        while let Some(&(at, id)) = self.late.first()
            && at <= cx.now
        {
            self.late.pop_first();
            self.handle_late(id, cx);
        }
        while let Some(&(deadline, id)) = self.deadlines.first()
            && deadline <= cx.now
        {
            self.deadlines.pop_first();
            self.expire(id, deadline, cx);
        }
        while let Some(&(at, number)) = self.delayed.first()
            && at <= cx.now
        {
            self.delayed.pop_first();
            if self.is_at(number, Stage::Delayed(at)) {
                self.schedule(number);
            }
        }
        while std::mem::take(&mut self.is_dirty) && !self.queued_shards.is_empty() {
            self.dispatch(cx);
        }
        let awaits_primary = self.router.is_replicated && !self.delayed.is_empty();
        self.map_due = awaits_primary.then(|| cx.now + PRIMARY_CHECKED_EVERY);
        self.actions.drain(..)
    }

    /// When [`Dispatcher::poll`] must be called even without an input.
    pub(super) fn next_timeout(&self) -> Option<Instant> {
        let deadline = self.deadlines.first().map(|(at, _)| *at);
        let delay = self.delayed.first().map(|(at, _)| *at);
        let late = self.late.first().map(|(at, _)| *at);
        [deadline, delay, late, self.map_due]
            .into_iter()
            .flatten()
            .min()
    }

    /// Forgets the sessions that no unfinished or doubtful part may still need, and returns them.
    pub(super) fn take_idle_sessions(&mut self) -> Vec<(u32, SessionId)> {
        let slots = (self.pushes.values()).flat_map(|push| push.slots.iter().zip(&push.outcomes));
        let doubts = slots.filter_map(|(slot, own)| slot.sequence.filter(|_| own.is_in_doubt()));
        let doubts = BTreeSet::from_iter(doubts.map(|sequence| sequence.session));
        let busy = BTreeSet::from_iter(self.parts.iter().map(|state| state.part.shard()));
        let idle = (0..).zip(&mut self.shards).filter_map(|(shard, state)| {
            let (id, _) = state
                .session
                .take_if(|(id, _)| !busy.contains(&shard) && !doubts.contains(id))?;
            Some((shard, id))
        });
        idle.collect()
    }

    /// Whether no part is unfinished.
    pub(super) const fn is_idle(&self) -> bool {
        self.parts.is_empty()
    }

    /// Returns whether this dispatcher is voiding a part on any shard of `push`, and if so retries
    /// those voids until `deadline`. `push` belongs to another dispatcher, and waits for them.
    pub(super) fn hasten_voids(&mut self, push: &Push, deadline: Instant) -> bool {
        let voiding = self.parts.iter().filter(|state| state.is_voiding);
        let mut shards: Vec<u32> = voiding.map(|state| state.part.shard()).collect();
        shards.retain(|&shard| push.merged.parts.iter().any(|part| part.shard == shard));
        for &shard in &shards {
            self.need_shard(shard, deadline);
        }
        !shards.is_empty()
    }

    /// Keeps retrying a shard's void requests until `deadline`, because a push may depend on them.
    fn need_shard(&mut self, shard: u32, deadline: Instant) {
        let state = &mut self.shards[shard as usize];
        state.needed_until = state.needed_until.max(Some(deadline));
        while let Some(number) = self.shards[shard as usize].parked.pop() {
            self.schedule(number);
        }
    }

    /// Queues a part for its shard, unless it depends on unfinished parts.
    #[inline]
    fn schedule(&mut self, number: u64) {
        let part = &mut self.parts[number];
        if !part.is_voiding && self.order.must_wait(number) {
            part.stage = Stage::Blocked;
            return;
        }
        part.stage = Stage::Queued;
        let shard = part.part.shard();
        let state = &mut self.shards[shard as usize];
        state.queue.push(Reverse((part.sequence.is_none(), number)));
        if !std::mem::replace(&mut state.is_listed, true) {
            self.queued_shards.push(shard);
        }
        self.is_dirty = true;
    }

    fn awaited_parts(&self, id: PushId) -> Vec<u64> {
        let slots = self.pushes.get(&id).map_or(&[][..], |push| &push.slots);
        let mut numbers = Vec::with_capacity(slots.len());
        numbers.extend((slots.iter()).filter_map(|slot| slot.number.filter(|_| slot.is_awaited)));
        numbers
    }

    #[inline]
    fn is_at(&self, number: u64, stage: Stage) -> bool {
        self.parts.get(number).is_some_and(|p| p.stage == stage)
    }

    const fn next_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }
}

#[cfg(test)]
mod tests;
