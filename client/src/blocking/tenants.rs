//! Blocking calls about tenants.

use mneme_proto::capacity::MemoryNeed;
use mneme_proto::schema::TableSpec;
use mneme_proto::tenant::{TenantChange, TenantStatus};

use super::Client;
use crate::error::ClientError;

impl Client {
    /// See [`crate::Client::tenants`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn tenants(&self) -> Result<Vec<TenantStatus>, ClientError> {
        self.drive(self.inner.tenants())
    }

    /// See [`crate::Client::tenant`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn tenant(&self, name: &str) -> Result<TenantStatus, ClientError> {
        self.drive(self.inner.tenant(name))
    }

    /// See [`crate::Client::create_tenant`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn create_tenant(&self, name: &str, settings: TenantChange) -> Result<(), ClientError> {
        self.drive(self.inner.create_tenant(name, settings))
    }

    /// See [`crate::Client::set_tenant`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn set_tenant(&self, name: &str, change: TenantChange) -> Result<(), ClientError> {
        self.drive(self.inner.set_tenant(name, change))
    }

    /// See [`crate::Client::drop_tenant`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn drop_tenant(&self, name: &str) -> Result<(), ClientError> {
        self.drive(self.inner.drop_tenant(name))
    }

    /// The value of an error's `table` for this client.
    #[doc(hidden)]
    #[must_use]
    pub fn name_in_errors(&self, spec: &TableSpec) -> String {
        self.inner.cluster().table_name(&spec.tenant, &spec.name)
    }

    /// See [`crate::Client::check_quota`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn check_quota(&self, table: &str, bytes: u64) -> Result<(), ClientError> {
        self.drive(self.inner.check_quota(table, bytes))
    }

    /// See [`crate::Client::check_memory`].
    #[doc(hidden)]
    pub fn check_memory(&self, spec: &TableSpec, needs: &[MemoryNeed]) -> Result<(), ClientError> {
        self.drive(self.inner.check_memory(spec, needs))
    }
}
