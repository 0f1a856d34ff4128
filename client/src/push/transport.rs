//! Makes the requests of a dispatcher: encodes each, sends it once, and decodes its answer.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::future::{BoxFuture, Either, join_all};
use mneme_host::clock;
use mneme_net::Body;
use mneme_net::background::boxed_from;
use mneme_proto::codec;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::frame::{
    FrameKind, PUSH_BY_KEY, PUSH_FENCED, PUSH_OF_SUMS, PUSH_WITH_LR, PushHeader, PushPart,
    PushedView,
};
use mneme_proto::ids::{Epoch, SessionId, ShardIndex};
use mneme_proto::refusal::Refusal;
use zerocopy::IntoBytes;

use super::merge::{Merged, PartKeys};
use super::part::{Applied, Part, Sequence};
use super::request::{Operation, Reply, Request};
use crate::error::{ClientError, NodeFault};
use crate::limits::SESSIONS_CLOSED_WITHIN;
use crate::maps::CachedMap;
use crate::options::PathChoice;
use crate::paths::frames::exchange::{Exchange, control};
use crate::paths::frames::links::NodeLink;
use crate::paths::frames::message::{Exchanged, Outgoing};
use crate::paths::frames::sending::Sending;
use crate::router::Router;

/// Begins a push frame on this thread: see [`Sending::begin`].
pub(super) fn begin(map: &CachedMap, request: &Request) -> Option<Sending> {
    match &request.operation {
        Operation::Push(parts) => Call::of(map, request).begin_push(parts).ok(),
        _ => None,
    }
}

/// Returns the reply if the request's `frame` has begun and ended. Otherwise it returns a future
/// that makes the request, or goes on with it, and decodes the reply.
pub(super) fn perform(
    map: &Arc<CachedMap>,
    request: Request,
    frame: Option<Sending>,
) -> Either<Reply, BoxFuture<'static, Reply>> {
    let frame = match (frame.map(Sending::try_outcome), &request.operation) {
        (Some(Either::Left(exchanged)), Operation::Push(parts)) => {
            return Either::Left(pushed(exchanged, parts));
        }
        (Some(Either::Right(frame)), _) => Some(frame),
        _ => None,
    };
    let map = Arc::clone(map);
    Either::Right(boxed_from(|| async move {
        let made = Call::of(&map, &request).make_at_primary(&request.operation, frame);
        made.await.unwrap_or_else(Reply::Failed)
    }))
}

/// Asks each node once to end its sessions. Those that remain expire.
pub(super) fn close_sessions(
    map: Arc<CachedMap>,
    sessions: Vec<(u32, SessionId)>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let router = map.router();
        let mut by_node = BTreeMap::new();
        for (shard, session) in sessions {
            let live = router.node(shard).filter(|route| !route.dead);
            if let Some(route) = live.filter(|_| router.generation.0 == 0) {
                let (_, own) = by_node.entry(route.id).or_insert((route, Vec::new()));
                own.push((ShardIndex(shard), session));
            }
        }
        let until = clock::now() + SESSIONS_CLOSED_WITHIN;
        let map = &map;
        let mut asking = Vec::new();
        for (route, sessions) in by_node.into_values() {
            let request = NodeRequest::CloseSessions {
                table: router.table,
                sessions,
            };
            asking.push(async move { map.ask_node(route, &request, until).await });
        }
        join_all(asking).await;
    })
}

/// The map and the timeout of one request.
#[derive(Clone, Copy)]
struct Call<'a> {
    map: &'a CachedMap,
    router: &'a Arc<Router>,
    timeout: Instant,
}

impl<'a> Call<'a> {
    const fn of(map: &'a CachedMap, request: &'a Request) -> Self {
        Self {
            map,
            router: &request.router,
            timeout: request.timeout,
        }
    }

    async fn make(self, operation: &Operation, frame: Option<Sending>) -> Result<Reply, NodeFault> {
        match operation {
            Operation::Push(parts) => self.push(parts, frame).await,
            // These are rare. Boxes keep their state out of the task of every frame.
            Operation::OpenSessions(shards, path) => Box::pin(self.open(shards, *path)).await,
            Operation::Void(part, sequence) => Box::pin(self.void(part, *sequence)).await,
            Operation::RefreshMap => Box::pin(self.refresh_map()).await,
        }
    }

    /// Like `make`, but stops waiting if the node ceases to be the primary of the request's shards.
    /// The parts are then in doubt, and are resent with the same sequence numbers (I-2).
    async fn make_at_primary(
        self,
        operation: &Operation,
        frame: Option<Sending>,
    ) -> Result<Reply, NodeFault> {
        let shards: Vec<u32> = match operation {
            Operation::Push(parts) => parts.iter().map(|(part, _)| part.shard()).collect(),
            Operation::OpenSessions(shards, _) => shards.clone(),
            Operation::Void(part, _) => vec![part.shard()],
            Operation::RefreshMap => Vec::new(),
        };
        let making = pin!(self.make(operation, frame));
        let made = self.map.while_routed(self.router, &shards, making);
        (made.await).unwrap_or_else(|fault| Ok(Reply::Unanswered(fault)))
    }

