//! A frame for a node, and what became of it, on any path.

use std::ops::Range;

use bytes::{Buf, Bytes};
use mneme_net::{Body, CallError, NetError};
use mneme_proto::batch::{self, Item};
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::frame::{FrameKind, PullGroup, PullHeader, PulledHeader};
use mneme_proto::refusal::Refusal;
use mneme_proto::refusal_code::Code;
use zerocopy::FromBytes;

use crate::error::NodeFault;

/// A frame to be sent.
#[derive(Debug, Clone)]
pub(crate) struct Outgoing {
    pub(crate) kind: FrameKind,
    pub(crate) body: Vec<Bytes>,
    /// The number of rows transferred, in either direction.
    pub(crate) rows: u64,
    /// The size of these rows.
    pub(crate) bytes: u64,
    /// Whether the node may read them from disk. The call's time then says nothing of its path.
    pub(crate) reads_disk: bool,
    /// Whether other copies can answer all of it. After a reset they are asked, instead of QUIC.
    pub(crate) has_others: bool,
}

/// The outcome of an exchange.
#[derive(Debug, Clone)]
pub(crate) enum Exchanged {
    /// Answered by a frame of the wanted kind.
    Answered(Body),
    /// The node refused the request as a whole; nothing of it took effect.
    Refused(Refusal),
    /// No answer, and the node cannot have executed the request.
    NotSent(NodeFault),
    /// No answer, and the node may or may not have executed the request.
    InDoubt(NodeFault),
}

impl Outgoing {
    /// Whether the call's time counts towards the cost of its path.
    pub(super) fn is_timed(&self) -> bool {
        self.only_pulls() && !self.reads_disk
    }

    pub(super) fn only_pulls(&self) -> bool {
        self.kind == FrameKind::Pull
            || self.kind == FrameKind::Batch && !batch::has_push(&self.body)
    }

    pub(super) fn body_bytes(&self) -> usize {
        self.body.iter().map(Bytes::len).sum()
    }

    pub(super) fn control(request: &NodeRequest) -> Self {
        Self::new(FrameKind::Control, vec![request.to_bytes()], 0, 0)
    }

    pub(crate) const fn new(kind: FrameKind, body: Vec<Bytes>, rows: u64, bytes: u64) -> Self {
        Self {
            kind,
            body,
            rows,
            bytes,
            reads_disk: false,
            has_others: false,
        }
    }
}

impl Exchanged {
    /// Classifies the error of a call.
    pub(super) fn failed(error: CallError) -> Self {
        match error {
            CallError::Net(NetError::Deadline { waiting_for }) => match waiting_for {
                // A call that was still waiting for a stream has sent nothing.
                "a stream slot" => Self::NotSent(NodeFault::Deadline(waiting_for)),
                _ => Self::InDoubt(NodeFault::Deadline(waiting_for)),
            },
            CallError::Net(NetError::TooLarge { .. }) => {
                Self::NotSent(NodeFault::Malformed(error.to_string()))
            }
            CallError::Net(NetError::Frame(error)) => {
                Self::InDoubt(NodeFault::Malformed(error.to_string()))
            }
            error => Self::InDoubt(NodeFault::Lost(error.to_string())),
        }
    }
}

/// Classifies the answer to a request of the kind `asked`: as wanted, a refusal, or malformed.
pub(super) fn classify(asked: FrameKind, kind: FrameKind, body: Body) -> Exchanged {
    let want = match asked {
        FrameKind::Pull => FrameKind::Pulled,
        FrameKind::Push => FrameKind::Pushed,
        FrameKind::Batch => FrameKind::Batch,
        _ => FrameKind::Control,
    };
    match kind {
        kind if kind == want => Exchanged::Answered(body),
        FrameKind::Refused => match Refusal::from_bytes(&body.into_contiguous()) {
            Ok(why) if why.has_code(Code::Expired) => {
                Exchanged::NotSent(NodeFault::Deadline("the answer"))
            }
            Ok(refusal) => Exchanged::Refused(refusal),
            Err(error) => Exchanged::InDoubt(NodeFault::Malformed(error.to_string())),
        },
        other => {
            let why = format!("it answered a {other:?} frame, not {want:?}");
            Exchanged::InDoubt(NodeFault::Malformed(why))
        }
    }
}

/// Decodes the result of an exchange as the response to a control request.
pub(crate) fn response(exchanged: Exchanged) -> Result<NodeResponse, NodeFault> {
    match exchanged {
        Exchanged::Answered(body) => match NodeResponse::from_bytes(&body.into_contiguous()) {
            Ok(NodeResponse::Refused(refusal)) => Err(NodeFault::Refused(refusal)),
            Ok(response) => Ok(response),
            Err(error) => Err(NodeFault::Malformed(error.to_string())),
        },
        Exchanged::Refused(refusal) => Err(NodeFault::Refused(refusal)),
        Exchanged::NotSent(fault) | Exchanged::InDoubt(fault) => Err(fault),
    }
}

