//! The cluster's repositories, and the requests to nodes by which `mneme_admin` takes and restores
//! snapshots.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, NodeRequest, NodeResponse};
use mneme_proto::ids::ShardIndex;
use mneme_proto::map::TableMap;
use mneme_proto::refusal::Refusal;
use mneme_proto::repository::{Repository, RepositoryChange};

use crate::client::Client;
use crate::cluster::{ClusterLinks, done, unexpected};
use crate::error::{ClientError, NodeFault};
use crate::limits::NODE_CHECKED_EVERY;
use crate::maps::patience::Patience;
use crate::paths::frames::exchange::control;
use crate::retry::Backoff;
use crate::router::{NodeRoute, Router};
use crate::table::Table;

#[mneme_macros::blocking]
impl Client {
    /// The repositories that this client may read, ordered by name.
    ///
    /// # Errors
    /// [`ClientError::Catalogue`].
    pub async fn repositories(&self) -> Result<Vec<Repository>, ClientError> {
        match self
            .ask_catalogue(CatalogueRequest::ListRepositories)
            .await?
        {
            CatalogueResponse::Repositories(all) => Ok(all),
            other => Err(unexpected(&other)),
        }
    }

    /// The names of those [`Client::repositories`] that are read-only: nodes neither write nor
    /// delete snapshots there.
    ///
    /// # Errors
    /// [`ClientError::Catalogue`].
    pub async fn read_only_repositories(&self) -> Result<Vec<String>, ClientError> {
        match self.ask_catalogue(CatalogueRequest::ListReadOnly).await? {
            CatalogueResponse::ReadOnly(all) => Ok(all),
            other => Err(unexpected(&other)),
        }
    }

    /// Sets whether a repository is read-only.
    #[blocking(hidden)]
    pub(crate) async fn set_read_only(
        &self,
        repository: &str,
        read_only: bool,
    ) -> Result<(), ClientError> {
        let repository = repository.to_owned();
        let request = CatalogueRequest::SetReadOnly {
            repository,
            read_only,
        };
        self.ask_catalogue(request).await.map(drop)
    }

    /// Adds or removes a repository, or changes a grant on it.
    ///
    /// # Errors
    /// [`Refusal::PermissionDenied`] unless this client is an admin of the cluster;
    /// [`Refusal::Schema`]; [`ClientError::Catalogue`].
    pub async fn change_repository(&self, change: RepositoryChange) -> Result<(), ClientError> {
        let request = CatalogueRequest::ChangeRepository(change);
        done(self.ask_catalogue(request).await?)
    }

    /// The nodes that are alive.
    #[blocking(hidden)]
    pub(crate) async fn live_nodes(&self) -> Result<Vec<Node>, ClientError> {
        let nodes = self.status().await?.nodes.into_iter();
        let alive = nodes.filter(|node| node.alive).map(|node| Node {
            route: Arc::new(NodeRoute::of(
                &node.entry,
                node.entry.media.first(),
                Vec::new(),
            )),
            table: None,
            shards: Vec::new(),
        });
        Ok(alive.collect())
    }

    /// Sends requests at once, and returns the answer to each.
    #[doc(hidden)]
    pub async fn ask_nodes(
        &self,
        requests: &[(&Node, NodeRequest)],
        timeout: Duration,
    ) -> Vec<Result<NodeResponse, NodeFault>> {
        let mut asking = Vec::new();
        for (node, request) in requests {
            asking.push(node.ask(self.cluster(), request, timeout));
        }
        join_all(asking).await
    }
}

/// A node, and the shards of a table that it is asked about.
#[doc(hidden)]
#[derive(Debug, Clone)]
pub struct Node {
    pub(crate) route: Arc<NodeRoute>,
    pub(crate) table: Option<Table>,
    pub(crate) shards: Vec<ShardIndex>,
}

