//! Blocking calls about the times of snapshots and about backups, most of them for `mneme_admin`.

use std::time::Instant;

use mneme_net::Role;
use mneme_proto::backup::{BackupStage, CatalogueBackup, LastSnapshot};
use mneme_proto::ids::TableId;

use super::{Client, Table};
use crate::error::ClientError;

impl Client {
    /// Tells the catalogue of a snapshot that was begun at `began`. A failure is only logged.
    #[doc(hidden)]
    pub fn note_snapshot(&self, began: Instant, tables: Vec<TableId>, backup: Option<BackupStage>) {
        // It fails only if the client is closed or interrupted.
        let _ = self.drive(async {
            self.inner.note_snapshot(began, tables, backup).await;
            Ok(())
        });
    }

    /// Fills the catalogue from a backup if it has never had a table. Returns whether it has.
    #[doc(hidden)]
    pub fn fill_catalogue(&self, backup: CatalogueBackup) -> Result<bool, ClientError> {
        self.drive(self.inner.fill_catalogue(backup))
    }

    /// The name in the client's certificate as `TENANT/NAME`, or `None` for the role `admin`.
    #[doc(hidden)]
    #[must_use]
    pub fn name_unless_admin(&self) -> Option<String> {
        let identity = self.inner.cluster().endpoint.identity();
        let (tenant, own) = (identity.certificate().tenant_name(), identity.principal());
        (own.role != Role::Admin).then(|| format!("{tenant}/{}", own.name))
    }
}

impl Table {
    /// When the table's newest complete snapshot was begun, whoever took it and wherever it lies.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if the table was dropped; [`ClientError::Catalogue`].
    pub fn last_snapshot(&self) -> Result<LastSnapshot, ClientError> {
        self.drive(self.inner.last_snapshot())
    }
}
