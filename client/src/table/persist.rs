//! The settings that change how nodes store a table: durability and optimizer state.

use std::time::{Duration, Instant};

use futures::future::try_join_all;
use mneme_proto::control::NodeRequest;
use mneme_proto::map::TableState;
use mneme_proto::refusal::Refusal;

use super::Table;
use crate::error::ClientError;
use crate::maps::patience::Patience;

impl Table {
    /// Sends a request that may take long to each live node with a copy.
    async fn ask_copies(&self, request: &NodeRequest) -> Result<(), ClientError> {
        let cached = self.cached();
        let nodes = cached.router().live_copies();
        let patience = &Patience::new(self.cluster(), None, Duration::ZERO);
        let ask = |route| cached.ask_node_patiently(route, request, true, patience);
        try_join_all(nodes.iter().map(|(route, _)| ask(route)))
            .await
            .map(drop)
    }

    /// Checks that the nodes have the state of the optimizer that `options` name, or room for it.
    pub(crate) async fn check_state_room(
        &self,
        options: &[(String, String)],
    ) -> Result<(), ClientError> {
        let spec = self.spec().with_optimizer_of(options);
        let state_bytes = spec.map_err(Refusal::from)?.state_bytes();
        if state_bytes == 0 || self.state() != TableState::Mutable {
            return Ok(());
        }
        let table = self.id();
        let request = NodeRequest::CheckStateRoom { table, state_bytes };
        self.ask_copies(&request).await
    }

    /// Waits until every node logs the table's pushes and has checkpoints of its earlier rows.
    pub(crate) async fn persisted(&self, deadline: Instant) -> Result<(), ClientError> {
        let cached = self.cached();
        let router = cached.refresh(&cached.router(), deadline).await?;
        if router.state != TableState::Mutable {
            return Ok(());
        }
        let table = router.table;
        let answers = self.ask_copies(&NodeRequest::Persist { table }).await;
        answers.map_err(|error| {
            let state = "set to disk, but not all its rows are there yet";
            let remedy = format!("its nodes keep writing them; repeat the call to wait ({error})");
            Refusal::table_state(&router.name, state, remedy).into()
        })
    }
}
