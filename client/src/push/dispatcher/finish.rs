//! How parts and pushes end: with an outcome, at their deadline, or by cancellation. To *give up* a
//! part is to stop trying to apply it; its node then *voids* its sequence number, blocking repeats.

use std::time::Instant;

use super::state::{PushId, Stage};
use super::{Action, Context, Dispatcher};
use crate::error::{Fate, NodeFault};
use crate::limits::VOID_WITHIN;
use crate::push::part::{Cause, Finished, Outcome};
use crate::retry::Backoff;

impl Dispatcher {
    /// Gives up the parts of a push whose deadline has passed. It skips parts whose request times
    /// out by `deadline` too: that request is about to report whether the part was ever sent.
    pub(super) fn expire(&mut self, id: PushId, deadline: Instant, cx: &Context<'_>) {
        for number in self.awaited_parts(id) {
            let part = &self.parts[number];
            let is_imminent = match part.stage {
                Stage::InFlight(request) => self.requests[&request].timeout <= deadline,
                _ => false,
            };
            if part.is_voiding || !is_imminent {
                self.give_up(number, cx);
            }
        }
    }

    /// Stops trying to apply a part, and records its outcome so far in its push.
    pub(super) fn give_up(&mut self, number: u64, cx: &Context<'_>) {
        self.begin_void(number, cx);
        if let Some(part) = self.parts.get(number) {
            self.record(number, part.fate().into(), false);
        }
    }

    /// Stops trying to apply a part. A part without a sequence number is finished at once.
    /// Otherwise its node is asked to void that number.
    pub(super) fn begin_void(&mut self, number: u64, cx: &Context<'_>) {
        let part = &mut self.parts[number];
        if part.is_voiding {
            return;
        }
        let stage = part.stage;
        let shard = &self.shards[part.part.shard() as usize];
        let awaited = match stage {
            Stage::InFlight(_) => "the answer",
            Stage::Held | Stage::Blocked => "an earlier push of the same keys",
            _ if shard.session.is_none() => "a push session",
            _ => "room in the push session",
        };
        part.fault.get_or_insert(NodeFault::Deadline(awaited));
        if part.sequence.is_none() {
            let fate = part.fate();
            return self.finish_part(number, fate.into());
        }
        if let Stage::InFlight(_) = stage {
            let earlier = part.doubt.take();
            part.add_doubt(earlier.unwrap_or(NodeFault::Deadline(awaited)));
        }
        part.is_voiding = true;
        part.backoff = Backoff::default();
        part.deadline = cx.now + VOID_WITHIN;
        self.schedule(number);
        if let Stage::InFlight(request) = stage {
            self.abort_if_unneeded(request);
        }
    }

    /// Removes a part that can no longer take effect, and unblocks its dependents.
    pub(super) fn finish_part(&mut self, number: u64, outcome: Outcome) {
        self.record(number, outcome, true);
        self.release_sequence(number);
        self.parts.remove(number);
        if self.order.is_empty() {
            return;
        }
        for dependent in self.order.finish(number) {
            if self.is_at(dependent, Stage::Blocked) {
                self.schedule(dependent);
            }
        }
    }

    /// Lets the session's window move past a part's sequence, which has its final outcome.
    #[inline]
    pub(super) fn release_sequence(&mut self, number: u64) {
        let part = &self.parts[number];
        let state = &mut self.shards[part.part.shard() as usize];
        if let (Some((session, window)), Some(sequence)) = (&mut state.session, part.sequence)
            && *session == sequence.session
            && window.release(sequence.number)
        {
            self.is_dirty = true;
        }
    }

    /// Records a part's outcome in its push. The push ends with its last awaited part.
    #[inline]
    fn record(&mut self, number: u64, outcome: Outcome, is_finished: bool) {
        let part = &self.parts[number];
        let Some(push) = self.pushes.get_mut(&part.push) else {
            return;
        };
        let slot = &mut push.slots[part.part.index];
        if slot.number != Some(number) {
            return; // The part was submitted again.
        }
        if is_finished {
            slot.number = None;
        }
        let is_awaited = std::mem::take(&mut slot.is_awaited);
        push.awaited -= usize::from(is_awaited);
        if is_awaited && (push.awaited == 0 || !outcome.is_applied()) {
            push.cause.get_or_insert_with(|| Cause {
                shard: part.part.shard(),
                sent: part.sent.clone(),
                fault: match &outcome.fate {
                    Fate::Refused(refusal) => Some(NodeFault::Refused(refusal.clone())),
                    _ => part.fault.clone().or_else(|| part.doubt.clone()),
                },
            });
        }
        push.outcomes[part.part.index] = outcome;
        slot.sequence = part.sequence;
        if is_awaited && push.awaited == 0 {
            self.finish_push(part.push);
        }
    }

    pub(super) fn finish_push(&mut self, id: PushId) {
        let push = self.pushes.get_mut(&id).expect("the push is known");
        if let Some(deadline) = push.deadline.take() {
            self.deadlines.remove(&(deadline, id));
        }
        let cause = push.cause.take();
        push.has_failed |= !push.outcomes.iter().all(Outcome::is_applied);
        let outcomes = if push.has_failed {
            push.outcomes.clone()
        } else {
            self.pushes.remove(&id).expect("the push is known").outcomes
        };
        self.actions
            .push(Action::Finish(id, Finished { outcomes, cause }));
    }
}
