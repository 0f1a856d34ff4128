//! One try of parts of pushes: sessions where there are none yet, a sequence for every part, and
//! frames to the nodes.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::frame::{FrameKind, PushHeader, PushPart};
use mneme_proto::ids::{Epoch, ShardIndex};
use mneme_proto::limits::{FRAME_GROUPS_MAX, FRAME_KEYS_MAX};
use tokio::time::timeout_at;
use zerocopy::IntoBytes;

use super::Pusher;
use super::parts::{PendingPart, Push, hold_back, is_final, receive};
use super::session::SequenceGuard;
use crate::error::NodeFault;
use crate::in_flight::Backlog;
use crate::limits::PUSH_FRAME_BYTES;
use crate::options::PathChoice;
use crate::paths::frames::control::{ControlFault, control};
use crate::paths::frames::{Exchanged, Outgoing, exchange};
use crate::router::Router;

/// One try of all parts that are open. Parts wait for room in their session's window, but never
/// with a sequence in hand that is not on its way: two pushes cannot block each other. Parts of one
/// shard stand together, and none is sent before one that stands before it.
pub(super) async fn attempt(
    pusher: &Arc<Pusher>,
    router: &Arc<Router>,
    parts: &mut [PendingPart],
    by: Instant,
) {
    let waiting = |part: &PendingPart| part.is_open() && part.problem.is_none();
    for part in parts.iter_mut() {
        part.problem = None;
    }
    loop {
        open_sessions(pusher, router, parts, by).await;
        hold_back(parts);
        let (mut ready, mut full) = (Vec::new(), None);
        for (at, part) in parts.iter_mut().enumerate().filter(|(_, p)| waiting(p)) {
            if part.sequence.is_none() && full != Some(part.shard()) {
                part.sequence = SequenceGuard::take(pusher, part.shard());
            }
            match part.sequence {
                Some(_) => ready.push(at),
                None => full = Some(part.shard()),
            }
        }
        if !ready.is_empty() {
            send(pusher, router, parts, ready, by).await;
            continue;
        }
        let Some(shard) = parts.iter().find(|p| waiting(p)).map(PendingPart::shard) else {
            return;
        };
        let Some(session) = pusher.sessions.get(shard) else {
            continue; // it ended a moment ago
        };
        if timeout_at(by.into(), session.room()).await.is_err() {
            for part in parts.iter_mut().filter(|p| waiting(p)) {
                part.problem = Some(NodeFault::Deadline("room in the push session"));
            }
        }
    }
}

/// Opens sessions on the shards of waiting parts that have none, one request per node.
async fn open_sessions(
    pusher: &Arc<Pusher>,
    router: &Arc<Router>,
    parts: &mut [PendingPart],
    by: Instant,
) {
    let sessions = &pusher.sessions;
    let lacks = |p: &PendingPart| {
        p.is_open()
            && p.problem.is_none()
            && p.sequence.is_none()
            && sessions.get(p.shard()).is_none()
    };
    let Some(path) = parts.iter().find(|p| lacks(p)).map(|p| p.push.path) else {
        return;
    };
    let Ok(_held) = timeout_at(by.into(), sessions.opening.lock()).await else {
        for part in parts.iter_mut().filter(|p| lacks(p)) {
            part.problem = Some(NodeFault::Deadline("a push session"));
        }
        return;
    };
    let mut shards: Vec<u32> = parts
        .iter()
        .filter(|p| lacks(p))
        .map(PendingPart::shard)
        .collect();
    shards.dedup();
    shards.sort_by_key(|&shard| router.rank(shard));
    let runs = shards.chunk_by(|&a, &b| router.node_of(a) == router.node_of(b));
    let opening: FuturesUnordered<_> = runs
        .map(|run| async move { (run, open_on_node(pusher, router, run, path, by).await) })
        .collect();
    let opened: Vec<_> = opening.collect().await;
    for (run, fault) in opened
        .into_iter()
        .filter_map(|(run, done)| Some((run, done.err()?)))
    {
        for part in parts
            .iter_mut()
            .filter(|p| run.contains(&p.shard()) && lacks(p))
        {
            part.problem = Some(fault.clone());
            // What stays refused is decided at once.
            if matches!(&fault, NodeFault::Refused(r) if is_final(r)) {
                part.give_up();
            }
        }
    }
}

async fn open_on_node(
    pusher: &Arc<Pusher>,
    router: &Router,
    shards: &[u32],
    path: PathChoice,
    by: Instant,
) -> Result<(), NodeFault> {
    let route = router.primary(shards[0]).map_err(NodeFault::Refused)?;
    let wanted = |&shard: &u32| (ShardIndex(shard), Epoch(router.epoch(shard)));
    let request = NodeRequest::OpenSessions {
        table: router.table,
        shards: shards.iter().map(wanted).collect(),
    };
    if router.is_dead(route) {
        return Err(NodeFault::Dead);
    }
    let node = pusher.map.cluster.nodes.to(route);
    match control(&node, path, &request, by).await {
        Ok(NodeResponse::Sessions(ids)) if ids.len() == shards.len() => {
            for (&shard, id) in shards.iter().zip(ids) {
                pusher.sessions.opened(shard, id);
            }
            Ok(())
        }
        Ok(_) => Err(NodeFault::Malformed(
            "it opened other sessions than were asked".into(),
        )),
        Err(ControlFault::Refused(refusal)) => Err(NodeFault::Refused(refusal)),
        Err(ControlFault::Node(fault)) => Err(fault),
    }
}

