//! Has the nodes of a table check its files, and write the damaged ones again.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use mneme_host::clock;
use mneme_host::sort::SharedSort;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::refusal::Refusal;

use super::Table;
use crate::error::ClientError;
use crate::limits::{LONG_WORK_MAX, SCRUB_PROBE_PAUSE};
use crate::maps::nodes::unexpected;
use crate::router::NodeRoute;

/// The result of [`Table::scrub`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScrubReport {
    /// The nodes that have files of the table, by name.
    pub nodes: Vec<ScrubbedNode>,
}

/// What one node has found.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct ScrubbedNode {
    /// The node's name.
    pub node: String,
    /// The number of files that it has checked.
    pub files: u64,
    /// Their size.
    pub bytes: u64,
    /// One line for each damaged or missing file that was written again.
    pub repaired: Vec<String>,
    /// One line for each file that is still damaged, and for each shard that is out of service.
    pub damaged: Vec<String>,
    /// Why the node's files were not checked, if so.
    pub failure: Option<String>,
}

impl ScrubReport {
    /// Whether every node has checked its files, and no damage remains.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        let is_intact = |node: &ScrubbedNode| node.damaged.is_empty() && node.failure.is_none();
        self.nodes.iter().all(is_intact)
    }
}

#[mneme_macros::blocking]
impl Table {
    /// Has every node read the table's sealed files and checkpoints from its disk, and write the
    /// damaged ones again from memory or from another copy. It needs the grant `admin`.
    ///
    /// The call takes as long as the nodes need. `deadline` bounds only how long the catalogue or
    /// a node may be silent. A node that is dead or does not answer is in the report, with its
    /// [`ScrubbedNode::failure`].
    ///
    /// # Errors
    /// [`Refusal::NotPermitted`]; [`Refusal::UnknownTable`]; [`ClientError::Catalogue`].
    #[tracing::instrument(level = "debug", skip_all, fields(table = self.spec().name))]
    pub async fn scrub(&self, deadline: Option<Duration>) -> Result<ScrubReport, ClientError> {
        let cached = self.cached();
        let until = self.cluster().deadline(deadline);
        let router = cached.fetch(until).await?;
        let listed = router.copies_by_node(|_, _| true).into_iter();
        let mut routes: Vec<_> = listed.map(|(route, _)| route).collect();
        let removed = self.list_removed(until).await?;
        for copy in removed.iter().filter(|copy| !copy.node.dead) {
            routes.push(Arc::new(NodeRoute::of(&copy.node, None, Vec::new())));
        }
        routes.shared_sort_by(|a, b| a.name.cmp(&b.name));
        routes.dedup_by_key(|route| route.id);
        let scrub = |route| self.scrub_node(route, deadline);
        let nodes = try_join_all(routes.iter().map(scrub)).await?;
        Ok(ScrubReport { nodes })
    }

    async fn scrub_node(
        &self,
        route: &Arc<NodeRoute>,
        deadline: Option<Duration>,
    ) -> Result<ScrubbedNode, ClientError> {
        let mut node = ScrubbedNode {
            node: route.name.to_string(),
            ..ScrubbedNode::default()
        };
        if route.dead {
            node.failure = Some("it is dead".into());
            return Ok(node);
        }
        let request = NodeRequest::Scrub { table: self.id() };
        let scrubbing = async {
            self.probe(route, deadline).await?;
            let until = clock::now() + LONG_WORK_MAX;
            self.cached().ask_node(route, &request, until).await
        };
        let probing = async {
            loop {
                tokio::time::sleep(SCRUB_PROBE_PAUSE).await;
                if let Err(error) = self.probe(route, deadline).await {
                    break error;
                }
            }
        };
        let answer = tokio::select! {
            biased;
            answer = scrubbing => answer,
            error = probing => Err(error),
        };
        match answer {
            Ok(NodeResponse::Scrubbed(report)) => {
                node.files = report.files;
                node.bytes = report.bytes;
                node.repaired = report.repaired;
                node.damaged = report.damaged;
            }
            Ok(other) => return Err(unexpected(route, &other)),
            Err(error @ ClientError::Refused(Refusal::NotPermitted { .. })) => return Err(error),
            Err(error) => node.failure = Some(error.to_string()),
        }
        Ok(node)
    }

    /// Fails if a node does not answer within `deadline`.
    async fn probe(
        &self,
        route: &Arc<NodeRoute>,
        deadline: Option<Duration>,
    ) -> Result<(), ClientError> {
        let request = NodeRequest::Inspect { table: self.id() };
        let until = self.cluster().deadline(deadline);
        let asked = self.cached().ask_node_with_retries(route, &request, until);
        match asked.await {
            Ok(_) | Err(ClientError::Refused(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
