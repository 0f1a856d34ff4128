//! Turns the queued parts into requests for each node: push frames, *voids* (which cancel a part's
//! sequence number at its shard), and one request to open sessions.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Instant;

use mneme_host::limit;
use mneme_proto::ids::NodeId;
use mneme_proto::limits::{FRAME_GROUPS_MAX, FRAME_KEYS_MAX};
use mneme_proto::map::TableState;
use mneme_proto::refusal::Refusal;

use super::state::{InFlight, PartState, RequestId, Stage, Subject};
use super::{Action, Context, Dispatcher};
use crate::error::NodeFault;
use crate::limits::{
    COALESCED_FRAME_BYTES, FRAMES_IN_FLIGHT, PUSH_FRAME_BYTES, SHARED_PUSH_LATE_AFTER, VOID_TIMEOUT,
};
use crate::push::order::FrameDependents;
use crate::push::part::{Part, Sent, Sequence};
use crate::push::request::{Operation, Request};
use crate::router::NodeRoute;

/// A frame that is being filled.
#[derive(Debug)]
struct Frame {
    id: RequestId,
    /// The latest deadline of its parts.
    timeout: Instant,
    made_at: Instant,
    /// The node that one of its parts was sent to before, or has failed at.
    retry_of: Option<Arc<NodeRoute>>,
    /// Whether it takes no part of another push.
    is_alone: bool,
    numbers: Vec<u64>,
    parts: Vec<(Part, Sequence)>,
    bytes: usize,
    keys: usize,
    dependents: FrameDependents,
    /// Whether it has parts of several pushes, and of several shards.
    has_several: [bool; 2],
    /// Whether its pushes are small.
    is_small: bool,
    is_node_slow: bool,
}

impl Frame {
    /// Whether a part may be added to those that it has.
    #[inline]
    fn accepts(&self, state: &PartState) -> bool {
        let part = &state.part;
        let bytes = self.bytes + part.frame_bytes();
        let [has_pushes, has_shards] = self.has_several_with(part);
        let may_share = || {
            self.parts[0].0.push.shares_frames_with(&part.push)
                && !(self.is_alone || state.is_alone)
                && !(self.is_small && self.is_node_slow && has_shards)
        };
        (!has_pushes || may_share())
            && !(self.is_small && bytes as u64 > COALESCED_FRAME_BYTES)
            && bytes <= limit!(PUSH_FRAME_BYTES)
            && self.keys + part.keys() <= FRAME_KEYS_MAX as usize
            && self.parts.len() < FRAME_GROUPS_MAX as usize
    }

    #[inline]
    fn has_several_with(&self, part: &Part) -> [bool; 2] {
        let first = self.parts.first().map_or(part, |(first, _)| first);
        let [pushes, shards] = self.has_several;
        [
            pushes || !Arc::ptr_eq(&first.push, &part.push),
            shards || first.shard() != part.shard(),
        ]
    }
}

/// The requests that one dispatch makes to a node.
#[derive(Debug, Default)]
struct NodeRequests {
    /// How many more frames and voids the node may get.
    allowed: usize,
    is_slow: bool,
    /// How many of its shards have queued parts.
    shards: usize,
    frames: Vec<Frame>,
    /// The first queued part of each shard that needs a session.
    sessionless: Vec<u64>,
}

/// What became of a queued part in a dispatch.
enum Admission {
    Sent,
    /// The part's shard has no open session, or all sequence numbers of its window are in use.
    ShardIsBusy,
    /// The part's node has reached its limit of requests in flight.
    NodeIsBusy,
}

impl Dispatcher {
    /// Sends what can be sent, node by node.
    pub(super) fn dispatch(&mut self, cx: &Context<'_>) {
        let router = self.router.clone();
        let mut shards = std::mem::take(&mut self.queued_shards);
        shards.sort_unstable_by_key(|shard| router.rank(*shard));
        for of_node in shards.chunk_by(|a, b| router.node_of(*a) == router.node_of(*b)) {
            self.dispatch_to_node(of_node, cx);
        }
        shards.retain(|shard| {
            let state = &mut self.shards[*shard as usize];
            state.is_listed = !state.queue.is_empty();
            state.is_listed
        });
        // A part that has failed meanwhile may have unblocked others.
        shards.append(&mut self.queued_shards);
        self.queued_shards = shards;
    }

