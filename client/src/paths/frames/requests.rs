//! The pulls and pushes of one frame, in buffers that are used again, and their answers.

use std::time::Instant;

use bytes::{Buf, Bytes};
use mneme_host::clock;
use mneme_net::tcp::{BufferedAnswer, SentCall, TcpConnection};
use mneme_proto::batch::{self, ItemHeader};
use mneme_proto::frame::{FrameKind, PulledHeader};
use zerocopy::{FromBytes, IntoBytes};

use super::coalescer::{Frame, Size};
use super::message::{Exchanged, Outgoing, classify};
use crate::error::NodeFault;

/// Encoded pulls and pushes for one node.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    pub(crate) items: Vec<ItemHeader>,
    /// Their bodies are `parts` and then `bodies`. Pulls are copied, and pushes are not.
    parts: Vec<Bytes>,
    pub(crate) bodies: Vec<u8>,
    /// The number and the size of the rows that they ask for.
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
    pub(crate) reads_disk: bool,
    /// Whether any of them has no other copy to ask.
    pub(crate) needs_node: bool,
    /// The latest of their deadlines. It is set before they are sent.
    pub(crate) deadline: Option<Instant>,
    /// The state of a direct send, over TCP without the runtime.
    pub(super) direct: Direct,
}

#[derive(Debug, Default)]
pub(super) enum Direct {
    #[default]
    Unsent,
    Reserved(Reserved),
    Sent(Sent),
}

/// An idle TCP connection of one of the client's endpoints, and the number of its next request.
#[derive(Debug)]
pub(super) struct Reserved {
    pub(super) connection: TcpConnection,
    pub(super) endpoint: usize,
    pub(super) request: u64,
}

#[derive(Debug)]
pub(crate) struct Sent {
    pub(super) call: SentCall,
    pub(super) endpoint: usize,
    pub(super) at: Instant,
}

impl Reserved {
    /// Sends a frame, unless that would have to wait or its deadline has passed.
    #[inline]
    pub(super) fn send<'p>(
        self,
        kind: FrameKind,
        body: impl Iterator<Item = &'p [u8]> + Clone,
        [at, deadline]: [Instant; 2],
    ) -> Option<Sent> {
        let left = deadline.checked_duration_since(at)?;
        let endpoint = self.endpoint;
        let call = (self.connection).send_rows((kind, self.request), body, left)?;
        Some(Sent { call, endpoint, at })
    }
}

impl Requests {
    pub(super) fn of(frame: &Outgoing, deadline: Instant) -> Self {
        Self {
            items: vec![ItemHeader::new(frame.kind, frame.body_bytes())],
            parts: frame.body.clone(),
            rows: frame.rows,
            bytes: frame.bytes,
            reads_disk: frame.reads_disk,
            needs_node: !frame.has_others,
            deadline: Some(deadline),
            ..Self::default()
        }
    }

    /// Adds the pull of so many `keys` whose body is the last `size` bytes of `bodies`.
    #[inline]
    pub(crate) fn add_pull(&mut self, size: usize, keys: usize, row_bytes: usize) {
        self.items.push(ItemHeader::new(FrameKind::Pull, size));
        self.rows += keys as u64;
        self.bytes += (keys * row_bytes) as u64;
    }

    #[inline]
    pub(crate) fn size(&self) -> Size {
        let encoded = size_of_val(&self.items[..]) + self.bodies.len();
        [
            self.items.len() as u64,
            self.rows,
            self.bytes,
            encoded as u64,
        ]
    }

    pub(crate) fn append(&mut self, other: &Self) {
        if !other.parts.is_empty() {
            if !self.bodies.is_empty() {
                self.parts.push(std::mem::take(&mut self.bodies).into());
            }
            self.parts.extend_from_slice(&other.parts);
        }
        self.bodies.extend_from_slice(&other.bodies);
        self.items.extend_from_slice(&other.items);
        self.rows += other.rows;
        self.bytes += other.bytes;
        self.reads_disk |= other.reads_disk;
        self.needs_node |= other.needs_node;
        self.deadline = self.deadline.max(other.deadline);
    }

    #[inline]
    pub(super) fn kind(&self) -> FrameKind {
        match self.items[..] {
            [only] => only.kind().expect("a request has a kind"),
            _ => FrameKind::Batch,
        }
    }

