//! The parts of a push: what became of each, and what the caller is told of them together.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use mneme_net::Body;
use mneme_proto::codec;
use mneme_proto::frame::{PushMode, PushPart, PushedView};
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;
use tokio::sync::mpsc::UnboundedSender;

use super::merge::{Merged, PartKeys};
use super::session::SequenceGuard;
use super::turn::Turn;
use crate::error::{
    ClientError, Fate, NodeFault, PartFate, PushFailure, Unavailable, UnavailableKeys,
};
use crate::options::{PathChoice, PushReport};
use crate::paths::frames::Exchanged;
use crate::router::Router;

/// A push as it is sent: what all its parts share.
#[derive(Debug)]
pub(crate) struct Push {
    pub(crate) merged: Merged,
    pub(crate) mode: PushMode,
    pub(crate) step: u64,
    pub(crate) path: PathChoice,
    pub(crate) deadline: Instant,
}

/// One part on its way.
#[derive(Debug)]
pub(crate) struct PendingPart {
    pub(crate) push: Arc<Push>,
    /// Its index among the push's parts.
    pub(crate) index: usize,
    /// Its place in the order of pushes, until it is finished.
    pub(crate) turn: Option<Arc<Turn>>,
    pub(crate) sequence: Option<SequenceGuard>,
    /// It went out and no answer came: it may have taken effect.
    pub(crate) doubt: Option<NodeFault>,
    /// Why it is not done yet.
    pub(crate) problem: Option<NodeFault>,
    pub(crate) fate: Option<Fate>,
    pub(crate) ignored: u32,
    /// Where its push waits for it, while it is sent together with parts of others.
    pub(crate) home: Option<UnboundedSender<PendingPart>>,
}

/// What became of a part.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) index: usize,
    pub(crate) fate: Fate,
    pub(crate) ignored: u32,
}

impl Push {
    /// Whether parts of both may stand in one frame.
    pub(crate) fn shares_frames_with(&self, other: &Self) -> bool {
        let of = |push: &Self| (push.mode, push.step, push.merged.value_bytes, push.path);
        of(self) == of(other) && self.merged.assigned == other.merged.assigned
    }
}

impl PendingPart {
    pub(crate) fn new(push: &Arc<Push>, index: usize, turn: Turn) -> Self {
        Self {
            push: push.clone(),
            index,
            turn: Some(Arc::new(turn)),
            sequence: None,
            doubt: None,
            problem: None,
            fate: None,
            ignored: 0,
            home: None,
        }
    }

    /// Its shard, and where its keys and values are.
    pub(crate) fn place(&self) -> &PartKeys {
        &self.push.merged.parts[self.index]
    }

    pub(crate) fn shard(&self) -> u32 {
        self.place().shard
    }

    pub(crate) fn keys(&self) -> usize {
        self.place().keys.len()
    }

    /// What it takes in a frame.
    pub(crate) fn frame_bytes(&self) -> usize {
        size_of::<PushPart>()
            + self.keys() * (8 + self.push.merged.value_bytes)
            + self.place().ids.len()
    }

    /// Its keys as bytes of a frame.
    pub(crate) fn key_bytes(&self) -> Bytes {
        self.push.merged.keys_of(self.place())
    }

    /// Its values as bytes of a frame.
    pub(crate) fn value_bytes(&self) -> Bytes {
        self.push.merged.values_of(self.place())
    }

    /// Its string ids as bytes of a frame.
    pub(crate) fn id_bytes(&self) -> Bytes {
        self.push.merged.ids.slice(self.place().ids.clone())
    }

    pub(crate) fn is_open(&self) -> bool {
        self.fate.is_none()
    }

    /// The shard has decided on it: parts that wait for it may go.
    fn settled(&mut self, fate: Fate) {
        if let Some(sequence) = self.sequence.take() {
            sequence.settle();
        }
        self.turn = None;
        self.fate = Some(fate);
    }