    fn node(self, shard: u32) -> Result<Arc<NodeLink>, NodeFault> {
        let route = self.router.primary(shard).map_err(NodeFault::Refused)?;
        Ok(self.map.cluster.nodes.to(route))
    }

    fn begin_push(self, parts: &[(Part, Sequence)]) -> Result<Sending, NodeFault> {
        let first = &parts[0].0;
        let node = self.node(first.shard())?;
        let frame = encode(self.router, &node, parts);
        Ok(Sending::begin(Exchange::new(
            &node,
            first.push.path,
            frame,
            self.timeout,
        )))
    }

    async fn push(
        self,
        parts: &[(Part, Sequence)],
        frame: Option<Sending>,
    ) -> Result<Reply, NodeFault> {
        let frame = frame.map_or_else(|| self.begin_push(parts), Ok)?;
        Ok(pushed(frame.outcome().await, parts))
    }

    async fn open(self, shards: &[u32], path: PathChoice) -> Result<Reply, NodeFault> {
        let with_epoch = |&shard: &u32| (ShardIndex(shard), Epoch(self.router.epoch(shard)));
        let request = NodeRequest::OpenSessions {
            table: self.router.table,
            shards: shards.iter().map(with_epoch).collect(),
        };
        match control(&self.node(shards[0])?, path, &request, self.timeout).await? {
            NodeResponse::Sessions(ids) if ids.len() == shards.len() => Ok(Reply::Opened(ids)),
            _ => Err(malformed("the opened sessions do not match the request")),
        }
    }

    async fn void(self, part: &Part, sequence: Sequence) -> Result<Reply, NodeFault> {
        let node = self.node(part.shard())?;
        let path = self.map.cluster.config.path;
        let table = self.router.table;
        let shard = ShardIndex(part.shard());
        let request = NodeRequest::ResolveSequence {
            table,
            shard,
            epoch: Epoch(self.router.epoch(shard.0)),
            session: sequence.session,
            sequence: sequence.number,
        };
        match control(&node, path, &request, self.timeout).await {
            Ok(NodeResponse::Resolved { applied, missing }) => {
                let applied = applied.then(|| self.applied(part, missing));
                Ok(Reply::Voided(applied))
            }
            Ok(_) => Err(malformed("the response lacks the outcome of a sequence")),
            Err(NodeFault::Refused(Refusal::Sequence { .. })) => {
                Ok(Reply::Failed(NodeFault::Forgotten))
            }
            Err(fault) => Err(fault),
        }
    }

    /// The outcome of a part that was applied, but whose answer was lost. `missing` is the number
    /// of its keys that had no row, or their bit mask for a delete that is answered by key.
    fn applied(self, part: &Part, missing: u32) -> Applied {
        if part.push.merged.by_key {
            let rows = (part.keys() as u32).saturating_sub(missing.count_ones());
            return Applied {
                rows,
                ignored: missing,
            };
        }
        let is_padding = |key| Some(key) == self.router.spec.padding_key;
        let ignored = u32::from(part.key_values().any(is_padding));
        let rows = (part.keys() as u32).saturating_sub(ignored.saturating_add(missing));
        Applied { rows, ignored }
    }

    /// Fails if the catalogue says that the table takes no pushes, and no retry changes that.
    async fn refresh_map(self) -> Result<Reply, NodeFault> {
        match self.map.refresh(self.router, self.timeout).await {
            Ok(fresh) => fresh.check_pushable().map_err(NodeFault::Refused)?,
            Err(ClientError::Refused(refusal)) if !refusal.is_transient() => {
                return Err(NodeFault::Refused(refusal));
            }
            Err(error) => tracing::debug!(table = %self.router.spec.name, %error, "no newer map"),
        }
        Ok(Reply::Refreshed)
    }
}

fn pushed(exchanged: Exchanged, parts: &[(Part, Sequence)]) -> Reply {
    match exchanged {
        Exchanged::Answered(body) => match decode(body, parts) {
            Ok(results) => Reply::Pushed(results),
            Err(why) => Reply::Unanswered(NodeFault::Malformed(why)),
        },
        // This first frame has shown that the node is of 0.7.0, so the next will have no fence.
        Exchanged::Refused(Refusal::Malformed { why }) if parts[0].0.push.fence.is_some() => {
            Reply::Failed(NodeFault::Malformed(why))
        }
        Exchanged::Refused(refusal) => Reply::Failed(NodeFault::Refused(refusal)),
        Exchanged::NotSent(fault) => Reply::Failed(fault),
        Exchanged::InDoubt(fault) => Reply::Unanswered(fault),
    }
}

