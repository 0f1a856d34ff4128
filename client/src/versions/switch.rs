//! Publishes versions of several tables by one compare-and-swap in the catalogue (I-8).

use std::time::{Duration, Instant};

use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::publish::{Switch, check_published};
use mneme_proto::refusal::Refusal;
use mneme_proto::version::CLUSTER_VERSION_FOURTH;

use crate::client::Client;
use crate::cluster::{ClusterLinks, done, unexpected};
use crate::error::ClientError;
use crate::table::Table;

#[mneme_macros::blocking]
impl Client {
    /// Whether the cluster has this version, or a later one.
    #[doc(hidden)]
    pub async fn has_cluster_version(&self, version: u32) -> Result<bool, ClientError> {
        has_version(self.cluster(), version).await
    }

    /// Publishes all these versions, or none.
    #[doc(hidden)]
    #[blocking(uninterrupted)]
    pub async fn publish_all(
        &self,
        switches: Vec<Switch>,
        deadline: Option<Duration>,
    ) -> Result<(), ClientError> {
        let mut tables = Vec::new();
        for switch in &switches {
            tables.push(self.table_by_id(switch.table).await?);
        }
        switch_all(&tables, switches, self.cluster().deadline(deadline)).await
    }
}

async fn has_version(cluster: &ClusterLinks, version: u32) -> Result<bool, ClientError> {
    let with_rebalance = false;
    let request = CatalogueRequest::ListMoves { with_rebalance };
    match cluster.ask(request, cluster.deadline(None)).await {
        Ok(CatalogueResponse::Maintenance(status)) => Ok(status.version >= version),
        Ok(other) => Err(unexpected(&other)),
        // A cluster of release 0.2.0 has no version.
        Err(ClientError::Refused(Refusal::Version { .. })) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Applies one switch for each of `tables`, whose maps were just fetched.
pub(super) async fn switch_all(
    tables: &[Table],
    switches: Vec<Switch>,
    until: Instant,
) -> Result<(), ClientError> {
    let Some(first) = tables.first() else {
        return Ok(());
    };
    if !has_version(first.cluster(), CLUSTER_VERSION_FOURTH).await? {
        return switch_in_turn(tables, switches, until).await;
    }
    let request = CatalogueRequest::PublishAll(switches);
    done(match tables {
        [only] => only.cached().ask(request, until).await?,
        _ => first.cluster().ask(request, until).await?,
    })?;
    for table in tables {
        table.fetch_published(until).await;
    }
    Ok(())
}

/// The fallback for an older catalogue: this client checks the versions, publishes the tables one
/// by one, and rolls back after a failure.
async fn switch_in_turn(
    tables: &[Table],
    switches: Vec<Switch>,
    until: Instant,
) -> Result<(), ClientError> {
    for (table, switch) in tables.iter().zip(&switches) {
        let router = table.cached().router();
        check_published(&router.spec, router.generation, switch.from)?;
    }
    for (at, (table, switch)) in tables.iter().zip(switches).enumerate() {
        let publishing = table.publish_replicas(switch.to, switch.replicas, until);
        if let Err(error) = publishing.await {
            // The publish may only have lost its reply.
            table.fetch_published(table.cluster().deadline(None)).await;
            if table.cached().router().generation == switch.to {
                continue;
            }
            for table in &tables[..at] {
                if let Err(error) = table.rollback(None).await {
                    tracing::warn!("table '{}' keeps its new version: {error}", table.name());
                }
            }
            return Err(error);
        }
    }
    Ok(())
}
