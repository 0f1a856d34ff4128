//! Handles replies, and decides whether and when each failed part is retried. *Voiding* a part's
//! sequence number stops the shard from applying it later, and reveals whether it already has.

use std::collections::BTreeSet;

use mneme_proto::ids::SessionId;
use mneme_proto::refusal::Refusal;

use super::state::{RequestId, Stage, Subject};
use super::{Context, Dispatcher};
use crate::error::{Fate, NodeFault};
use crate::limits::{CONNECT_TIMEOUT, PUSHES_APART_FOR};
use crate::options::PathChoice;
use crate::push::part::Applied;
use crate::push::request::Reply;
use crate::push::window::Window;
use crate::retry::{Retry, fault_to_report, rate_pause, retry_at, wants_new_map};

impl Dispatcher {
    /// Handles the reply to a request, or its failure.
    pub(in crate::push) fn handle_reply(&mut self, id: RequestId, reply: Reply, cx: &Context<'_>) {
        let is_shared = (self.requests.get(&id)).is_some_and(|request| request.has_several[0]);
        match self.end_request(id) {
            None => self.handle_repeated(id, &reply), // Or it was aborted.
            Some(Subject::Parts(numbers)) => {
                let is_over_limit = is_shared && is_over_limit(&reply);
                for (at, number) in numbers.into_iter().enumerate() {
                    if let Some(part) = self.parts.get_mut(number)
                        && part.stage == Stage::InFlight(id)
                    {
                        // Leave `InFlight` first, or giving the part up would put it in doubt.
                        part.stage = Stage::Held;
                        if is_over_limit && part.doubt.is_none() && cx.now < part.deadline {
                            self.send_alone(number);
                        } else {
                            self.handle_part(number, at, &reply, cx);
                        }
                    }
                }
            }
            Some(Subject::Sessions(shards, path)) => self.handle_sessions(&shards, path, reply, cx),
            Some(Subject::Map) => self.handle_map(&reply, cx),
        }
    }

    /// Queues a part again under a new sequence, for a frame without other pushes.
    fn send_alone(&mut self, number: u64) {
        self.release_sequence(number);
        let part = &mut self.parts[number];
        (part.sequence, part.is_alone) = (None, true);
        self.schedule(number);
    }

    /// Notes that a node is slow, and sends the parts of its late frame apart if they may hold each
    /// other up. The frame is not aborted, which would cost its connection.
    pub(super) fn handle_late(&mut self, id: RequestId, cx: &Context<'_>) {
        let request = &self.requests[&id];
        self.nodes.entry(request.node).or_default().slow_until = Some(cx.now + PUSHES_APART_FOR);
        if request.has_several == [true; 2]
            && let Some(Subject::Parts(numbers)) = self.end_request(id)
        {
            mneme_host::reached("a late frame of several pushes");
            for &number in &numbers {
                if self.is_at(number, Stage::InFlight(id)) {
                    let part = &mut self.parts[number];
                    part.late_frame = part.doubt.is_none().then_some(id);
                    part.doubt.get_or_insert(NodeFault::Deadline("the answer"));
                    self.schedule(number);
                }
            }
            self.repeated.insert(id, numbers);
        }
    }

    /// Handles the reply to a late frame: parts that it did not apply are no longer in doubt.
    fn handle_repeated(&mut self, id: RequestId, reply: &Reply) {
        let numbers = self.repeated.remove(&id).unwrap_or_default();
        for (at, number) in numbers.iter().enumerate() {
            let has_no_effect = match reply {
                Reply::Pushed(results) => results[at].is_err(),
                other => matches!(other, Reply::Failed(_)),
            };
            if let Some(part) = self.parts.get_mut(*number)
                && part.late_frame.take_if(|own| *own == id).is_some()
                && has_no_effect
            {
                part.doubt = None;
            }
        }
    }