/// Encoded pulls and pushes for one node.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    /// The kind and the size of each.
    pub(crate) items: Vec<(FrameKind, usize)>,
    /// Their bodies are `parts` and then `bodies`. Pulls are copied, and pushes are not.
    parts: Vec<Bytes>,
    pub(crate) bodies: Vec<u8>,
    /// The number and the size of the rows that they ask for.
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
    pub(crate) reads_disk: bool,
    /// Whether any of them has no other copy to ask.
    pub(crate) needs_node: bool,
}

/// What became of a frame of one or more requests.
#[derive(Debug)]
pub(crate) enum Answers {
    /// The frame's body, and where each answer lies in it.
    Each(Bytes, Vec<Item<Range<usize>>>),
    All(Reply<'static>),
}

/// What became of one request.
#[derive(Debug, Clone)]
pub(crate) enum Reply<'a> {
    /// The answer to a pull, as part of a batch.
    Item(&'a [u8]),
    Frame(Exchanged),
    /// The node wants it in a frame of its own.
    Unanswered,
}

impl Requests {
    /// Has room for `count` pulls of one key.
    pub(crate) fn with_capacity(count: usize) -> Self {
        let bytes = size_of::<(PullHeader, PullGroup, u64)>();
        Self {
            bodies: Vec::with_capacity(bytes * count),
            items: Vec::with_capacity(count),
            ..Self::default()
        }
    }

    pub(super) fn of(frame: &Outgoing) -> Self {
        Self {
            items: vec![(frame.kind, frame.body_bytes())],
            parts: frame.body.clone(),
            bodies: Vec::new(),
            rows: frame.rows,
            bytes: frame.bytes,
            reads_disk: frame.reads_disk,
            needs_node: !frame.has_others,
        }
    }

    pub(super) fn append(&mut self, other: &Self) {
        if !other.parts.is_empty() {
            self.end_part();
            self.parts.extend_from_slice(&other.parts);
        }
        self.bodies.extend_from_slice(&other.bodies);
        self.items.extend_from_slice(&other.items);
        self.rows += other.rows;
        self.bytes += other.bytes;
        self.reads_disk |= other.reads_disk;
        self.needs_node |= other.needs_node;
    }

    fn end_part(&mut self) {
        if !self.bodies.is_empty() {
            self.parts.push(std::mem::take(&mut self.bodies).into());
        }
    }

    pub(super) fn into_frame(mut self) -> Outgoing {
        self.end_part();
        let mut body = self.parts;
        let kind = match self.items[..] {
            [(kind, _)] => kind,
            _ => {
                body.insert(0, batch::head(self.items.into_iter().map(Some)));
                FrameKind::Batch
            }
        };
        let mut frame = Outgoing::new(kind, body, self.rows, self.bytes);
        frame.reads_disk = self.reads_disk;
        frame.has_others = !self.needs_node;
        frame
    }
}

impl Answers {
    /// Splits the outcome of a frame that had `count` requests. Old nodes refuse any batch.
    pub(super) fn new(exchanged: Exchanged, count: usize) -> Self {
        let body = match exchanged {
            Exchanged::Answered(body) if count > 1 => body.into_contiguous(),
            Exchanged::Refused(Refusal::Version { .. }) if count > 1 => {
                return Self::All(Reply::Unanswered);
            }
            other => return Self::All(Reply::Frame(other)),
        };
        let locate = |(kind, own): (FrameKind, &[u8])| {
            let start = own.as_ptr().addr() - body.as_ptr().addr();
            (kind, start..start + own.len())
        };
        let why = match batch::parse(&body) {
            Ok(items) if items.len() == count => {
                let items = items.into_iter().map(|item| item.map(locate)).collect();
                return Self::Each(body, items);
            }
            Ok(items) => format!("it answered {} of {count} requests", items.len()),
            Err(error) => error.to_string(),
        };
        Self::All(Reply::Frame(Exchanged::InDoubt(NodeFault::Malformed(why))))
    }

    /// Whether the node has answered each pull of the frame, and refused none of their shards.
    pub(super) fn are_all_pulled(&self) -> bool {
        let is_whole = |answer: &[u8]| {
            PulledHeader::ref_from_prefix(answer).is_ok_and(|(head, _)| head.refusals_bytes == 0)
        };
        match self {
            Self::Each(body, items) => items.iter().all(|item| {
                matches!(item, Some((FrameKind::Pulled, own)) if is_whole(&body[own.clone()]))
            }),
            Self::All(Reply::Frame(Exchanged::Answered(body))) => is_whole(body.chunk()),
            Self::All(_) => false,
        }
    }

    /// The reply to the request at `index`, which was of the kind `asked`.
    pub(crate) fn get(&self, index: usize, asked: FrameKind) -> Reply<'_> {
        let (body, item) = match self {
            Self::All(reply) => return reply.clone(),
            Self::Each(body, items) => (body, items[index].clone()),
        };
        Reply::Frame(match (asked, item) {
            (FrameKind::Pull, Some((FrameKind::Pulled, own))) => return Reply::Item(&body[own]),
            (FrameKind::Pull, None) => return Reply::Unanswered,
            (_, Some((kind, own))) => classify(asked, kind, body.slice(own).into()),
            _ => Exchanged::InDoubt(NodeFault::Lost("the node does not know the outcome".into())),
        })
    }
}
