//! The shards of a table whose rows cannot be read at present.

use std::sync::Arc;
use std::time::Instant;

use futures::future::try_join_all;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::ids::ShardIndex;
use mneme_proto::recovery::{Inspection, ShardOutage};
use mneme_proto::refusal::Refusal;

use super::Table;
use crate::error::ClientError;
use crate::maps::nodes::unexpected;
use crate::router::NodeRoute;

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
    /// Whether the shard's node has just started and is still recovering the shard. The node will
    /// then serve it without an operator's help.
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

impl Table {
    /// The shards that are lost, on a dead node, or out of service on a live one, in order. Shards
    /// that a node is still recovering are not among them: they will be back.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] if a node does not answer and is not declared dead yet;
    /// [`ClientError::Catalogue`].
    pub async fn missing_shards(&self) -> Result<Vec<MissingShard>, ClientError> {
        let (cached, deadline) = (self.cached(), self.cluster().deadline(None));
        let router = cached.refresh(&cached.router(), deadline).await?;
        let map = &router.map();
        let of_node = |(route, shards): (Arc<NodeRoute>, Vec<ShardIndex>)| async move {
            let mut outages = match route.dead {
                true => Vec::new(),
                false => self.inspect(&route, deadline).await?.out_of_service,
            };
            outages.retain(|outage| !outage.is_recovering);
            for shard in shards {
                let is_lost = map.shards[shard.0 as usize].replicas.iter().all(|r| r.lost);
                let why = match is_lost {
                    _ if outages.iter().any(|outage| outage.shard == shard) => continue,
                    true => Refusal::TableLost {
                        table: map.spec.name.clone(),
                    }
                    .to_string(),
                    false if route.dead => format!("node '{}' is dead: start it", route.name),
                    false => continue,
                };
                outages.push(ShardOutage {
                    shard,
                    why,
                    is_recovering: false,
                });
            }
            let missing = outages.into_iter().map(|o| MissingShard::of(&route, o));
            Ok::<Vec<_>, ClientError>(missing.collect())
        };
        let nodes = router.shards_by_node().into_iter();
        let mut missing = try_join_all(nodes.map(of_node)).await?.concat();
        missing.sort_by_key(|missing| missing.shard);
        Ok(missing)
    }

    /// Asks a node for its shards of the table.
    pub(super) async fn inspect(
        &self,
        route: &Arc<NodeRoute>,
        deadline: Instant,
    ) -> Result<Inspection, ClientError> {
        let (cached, table) = (self.cached(), self.id());
        let answer = match cached
            .ask_node(route, &NodeRequest::Inspect { table }, deadline)
            .await
        {
            // Nodes of releases up to 0.2.0 do not know `Inspect`. They answer `Describe`, but
            // refuse it while a shard is out of service.
            Err(ClientError::Refused(Refusal::Version { .. })) => {
                cached
                    .ask_node(route, &NodeRequest::Describe { table }, deadline)
                    .await?
            }
            answer => answer?,
        };
        match answer {
            NodeResponse::Inspected(inspection) => Ok(inspection),
            NodeResponse::Shards(served) => Ok(Inspection {
                served,
                out_of_service: Vec::new(),
                is_on_disk: true,
            }),
            other => Err(unexpected(route, &other)),
        }
    }
}