    /// Handles the reply for the part at position `at` of its request.
    fn handle_part(&mut self, number: u64, at: usize, reply: &Reply, cx: &Context<'_>) {
        match reply {
            Reply::Pushed(results) => match &results[at] {
                Ok(applied) => self.finish_part(number, (*applied).into()),
                // The shard may have refused before checking the sequence number, so an earlier,
                // unanswered frame may still have been applied. Void the sequence to find out.
                Err(refusal)
                    if consumes_sequence(refusal) && self.parts[number].doubt.is_some() =>
                {
                    self.fail(number, NodeFault::Refused(refusal.clone()), cx);
                }
                Err(refusal) if consumes_sequence(refusal) => {
                    self.finish_part(number, Fate::Refused(refusal.clone()).into());
                }
                Err(refusal) => self.retry(number, NodeFault::Refused(refusal.clone()), cx),
            },
            Reply::Voided(applied) => self.handle_voided(number, *applied),
            Reply::Unanswered(fault) if !self.parts[number].is_voiding => {
                self.parts[number].add_doubt(fault.clone());
                self.retry(number, fault.clone(), cx);
            }
            Reply::Failed(fault) | Reply::Unanswered(fault) => {
                self.retry(number, fault.clone(), cx)
            }
            Reply::Opened(_) | Reply::Refreshed => unreachable!("the reply of another request"),
        }
    }

    fn handle_voided(&mut self, number: u64, applied: Option<Applied>) {
        let state = &mut self.parts[number];
        state.doubt = None;
        let outcome = applied.map_or_else(|| state.fate().into(), Into::into);
        self.finish_part(number, outcome);
    }

    fn handle_sessions(
        &mut self,
        shards: &[u32],
        path: PathChoice,
        reply: Reply,
        cx: &Context<'_>,
    ) {
        for &shard in shards {
            self.shards[shard as usize].is_opening = false;
        }
        let fault = match reply {
            Reply::Opened(sessions) => {
                for (&shard, id) in shards.iter().zip(sessions) {
                    self.shards[shard as usize].session = Some((id, Window::default()));
                }
                return;
            }
            Reply::Failed(fault) | Reply::Unanswered(fault) => fault,
            _ => unreachable!("the reply of another request"),
        };
        for &shard in shards {
            let queue = self.shards[shard as usize].queue.iter();
            let sessionless = queue.filter_map(|entry| entry.0.0.then_some(entry.0.1));
            for number in BTreeSet::from_iter(sessionless) {
                // A push by another path may succeed where this request failed.
                if self.is_at(number, Stage::Queued) && self.parts[number].part.push.path == path {
                    self.retry(number, fault.clone(), cx);
                }
            }
        }
    }

    fn handle_map(&mut self, reply: &Reply, cx: &Context<'_>) {
        self.is_refreshing = false;
        for number in std::mem::take(&mut self.awaiting_map) {
            match reply {
                _ if !self.is_at(number, Stage::AwaitingMap) => {}
                Reply::Failed(fault) => self.fail(number, fault.clone(), cx),
                _ => self.delay(number, cx),
            }
        }
    }

