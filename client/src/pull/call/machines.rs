//! The tables of a call that have their own state machine. Each goes through its stages and
//! retries by itself.

use std::task::{Context, Poll};
use std::time::Instant;

use futures::FutureExt;
use futures::future::BoxFuture;
use mneme_host::clock;
use mneme_net::background::boxed_from;
use mneme_proto::refusal::Refusal;

use super::requests::{Item, LONE_KEY, node};
use super::{Call, Progress, Slot, State};
use crate::error::{ClientError, NodeFault};
use crate::paths::frames::requests::Reply;
use crate::pull::plan::Plan;
use crate::pull::stages::{Pull, Stage, Step, Wait};
use crate::pull::trouble::{Trouble, Waited};

/// A machine that waits for something other than its frames.
pub(super) struct Waiting<'a> {
    future: BoxFuture<'a, Box<Pull<'a>>>,
    on: Waited,
    since: Instant,
}

impl<'a> Call<'_, 'a> {
    /// Gives a table a machine that begins with its first stage.
    #[inline(never)]
    pub(super) fn start_machine(&mut self, table: usize) {
        let slot = &mut self.tables[table];
        let router = &self.work.firsts[table].router;
        slot.state = State::Running(Pull::new(slot.args.take(), router, self.begun).into());
        self.machines += 1;
    }

    /// Gives a table of the first attempt a machine, which adopts its frames as they are.
    #[cold]
    pub(super) fn promote(&mut self, table: usize) {
        if !self.tables[table].is_in_first_attempt() {
            return;
        }
        mneme_host::reached("a first attempt that a machine has adopted");
        let (args, first) = (&self.tables[table].args, &mut self.work.firsts[table]);
        if args.keys.len() == 1 {
            let (plan, routes) = (self.work.plans.shared(), args.options.routes(&first.router));
            let part = plan.group(routes, args.keys, None, args.out.row_bytes);
            first.cuts = part.expect("the key has been routed").cuts;
            (first.duplicates, first.unsettled) = (0..0, 1);
        }
        let (duplicates, unsettled) = (first.duplicates.clone(), first.unsettled);
        self.start_machine(table);
        if let State::Running(pull) = &mut self.tables[table].state {
            pull.adopt(duplicates, unsettled);
            pull.latencies = self.latencies.unwrap_or(pull.latencies);
        }
    }

    /// The machine of an item with its plan and frame, if it still wants the answer.
    #[inline]
    pub(super) fn machine_of(&mut self, item: Item) -> Option<(&mut Pull<'a>, &mut Plan, usize)> {
        let State::Running(pull) = &mut self.tables[item.table].state else {
            return None;
        };
        let frame = match item.frame {
            LONE_KEY => self.work.firsts[item.table].cuts.start,
            frame => frame,
        };
        let plan = self.work.plans.get(pull.plan);
        (pull.attempt == item.attempt && pull.wants(plan, frame)).then_some((pull, plan, frame))
    }

    pub(super) fn is_wanted(&mut self, item: Item) -> bool {
        self.tables[item.table].is_in_first_attempt() || self.machine_of(item).is_some()
    }

    /// Hands a reply to the machine of its table.
    pub(super) fn deliver(&mut self, item: Item, reply: Reply<'_>) {
        self.promote(item.table);
        match (self.machine_of(item), reply) {
            (Some((.., frame)), Reply::Unanswered) => self.queue(item.table, frame, true),
            (Some((pull, plan, frame)), reply) => pull.receive(plan, frame, reply),
            (None, _) => {}
        }
    }

    /// Takes each machine through its stages as far as possible.
    pub(super) fn advance_machines(&mut self, mut now: Instant, cx: &mut Context<'_>) {
        for table in 0..self.tables.len() {
            while self.advance(table, &mut now, cx) {}
        }
    }

    /// Makes one step of a table's machine. Returns whether another may follow.
    fn advance(&mut self, table: usize, now: &mut Instant, cx: &mut Context<'_>) -> bool {
        let Slot { args, state, .. } = &mut self.tables[table];
        match state {
            State::Waiting(waiting) if self.driven_by == super::DrivenBy::Task => {
                let Poll::Ready(pull) = waiting.future.poll_unpin(cx) else {
                    return false;
                };
                *now = clock::now();
                let waited = *now - waiting.since;
                Trouble::add_wait(&mut self.trouble, args.puller, waiting.on, waited);
                *state = State::Running(pull);
            }
            State::Running(pull) if pull.unsettled > 0 => match pull.next_unqueued() {
                Some(frame) => self.queue(table, frame, false),
                None => return false,
            },
            State::Running(pull) => match pull.step(&mut self.work.plans, *now) {
                Step::Send => {}
                Step::Wait(wait) => state.wait(wait, *now),
                Step::Done(outcome) => {
                    if let Ok(_) | Err(ClientError::Refused(Refusal::MissingKeys { .. })) = outcome
                    {
                        (args.puller.counts).count_missing(args.keys, pull.args.out.statuses);
                    }
                    let took = *now - self.begun;
                    Trouble::count(&mut self.trouble, args, Some(pull), Some(&outcome), took);
                    *state = match outcome {
                        Ok(unserved) if unserved.is_empty() => State::Plain(Progress::Counted),
                        outcome => {
                            // Its frames at other nodes may be unanswered.
                            self.work.awaited.wake_at_each(true);
                            State::Ended(outcome.into())
                        }
                    };
                    self.machines -= 1;
                    self.unfinished -= 1;
                }
            },
            _ => return false,
        }
        true
    }

    /// Puts a frame of a machine into a request for its node.
    fn queue(&mut self, table: usize, frame: usize, is_alone: bool) {
        let State::Running(pull) = &mut self.tables[table].state else {
            return;
        };
        let work = &mut *self.work;
        let plan = work.plans.get(pull.plan);
        let cut = &plan.cuts[frame];
        let Some(route) = pull.router.nodes.get(cut.node as usize) else {
            let why = Refusal::unavailable("its shard has no primary at present");
            return pull.fail(plan, frame, NodeFault::Refused(why));
        };
        let node = node(&mut work.nodes, &mut self.latest, &pull.args, route);
        if route.dead && pull.wants(plan, frame) && pull.skips(&pull.router, &node.target.to) {
            return pull.fail(plan, frame, NodeFault::Dead);
        }
        let item = Item {
            table,
            attempt: pull.attempt,
            frame,
        };
        if is_alone {
            node.close_request();
        }
        let bytes = cut.keys.len() * pull.args.out.row_bytes;
        let request = node.request_for(item, bytes, cut.copy > 0, &mut work.spare);
        request.add(item, pull.args.within, pull.may_share() && !is_alone);
        request.items.has_machines = true;
        request.items.is_untimed |= is_alone || cut.copy > 0 || !pull.is_first_and_plain();
        pull.encode(plan, frame, &mut request.flight.requests);
        if is_alone {
            node.close_request();
        }
        let deadline = pull.deadline;
        self.review_by(deadline);
        self.has_queued = true;
    }

    /// Counts the tables of a call that its caller has given up.
    #[cold]
    pub(super) fn give_up_tables(&mut self) {
        self.count_served();
        self.unfinished = 0;
        let (trouble, took) = (&mut self.trouble, clock::since(self.begun));
        for Slot { args, state, .. } in &*self.tables {
            match state {
                State::Plain(Progress::Asked) => Trouble::count(trouble, args, None, None, took),
                State::Running(pull) => Trouble::count(trouble, args, Some(pull), None, took),
                State::Waiting(own) => {
                    Trouble::add_wait(trouble, args.puller, own.on, clock::since(own.since));
                    Trouble::count(trouble, args, None, None, took);
                }
                State::Plain(_) | State::Ended(_) => {}
            }
        }
    }
}

impl State<'_> {
    fn wait(&mut self, wait: Wait, since: Instant) {
        if let Self::Running(mut pull) = std::mem::replace(self, Self::Plain(Progress::Asked)) {
            let on = Waited::of(&wait);
            let future = boxed_from(|| async move {
                if let Err(error) = pull.wait(wait).await {
                    pull.stage = Stage::Failed(error.into());
                }
                pull
            });
            *self = Self::Waiting(Waiting { future, on, since }.into());
        }
    }
}
