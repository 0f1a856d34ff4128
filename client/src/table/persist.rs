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
    pub(crate) async fn ask_copies(&self, request: &NodeRequest) -> Result<(), ClientError> {
        let cached = self.cached();
        let router = cached.router();
        let nodes = Vec::from_iter(router.live_copies().into_iter().map(|(route, _)| route));
        let patience = &Patience::new(self.cluster(), None, Duration::ZERO);
        let mut asking = Vec::new();
        for node in &nodes {
            asking.push(cached.ask_node_patiently(node, request, true, patience));
        }
        try_join_all(asking).await.map(drop)
    }

    /// Checks that the nodes have the state of the optimizer that `options` name, or room for it.
    pub(crate) async fn check_state_room(
        &self,
        options: &[(String, String)],
    ) -> Result<(), ClientError> {
        let spec = self.spec();
        let state_bytes = spec
            .with_optimizer_of(options)
            .map_err(Refusal::from)?
            .state_bytes();
        if state_bytes == 0 || self.state() != TableState::Mutable {
            return Ok(());
        }
        self.ask_copies(&NodeRequest::CheckStateRoom {
            table: self.id(),
            state_bytes,
        })
        .await
    }

    /// Waits until every node logs the table's pushes and has checkpoints of its earlier rows.
    pub(crate) async fn persisted(&self, deadline: Instant) -> Result<(), ClientError> {
        let cached = self.cached();
        let router = cached.refresh(&cached.router(), deadline).await?;
        if router.state != TableState::Mutable {
            return Ok(());
        }
        let answers = self
            .ask_copies(&NodeRequest::Persist {
                table: router.table,
            })
            .await;
        answers.map_err(|error| {
            ClientError::Refused(Refusal::table_state(
                router.name.clone(),
                "set to disk, but not all its rows are there yet",
                format!("its nodes go on; set it again to wait for them ({error})"),
            ))
        })
    }
}
