//! Records snapshots in the catalogue, and fills a new cluster's catalogue from a backup.

use std::time::Instant;

use mneme_host::clock;
use mneme_proto::backup::{BackupStage, CatalogueBackup, LastSnapshot, SnapshotNote};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, TableRef};
use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;

use crate::client::Client;
use crate::cluster::unexpected;
use crate::error::ClientError;
use crate::table::Table;

#[mneme_macros::blocking]
impl Client {
    /// Records in the catalogue that a snapshot of `tables` started at `began`. The snapshot is
    /// valid without this record, so a failure is only logged.
    pub(crate) async fn note_snapshot(
        &self,
        began: Instant,
        tables: Vec<TableId>,
        backup: Option<BackupStage>,
    ) {
        let request = CatalogueRequest::NoteSnapshot(SnapshotNote {
            age_ms: clock::since(began).as_millis() as u64,
            tables,
            backup,
        });
        if let Err(error) = self.ask_catalogue(request).await {
            tracing::warn!(%error, "`table describe` may not show this snapshot");
        }
    }

    /// The time of the last erasure of a dropped table. It is 0 if there was none, or if this
    /// client may not create such a table.
    #[blocking(hidden)]
    pub(crate) async fn dropped_erasure(&self, spec: &TableSpec) -> Result<u64, ClientError> {
        let table = (spec.tenant.clone(), spec.name.clone());
        match self
            .ask_catalogue(CatalogueRequest::DroppedErasure(table.into()))
            .await
        {
            Ok(CatalogueResponse::DroppedErasure(erased_ms)) => Ok(erased_ms),
            Ok(other) => Err(unexpected(&other)),
            Err(ClientError::Refused(Refusal::PermissionDenied { .. })) => Ok(0),
            Err(error) => Err(error),
        }
    }

    /// Whether the catalogue has never had a table.
    #[blocking(hidden)]
    pub(crate) async fn is_new_cluster(&self) -> Result<bool, ClientError> {
        match self.ask_catalogue(CatalogueRequest::Hello).await? {
            CatalogueResponse::Hello { young, .. } => Ok(young),
            other => Err(unexpected(&other)),
        }
    }

    /// Fills the catalogue from a backup if it has never had a table. Returns whether it was
    /// filled.
    #[blocking(hidden)]
    pub(crate) async fn fill_catalogue(
        &self,
        backup: CatalogueBackup,
    ) -> Result<bool, ClientError> {
        if !self.is_new_cluster().await? {
            return Ok(false);
        }
        let request = CatalogueRequest::RebuildFrom {
            dry_run: false,
            sure: false,
            backup: Box::new(backup),
        };
        match self.ask_catalogue(request).await? {
            CatalogueResponse::Rebuilt(plan) => Ok(plan.done.is_some()),
            other => Err(unexpected(&other)),
        }
    }
}

#[mneme_macros::blocking]
impl Table {
    /// When the newest complete snapshot of the table began, by any client and in any repository.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if the table was dropped; [`ClientError::Catalogue`].
    pub async fn last_snapshot(&self) -> Result<LastSnapshot, ClientError> {
        let cluster = self.cluster();
        let table = TableRef::Id(self.id());
        let request = CatalogueRequest::LastSnapshot { table };
        match cluster.ask(request, cluster.deadline(None)).await? {
            CatalogueResponse::LastSnapshot(last) => Ok(last),
            other => Err(unexpected(&other)),
        }
    }
}
