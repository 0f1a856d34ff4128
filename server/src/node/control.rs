//! Control requests that take long enough to be worked on in the background: loads, seals, scans,
//! descriptions.

use mneme_net::Principal;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;

use super::Node;

impl Node {
    /// Works on a control request of `peer`, other than those about sessions.
    ///
    /// # Errors
    /// The request's refusal.
    pub(crate) async fn answer_control(
        &self,
        peer: &Principal,
        request: NodeRequest,
    ) -> Result<NodeResponse, Refusal> {
        match request {
            NodeRequest::BeginLoad {
                table,
                generation,
                shards,
            } => self.loads.begin_load(peer, table, generation, shards).await,
            NodeRequest::FinishLoad { table, generation } => {
                self.loads.finish_load(table, generation).await
            }
            NodeRequest::AbandonLoad { table, generation } => {
                self.loads.abandon_load(table, generation).await
            }
            NodeRequest::SealShards { table, generation } => {
                self.loads.seal_shards(table, generation).await
            }
            NodeRequest::Scan {
                table,
                shard,
                generation,
                cursor,
                rows_max,
            } => self.scan(table, shard, generation, cursor, rows_max).await,
            NodeRequest::Describe { table } => self.describe(table).await,
            NodeRequest::Replaced { table } => self.holdings.describe_replaced(table).await,
            NodeRequest::Persist { table } => self.holdings.persist(table).await,
            NodeRequest::OpenSessions { .. }
            | NodeRequest::VoidSequence { .. }
            | NodeRequest::ResolveSequence { .. }
            | NodeRequest::RefreshTable { .. }
            | NodeRequest::PoolAccess
            | NodeRequest::PoolRenew { .. }
            | NodeRequest::PoolAttach { .. }
            | NodeRequest::Rdma(_)
            | NodeRequest::LocalAccess
            | NodeRequest::LocalHello { .. }
            | NodeRequest::Renew { .. }
            | NodeRequest::Attach { .. } => Err(Refusal::Internal {
                why: "sessions and links belong to the serving thread".into(),
            }),
        }
    }

    async fn describe(&self, table: TableId) -> Result<NodeResponse, Refusal> {
        let table = self.holdings.table(table).await?;
        table.check_in_service()?;
        let pools = self.pools();
        let mutable = table
            .shards()
            .map(|(s, m)| (s, pools.describe_mutable(m.core().rows())));
        let sealed = table
            .sealed
            .get(&table.generation)
            .into_iter()
            .flat_map(|set| set.iter());
        let sealed = sealed.map(|(shard, sealed)| (*shard, pools.describe_sealed(sealed)));
        Ok(NodeResponse::Shards(mutable.chain(sealed).collect()))
    }
}