    /// Sends what can be sent to the node of these shards, shard by shard: a node requires that a
    /// frame's parts of one shard are adjacent.
    fn dispatch_to_node(&mut self, shards: &[u32], cx: &Context<'_>) {
        let node = self.router.node(shards[0]).map(|route| route.id);
        // Each running push may have its own frames in flight.
        let limit = FRAMES_IN_FLIGHT * self.deadlines.len().max(1);
        let state = self.nodes.entry(node).or_default();
        let mut batch = NodeRequests {
            allowed: limit.saturating_sub(state.in_flight),
            is_slow: Some(cx.now) < state.slow_until,
            shards: shards.len(),
            ..NodeRequests::default()
        };
        let is_served = self.check_node(shards[0]).is_ok();
        'shards: for &shard in shards {
            while let Some(&Reverse((_, number))) = self.shards[shard as usize].queue.peek() {
                let is_queued = self.is_at(number, Stage::Queued);
                if is_queued && is_served {
                    match self.admit(number, &mut batch, cx) {
                        Admission::Sent => {}
                        Admission::ShardIsBusy => break,
                        Admission::NodeIsBusy => break 'shards,
                    }
                }
                self.shards[shard as usize].queue.pop();
                if is_queued
                    && !is_served
                    && let Err(fault) = self.check_node(shard)
                {
                    self.retry(number, fault, cx);
                }
            }
        }
        for frame in batch.frames {
            let late_at = self.late_at(&frame, cx);
            self.actions.extend(frame.retry_of.map(Action::CountRetry));
            let operation = Operation::Push(frame.parts);
            let subject = Subject::Parts(frame.numbers);
            self.send(frame.id, node, frame.timeout, operation, subject);
            if let Some(request) = self.requests.get_mut(&frame.id) {
                (request.late_at, request.has_several) = (late_at, frame.has_several);
            }
            self.late.extend(late_at.map(|at| (at, frame.id)));
        }
        self.open_sessions(node, &batch.sessionless);
    }

    /// When a frame of small pushes is late. A lone push is not watched, as it holds up no other.
    fn late_at(&self, frame: &Frame, cx: &Context<'_>) -> Option<Instant> {
        (self.deadlines.len() > 1 && frame.is_small).then_some(())?;
        let deadlines = frame.numbers.iter().map(|own| self.parts[*own].deadline);
        let left = deadlines.min()?.saturating_duration_since(cx.now);
        Some(cx.now + SHARED_PUSH_LATE_AFTER.min(left / 4))
    }

    /// Fails if the map shows that no node serves the shard, or that a reset has not ended.
    fn check_node(&self, shard: u32) -> Result<(), NodeFault> {
        // I-1: until a reset ends, the catalogue recreates dead nodes' shards without their rows.
        if self.router.state == TableState::Creating {
            let why = format!("table '{}' is still being emptied", self.router.name);
            return Err(NodeFault::Refused(Refusal::Unavailable { why }));
        }
        match self.router.primary(shard).map_err(NodeFault::Refused)? {
            route if self.router.is_dead(route) => Err(NodeFault::Dead),
            _ => Ok(()),
        }
    }

    /// Puts a queued part into a request, if its shard and its node allow that.
    fn admit(&mut self, number: u64, batch: &mut NodeRequests, cx: &Context<'_>) -> Admission {
        let state = &self.parts[number];
        if !self.can_have_sequence(number) {
            let shard = &self.shards[state.part.shard() as usize];
            if shard.session.is_none() && !shard.is_opening {
                batch.sessionless.push(number);
            }
            return Admission::ShardIsBusy;
        }
        let fits = |frame: &Frame| !state.is_voiding && frame.accepts(state);
        if let Some(frame) = batch.frames.iter_mut().find(|frame| fits(frame)) {
            self.fill(frame, number);
            return Admission::Sent;
        }
        if batch.allowed == 0 {
            return Admission::NodeIsBusy;
        }
        batch.allowed -= 1;
        if state.is_voiding {
            self.void(number, cx);
            return Admission::Sent;
        }
        let is_small = state.part.push.is_small();
        let mut frame = Frame {
            id: RequestId(self.next_id()),
            timeout: cx.now,
            made_at: cx.now,
            retry_of: None,
            is_alone: false,
            numbers: Vec::with_capacity(batch.shards),
            parts: Vec::with_capacity(batch.shards),
            bytes: 0,
            keys: 0,
            dependents: FrameDependents::default(),
            has_several: [false; 2],
            is_small,
            is_node_slow: batch.is_slow,
        };
        self.fill(&mut frame, number);
        batch.frames.push(frame);
        Admission::Sent
    }

    /// Adds a part to a frame, and behind it the blocked parts that wait for this frame alone.
    fn fill(&mut self, frame: &mut Frame, first: u64) {
        self.add(frame, first);
        while let Some(number) = frame.dependents.next_follower() {
            if self.is_at(number, Stage::Blocked)
                && frame.accepts(&self.parts[number])
                && self.can_have_sequence(number)
            {
                self.add(frame, number);
            }
        }
    }

    #[inline]
    fn add(&mut self, frame: &mut Frame, number: u64) {
        let state = &mut self.parts[number];
        let sequence = *state.sequence.get_or_insert_with(|| {
            let shard = &mut self.shards[state.part.shard() as usize];
            let (session, window) = shard.session.as_mut().expect("it is open");
            let session = *session;
            let number = window.take().expect("the window is not full");
            Sequence { session, number }
        });
        state.stage = Stage::InFlight(frame.id);
        let sent = state.sent.get_or_insert_with(|| Sent {
            at: frame.made_at,
            router: self.router.clone(),
            times: 0,
        });
        if sent.times > 0 || state.fault.is_some() {
            frame.retry_of = sent.router.node(state.part.shard()).cloned();
        }
        sent.times += 1;
        frame.is_alone |= state.is_alone;
        frame.timeout = frame.timeout.max(state.deadline);
        frame.bytes += state.part.frame_bytes();
        frame.keys += state.part.keys();
        frame.has_several = frame.has_several_with(&state.part);
        frame.numbers.push(number);
        frame.parts.push((state.part.clone(), sequence));
        self.order.enter_frame(number, &mut frame.dependents);
    }

    #[inline]
    fn can_have_sequence(&self, number: u64) -> bool {
        let state = &self.parts[number];
        let session = &self.shards[state.part.shard() as usize].session;
        state.sequence.is_some() || session.as_ref().is_some_and(|(_, window)| window.is_open())
    }

    fn void(&mut self, number: u64, cx: &Context<'_>) {
        let id = RequestId(self.next_id());
        let state = &mut self.parts[number];
        state.stage = Stage::InFlight(id);
        let sequence = state.sequence.expect("only a sequence is voided");
        let part = state.part.clone();
        let node = self.router.node(part.shard()).map(|route| route.id);
        let operation = Operation::Void(part, sequence);
        let subject = Subject::Parts(vec![number]);
        self.send(id, node, cx.now + VOID_TIMEOUT, operation, subject);
    }

    /// Opens sessions for these parts, which are of different shards of one node.
    fn open_sessions(&mut self, node: Option<NodeId>, numbers: &[u64]) {
        let parts = numbers.iter().map(|number| &self.parts[*number]);
        let Some(timeout) = parts.clone().map(|part| part.deadline).max() else {
            return;
        };
        let path = self.parts[numbers[0]].part.push.path;
        let shards: Vec<u32> = parts.map(|state| state.part.shard()).collect();
        for &shard in &shards {
            self.shards[shard as usize].is_opening = true;
        }
        let id = RequestId(self.next_id());
        let operation = Operation::OpenSessions(shards.clone(), path);
        self.send(
            id,
            node,
            timeout,
            operation,
            Subject::Sessions(shards, path),
        );
    }

    /// Asks for a newer map, unless that is being done.
    pub(super) fn refresh_map(&mut self, timeout: Instant) {
        if !std::mem::replace(&mut self.is_refreshing, true) {
            let id = RequestId(self.next_id());
            self.send(id, None, timeout, Operation::RefreshMap, Subject::Map);
        }
    }

    fn send(
        &mut self,
        id: RequestId,
        node: Option<NodeId>,
        timeout: Instant,
        operation: Operation,
        subject: Subject,
    ) {
        self.nodes.entry(node).or_default().in_flight += 1;
        let in_flight = InFlight {
            node,
            timeout,
            subject,
            late_at: None,
            has_several: [false; 2],
        };
        self.requests.insert(id, in_flight);
        let request = Request {
            router: self.router.clone(),
            timeout,
            operation,
        };
        self.actions.push(Action::Send(id, request));
    }

    /// Removes a request that has ended, so that its node may get another.
    pub(super) fn end_request(&mut self, id: RequestId) -> Option<Subject> {
        let request = self.requests.remove(&id)?;
        self.nodes.entry(request.node).or_default().in_flight -= 1;
        self.is_dirty = true;
        if let Some(at) = request.late_at {
            self.late.remove(&(at, id));
        }
        Some(request.subject)
    }

    /// Aborts a frame whose parts were all given up.
    pub(super) fn abort_if_unneeded(&mut self, id: RequestId) {
        if let Some(Subject::Parts(numbers)) = self.requests.get(&id).map(|r| &r.subject)
            && !numbers.iter().any(|&n| self.is_at(n, Stage::InFlight(id)))
        {
            self.end_request(id);
            self.actions.push(Action::Abort(id));
        }
    }
}