/// Sends the parts that have sequences, packed into frames by node, several at a time.
async fn send(
    pusher: &Arc<Pusher>,
    router: &Arc<Router>,
    parts: &mut [PendingPart],
    mut ready: Vec<usize>,
    by: Instant,
) {
    ready.sort_by_key(|&at| router.rank(parts[at].shard()));
    let request = |frame: Vec<usize>, shard: u32, send: Outgoing, path: PathChoice| async move {
        (frame, request(pusher, router, shard, send, path, by).await)
    };
    let frames: Vec<_> = pack(router, parts, &ready)
        .into_iter()
        .map(|frame| {
            let send = outgoing(router, parts, &frame);
            for &at in &frame {
                let part = &mut parts[at];
                if let (Some(sequence), Some(turn)) = (&mut part.sequence, &part.turn) {
                    sequence.sent(turn);
                }
            }
            let first = &parts[frame[0]];
            (first.shard(), first.push.path, frame, send)
        })
        .collect();
    let frames = frames.into_iter().map(|(shard, path, frame, send)| {
        (router.node_of(shard), request(frame, shard, send, path))
    });
    let mut waiting = FuturesUnordered::new();
    let mut backlog = Backlog::start(frames, |frame| waiting.push(frame));
    while let Some((frame, exchanged)) = waiting.next().await {
        waiting.extend(backlog.after(router.node_of(parts[frame[0]].shard())));
        receive(parts, &frame, exchanged);
    }
}

/// What is in a frame.
#[derive(Debug, Default)]
pub(super) struct Room {
    first: Option<(u32, Arc<Push>)>,
    bytes: usize,
    keys: usize,
    parts: usize,
}

impl Room {
    /// Whether one more part fits; it is counted then. The first one always does.
    pub(super) fn takes(&mut self, router: &Router, part: &PendingPart) -> bool {
        let node = router.node_of(part.shard());
        let bytes = part.frame_bytes();
        let fits = match &self.first {
            None => true,
            Some((of, push)) => {
                *of == node
                    && (Arc::ptr_eq(push, &part.push) || push.shares_frames_with(&part.push))
                    && self.bytes + bytes <= PUSH_FRAME_BYTES
                    && self.keys + part.keys() <= FRAME_KEYS_MAX as usize
                    && self.parts < FRAME_GROUPS_MAX as usize
            }
        };
        if fits {
            self.first.get_or_insert_with(|| (node, part.push.clone()));
            self.bytes += bytes;
            self.keys += part.keys();
            self.parts += 1;
        }
        fits
    }
}

/// Which parts share a frame.
fn pack(router: &Router, parts: &[PendingPart], ready: &[usize]) -> Vec<Vec<usize>> {
    let mut frames: Vec<(Room, Vec<usize>)> = Vec::new();
    for &at in ready {
        if let Some((room, frame)) = frames.last_mut()
            && room.takes(router, &parts[at])
        {
            frame.push(at);
            continue;
        }
        let mut room = Room::default();
        room.takes(router, &parts[at]);
        frames.push((room, vec![at]));
    }
    frames.into_iter().map(|(_, frame)| frame).collect()
}

/// A frame of these parts: its head is made, keys and values are lent.
fn outgoing(router: &Router, parts: &[PendingPart], frame: &[usize]) -> Outgoing {
    let push = &parts[frame[0]].push;
    let keys: usize = frame.iter().map(|&at| parts[at].keys()).sum();
    let header = PushHeader {
        table: router.table.0.into(),
        step: push.step.into(),
        parts: (frame.len() as u32).into(),
        keys: (keys as u32).into(),
        value_bytes: (push.merged.value_bytes as u32).into(),
        mode: push.mode as u8,
        assigned: push.merged.assigned as u8,
        reserved: [0; 2],
    };
    let mut head = header.as_bytes().to_vec();
    let mut body = Vec::with_capacity(1 + 2 * frame.len());
    for &at in frame {
        let part = &parts[at];
        let sequence = part
            .sequence
            .as_ref()
            .expect("only parts with sequences are sent");
        let part = PushPart {
            shard: part.shard().into(),
            keys: (part.keys() as u32).into(),
            epoch: router.epoch(part.shard()).into(),
            session: sequence.session().0.into(),
            sequence: sequence.number().into(),
        };
        head.extend_from_slice(part.as_bytes());
    }
    body.push(head.into());
    body.extend(frame.iter().map(|&at| parts[at].key_bytes()));
    body.extend(frame.iter().map(|&at| parts[at].value_bytes()));
    if !push.merged.ids.is_empty() {
        body.extend(frame.iter().map(|&at| parts[at].id_bytes()));
    }
    Outgoing {
        kind: FrameKind::Push,
        want: FrameKind::Pushed,
        rows: keys as u64,
        bytes: body.iter().map(Bytes::len).sum::<usize>() as u64,
        body,
    }
}

async fn request(
    pusher: &Arc<Pusher>,
    router: &Router,
    shard: u32,
    send: Outgoing,
    path: PathChoice,
    by: Instant,
) -> Exchanged {
    let route = match router.primary(shard) {
        Ok(route) => route,
        Err(refusal) => return Exchanged::NotSent(NodeFault::Refused(refusal)),
    };
    if router.is_dead(route) {
        return Exchanged::NotSent(NodeFault::Dead);
    }
    let node = pusher.map.cluster.nodes.to(route);
    exchange(&node, path, send, by).await
}