    /// What it is if nothing more is tried. Its sequence is dropped, and thereby closed.
    pub(crate) fn give_up(&mut self) {
        let problem = self.problem.take();
        let problem = problem.unwrap_or(NodeFault::Deadline("its turn"));
        self.fate = Some(match (self.doubt.take(), problem) {
            (Some(doubt), _) => Fate::InDoubt(doubt),
            (None, NodeFault::Refused(refusal)) => Fate::Refused(refusal),
            (None, fault) => Fate::NotSent(fault),
        });
        self.sequence = None;
        self.turn = None;
    }

    /// What became of it. Nothing more is tried.
    pub(crate) fn into_outcome(mut self) -> Outcome {
        if self.is_open() {
            self.give_up();
        }
        let fate = self.fate.expect("a part that is given up has a fate");
        Outcome {
            index: self.index,
            fate,
            ignored: self.ignored,
        }
    }
}

/// Where a part could not be sent, later ones of its shard must not overtake it.
pub(crate) fn hold_back(parts: &mut [PendingPart]) {
    let mut held: FxHashMap<u32, NodeFault> = FxHashMap::default();
    for part in parts.iter_mut().filter(|part| part.is_open()) {
        match (&part.problem, held.get(&part.shard())) {
            (Some(problem), None) => {
                held.insert(part.shard(), problem.clone());
            }
            (None, Some(problem)) => part.problem = Some(problem.clone()),
            _ => {}
        }
    }
}

/// Whether no retry will change it.
pub(crate) fn is_final(refusal: &Refusal) -> bool {
    let again = refusal.wants_new_map() || refusal.is_transient();
    !again && !matches!(refusal, Refusal::UnknownSession { .. })
}

/// Whether the shard leaves the sequence of a part that it refused like this open. All other
/// refusals of a part settle it.
fn leaves_open(refusal: &Refusal) -> bool {
    !is_final(refusal)
        || matches!(
            refusal,
            Refusal::Sequence { .. }
                | Refusal::TableLost { .. }
                | Refusal::PermissionDenied { .. }
                | Refusal::Internal { .. }
        )
}

/// Takes in what came for one frame.
pub(crate) fn receive(parts: &mut [PendingPart], frame: &[usize], exchanged: Exchanged) {
    let answered = match exchanged {
        Exchanged::Answered(body) => take_outcomes(parts, frame, body),
        Exchanged::Refused(refusal) => {
            // Refused before any part was looked at: all sequences are open.
            for &at in frame {
                refused(&mut parts[at], refusal.clone(), true);
            }
            Ok(())
        }
        Exchanged::NotSent(fault) => {
            for &at in frame {
                parts[at].problem = Some(fault.clone());
            }
            Ok(())
        }
        Exchanged::InDoubt(fault) => Err(fault),
    };
    if let Err(fault) = answered {
        for &at in frame {
            parts[at].doubt = Some(fault.clone());
            parts[at].problem = Some(fault.clone());
        }
    }
}

fn take_outcomes(parts: &mut [PendingPart], frame: &[usize], body: Body) -> Result<(), NodeFault> {
    let malformed = |why: String| NodeFault::Malformed(why);
    let body = body.into_contiguous();
    let view = PushedView::parse(&body).map_err(|e| malformed(e.to_string()))?;
    let shards = view.outcomes.iter().map(|outcome| outcome.shard.get());
    if !shards.eq(frame.iter().map(|&at| parts[at].shard())) {
        return Err(malformed("it answered other parts than were sent".into()));
    }
    let refusals: Vec<Refusal> = if view.refusals.is_empty() {
        Vec::new()
    } else {
        codec::decode(view.refusals).map_err(|e| malformed(e.to_string()))?
    };
    let named = |number: u32| number as usize <= refusals.len();
    if !view
        .outcomes
        .iter()
        .all(|outcome| named(outcome.refusal.get()))
    {
        return Err(malformed("it refused a part without a reason".into()));
    }
    for (&at, outcome) in frame.iter().zip(view.outcomes) {
        let part = &mut parts[at];
        match outcome.refusal.get() {
            0 => {
                part.ignored = outcome.ignored.get();
                part.settled(Fate::Applied {
                    rows: outcome.rows.get(),
                });
            }
            number => {
                let refusal = refusals[number as usize - 1].clone();
                let open = leaves_open(&refusal);
                refused(part, refusal, open);
            }
        }
    }
    Ok(())
}

