//! Generations (table versions): sealing a mutable table, and publishing what was sealed or loaded
//! by one command, so that readers see all of it or nothing (I-8).

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mneme_host::clock;
use mneme_host::sort::SharedSort;
use mneme_proto::control::{
    CatalogueRequest, CatalogueResponse, NodeRequest, NodeResponse, SealedReplica, TableRef,
};
use mneme_proto::ids::TableGeneration;
use mneme_proto::publish::EraseStep;
use mneme_proto::refusal::Refusal;

use super::copies::Participants;
use crate::cluster::{done, unexpected};
use crate::error::ClientError;
use crate::limits::{SEAL_RENEWED_EVERY, made_within};
use crate::maps;
use crate::maps::patience::Patience;
use crate::router::{NodeRoute, Router};
use crate::table::Table;

#[mneme_macros::blocking]
impl Table {
    /// Checks that no restore of a snapshot has left the table incomplete.
    ///
    /// # Errors
    /// [`Refusal::TableState`] if one is under way or was interrupted.
    pub fn check_restored(&self) -> Result<(), Refusal> {
        self.cached().router().check_restored()
    }

    /// Copies a mutable table, as it is now, into a sealed generation and publishes it. Pushes
    /// are refused from then on.
    ///
    /// # Errors
    /// `Refusal::TableState`, `Refusal::Limit`, [`ClientError::Unavailable`]. After an error the
    /// table accepts pushes again.
    #[tracing::instrument(level = "debug", skip_all, fields(table = self.spec().name))]
    pub async fn seal(&self, deadline: Option<Duration>) -> Result<TableGeneration, ClientError> {
        self.check_restored()?;

        // Sealing copies all rows, so extend the deadline according to the table's size.
        let extra = made_within(self.describe().await?.bytes);
        let patience = &Patience::new(self.cluster(), deadline, extra);
        let (generation, router) = self
            .begin_generation(false, false, patience.until())
            .await?;
        let table = router.table;
        let nodes = Participants::new(self.cached(), router.live_copies());
        let request = NodeRequest::SealShards { table, generation };
        // An import may have emptied the table since the first check.
        let sealed = match router.check_restored() {
            Ok(()) => self.seal_on(&nodes, &request, patience).await,
            Err(incomplete) => Err(incomplete.into()),
        };
        let (published, forget) = match sealed {
            Ok(answers) => {
                let replicas = sealed_of(answers)?;
                let published = self
                    .publish_replicas(generation, replicas, patience.until())
                    .await;
                // Unless the catalogue refused, the generation may be published: keep it.
                let refused = matches!(published, Err(ClientError::Refused(_)));
                (published, refused)
            }
            Err(error) => (Err(error), true),
        };
        if forget {
            self.abandon(&nodes.routes(), generation).await;
        }
        published.map(|()| generation)
    }

    /// Has all nodes seal their shards. A node abandons a seal that is not renewed, so the request
    /// is repeated to the nodes that have finished until the slowest one has.
    async fn seal_on(
        &self,
        nodes: &Participants,
        request: &NodeRequest,
        patience: &Patience<'_>,
    ) -> Result<Vec<(Arc<NodeRoute>, NodeResponse)>, ClientError> {
        let cached = self.cached();
        let renew =
            |node| async move { cached.ask_nodes(&[node], request, patience.until()).await };
        let mut sealing = FuturesUnordered::new();
        for node in nodes.all() {
            sealing.push(nodes.ask(node, request.clone(), patience));
        }
        let mut renewing = FuturesUnordered::new();
        let mut answers = Vec::new();
        let mut failed = None;
        let mut due = tokio::time::interval(SEAL_RENEWED_EVERY);
        due.reset();
        // Wait for renewals too: one that arrived after the seal was abandoned would seal again.
        while !sealing.is_empty() || !renewing.is_empty() {
            tokio::select! {
                Some(sealed) = sealing.next() => match sealed {
                    Ok(answer) => answers.extend(answer),
                    Err(error) => failed = failed.or(Some(error)),
                },
                // The result is ignored: if a node has abandoned the seal, publishing reports it.
                Some(_) = renewing.next() => {}
                _ = due.tick(), if !sealing.is_empty() && failed.is_none() => {
                    for (node, _) in &answers {
                        renewing.push(renew(Arc::clone(node)));
                    }
                }
            }
        }
        failed.map_or(Ok(answers), Err)
    }

    /// Allocates a new generation, and returns it with the current router. With `stand_ins`, live
    /// nodes receive the rows that belong to dead ones.
    pub(crate) async fn begin_generation(
        &self,
        stand_ins: bool,
        is_erasure: bool,
        until: Instant,
    ) -> Result<(TableGeneration, Arc<Router>), ClientError> {
        let cached = self.cached();
        let table = TableRef::Id(self.id());
        let request = if is_erasure {
            self.erase_request(EraseStep::BeginLoad)
        } else {
            CatalogueRequest::BeginLoad { table, stand_ins }
        };
        match cached.ask(request, until).await? {
            CatalogueResponse::Load { generation, map } => {
                Ok((generation, cached.store(Router::new(&map)?)?))
            }
            other => Err(unexpected(&other)),
        }
    }

    pub(crate) async fn publish_replicas(
        &self,
        generation: TableGeneration,
        replicas: Vec<SealedReplica>,
        until: Instant,
    ) -> Result<(), ClientError> {
        let cached = self.cached();
        let table = self.id();
        let request = CatalogueRequest::Publish {
            table,
            generation,
            replicas,
        };
        done(cached.ask(request, until).await?)?;
        self.fetch_published(until).await;
        Ok(())
    }

    /// Refreshes the map, so that this client reads what it has published. Other clients learn of
    /// the change through their catalogue watch.
    pub(super) async fn fetch_published(&self, until: Instant) {
        if let Err(error) = self.cached().fetch(until).await {
            tracing::debug!(%error, "published, and no newer map yet");
        }
    }

    pub(crate) async fn abandon(&self, nodes: &[Arc<NodeRoute>], generation: TableGeneration) {
        let until = clock::now() + self.cluster().config.deadline;
        let table = self.id();
        let request = NodeRequest::AbandonLoad { table, generation };
        let live = Vec::from_iter(nodes.iter().filter(|node| !node.dead).cloned());
        // A node that cannot be reached discards the load by itself after a while.
        if let Err(error) = self.cached().ask_nodes(&live, &request, until).await {
            tracing::debug!(%error, "a load was not abandoned on every node");
        }
    }
}

/// The replicas that nodes say they have sealed.
pub(crate) fn sealed_of(
    answers: Vec<(Arc<NodeRoute>, NodeResponse)>,
) -> Result<Vec<SealedReplica>, ClientError> {
    let mut replicas = Vec::new();
    for (route, answer) in answers {
        match answer {
            NodeResponse::Sealed(mine) => replicas.extend(mine),
            other => return Err(maps::nodes::unexpected(&route, &other)),
        }
    }
    replicas.shared_sort_by_key(|replica| (replica.shard, replica.node));
    Ok(replicas)
}
