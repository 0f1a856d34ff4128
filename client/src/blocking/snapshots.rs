//! Repositories for blocking callers, and the requests to nodes that `mneme_admin` sends.

use std::time::Duration;

use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::map::TableMap;
use mneme_proto::repository::{Repository, RepositoryChange};

use super::{Client, Loader, Table};
use crate::error::{ClientError, NodeFault};
use crate::snapshots::Node;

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
        self.drive(self.inner.live_nodes())
    }

    /// Sends requests at once, and returns the answer to each. It fails only if it is interrupted.
    #[doc(hidden)]
    pub fn ask_nodes(
        &self,
        requests: &[(&Node, NodeRequest)],
        timeout: Duration,
    ) -> Result<Vec<Result<NodeResponse, NodeFault>>, ClientError> {
        self.drive(async { Ok(self.inner.ask_nodes(requests, timeout).await) })
    }
}

impl Table {
    /// The table's current map, and the nodes that serve its shards under that map.
    #[doc(hidden)]
    pub fn serving_nodes(&self) -> Result<(TableMap, Vec<Node>), ClientError> {
        self.drive(self.inner.serving_nodes())
    }
}

impl Loader {
    /// The nodes that make copies of the version.
    #[doc(hidden)]
    #[must_use]
    pub fn nodes(&self) -> Vec<Node> {
        self.inner.nodes()
    }
}
