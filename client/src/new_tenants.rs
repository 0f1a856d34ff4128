//! Warns when creating a table implicitly creates its tenant, whose name may be mistyped.

use mneme_proto::schema::TableSpec;
use mneme_proto::tenant::{TENANT_DEFAULT, TenantLimits};

use crate::client::Client;
use crate::error::ClientError;

#[mneme_macros::blocking]
impl Client {
    /// Warns if the tenant of a new table exists only through that table.
    pub(crate) async fn warn_of_new_tenant(&self, spec: &TableSpec) {
        let cluster = self.cluster();
        let tenant = &spec.tenant;
        // The catalogue refuses a certificate whose tenant was not created.
        let has_tenant = cluster.endpoint.identity().certificate().tenant.is_some();
        if tenant == TENANT_DEFAULT || has_tenant || cluster.used_tenants().contains(tenant) {
            return;
        }
        // The table was created, so a failure of this check must not fail the call.
        let Ok(is_new) = self.is_new_tenant(tenant).await else {
            return;
        };
        if is_new {
            tracing::warn!(
                "table '{}' is the first of tenant '{tenant}', which nobody has created, so it has \
                 no quota and no admins: drop the table if that name is mistyped, or have an admin \
                 run `mneme tenant create {tenant}`",
                spec.full_name()
            );
        }
        cluster.used_tenants().insert(tenant.clone());
    }

    async fn is_new_tenant(&self, name: &str) -> Result<bool, ClientError> {
        if let Some(tenant) = self.tenants().await?.iter().find(|t| t.name == name) {
            let is_plain = tenant.admins.is_empty() && tenant.limits == TenantLimits::default();
            return Ok(tenant.is_open && is_plain && tenant.usage.tables == 1);
        }
        let tables = self.list_tables().await?;
        Ok(tables.iter().filter(|t| t.spec.tenant == name).count() == 1)
    }
}