    /// Schedules the retry of a failed part. The part waits for a newer map if that may help, then
    /// for its back-off, and is then queued again.
    pub(super) fn retry(&mut self, number: u64, fault: NodeFault, cx: &Context<'_>) {
        // The reply to a late frame may yet show that a new session is safe.
        let is_decided = self.parts[number].late_frame.is_none() || self.parts[number].is_voiding;
        if is_decided && matches!(fault, NodeFault::Refused(Refusal::UnknownSession { .. })) {
            self.end_session(number);
            let state = &mut self.parts[number];
            if state.doubt.is_some() || state.is_voiding {
                // An earlier frame may have been applied. A new sequence could apply it twice.
                return self.abandon(number, NodeFault::Forgotten);
            }
            state.sequence = None;
        }
        let state = &mut self.parts[number];
        let shard = state.part.shard();
        let retry = Retry::of_copy(&fault, self.router.has_spare(shard));
        if !state.backoff.failed(retry) || self.is_closed {
            return self.fail(number, fault, cx);
        }
        let rate_pause = fault.throttled().and_then(|why| rate_pause(why, cx.chance));
        let needs_map = wants_new_map(&fault) || self.router.node(shard).is_none();
        if state.is_voiding {
            let shard = &mut self.shards[shard as usize];
            if Some(cx.now) >= shard.needed_until.max(Some(state.deadline)) {
                state.stage = Stage::Parked;
                return shard.parked.push(number);
            }
        } else {
            state.fault = Some(fault_to_report(state.fault.take(), fault));
            if cx.now >= state.deadline {
                return self.give_up(number, cx);
            }
            if let Some(pause) = rate_pause {
                let at = retry_at(cx.now, pause, state.deadline);
                state.stage = Stage::Delayed(at);
                self.delayed.insert((at, number));
                return;
            }
        }
        if needs_map {
            state.stage = Stage::AwaitingMap;
            self.awaiting_map.push(number);
        } else {
            self.delay(number, cx);
        }
        // Another node may have taken over, so refresh the map, but do not delay the retry.
        self.refresh_map(cx.now + CONNECT_TIMEOUT);
    }

    fn delay(&mut self, number: u64, cx: &Context<'_>) {
        let is_paid = *cx.is_paid.get_or_init(|| cx.budget.spend(cx.now));
        let state = &mut self.parts[number];
        let pause = state.backoff.pause(is_paid, cx.chance);
        let at = if state.is_voiding {
            cx.now + pause
        } else {
            retry_at(cx.now, pause, state.deadline)
        };
        state.stage = Stage::Delayed(at);
        self.delayed.insert((at, number));
    }

    /// Handles a fault that no retry can resolve.
    fn fail(&mut self, number: u64, fault: NodeFault, cx: &Context<'_>) {
        let state = &mut self.parts[number];
        if state.is_voiding {
            return self.abandon(number, fault);
        }
        state.fault = Some(fault);
        if state.doubt.is_some() && cx.now < state.deadline {
            // The push has time to wait for the void, which tells whether the part was applied.
            self.begin_void(number, cx);
        } else {
            self.give_up(number, cx);
        }
    }

    /// Finishes a part whose void was refused. That is safe: the shard would refuse a late frame
    /// too. Also drops the push session, whose sliding window cannot advance past this part.
    fn abandon(&mut self, number: u64, fault: NodeFault) {
        self.end_session(number);
        let state = &mut self.parts[number];
        if let Some(doubt) = &mut state.doubt {
            *doubt = fault;
        }
        let fate = state.fate();
        self.finish_part(number, fate.into());
    }

    /// Drops the session of a part's sequence, so that later parts open a new one.
    fn end_session(&mut self, number: u64) {
        let state = &self.parts[number];
        let shard = state.part.shard();
        let own = state.sequence.map(|s| s.session);
        let is_own = |(id, _): &mut (SessionId, Window)| Some(*id) == own;
        self.shards[shard as usize].session.take_if(is_own);
        self.is_dirty = true;
    }
}

/// Whether a shard that refuses a part in this way has recorded the refusal as the outcome of its
/// sequence. Other refusals leave the sequence unused, and say nothing of earlier frames.
fn consumes_sequence(refusal: &Refusal) -> bool {
    let is_unused = matches!(
        refusal,
        Refusal::UnknownSession { .. }
            | Refusal::Sequence { .. }
            | Refusal::TableLost { .. }
            | Refusal::PermissionDenied { .. }
            | Refusal::Internal { .. }
    );
    !(is_unused || refusal.wants_new_map() || refusal.is_transient())
}

/// Whether a node has refused a whole frame for its new rows, which may be those of one push only.
fn is_over_limit(reply: &Reply) -> bool {
    let is_limit = |result: &Result<Applied, Refusal>| {
        matches!(result, Err(why @ (Refusal::TableLimit { .. } | Refusal::OverQuota { .. }))
            if consumes_sequence(why))
    };
    matches!(reply, Reply::Pushed(results) if results.iter().all(is_limit))
}