    /// Sends the pulls on their reserved connection, if any. The reservation ends in any case.
    #[inline]
    pub(super) fn send_reserved(&mut self, now: Instant) {
        if !matches!(self.direct, Direct::Reserved(_)) {
            return;
        }
        let count = (self.items.len() as u32).to_le_bytes();
        let kind = self.kind();
        let batch = [&count[..], self.items.as_bytes(), &self.bodies];
        let body = &batch[if kind == FrameKind::Batch { 0 } else { 2 }..];
        if let Direct::Reserved(reserved) = std::mem::take(&mut self.direct)
            && let times = [now, self.deadline.unwrap_or(now)]
            && let Some(sent) = reserved.send(kind, body.iter().copied(), times)
        {
            self.direct = Direct::Sent(sent);
        }
    }

    /// The frame for a path that needs the runtime.
    pub(super) fn to_frame(&self) -> Outgoing {
        let kind = self.kind();
        let mut body = Vec::with_capacity(self.parts.len() + 3);
        if kind == FrameKind::Batch {
            let sizes = self
                .items
                .iter()
                .map(|own| Some((own.kind()?, own.bytes())));
            body.push(batch::head(sizes));
        }
        body.extend_from_slice(&self.parts);
        if !self.bodies.is_empty() {
            body.push(Bytes::copy_from_slice(&self.bodies));
        }
        let mut frame = Outgoing::new(kind, body, self.rows, self.bytes);
        frame.reads_disk = self.reads_disk;
        frame.has_others = !self.needs_node;
        frame
    }
}

impl Frame for Requests {
    type Answers = Answers;

    fn remove(&mut self, first: usize, [count, rows, bytes, _]: Size) {
        let items = first..first + count as usize;
        let offset = |end: usize| self.items[..end].iter().map(|own| own.bytes()).sum();
        let body: std::ops::Range<usize> = offset(items.start)..offset(items.end);
        let parts = std::mem::take(&mut self.parts);
        self.bodies.splice(..0, parts.concat());
        self.bodies.drain(body);
        self.items.drain(items);
        self.rows -= rows;
        self.bytes -= bytes;
    }

    fn send_if_prepared(&mut self) {
        self.send_reserved(clock::now());
    }

    #[inline]
    fn clear(&mut self) {
        self.items.clear();
        self.parts.clear();
        self.bodies.clear();
        (self.rows, self.bytes) = (0, 0);
        (self.reads_disk, self.needs_node) = (false, false);
        self.deadline = None;
        self.direct = Direct::Unsent;
    }

    fn lost() -> Answers {
        let why = NodeFault::Lost("the client is shutting down".into());
        Answers::All(Reply::Frame(Exchanged::InDoubt(why)))
    }

    fn are_all_served(answers: &Answers) -> bool {
        let is_whole = |answer: &[u8]| {
            PulledHeader::ref_from_prefix(answer).is_ok_and(|(head, _)| head.refusals_bytes == 0)
        };
        match answers {
            Answers::All(Reply::Frame(Exchanged::Answered(body))) => is_whole(body.chunk()),
            Answers::All(_) => false,
            _ => (answers.items(0)).all(|item| item.pulled().is_some_and(is_whole)),
        }
    }
}

/// What became of a frame of one or more requests.
#[derive(Debug)]
pub(crate) enum Answers {
    /// The answer to a lone pull.
    One(Body, ItemHeader),
    /// A batch with one item for each request.
    Each(Body),
    All(Reply<'static>),
}

#[derive(Debug)]
pub(crate) enum Body {
    Buffered(BufferedAnswer),
    Shared(Bytes),
}

/// What became of one request.
#[derive(Debug, Clone)]
pub(crate) enum Reply<'a> {
    /// The answer to a pull, in one piece.
    Item(&'a [u8]),
    Frame(Exchanged),
    /// The node did not answer it in a batch, so it must be sent in a frame of its own.
    Unanswered,
}

/// The answer to one request of a frame.
#[derive(Clone, Copy)]
pub(crate) struct Item<'a>(ItemHeader, &'a [u8]);

impl Body {
    #[inline]
    fn bytes(&self) -> &[u8] {
        match self {
            Self::Buffered(answer) => answer.body(),
            Self::Shared(bytes) => bytes,
        }
    }
}