fn malformed(why: &str) -> NodeFault {
    NodeFault::Malformed(why.into())
}

/// The frame of these parts. Only its head is written; keys and values are not copied.
fn encode(router: &Router, node: &NodeLink, parts: &[(Part, Sequence)]) -> Outgoing {
    let push = &parts[0].0.push;
    let keys: usize = parts.iter().map(|(part, _)| part.keys()).sum();
    let terms_bytes = || -> usize { parts.iter().map(|own| own.0.ranges().terms.len()).sum() };
    let has_sums = push.merged.has_sums() && push.merged.prefers_terms(keys, terms_bytes());
    let fence = push.fence.filter(|_| !node.quic.lacks_fence());
    let header = PushHeader {
        table: router.table.0.into(),
        step: push.step.into(),
        parts: (parts.len() as u32).into(),
        keys: (keys as u32).into(),
        value_bytes: (push.merged.value_bytes as u32).into(),
        mode: push.mode as u8,
        assigned: push.merged.assigned as u8,
        flags: if push.merged.by_key {
            PUSH_BY_KEY
        } else {
            push.lr.map_or(0, |_| PUSH_WITH_LR)
                + u8::from(has_sums) * PUSH_OF_SUMS
                + fence.map_or(0, |_| PUSH_FENCED)
        },
        reserved: 0,
    };
    // With spare capacity the head would need another allocation to become `Bytes`.
    let fixed_bytes = size_of_val(&header)
        + push.lr.map_or(0, |lr| size_of_val(&lr))
        + fence.map_or(0, |fence| size_of_val(&fence));
    let mut head = Vec::with_capacity(fixed_bytes + parts.len() * size_of::<PushPart>());
    head.extend_from_slice(header.as_bytes());
    if let Some(fence) = fence {
        head.extend_from_slice(&fence.to_le_bytes());
    }
    head.extend(push.lr.into_iter().flat_map(f64::to_le_bytes));
    for (part, sequence) in parts {
        let part = PushPart {
            shard: part.shard().into(),
            keys: (part.keys() as u32).into(),
            epoch: router.epoch(part.shard()).into(),
            session: sequence.session.0.into(),
            sequence: sequence.number.into(),
        };
        head.extend_from_slice(part.as_bytes());
    }
    // Consecutive parts of a push are adjacent in its buffers, so one slice covers them.
    let runs = || parts.chunk_by(|(part, _), (next, _)| part.is_followed_by(next));
    let mut body = Vec::with_capacity(1 + 2 * runs().count());
    body.push(head.into());
    let mut append = |of: fn(&Merged, &PartKeys) -> Bytes| {
        for run in runs() {
            let (first, last) = (&run[0].0, &run[run.len() - 1].0);
            body.push(of(
                &first.push.merged,
                &first.ranges().through(last.ranges()),
            ));
        }
    };
    append(Merged::keys_of);
    append(if has_sums {
        Merged::terms_of
    } else {
        Merged::values_of
    });
    if !push.merged.ids.is_empty() {
        append(Merged::ids_of);
    } else if has_sums {
        let rows = (push.merged.values.len() / push.merged.value_bytes) as u32;
        body.extend([
            push.merged.values.clone(),
            rows.to_le_bytes().to_vec().into(),
        ]);
    }
    let bytes: usize = body.iter().map(Bytes::len).sum();
    let frame = Outgoing::new(FrameKind::Push, body, keys as u64, bytes as u64);
    if has_sums {
        return frame.adding(terms_bytes() / size_of::<u32>() * push.merged.value_bytes);
    }
    frame
}

/// The result of each part of a frame, or what is wrong with the answer.
fn decode(body: Body, parts: &[(Part, Sequence)]) -> Result<Vec<Result<Applied, Refusal>>, String> {
    let body = body.into_contiguous();
    let view = PushedView::parse(&body).map_err(|error| error.to_string())?;
    let shards = view.outcomes.iter().map(|outcome| outcome.shard.get());
    if !shards.eq(parts.iter().map(|(part, _)| part.shard())) {
        return Err("the answered parts do not match the sent ones".into());
    }
    let refusals: Vec<Refusal> = match view.refusals {
        [] => Vec::new(),
        bytes => codec::decode(bytes).map_err(|error| error.to_string())?,
    };
    let mut results = Vec::with_capacity(parts.len());
    for outcome in view.outcomes {
        let Some(at) = outcome.refusal.get().checked_sub(1) else {
            let (rows, ignored) = (outcome.rows.get(), outcome.ignored.get());
            results.push(Ok(Applied { rows, ignored }));
            continue;
        };
        let refusal = refusals.get(at as usize).cloned();
        results.push(Err(refusal.ok_or("it refused a part without a reason")?));
    }
    Ok(results)
}
