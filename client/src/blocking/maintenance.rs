//! Blocking calls about the upkeep of a cluster.

use mneme_proto::backup::CatalogueBackup;
use mneme_proto::maintenance::{Maintenance, MaintenanceStatus, StopObstacle};

use super::Client;
use crate::error::ClientError;
use crate::node_removal::NodeRemoval;
use crate::options::ChangeReport;

impl Client {
    /// See [`crate::Client::maintenance_status`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn maintenance_status(&self) -> Result<MaintenanceStatus, ClientError> {
        self.drive(self.inner.maintenance_status())
    }

    /// See [`crate::Client::catalogue_backup`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn catalogue_backup(&self) -> Result<CatalogueBackup, ClientError> {
        self.drive(self.inner.catalogue_backup())
    }

    /// See [`crate::Client::plan_rebalance`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn plan_rebalance(&self) -> Result<MaintenanceStatus, ClientError> {
        self.drive(self.inner.plan_rebalance())
    }

    /// See [`crate::Client::maintain`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn maintain(&self, change: Maintenance) -> Result<MaintenanceStatus, ClientError> {
        self.drive(self.inner.maintain(change))
    }

    /// See [`crate::Client::stop_obstacles`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn stop_obstacles(&self, node: &str) -> Result<Vec<StopObstacle>, ClientError> {
        self.drive(self.inner.stop_obstacles(node))
    }

    /// See [`crate::Client::remove_node`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn remove_node(&self, node: &str) -> Result<NodeRemoval, ClientError> {
        self.drive(self.inner.remove_node(node))
    }

    /// See [`crate::Client::relocate_table`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn relocate_table(&self, name: &str) -> Result<ChangeReport, ClientError> {
        self.drive(self.inner.relocate_table(name))
    }
}