/// A part was refused. `open`: its sequence was not settled by that.
fn refused(part: &mut PendingPart, refusal: Refusal, open: bool) {
    if !open {
        part.doubt = None;
        part.settled(Fate::Refused(refusal));
        return;
    }
    if matches!(refusal, Refusal::UnknownSession { .. })
        && let Some(sequence) = part.sequence.take()
    {
        sequence.session_unknown();
        if let Some(doubt) = part.doubt.take() {
            // An earlier send may have taken effect: a second sequence could apply it twice.
            part.turn = None;
            part.fate = Some(Fate::InDoubt(doubt));
            return;
        }
    }
    let last = is_final(&refusal);
    part.problem = Some(NodeFault::Refused(refusal));
    if last {
        part.give_up();
    }
}

/// What the caller is told.
pub(crate) fn report(
    router: &Router,
    push: &Push,
    mut outcomes: Vec<Outcome>,
) -> Result<PushReport, ClientError> {
    let mut report = PushReport {
        parts: outcomes.len() as u32,
        ..PushReport::default()
    };
    outcomes.sort_unstable_by_key(|outcome| outcome.index);
    let mut fates = Vec::with_capacity(outcomes.len());
    for outcome in outcomes {
        let fate = match outcome.fate {
            Fate::Refused(refusal) => Fate::Refused(refusal.of_table(&router.spec.name)),
            fate => fate,
        };
        if let Fate::Applied { rows } = fate {
            report.rows += u64::from(rows);
            report.ignored += u64::from(outcome.ignored);
        }
        let part = &push.merged.parts[outcome.index];
        fates.push(PartFate {
            shard: part.shard,
            keys: part.keys.len() as u32,
            fate,
        });
    }
    let any = |of: fn(&Fate) -> bool| fates.iter().any(|part| of(&part.fate));
    let (applied, doubt, refused, unsent) = (
        any(|f| matches!(f, Fate::Applied { .. })),
        any(|f| matches!(f, Fate::InDoubt(_))),
        any(|f| matches!(f, Fate::Refused(_))),
        any(|f| matches!(f, Fate::NotSent(_))),
    );
    let table = router.spec.name.clone();
    match (applied, doubt, refused, unsent) {
        (_, false, false, false) => Ok(report),
        (_, true, ..) => Err(ClientError::InDoubt(PushFailure {
            table,
            parts: fates,
        })),
        (false, _, true, false) => Err(first_refusal(fates)),
        (false, _, false, true) => Err(ClientError::Unavailable(unsent_parts(router, fates))),
        _ => Err(ClientError::PartlyRefused(PushFailure {
            table,
            parts: fates,
        })),
    }
}

fn first_refusal(fates: Vec<PartFate>) -> ClientError {
    let mut refusals = fates.into_iter().filter_map(|part| match part.fate {
        Fate::Refused(refusal) => Some(refusal),
        _ => None,
    });
    let first = refusals.next();
    ClientError::Refused(first.expect("the caller found a refused part"))
}

fn unsent_parts(router: &Router, fates: Vec<PartFate>) -> Unavailable {
    let mut faults: Vec<UnavailableKeys> = Vec::new();
    for part in fates {
        let Fate::NotSent(why) = part.fate else {
            continue;
        };
        let node = router.node(part.shard);
        let name = node.map_or("none".into(), |n| n.name.to_string());
        if faults.iter().any(|f| f.node == name && f.why == why) {
            continue;
        }
        let address = node.map_or("no address".into(), |n| n.address.to_string());
        faults.push(UnavailableKeys {
            node: name,
            address,
            positions: Vec::new(),
            why,
        });
    }
    Unavailable {
        table: router.spec.name.clone(),
        faults,
    }
}
