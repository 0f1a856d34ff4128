//! Counts the pulls and pushes that are answered, and answers requests about these counts.

use std::sync::Arc;
use std::time::Instant;

use mneme_host::clock;
use mneme_net::Certificate;
use mneme_proto::cache::{Fetched, FillPart, FillView, ShardAt};
use mneme_proto::control::NodeResponse;
use mneme_proto::frame::{PullView, PushView};
use mneme_proto::grant::Level;
use mneme_proto::refusal::Refusal;
use mneme_proto::traffic::{Operation, TrafficPath, TrafficRequest};

use super::{Background, Service};
use crate::tables::{Table, access};
use crate::traffic::Served;

/// How and when a request has reached the node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Arrival {
    path: TrafficPath,
    at: Instant,
}

impl Arrival {
    pub(super) fn by(path: TrafficPath) -> Self {
        let at = clock::now();
        Self { path, at }
    }

    fn served(self, operation: Operation, bytes: usize) -> Served {
        Served {
            operation,
            path: self.path,
            bytes,
            took_ns: clock::since(self.at).as_nanos() as u64,
        }
    }
}

impl<B: Background> Service<B> {
    pub(super) fn count_pull(&self, arrival: Arrival, table: &Table, view: &PullView<'_>) {
        let served = arrival.served(Operation::Pull, view.keys.len() * table.rules.row_bytes);
        let groups = view.groups.iter().map(|g| (g.shard.get(), g.keys.get()));
        self.engine.traffic.count(table, served, groups);
    }

    pub(super) fn count_push(&self, arrival: Arrival, table: &Table, view: &PushView<'_>) {
        let served = arrival.served(Operation::Push, view.payload.len());
        let parts = view.parts.iter().map(|p| (p.shard.get(), p.keys.get()));
        self.engine.traffic.count(table, served, parts);
    }

    /// The pieces of a cache's values count as pushed rows.
    pub(super) fn count_fill(&self, arrival: Arrival, table: &Table, view: &FillView<'_>) {
        let bytes = |part: &FillPart| part.bytes.get() as usize;
        let served = arrival.served(Operation::Push, view.parts.iter().map(bytes).sum());
        let pieces = |part| bytes(part).div_ceil(table.rules.row_bytes) as u32;
        let parts = view.parts.iter().map(|p| (p.shard.get(), pieces(p)));
        self.engine.traffic.count(table, served, parts);
    }

    /// The pieces of values that came with an answer count as pulled rows. Returns these rows and
    /// their bytes, if there are any.
    pub(super) fn count_fetch(
        &self,
        arrival: Arrival,
        table: &Table,
        shards: &[ShardAt],
        found: &[Option<Fetched>],
    ) -> Option<[u64; 2]> {
        let mut groups = Vec::new();
        let mut rows = 0;
        let mut bytes = 0;
        for (at, value) in shards.iter().zip(found) {
            if let Some(Fetched::Inline(value)) = value {
                let pieces = value.len().div_ceil(table.rules.row_bytes);
                groups.push((at.shard.0, pieces as u32));
                rows += pieces as u64;
                bytes += value.len();
            }
        }
        if rows == 0 {
            return None;
        }
        let served = arrival.served(Operation::Pull, bytes);
        self.engine.traffic.count(table, served, groups.into_iter());
        self.engine.metrics.pulled_rows.inc_by(rows);
        self.engine.metrics.pulled_bytes.inc_by(bytes as u64);
        Some([rows, bytes as u64])
    }

    /// Tables that the peer may not read are passed over, whether or not they exist (I-13).
    pub(super) async fn answer_traffic(
        &self,
        peer: &Certificate,
        request: TrafficRequest,
    ) -> Result<NodeResponse, Refusal> {
        let engine = Arc::clone(&self.engine);
        let peer = peer.clone();
        self.in_background(async move {
            let may_read = |table: &Arc<Table>| access::may(&peer, table, Level::Read);
            let readable = |id| engine.tables.get(id).filter(may_read);
            let TrafficRequest::Report(all) = request else {
                let rates = engine.traffic.rates(|id| readable(id).is_some());
                return Ok(NodeResponse::Traffic(rates));
            };
            for reads in &all {
                if let Some(table) = readable(reads.table) {
                    engine.traffic.report(&table, reads);
                }
            }
            Ok(NodeResponse::Done)
        })
        .await
    }
}
