//! Control requests to the nodes of a table.

use std::sync::Arc;
use std::time::Instant;

use futures::future::join_all;
use mneme_proto::control::{NodeRequest, NodeResponse};

use super::CachedMap;
use crate::error::{ClientError, NodeFault, Unavailable, UnavailableKeys};
use crate::paths::frames::exchange::control;
use crate::retry::Backoff;
use crate::router::NodeRoute;

impl CachedMap {
    /// One control request to one node.
    pub(crate) async fn ask_node(
        &self,
        route: &Arc<NodeRoute>,
        request: &NodeRequest,
        deadline: Instant,
    ) -> Result<NodeResponse, ClientError> {
        let node = self.cluster.nodes.to(route);
        let answer = control(&node, self.cluster.config.path, request, deadline).await;
        answer.map_err(|fault| self.node_error(route, fault))
    }

    pub(crate) fn node_error(&self, route: &NodeRoute, fault: NodeFault) -> ClientError {
        match fault {
            NodeFault::Refused(refusal) => refusal.of_table(&self.router().name).into(),
            why => {
                let faults = vec![UnavailableKeys::new(Some(route), Vec::new(), why)];
                ClientError::Unavailable(Unavailable::new(self.router().name.clone(), faults))
            }
        }
    }

    /// Sends one request to several nodes, waits for all of them, and returns the first error.
    pub(crate) async fn ask_nodes(
        &self,
        routes: &[Arc<NodeRoute>],
        request: &NodeRequest,
        until: Instant,
    ) -> Result<(), ClientError> {
        let ask = |route| self.ask_node_with_retries(route, request, until);
        let mut answers = join_all(routes.iter().map(ask)).await.into_iter();
        answers.try_for_each(|answer| answer.map(drop))
    }

    /// Like `ask_node`, with retries. The request must be idempotent at the node.
    pub(crate) async fn ask_node_with_retries(
        &self,
        route: &Arc<NodeRoute>,
        request: &NodeRequest,
        until: Instant,
    ) -> Result<NodeResponse, ClientError> {
        self.cluster.budget.earn();
        let mut backoff = Backoff::default();
        loop {
            // The node's work may be slow, so each attempt may use all the remaining time.
            let error = match self.ask_node(route, request, until).await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            let again = match &error {
                ClientError::Refused(refusal) => refusal.is_transient(),
                ClientError::Unavailable(_) => true,
                _ => false,
            };
            match self.cluster.retry_pause(&mut backoff, until) {
                Some(pause) if again => tokio::time::sleep(pause).await,
                _ => return Err(error),
            }
        }
    }
}

/// The error for an answer of the wrong kind.
pub(crate) fn unexpected(route: &NodeRoute, answer: &NodeResponse) -> ClientError {
    ClientError::unexpected(format!("node '{}'", route.name), answer)
}