impl Answers {
    /// Splits the outcome of `requests`. Old nodes refuse any batch.
    pub(super) fn new(exchanged: Exchanged, requests: &Requests) -> Self {
        let kind = requests.kind();
        match exchanged {
            Exchanged::Answered(body)
                if kind == FrameKind::Batch
                    || kind == FrameKind::Pull && body.chunk().len() == body.len() =>
            {
                Self::of(Body::Shared(body.into_contiguous()), requests.items.len())
            }
            other => Self::All(Reply::Frame(other)),
        }
    }

    /// The answers to `count` requests, in a frame of the expected kind.
    #[inline]
    pub(super) fn of(body: Body, count: usize) -> Self {
        let bytes = body.bytes();
        if count == 1 {
            let header = ItemHeader::new(FrameKind::Pulled, bytes.len());
            return Self::One(body, header);
        }
        let is_whole = batch::headers(bytes).is_some_and(|(headers, rest)| {
            headers.len() == count
                && rest.len() == headers.iter().map(|own| own.bytes()).sum::<usize>()
        });
        if is_whole {
            return Self::Each(body);
        }
        let why = match batch::parse(bytes) {
            Ok(items) => format!("it answered {} of {count} requests", items.len()),
            Err(error) => error.to_string(),
        };
        Self::All(Reply::Frame(Exchanged::InDoubt(NodeFault::Malformed(why))))
    }

    /// The answers from the index `first` on. [`Answers::All`] has none.
    #[inline]
    pub(crate) fn items(&self, first: usize) -> impl Iterator<Item = Item<'_>> {
        let (headers, bodies) = match self {
            Self::One(body, header) => (std::slice::from_ref(header), body.bytes()),
            Self::Each(body) => batch::headers(body.bytes()).unwrap_or_default(),
            Self::All(_) => Default::default(),
        };
        let (skipped, headers) = headers.split_at(first.min(headers.len()));
        let mut rest = &bodies[skipped.iter().map(|own| own.bytes()).sum::<usize>()..];
        headers.iter().map(move |header| {
            let body;
            (body, rest) = rest.split_at(header.bytes());
            Item(*header, body)
        })
    }
}

impl<'a> Item<'a> {
    /// Its body, if it answers a pull.
    #[inline]
    pub(crate) fn pulled(self) -> Option<&'a [u8]> {
        self.0.is(FrameKind::Pulled).then_some(self.1)
    }

    /// The reply to a request of the kind `asked`.
    pub(crate) fn reply(self, asked: FrameKind) -> Reply<'a> {
        Reply::Frame(match (asked, self.0.kind()) {
            (FrameKind::Pull, Some(FrameKind::Pulled)) => return Reply::Item(self.1),
            (FrameKind::Pull, None) => return Reply::Unanswered,
            (_, Some(kind)) => classify(asked, kind, Bytes::copy_from_slice(self.1).into()),
            _ => Exchanged::InDoubt(NodeFault::Lost("the node does not know the outcome".into())),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use mneme_net::limits::TCP_AT_ONCE_BYTES_MAX;

    use super::super::coalescer::{Admission, Coalescer, Entry};
    use super::*;
    use crate::limits::COALESCED_FRAME;

    /// Otherwise its owner would sleep on a socket on which nothing was sent.
    #[test]
    fn a_shared_frame_fits_one_send() {
        let mut pulls = Requests::default();
        for _ in 0..26 {
            pulls.bodies.extend([0; 200]);
            pulls.add_pull(200, 8, 16);
        }
        let entry = Entry {
            size: pulls.size(),
            now: clock::now(),
            alone_max: 0,
            waker: Waker::noop(),
            awaited: None,
        };
        let node = Coalescer::<Requests>::new(COALESCED_FRAME);
        let callers = Vec::from_iter((0..9).map(|_| node.enter(&entry, |own| own.append(&pulls))));
        let Admission::Shared(_, Some(owner)) = &callers[0] else {
            panic!("the first caller opens a frame");
        };
        let mut frame = Requests::default();
        assert!(owner.take(true, &mut frame) && frame.items.len() > 26);
        assert!(frame.to_frame().body_bytes() <= TCP_AT_ONCE_BYTES_MAX);
    }
}
