//! Repositories for blocking callers, and the requests to nodes that `mneme_admin` sends.

use std::time::Duration;

use futures::future::join_all;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::ids::ShardIndex;
use mneme_proto::map::TableMap;
use mneme_proto::repository::{Repository, RepositoryChange};

use super::{Client, Loader, Table};
use crate::error::{ClientError, NodeFault};
use crate::snapshots::NodeShards;

/// A node, and the shards of a table that it is asked about.
#[doc(hidden)]
#[derive(Debug, Clone)]
pub struct Node(NodeShards);

impl Node {
    /// The node's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0.route.name
    }

    /// The shards, in ascending order.
    #[must_use]
    pub fn shards(&self) -> &[ShardIndex] {
        &self.0.shards
    }
}

impl Client {
    /// See [`crate::Client::repositories`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn repositories(&self) -> Result<Vec<Repository>, ClientError> {
        self.drive(self.inner.repositories())
    }

    /// See [`crate::Client::read_only_repositories`].
    ///
    /// # Errors
    /// [`ClientError::Catalogue`].
    pub fn read_only_repositories(&self) -> Result<Vec<String>, ClientError> {
        self.drive(self.inner.read_only_repositories())
    }

    /// Sets whether a repository is read-only.
    #[doc(hidden)]
    pub fn set_read_only(&self, repository: &str, read_only: bool) -> Result<(), ClientError> {
        self.drive(self.inner.set_read_only(repository, read_only))
    }

    /// See [`crate::Client::change_repository`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn change_repository(&self, change: RepositoryChange) -> Result<(), ClientError> {
        self.drive(self.inner.change_repository(change))
    }

    /// The nodes that are alive.
    #[doc(hidden)]
    pub fn live_nodes(&self) -> Result<Vec<Node>, ClientError> {
        let nodes = self.drive(self.inner.live_nodes())?;
        Ok(nodes.into_iter().map(Node).collect())
    }

    /// Sends requests at once, and returns the answer to each. It fails only if it is interrupted.
    #[doc(hidden)]
    pub fn ask_nodes(
        &self,
        requests: &[(&Node, NodeRequest)],
        timeout: Duration,
    ) -> Result<Vec<Result<NodeResponse, NodeFault>>, ClientError> {
        let mut asking = Vec::new();
        for (node, request) in requests {
            asking.push(node.0.ask(self.inner.cluster(), request, timeout));
        }
        self.drive(async { Ok(join_all(asking).await) })
    }
}

impl Table {
    /// The table's current map, and the nodes that serve its shards under that map.
    #[doc(hidden)]
    pub fn serving_nodes(&self) -> Result<(TableMap, Vec<Node>), ClientError> {
        let (map, nodes) = self.drive(self.inner.serving_nodes())?;
        Ok((map, nodes.into_iter().map(Node).collect()))
    }
}

impl Loader {
    /// The nodes that make copies of the version.
    #[doc(hidden)]
    #[must_use]
    pub fn nodes(&self) -> Vec<Node> {
        self.inner.nodes().into_iter().map(Node).collect()
    }
}
