//! The shards of a table whose rows cannot be read at present.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use futures::future::try_join_all;
use mneme_host::clock;
use mneme_host::sort::SharedSort;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::ids::ShardIndex;
use mneme_proto::recovery::{Inspection, ShardOutage};
use mneme_proto::refusal::Refusal;

use super::Table;
use crate::error::ClientError;
use crate::maps::nodes::unexpected;
use crate::router::{NodeRoute, Router};

/// A node, the shards that it was asked about, and its answer unless it is dead.
pub(super) type Inspected = (Arc<NodeRoute>, Vec<ShardIndex>, Option<Inspection>);

/// The reason that is reported for a shard during a fail-over.
pub(super) const AWAITS_COPY: &str = "it waits for a copy to take over";

/// A shard whose rows cannot be read.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MissingShard {
    /// The shard.
    pub shard: ShardIndex,
    /// The name of its node.
    pub node: String,
    /// The reason, and what brings the shard back.
    pub why: String,
    /// Whether the shard's node has just started and is still recovering the shard, or a backup is
    /// about to take over. The shard will then be served without an operator's help.
    pub is_recovering: bool,
}

impl MissingShard {
    pub(super) fn of(route: &NodeRoute, outage: ShardOutage) -> Self {
        Self {
            shard: outage.shard,
            node: route.name.to_string(),
            why: outage.why,
            is_recovering: outage.is_recovering,
        }
    }
}

#[mneme_macros::blocking]
impl Table {
    /// The shards that are lost, on a dead node, or out of service on a live one, in order. Shards
    /// that a node is still recovering are not among them: they will be back.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] if a node does not answer and is not declared dead yet;
    /// [`ClientError::Catalogue`].
    pub async fn missing_shards(&self) -> Result<Vec<MissingShard>, ClientError> {
        let cached = self.cached();
        let deadline = self.cluster().deadline(None);
        cached.refresh(&cached.router(), deadline).await?;
        let (router, inspected) = self.inspect_all(deadline).await?;
        let map = router.map();
        let mut missing = Vec::new();
        for (route, shards, found) in inspected {
            let mut outages = found.unwrap_or_default().out_of_service;
            outages.retain(|outage| !outage.is_recovering);
            for shard in shards {
                let is_lost = map.shards[shard.0 as usize].replicas.iter().all(|r| r.lost);
                if outages.iter().any(|outage| outage.shard == shard) {
                    continue;
                }
                let why = if is_lost {
                    let table = map.spec.full_name();
                    Refusal::TableLost { table }.to_string()
                } else if route.dead {
                    format!("node '{}' is dead: start it", route.name)
                } else {
                    continue;
                };
                outages.push(ShardOutage {
                    shard,
                    why,
                    is_recovering: false,
                });
            }
            missing.extend(outages.into_iter().map(|o| MissingShard::of(&route, o)));
        }
        missing.shared_sort_by_key(|missing| missing.shard);
        Ok(missing)
    }

    /// Asks each live node for the state of its shards, and returns the answers with the router
    /// that was used. If a node of a replicated table fails, the nodes that take over are asked.
    pub(super) async fn inspect_all(
        &self,
        deadline: Instant,
    ) -> Result<(Arc<Router>, Vec<Inspected>), ClientError> {
        let cached = self.cached();
        loop {
            let router = cached.router();
            let mut nodes = router.shards_by_node();
            nodes.extend(without_primary(&router));
            let inspect = |(route, shards)| self.inspect_routed(&router, route, shards, deadline);
            let error = match try_join_all(nodes.into_iter().map(inspect)).await {
                Ok(inspected) => return Ok((router, inspected)),
                Err(error) => error,
            };
            let fresh = cached.router();
            let has_moved = |shard| {
                router
                    .node(shard)
                    .is_some_and(|n| !fresh.routes_to(shard, n))
            };
            let is_rerouted = !Arc::ptr_eq(&router, &fresh) && (0..router.shards()).any(has_moved);
            if !router.is_replicated || !is_rerouted || clock::now() >= deadline {
                return Err(error);
            }
        }
    }

    async fn inspect_routed(
        &self,
        router: &Router,
        route: Arc<NodeRoute>,
        shards: Vec<ShardIndex>,
        deadline: Instant,
    ) -> Result<Inspected, ClientError> {
        if route.dead {
            return Ok((route, shards, None));
        }
        let cached = self.cached();
        let asked = self.inspect(&route, deadline);
        if !router.is_replicated {
            let found = asked.await?;
            return Ok((route, shards, Some(found)));
        }
        let numbers: Vec<u32> = shards.iter().map(|shard| shard.0).collect();
        let found = cached.while_routed(router, &numbers, asked).await;
        let mut found = found.unwrap_or_else(|fault| {
            cached.avoid(&route, &fault);
            Err(cached.node_error(&route, fault))
        })?;
        let is_asked = |shard: &ShardIndex| shards.binary_search(shard).is_ok();
        found.served.retain(|(shard, _)| is_asked(shard));
        let outages = &mut found.out_of_service;
        outages.retain(|outage| is_asked(&outage.shard));
        // The node reports nothing about a shard whose primary it is not, or not yet.
        let served = found.served.iter().map(|(shard, _)| *shard);
        let reported = BTreeSet::from_iter(served.chain(outages.iter().map(|own| own.shard)));
        let unreported = shards.iter().filter(|shard| !reported.contains(shard));
        outages.extend(unreported.map(|&shard| ShardOutage {
            shard,
            why: AWAITS_COPY.into(),
            is_recovering: true,
        }));
        Ok((route, shards, Some(found)))
    }

    /// Asks a node for its shards of the table.
    pub(super) async fn inspect(
        &self,
        route: &Arc<NodeRoute>,
        deadline: Instant,
    ) -> Result<Inspection, ClientError> {
        let cached = self.cached();
        let table = self.id();
        let request = NodeRequest::Inspect { table };
        match cached.ask_node(route, &request, deadline).await? {
            NodeResponse::Inspected(inspection) => Ok(inspection),
            other => Err(unexpected(route, &other)),
        }
    }
}

/// The shards that wait for a promotion, by the node of their first live copy.
fn without_primary(router: &Router) -> Vec<(Arc<NodeRoute>, Vec<ShardIndex>)> {
    let vacant = Vec::from_iter((0..router.shards()).filter(|s| router.node(*s).is_none()));
    if vacant.is_empty() {
        return Vec::new();
    }
    let map = router.map();
    let mut by_node = BTreeMap::<u32, Vec<_>>::new();
    for shard in vacant {
        if let Some(copy) = map.live_copies(&map.shards[shard as usize]).next() {
            by_node
                .entry(copy.node)
                .or_default()
                .push(ShardIndex(shard));
        }
    }
    let routed = |(node, shards): (u32, _)| (router.nodes[node as usize].clone(), shards);
    by_node.into_iter().map(routed).collect()
}
