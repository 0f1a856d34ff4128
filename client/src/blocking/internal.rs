//! Undocumented calls that only the blocking client has, for `mneme_admin` and the bindings.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::FutureExt;
use mneme_net::Role;
use mneme_proto::backup::BackupStage;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::ids::TableId;
use mneme_proto::map_update::MapUpdate;
use mneme_proto::schema::TableSpec;

use super::{BundleVersion, Client, Table};
use crate::error::{ClientError, PushFailure};
use crate::options::PushReport;
use crate::push::resume;

impl Client {
    /// The tenant that the client's certificate belongs to, whatever its configuration says.
    #[doc(hidden)]
    #[must_use]
    pub fn own_tenant(&self) -> String {
        let identity = self.inner.cluster().endpoint.identity();
        identity.certificate().tenant_name().into()
    }

    /// The name in the client's certificate as `TENANT/NAME`, or `None` for the role `admin`.
    #[doc(hidden)]
    #[must_use]
    pub fn name_unless_admin(&self) -> Option<String> {
        let identity = self.inner.cluster().endpoint.identity();
        let tenant = identity.certificate().tenant_name();
        let own = identity.principal();
        (own.role != Role::Admin).then(|| format!("{tenant}/{}", own.name))
    }

    /// Returns the table's name as this client's errors show it, with the tenant where needed.
    #[doc(hidden)]
    #[must_use]
    pub fn name_in_errors(&self, spec: &TableSpec) -> String {
        self.inner.cluster().table_name(&spec.tenant, &spec.name)
    }

    /// A counter that grows whenever the client learns of a reset of one of its open tables.
    #[doc(hidden)]
    #[must_use]
    pub fn resets_heard(&self) -> u64 {
        self.inner.cluster().resets.load(Ordering::Acquire)
    }

    /// Tells the catalogue of a snapshot that was begun at `began`. A failure is only logged.
    #[doc(hidden)]
    pub fn note_snapshot(&self, began: Instant, tables: Vec<TableId>, backup: Option<BackupStage>) {
        // `call` fails only if the client is closed or interrupted.
        let noting = self.inner.note_snapshot(began, tables, backup);
        let _ = self.driver.call(noting.map(Ok));
    }

    /// Has a background thread finish the tasks that a pull in an [`super::EventLoop`] has left.
    #[doc(hidden)]
    pub fn hand_over_tasks(&self) {
        self.driver.hand_over_tasks();
    }

    /// [`Client::table`] with a deadline of its own.
    #[doc(hidden)]
    pub fn table_within(&self, name: &str, time: Option<Duration>) -> Result<Table, ClientError> {
        self.driver.call(self.open_in_job(name, time))
    }

    /// Asks the catalogue about many open tables in one request. Returns for each whether it still
    /// exists, may be read, and has about the shards that this client knows.
    #[doc(hidden)]
    pub fn confirm_tables(
        &self,
        tables: &[&Table],
        time: Option<Duration>,
    ) -> Result<Vec<bool>, ClientError> {
        let cluster = self.inner.cluster();
        let (deadline, mut confirmed) = (cluster.deadline(time), Vec::new());
        // The catalogue may answer for only the first of them.
        while let left @ [_, ..] = &tables[confirmed.len()..] {
            let known = |table: &&Table| (table.id(), table.inner.cached().router().revision);
            let request = CatalogueRequest::UpdateMaps(left.iter().map(known).collect());
            let updates = match self.driver.call(cluster.ask(request, deadline))? {
                CatalogueResponse::MapUpdates(updates) if !updates.is_empty() => updates,
                _ => break,
            };
            let updates = updates.iter().take(left.len());
            confirmed.extend(updates.map(|own| matches!(own, MapUpdate::Delta(_))));
        }
        confirmed.resize(tables.len(), false);
        Ok(confirmed)
    }

    /// [`Client::table_within`] for a job: see [`Client::spawner`].
    #[doc(hidden)]
    pub async fn open_in_job(
        &self,
        name: &str,
        time: Option<Duration>,
    ) -> Result<Table, ClientError> {
        let inner = self.inner.open_table(self.inner.named(name), time).await?;
        let driver = Arc::clone(&self.driver);
        Ok(Table { inner, driver })
    }

    /// [`crate::Table::resume`] for bindings that have no handle of the table.
    #[doc(hidden)]
    pub fn resume(
        &self,
        failure: &PushFailure,
        deadline: Option<Duration>,
    ) -> Result<PushReport, ClientError> {
        let deadline = self.inner.cluster().deadline(deadline);
        self.driver.call(resume(failure, None, deadline))
    }
}

impl Table {
    /// Whether the client has heard that the table was dropped, or is no longer granted.
    #[doc(hidden)]
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.inner.cached().is_gone()
    }

    /// The last reset that the client has heard of, and the last that it has asked for itself. Each
    /// is a number that all clients agree on, or 0 if there was none while the table was open.
    #[doc(hidden)]
    #[must_use]
    pub fn resets(&self) -> [u64; 2] {
        self.inner.cached().resets.get()
    }

    /// Drops the handle. If it was the last one, returns the shared state for the caller to drop.
    #[doc(hidden)]
    #[must_use]
    pub fn into_last(self) -> Option<impl Send> {
        Some((self.inner.into_last()?, self.driver))
    }
}

impl BundleVersion {
    /// As [`Table::into_last`].
    #[doc(hidden)]
    #[must_use]
    pub fn into_last(self) -> Option<impl Send> {
        Some((Arc::into_inner(self.inner.0)?, self.driver))
    }

    /// Whether both are clones of one handle.
    #[doc(hidden)]
    #[must_use]
    pub fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.inner.0, &other.inner.0)
    }
}
