//! Waiting until the rows of a table that was in memory are on its nodes' disks.

use std::time::{Duration, Instant};

use futures::future::try_join_all;
use mneme_proto::control::NodeRequest;
use mneme_proto::map::TableState;
use mneme_proto::refusal::Refusal;

use super::Table;
use crate::error::ClientError;
use crate::maps::patience::Patience;

impl Table {
    /// Waits until every node logs the table's pushes and has checkpoints of its earlier rows.
    pub(crate) async fn persisted(&self, deadline: Instant) -> Result<(), ClientError> {
        let cached = self.cached();
        let router = cached.refresh(&cached.router(), deadline).await?;
        if router.state != TableState::Mutable {
            return Ok(());
        }
        let table = router.table;
        let nodes = router.live_copies().into_iter();
        let nodes = Vec::from_iter(nodes.map(|(route, _)| route));
        let request = NodeRequest::Persist { table };
        let patience = &Patience::new(self.cluster(), None, Duration::ZERO);
        let mut asking = Vec::new();
        for node in &nodes {
            asking.push(cached.ask_node_patiently(node, &request, true, patience));
        }
        let answers = try_join_all(asking).await.map(drop);
        answers.map_err(|error| {
            ClientError::Refused(Refusal::table_state(
                router.name.clone(),
                "set to disk, but not all its rows are there yet",
                format!("its nodes go on; set it again to wait for them ({error})"),
            ))
        })
    }
}
