//! Publishes versions of several tables by one compare-and-swap in the catalogue (I-8).

use std::time::{Duration, Instant};

use mneme_proto::control::CatalogueRequest;
use mneme_proto::publish::Switch;
use mneme_proto::refusal::Refusal;

use crate::client::Client;
use crate::cluster::done;
use crate::error::ClientError;
use crate::table::Table;

#[mneme_macros::blocking]
impl Client {
    /// Whether the cluster has this version, or a later one.
    #[doc(hidden)]
    pub async fn has_cluster_version(&self, version: u32) -> Result<bool, ClientError> {
        Ok(self.maintenance_status().await?.version >= version)
    }

    /// Refuses `what` unless the cluster has this version, or a later one.
    #[doc(hidden)]
    pub async fn check_cluster_version(&self, what: &str, version: u32) -> Result<(), ClientError> {
        if self.has_cluster_version(version).await? {
            return Ok(());
        }
        Err(Refusal::needs_cluster_version(what, version).into())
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

/// Applies one switch for each of `tables`, whose maps were just fetched.
pub(super) async fn switch_all(
    tables: &[Table],
    switches: Vec<Switch>,
    until: Instant,
) -> Result<(), ClientError> {
    let Some(first) = tables.first() else {
        return Ok(());
    };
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
