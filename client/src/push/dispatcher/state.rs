//! What the dispatcher keeps for each part, push, shard, node and request. To *void* a part is to
//! cancel its sequence number at the shard, so that a late frame cannot apply it.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;
use std::time::Instant;

use mneme_proto::ids::{NodeId, SessionId};

use crate::error::{Fate, NodeFault};
use crate::options::PathChoice;
use crate::push::part::{Cause, Outcome, Part, Push, Sent, Sequence};
use crate::push::window::Window;
use crate::retry::Backoff;

/// Names a push from `Dispatcher::submit` on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(in crate::push) struct PushId(pub(super) u64);

/// Names a request until its reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(in crate::push) struct RequestId(pub(super) u64);

/// An unfinished part.
#[derive(Debug)]
pub(super) struct PartState {
    pub(super) number: u64,
    pub(super) part: Part,
    pub(super) push: PushId,
    pub(super) stage: Stage,
    /// Whether the part was given up, so that its requests void its sequence.
    pub(super) is_voiding: bool,
    /// Until when it is retried.
    pub(super) deadline: Instant,
    pub(super) backoff: Backoff,
    pub(super) sequence: Option<Sequence>,
    /// Why a frame with this part went unanswered. The part may have been applied then.
    pub(super) doubt: Option<NodeFault>,
    /// Why the part has not been applied so far.
    pub(super) fault: Option<NodeFault>,
    /// A late frame that has not been answered yet, if that is the only reason for `doubt`.
    pub(super) late_frame: Option<RequestId>,
    /// Whether it shares no frame with other pushes.
    pub(super) is_alone: bool,
    pub(super) sent: Option<Sent>,
}

/// What a part is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// Waits for `Dispatcher::start`, or for its reply to be handled.
    Held,
    /// Waits for earlier parts with a key in common.
    Blocked,
    /// Waits for a session, a sequence number, or the end of other requests to its node.
    Queued,
    /// Waits for the reply to this request.
    InFlight(RequestId),
    /// Waits for a newer map.
    AwaitingMap,
    /// Waits for the end of its back-off.
    Delayed(Instant),
    /// Waits for the next push to its shard: voiding has failed, and no push depends on it now.
    Parked,
}

#[derive(Debug)]
pub(super) struct PushState {
    pub(super) push: Arc<Push>,
    /// One for each part.
    pub(super) slots: Vec<Slot>,
    /// One for each part. Until a part ends, it counts as not sent.
    pub(super) outcomes: Vec<Outcome>,
    /// How many slots are awaited.
    pub(super) awaited: usize,
    /// Set while the push is running.
    pub(super) deadline: Option<Instant>,
    /// A push that has failed once is kept until `Dispatcher::release`.
    pub(super) has_failed: bool,
    /// The first part of this run that was not applied, or else its last one.
    pub(super) cause: Option<Cause>,
}

/// What a push knows of one of its parts.
#[derive(Debug, Default, Clone)]
pub(super) struct Slot {
    /// The part's number while it is unfinished.
    pub(super) number: Option<u64>,
    /// Whether the caller waits for it.
    pub(super) is_awaited: bool,
    /// The sequence of a part that is in doubt, with which the shard can be asked again.
    pub(super) sequence: Option<Sequence>,
}

#[derive(Debug, Default)]
pub(super) struct ShardState {
    pub(super) session: Option<(SessionId, Window)>,
    pub(super) is_opening: bool,
    /// `(needs a sequence, number)` of the queued parts. Parts with a sequence go first, as the
    /// session's window waits for them. As in `Dispatcher::delayed`, entries may be stale.
    pub(super) queue: BinaryHeap<Reverse<(bool, u64)>>,
    /// Whether it is in `Dispatcher::queued_shards`.
    pub(super) is_listed: bool,
    pub(super) parked: Vec<u64>,
    /// The latest deadline of a push to this shard. Voids are retried at least until then.
    pub(super) needed_until: Option<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct NodeState {
    pub(super) in_flight: usize,
    /// Until then the node counts as slow, so that small pushes share frames only within a shard.
    pub(super) slow_until: Option<Instant>,
}

#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) node: Option<NodeId>,
    pub(super) timeout: Instant,
    pub(super) subject: Subject,
    /// When a frame of small pushes is late.
    pub(super) late_at: Option<Instant>,
    /// Whether a frame has parts of several pushes, and of several shards.
    pub(super) has_several: [bool; 2],
}

/// What a request is about.
#[derive(Debug)]
pub(super) enum Subject {
    /// The parts of a frame, or the one part that is voided.
    Parts(Vec<u64>),
    Sessions(Vec<u32>, PathChoice),
    Map,
}

impl PartState {
    #[inline]
    pub(super) fn new(number: u64, part: Part, push: PushId, deadline: Instant) -> Self {
        Self {
            number,
            part,
            push,
            stage: Stage::Held,
            is_voiding: false,
            deadline,
            backoff: Backoff::default(),
            sequence: None,
            doubt: None,
            fault: None,
            late_frame: None,
            is_alone: false,
            sent: None,
        }
    }

    /// Notes that a frame with this part has gone unanswered.
    pub(super) fn add_doubt(&mut self, why: NodeFault) {
        self.doubt = Some(why);
        self.late_frame = None;
    }

    /// The fate of a part that was given up.
    pub(super) fn fate(&self) -> Fate {
        match (self.doubt.clone(), self.fault.clone()) {
            (Some(doubt), _) => Fate::InDoubt(doubt),
            (None, Some(NodeFault::Refused(refusal))) => Fate::Refused(refusal),
            (None, fault) => Fate::NotSent(fault.expect("a part is given up for a reason")),
        }
    }
}
