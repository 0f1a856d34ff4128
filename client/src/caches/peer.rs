//! Carries the protocol's requests to a real node.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use mneme_host::clock;
use mneme_proto::cache::{CacheGeometry, CacheRequest, CacheResponse, FillHeader, FillPart};
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::frame::FrameKind;
use mneme_proto::ids::{Generation, ShardIndex};
use mneme_proto::map::Tier;
use mneme_proto::refusal::Refusal;
use zerocopy::IntoBytes;

use super::protocol::{Fault, Peer};
use crate::error::{ClientError, NodeFault};
use crate::limits::{CACHE_READ_BYTES, PUSH_FRAME_BYTES};
use crate::options::PullOptions;
use crate::paths::frames::control::{ControlFault, control, response};
use crate::paths::frames::links::NodeLink;
use crate::paths::frames::{Outgoing, exchange_within_rate};
use crate::router::Router;
use crate::table::Table;

/// A cache's map, with what a router does not keep of it.
#[derive(Debug)]
pub(super) struct Regions {
    pub(super) router: Arc<Router>,
    /// For each shard, if its node has reported it.
    of_shards: Vec<Option<(Generation, Tier)>>,
}

impl Regions {
    pub(super) fn of(router: Arc<Router>) -> Self {
        let map = router.map();
        let of_shards = map.shards.iter().map(|shard| {
            let copy = shard.replicas.first()?;
            let region = copy.region.as_ref()?;
            let media = &map.nodes[copy.node as usize].media;
            Some((
                region.generation,
                media.get(usize::from(region.medium))?.tier,
            ))
        });
        Self {
            of_shards: of_shards.collect(),
            router,
        }
    }

    pub(super) fn get(&self, shard: ShardIndex) -> Option<(Generation, Tier)> {
        self.of_shards[shard.0 as usize]
    }
}

/// One node during one call.
pub(super) struct NodePeer<'a> {
    pub(super) table: &'a Table,
    pub(super) geometry: CacheGeometry,
    pub(super) regions: &'a Regions,
    pub(super) link: Arc<NodeLink>,
    pub(super) deadline: Instant,
}

impl NodePeer<'_> {
    fn fault(&self, fault: ControlFault) -> Fault {
        let (node, cache) = (&self.link.route.name, &self.regions.router.name);
        tracing::debug!(%node, %cache, ?fault, "a request to a cache has failed");
        match fault {
            ControlFault::Refused(refusal) if refusal.wants_new_map() => Fault::Stale,
            ControlFault::Refused(refusal) if !refusal.is_transient() => {
                Fault::Refused(refusal.of_table(cache))
            }
            // The configuration asks for a path that does not exist, so every call would miss.
            ControlFault::Node(why @ NodeFault::NoPath { .. }) => {
                let why = format!("node '{node}' of cache '{cache}': {why}");
                Fault::Refused(Refusal::Unavailable { why })
            }
            _ => Fault::Silent,
        }
    }

    fn answer(&self, answer: Result<NodeResponse, ControlFault>) -> Result<CacheResponse, Fault> {
        match answer.map_err(|fault| self.fault(fault))? {
            NodeResponse::Cache(answer) => Ok(answer),
            _ => Err(Fault::Silent),
        }
    }
}

impl Peer for NodePeer<'_> {
    fn geometry(&self) -> CacheGeometry {
        self.geometry
    }

    fn batch_bytes(&self) -> (usize, usize) {
        (PUSH_FRAME_BYTES, CACHE_READ_BYTES)
    }

    fn region(&self, shard: ShardIndex) -> Option<Generation> {
        self.regions.get(shard).map(|(generation, _)| generation)
    }

    async fn ask(&self, request: CacheRequest) -> Result<CacheResponse, Fault> {
        let (table, path) = (self.regions.router.table, self.table.cluster().config.path);
        let request = NodeRequest::Cache { table, request };
        self.answer(control(&self.link, path, &request, self.deadline).await)
    }

    async fn fill(&self, parts: Vec<FillPart>, payload: Vec<u8>) -> Result<CacheResponse, Fault> {
        let header = FillHeader {
            table: self.regions.router.table.0.into(),
            parts: (parts.len() as u32).into(),
            reserved: [0; 4],
        };
        let head = [header.as_bytes(), parts.as_bytes()].concat();
        let send = Outgoing {
            kind: FrameKind::Fill,
            want: FrameKind::Control,
            rows: self.geometry.pieces_of(payload.len() as u64),
            bytes: payload.len() as u64,
            body: vec![Bytes::from(head), Bytes::from(payload)],
        };
        let path = self.table.cluster().config.path;
        self.answer(response(
            exchange_within_rate(&self.link, path, send, self.deadline).await,
        ))
    }

    async fn read(&self, rows: &[u64], out: &mut [u8]) -> Result<(), Fault> {
        let left = self.deadline.checked_duration_since(clock::now());
        let options = PullOptions {
            deadline: Some(left.ok_or(Fault::Silent)?),
            ..PullOptions::default()
        };
        match self.table.pull_partial(rows, out, &options).await {
            // The pull may have followed a newer map to the same pieces of another node (I-14).
            Ok(_) if self.table.cached().router().epochs != self.regions.router.epochs => {
                Err(Fault::Stale)
            }
            Ok(pulled) if pulled.unavailable.is_empty() => Ok(()),
            Err(ClientError::Refused(refusal)) => Err(self.fault(ControlFault::Refused(refusal))),
            _ => Err(Fault::Silent),
        }
    }
}
