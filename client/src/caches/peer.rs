//! Carries the protocol's requests to a real node.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use mneme_host::clock;
use mneme_proto::cache::{CacheGeometry, CacheRequest, CacheResponse, FillHeader, FillPart};
use mneme_proto::codec::kind_of;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::frame::FrameKind;
use mneme_proto::ids::{Generation, ShardIndex};
use mneme_proto::map::Tier;
use mneme_proto::refusal::Refusal;
use zerocopy::IntoBytes;

use super::failures::LastFailures;
use super::protocol::{Fault, Peer};
use crate::error::{ClientError, NodeFault, Unavailable, UnavailableKeys};
use crate::limits::{CACHE_READ_BYTES, PUSH_FRAME_BYTES};
use crate::options::PullOptions;
use crate::paths::frames::exchange::{control, exchange_within_rate};
use crate::paths::frames::links::NodeLink;
use crate::paths::frames::message::{Outgoing, response};
use crate::router::Router;
use crate::table::Table;

/// A cache's router, plus the region details of the map that a router omits.
#[derive(Debug)]
pub(super) struct Regions {
    pub(super) router: Arc<Router>,
    /// Each shard's region generation and memory tier, if its node has reported them.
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
    pub(super) failures: &'a LastFailures,
}

impl NodePeer<'_> {
    /// Classifies a fault: a transient one is a cache miss, a permanent one an error.
    fn fault(&self, why: NodeFault) -> Fault {
        let node = &self.link.route.name;
        let cache = &self.regions.router.name;
        tracing::debug!(%node, %cache, %why, "a request to a cache has failed");
        match why {
            NodeFault::Refused(refusal) if refusal.wants_new_map() => Fault::Stale,
            NodeFault::Refused(refusal) if !refusal.is_transient() => {
                Fault::Refused(refusal.of_table(cache))
            }
            // The configuration asks for a path that does not exist, so every call would miss.
            NodeFault::NoPath { .. } => {
                let why = format!("node '{node}' of cache '{cache}': {why}");
                Fault::Refused(Refusal::unavailable(why))
            }
            NodeFault::Rejected(_) | NodeFault::Malformed(_) => {
                let fault = UnavailableKeys::new(Some(&self.link.route), Vec::new(), why);
                Fault::Rejected(Unavailable::new(cache.clone(), vec![fault]))
            }
            _ => {
                self.failures.note_node(node, &why);
                Fault::Silent
            }
        }
    }

    fn answer(&self, answer: Result<NodeResponse, NodeFault>) -> Result<CacheResponse, Fault> {
        Err(self.fault(match answer {
            Ok(NodeResponse::Cache(answer)) => return Ok(answer),
            Ok(other) => NodeFault::Malformed(format!("it answered '{}'", kind_of(&other))),
            Err(why) => why,
        }))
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
        let table = self.regions.router.table;
        let path = self.table.cluster().config.path;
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
        let bytes = payload.len() as u64;
        let body = vec![Bytes::from(head), Bytes::from(payload)];
        let send = Outgoing::new(FrameKind::Fill, body, self.geometry.pieces_of(bytes), bytes);
        let path = self.table.cluster().config.path;
        let exchanged = exchange_within_rate(&self.link, path, send, self.deadline).await;
        self.answer(response(exchanged))
    }

    async fn read(&self, rows: &[u64], out: &mut [u8]) -> Result<(), Fault> {
        let left = self.deadline.checked_duration_since(clock::now());
        let options = PullOptions {
            deadline: Some(left.ok_or_else(|| self.fault(NodeFault::Deadline("the values")))?),
            ..PullOptions::default()
        };
        let mut faults = match self.table.pull_partial(rows, out, &options).await {
            // The pull may have followed a newer map and read these row ids at another node (I-14).
            Ok(_) if self.table.cached().router().epochs != self.regions.router.epochs => {
                return Err(Fault::Stale);
            }
            Ok(pulled) if pulled.unavailable.is_empty() => return Ok(()),
            Ok(pulled) => pulled.unavailable,
            Err(ClientError::Unavailable(all)) => all.faults,
            Err(ClientError::Refused(refusal)) => {
                return Err(self.fault(NodeFault::Refused(refusal)));
            }
            Err(error) => return Err(self.fault(NodeFault::Lost(error.to_string()))),
        };
        Err(faults
            .pop()
            .map_or(Fault::Silent, |keys| self.fault(keys.why)))
    }
}
