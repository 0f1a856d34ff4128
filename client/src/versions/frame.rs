//! The frames of a load. All copies of a shard get the same frames, so they have the same slots and
//! the same digest (I-8). Small frames for one node travel together.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use mneme_host::{clock, limit};
use mneme_proto::batch;
use mneme_proto::control::NodeResponse;
use mneme_proto::frame::{FrameKind, LoadHeader};
use mneme_proto::ids::{TableGeneration, TableId};
use mneme_proto::limits::BATCH_ITEMS_MAX;
use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, IntoBytes};

use super::copies::Participants;
use crate::error::{ClientError, NodeFault};
use crate::limits::PUSH_FRAME_BYTES;
use crate::maps::nodes::unexpected;
use crate::paths::frames::exchange::exchange_within_rate;
use crate::paths::frames::message::{Outgoing, response};
use crate::retry::Backoff;
use crate::router::NodeRoute;
use crate::table::Table;

/// The rows of one shard that are sent in one frame.
pub(super) struct LoadFrame {
    pub(super) shard: u32,
    /// The local row number or slot of the first row.
    pub(super) first: u64,
    pub(super) count: usize,
    pub(super) keys: Vec<U64>,
    /// Their string ids, as a list.
    pub(super) ids: Vec<u8>,
    pub(super) rows: Bytes,
}

impl LoadFrame {
    /// A frame of `count` rows without keys or string ids.
    pub(super) const fn new(shard: u32, first: u64, count: usize, rows: Bytes) -> Self {
        Self {
            shard,
            first,
            count,
            keys: Vec::new(),
            ids: Vec::new(),
            rows,
        }
    }

    fn encode(self, table: TableId, generation: TableGeneration) -> Outgoing {
        let header = LoadHeader {
            table: table.0.into(),
            generation: generation.0.into(),
            first: self.first.into(),
            shard: self.shard.into(),
            rows: (self.count as u32).into(),
            keyed: u8::from(!self.keys.is_empty()),
            reserved: [0; 7],
        };
        let head = [header.as_bytes(), self.keys.as_bytes()].concat();
        let bytes = self.rows.len() as u64;
        let body = vec![Bytes::from(head), self.rows];
        let mut frame = Outgoing::new(FrameKind::Load, body, self.count as u64, bytes);
        if !self.ids.is_empty() {
            frame.body.push(self.ids.into());
        }
        frame
    }
}

/// Groups frames into requests, each with the position of its node in `nodes`.
pub(super) fn requests(
    frames: Vec<LoadFrame>,
    nodes: &Participants,
    table: TableId,
    generation: TableGeneration,
) -> Vec<(usize, Vec<Outgoing>)> {
    let mut requests = Vec::new();
    let mut open = BTreeMap::<usize, (usize, Vec<Outgoing>)>::new();
    for frame in frames {
        let copies = nodes.positions(frame.shard);
        let frame = frame.encode(table, generation);
        for node in copies {
            let (bytes, own) = open.entry(node).or_default();
            *bytes += frame.body_bytes();
            own.push(frame.clone());
            if *bytes >= limit!(PUSH_FRAME_BYTES) / 2 || own.len() == BATCH_ITEMS_MAX as usize {
                requests.extend(open.remove(&node).map(|(_, own)| (node, own)));
            }
        }
    }
    requests.extend(open.into_iter().map(|(node, (_, own))| (node, own)));
    requests
}

/// Sends the frames of one request as one.
pub(super) async fn send(
    table: &Table,
    route: &Arc<NodeRoute>,
    frames: &[Outgoing],
    until: Instant,
) -> Result<(), ClientError> {
    match frames {
        [frame] => send_to(table, route, frame, until).await,
        _ => send_to(table, route, &joined(frames), until).await,
    }
}

fn joined(frames: &[Outgoing]) -> Outgoing {
    let (mut header, _) =
        LoadHeader::read_from_prefix(&frames[0].body[0]).expect("a frame begins with it");
    let rows = frames.iter().map(|frame| frame.rows).sum();
    header.rows = (rows as u32).into();
    header.keyed = LoadHeader::SEVERAL;
    let items = frames
        .iter()
        .map(|frame| Some((frame.kind, frame.body.clone())));
    let mut body = vec![Bytes::copy_from_slice(header.as_bytes())];
    body.extend(batch::encode(items.collect()));
    let bytes = frames.iter().map(|frame| frame.bytes).sum();
    Outgoing::new(FrameKind::Load, body, rows, bytes)
}

/// Sends a frame to one node; a repeat rewrites the same rows.
async fn send_to(
    table: &Table,
    route: &Arc<NodeRoute>,
    frame: &Outgoing,
    until: Instant,
) -> Result<(), ClientError> {
    let cluster = table.cluster();
    let to = cluster.nodes.to(route);
    let mut backoff = Backoff::default();
    cluster.budget.earn();
    loop {
        let deadline = backoff.limited_timeout(clock::now(), until);
        let exchanged =
            exchange_within_rate(&to, cluster.config.path, frame.clone(), deadline).await;
        let fault = match response(exchanged) {
            Ok(NodeResponse::Done) => return Ok(()),
            Ok(other) => return Err(unexpected(route, &other)),
            Err(fault) => fault,
        };
        let may_pass = match &fault {
            NodeFault::Refused(refusal) => refusal.is_transient() || refusal.wants_new_map(),
            other => !matches!(other, NodeFault::Malformed(_)),
        };
        match cluster.retry_pause(&mut backoff, until) {
            Some(pause) if may_pass => tokio::time::sleep(pause).await,
            _ => return Err(table.cached().node_error(route, fault)),
        }
    }
}