#[mneme_macros::blocking]
impl Table {
    /// The table's current map, and the nodes that serve its shards under that map.
    #[doc(hidden)]
    pub async fn serving_nodes(&self) -> Result<(TableMap, Vec<Node>), ClientError> {
        let cached = self.cached();
        let until = self.cluster().deadline(None);
        let mut router = cached.served(cached.fetch(until).await?, until).await?;
        let is_led = |router: &Router| (0..router.shards()).all(|s| router.node(s).is_some());
        if !is_led(&router) {
            // A fail-over is under way.
            let _ = tokio::time::timeout_at(until.into(), cached.until(is_led)).await;
            router = cached.router();
        }
        for shard in 0..router.shards() {
            let route = router.primary(shard)?;
            if route.dead {
                return Err(cached.node_error(route, NodeFault::Dead));
            }
        }
        let nodes = router.shards_by_node().into_iter();
        let nodes = nodes.map(|(route, shards)| Node {
            route,
            table: Some(self.clone()),
            shards,
        });
        Ok((router.map(), nodes.collect()))
    }
}

impl Node {
    /// The node's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.route.name
    }

    /// The shards, in ascending order.
    #[must_use]
    pub fn shards(&self) -> &[ShardIndex] {
        &self.shards
    }

    /// Sends a request, and waits until `timeout` or until the catalogue knows that the node's
    /// process has ended. The request is repeated only if the node has refused it for the moment.
    async fn ask(
        &self,
        cluster: &ClusterLinks,
        request: &NodeRequest,
        timeout: Duration,
    ) -> Result<NodeResponse, NodeFault> {
        let has_ended = |now: &Router| {
            let mut same = now.nodes.iter().filter(|node| node.id == self.route.id);
            same.any(|node| node.dead || node.incarnation > self.route.incarnation)
        };
        let ended = async {
            match &self.table {
                Some(table) => table.cached().until(has_ended).await,
                None => self.until_ended(cluster).await,
            }
        };
        tokio::select! {
            biased;
            answer = self.ask_with_retries(cluster, request, timeout) => answer,
            () = ended => Err(NodeFault::Dead),
        }
    }

    /// Returns when the catalogue says that the node's process has ended. The link to the node
    /// would time out only after most of a minute.
    async fn until_ended(&self, cluster: &ClusterLinks) {
        loop {
            tokio::time::sleep(NODE_CHECKED_EVERY).await;
            let status = cluster.ask(CatalogueRequest::Status, cluster.deadline(None));
            let Ok(CatalogueResponse::Status(status)) = status.await else {
                continue;
            };
            let mut same = status
                .nodes
                .iter()
                .filter(|n| n.entry.node == self.route.id);
            if same.any(|node| !node.alive || node.entry.incarnation > self.route.incarnation) {
                return;
            }
        }
    }

    async fn ask_with_retries(
        &self,
        cluster: &ClusterLinks,
        request: &NodeRequest,
        timeout: Duration,
    ) -> Result<NodeResponse, NodeFault> {
        let link = cluster.nodes.to(&self.route);
        let mut backoff = Backoff::default();
        let mut retried_until = None;
        cluster.budget.earn();
        loop {
            let patience = Patience::new(cluster, Some(timeout), Duration::ZERO);
            let ask = |until| control(&link, cluster.config.path, request, until);
            let refusal = match patience.run(std::slice::from_ref(&self.route), ask).await? {
                Ok(answer) => return Ok(answer),
                Err(NodeFault::Refused(refusal)) => refusal,
                Err(fault) => return Err(fault),
            };
            let passes = refusal.is_transient() || matches!(refusal, Refusal::WrongEpoch { .. });
            let deadline = *retried_until.get_or_insert_with(|| cluster.deadline(None));
            match cluster.retry_pause(&mut backoff, deadline) {
                Some(pause) if passes => tokio::time::sleep(pause).await,
                _ => return Err(NodeFault::Refused(refusal)),
            }
        }
    }
}
