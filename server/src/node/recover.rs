//! The task that recovers a node's tables after its start, and puts each into service.

use std::sync::Arc;

use mneme_proto::ids::TableId;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinSet;

use super::Node;
use super::holdings::Recovered;
use super::watch::until_done;
use crate::limits::TABLES_AT_ONCE;

impl Node {
    /// Recovers table after table. Those that wait for the catalogue do not hold the next one up.
    pub(crate) async fn recover(self: Arc<Self>) {
        let (done, recovered) = unbounded_channel();
        let (mut beside, node) = (JoinSet::new(), Arc::clone(&self));
        beside.spawn(async move { node.holdings.recovery.tell_progress().await });
        beside.spawn(Arc::clone(&self).serve_recovered(recovered));
        for table in self.holdings.tables_to_recover().await {
            let shards =
                until_done("the recovery of a table", || self.holdings.recover(table)).await;
            // The receiver ends only with the node.
            let _ = done.send((table, shards));
        }
        drop(done);
        while beside.join_next().await.is_some() {}
    }

    async fn serve_recovered(self: Arc<Self>, mut tables: UnboundedReceiver<(TableId, Recovered)>) {
        let (holdings, mut serving) = (&self.holdings, JoinSet::new());
        while let Some((table, shards)) = tables.recv().await {
            // Who began a seal has lost this node's answer: it is given up like any idle one.
            for seal in holdings.hold_recovered(table, shards).await {
                drop(holdings.loads.copying((table, seal)));
            }
            if serving.len() == TABLES_AT_ONCE {
                serving.join_next().await;
            }
            let node = Arc::clone(&self);
            serving.spawn(async move {
                node.follow_table(table).await;
                node.holdings.recovery.end(table);
            });
        }
        while serving.join_next().await.is_some() {}
    }
}
