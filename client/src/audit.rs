//! The calls that `mneme_admin` needs to report who has access, and to log an export.

use mneme_proto::control::{CatalogueRequest, CatalogueResponse, TableRef};
use mneme_proto::refusal::Refusal;
use mneme_proto::revocation::Revocation;

use crate::client::Client;
use crate::cluster::unexpected;
use crate::error::ClientError;
use crate::limits::EXPORT_NOTED_WITHIN;
use crate::table::Table;

#[mneme_macros::blocking]
impl Client {
    /// The certificates that are revoked. It needs the role `admin`.
    #[blocking(hidden)]
    pub(crate) async fn revocations(&self) -> Result<Vec<Revocation>, ClientError> {
        match self.ask_catalogue(CatalogueRequest::Revocations).await? {
            CatalogueResponse::Revocations(revocations) => Ok(revocations.list),
            other => Err(unexpected(&other)),
        }
    }
}

#[mneme_macros::blocking]
impl Table {
    /// Tells the catalogue that an export begins. Rows must stay readable while the catalogue is
    /// down, so a failure is only logged.
    #[blocking(hidden)]
    pub(crate) async fn note_export(&self) {
        let cluster = self.cluster();
        let table = TableRef::Id(self.id());
        let deadline = cluster.deadline(Some(EXPORT_NOTED_WITHIN));
        match cluster
            .ask(CatalogueRequest::NoteExport { table }, deadline)
            .await
        {
            // The export itself reports these refusals.
            Ok(_)
            | Err(ClientError::Refused(
                Refusal::NotPermitted { .. } | Refusal::UnknownTable { .. },
            )) => {}
            Err(error) => tracing::warn!(%error, "the audit log may lack this export"),
        }
    }
}
