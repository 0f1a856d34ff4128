//! One frame of a load. All copies of its shard get the same frame, so they have the same slots and
//! the same digest (I-8).

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::future::try_join_all;
use mneme_host::clock;
use mneme_proto::control::NodeResponse;
use mneme_proto::frame::{FrameKind, LoadHeader};
use mneme_proto::ids::TableGeneration;
use zerocopy::IntoBytes;
use zerocopy::little_endian::U64;

use super::copies::Participants;
use crate::error::{ClientError, NodeFault};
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
    /// Sends the frame to every copy of its shard.
    pub(super) async fn send(
        self,
        table: Table,
        nodes: Arc<Participants>,
        generation: TableGeneration,
        until: Instant,
    ) -> Result<(), ClientError> {
        let header = LoadHeader {
            table: table.id().0.into(),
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
        let mut sending = Vec::new();
        for node in nodes.of_shard(self.shard) {
            sending.push(nodes.run(node, send_to(&table, &node.route, &frame, until)));
        }
        try_join_all(sending).await.map(drop)
    }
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
