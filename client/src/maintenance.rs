//! The upkeep of a cluster: repairs, drains, rebalancing, settings and upgrades.

use mneme_proto::backup::CatalogueBackup;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::maintenance::{Maintenance, MaintenanceStatus, StopObstacle};
use mneme_proto::table_options::TableOptions;

use crate::client::Client;
use crate::cluster::unexpected;
use crate::error::ClientError;
use crate::options::ChangeReport;

#[mneme_macros::blocking]
impl Client {
    /// Returns the running and planned repairs and moves of replicas, the cluster's settings, and
    /// its processes' versions. Moves are listed only for tables that this client may read.
    ///
    /// # Errors
    /// [`ClientError::Catalogue`].
    pub async fn maintenance_status(&self) -> Result<MaintenanceStatus, ClientError> {
        let with_rebalance = false;
        self.ask_status(CatalogueRequest::ListMoves { with_rebalance })
            .await
    }

    /// Like [`Client::maintenance_status`], with the moves that a rebalancing would add. It changes
    /// nothing.
    ///
    /// # Errors
    /// [`ClientError::Catalogue`].
    pub async fn plan_rebalance(&self) -> Result<MaintenanceStatus, ClientError> {
        let with_rebalance = true;
        self.ask_status(CatalogueRequest::ListMoves { with_rebalance })
            .await
    }

    /// Begins or ends a drain or a rebalancing, changes the cluster's settings, or finalizes an
    /// upgrade. It returns at once; the catalogue carries the moves out. It needs the role `admin`.
    ///
    /// ```no_run
    /// # async fn drain(client: mneme_client::Client) -> Result<(), mneme_client::ClientError> {
    /// use mneme_client::Maintenance;
    ///
    /// let node = "n3".into();
    /// let drains = true;
    /// let status = client.maintain(Maintenance::Drain { node, drains }).await?;
    /// println!("{} groups of shards will move", status.moves.len());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`ClientError::Refused`] for an unknown node, a bandwidth that is too low, and an upgrade
    /// that some process has not had; [`ClientError::Catalogue`].
    pub async fn maintain(&self, change: Maintenance) -> Result<MaintenanceStatus, ClientError> {
        self.ask_status(CatalogueRequest::Maintain(change)).await
    }

    /// Sets whether the cluster evens out its primaries after a node has returned, as it does by
    /// default. It needs the role `admin`.
    ///
    /// # Errors
    /// [`ClientError::Refused`]; [`ClientError::Catalogue`].
    pub async fn set_even_primaries(&self, evens: bool) -> Result<MaintenanceStatus, ClientError> {
        self.ask_status(CatalogueRequest::EvenPrimaries(evens))
            .await
    }

    /// Lists the tables that would have an unserved shard if this node stopped, or whose copies
    /// are returning to another node. If the list is empty, the node can stop safely. The call
    /// needs the role `admin`.
    ///
    /// # Errors
    /// [`ClientError::Refused`] for an unknown node; [`ClientError::Catalogue`].
    pub async fn stop_obstacles(&self, node: &str) -> Result<Vec<StopObstacle>, ClientError> {
        let cluster = self.cluster();
        let node = node.into();
        let request = CatalogueRequest::Stoppable { node };
        match self.ask_catalogue(request).await? {
            CatalogueResponse::StopObstacles(mut obstacles) => {
                for obstacle in obstacles.iter_mut().filter(|_| !cluster.full_names) {
                    take_tenant(&mut obstacle.table);
                }
                Ok(obstacles)
            }
            other => Err(unexpected(&other)),
        }
    }

    /// The catalogue's state that nodes do not record: tenants, quotas, repositories, settings and
    /// drains, and the grants of all tables. `mneme_admin::backup` writes it to a file. It needs
    /// the role `admin`.
    ///
    /// # Errors
    /// [`ClientError::Refused`] while the catalogue awaits a rebuild; [`ClientError::Catalogue`].
    pub async fn catalogue_backup(&self) -> Result<CatalogueBackup, ClientError> {
        match self.ask_catalogue(CatalogueRequest::Backup).await? {
            CatalogueResponse::Backup(backup) => Ok(*backup),
            other => Err(unexpected(&other)),
        }
    }

    /// Has each node move the table's rows to new regions, while pulls and pushes go on. That gives
    /// back the memory of deleted rows, and takes the rows away from a former reader that still has
    /// them mapped. It returns when the nodes have begun; [`Client::maintenance_status`] shows the
    /// progress. It needs the grant `admin`.
    ///
    /// # Errors
    /// As [`Client::set_table`].
    pub async fn relocate_table(&self, name: &str) -> Result<ChangeReport, ClientError> {
        let relocate = (TableOptions::RELOCATE.into(), true.to_string());
        self.set_table_with_report(name, &[relocate]).await
    }

    async fn ask_status(
        &self,
        request: CatalogueRequest,
    ) -> Result<MaintenanceStatus, ClientError> {
        match self.ask_catalogue(request).await? {
            CatalogueResponse::Maintenance(mut status) => {
                for group in &mut status.moves {
                    group.tenant = take_tenant(&mut group.table);
                }
                Ok(status)
            }
            other => Err(unexpected(&other)),
        }
    }
}

/// Takes the tenant out of `TENANT/TABLE`.
fn take_tenant(name: &mut String) -> Option<String> {
    let (tenant, bare) = name.split_once('/')?;
    let tenant = tenant.to_owned();
    *name = bare.to_owned();
    Some(tenant)
}
