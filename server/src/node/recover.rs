//! The task that recovers a node's tables after its start, and puts each into service.

use std::sync::Arc;

use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinSet;

use super::Node;
use super::holdings::Recovered;
use crate::limits::RETRY_PAUSE;

impl Node {
    /// Recovers table after table. Those that wait for the catalogue do not hold the next one up.
    pub(crate) async fn recover(self: Arc<Self>) {
        let (done, recovered) = unbounded_channel();
        let (mut beside, node) = (JoinSet::new(), Arc::clone(&self));
        beside.spawn(async move { node.holdings.recovery.tell_progress().await });
        beside.spawn(Arc::clone(&self).serve_recovered(recovered));
        for table in self.holdings.tables_to_recover().await {
            let shards = until_done(|| self.holdings.recover(table)).await;
            // The receiver ends only with the node.
            let _ = done.send((table, shards));
        }
        drop(done);
        while beside.join_next().await.is_some() {}
    }

    async fn serve_recovered(self: Arc<Self>, mut tables: UnboundedReceiver<(TableId, Recovered)>) {
        let holdings = &self.holdings;
        while let Some((table, shards)) = tables.recv().await {
            // Who began a seal has lost this node's answer: it is given up like any idle one.
            for seal in holdings.hold_recovered(table, shards).await {
                drop(holdings.loads.copying((table, seal)));
            }
            until_done(|| holdings.follow_change(table)).await;
            holdings.recovery.end(table);
        }
    }
}

async fn until_done<T, F: Future<Output = Result<T, Refusal>>>(step: impl Fn() -> F) -> T {
    let mut pause = RETRY_PAUSE[0];
    loop {
        match step().await {
            Ok(done) => return done,
            Err(refusal) => tracing::warn!(%refusal, "the recovery of a table waits"),
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(RETRY_PAUSE[1]);
    }
}
