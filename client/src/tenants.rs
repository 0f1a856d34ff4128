//! Tenants: creating and changing them, and their use against their limits.

use mneme_proto::capacity::MemoryNeed;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;
use mneme_proto::tenant::{TenantChange, TenantEdit, TenantRequest, TenantStatus, split_name};

use crate::client::Client;
use crate::cluster::{done, unexpected};
use crate::error::ClientError;

#[mneme_macros::blocking]
impl Client {
    /// The tenants with their limits and their use, in order of their names. A principal with the
    /// role `admin` is shown all. A client is shown its own tenant and those that it administers.
    ///
    /// # Errors
    /// [`ClientError::Catalogue`].
    pub async fn tenants(&self) -> Result<Vec<TenantStatus>, ClientError> {
        match self.ask_about_tenants(TenantRequest::List).await? {
            CatalogueResponse::Tenants(tenants) => Ok(tenants),
            other => Err(unexpected(&other)),
        }
    }

    /// One of [`Client::tenants`].
    ///
    /// # Errors
    /// [`Refusal::Schema`] if there is none of this name that this client may see;
    /// [`ClientError::Catalogue`].
    pub async fn tenant(&self, name: &str) -> Result<TenantStatus, ClientError> {
        let mut all = self.tenants().await?.into_iter();
        all.find(|tenant| tenant.name == name).ok_or_else(|| {
            let field = format!("tenant '{name}'");
            let why = "it does not exist, or this client may not see it: run `mneme tenant list`";
            Refusal::schema(field, why).into()
        })
    }

    /// Creates a tenant. From then on, only its own principals and its admins create tables in it.
    /// It needs the role `admin`.
    ///
    /// ```no_run
    /// # async fn create(client: mneme_client::Client) -> Result<(), mneme_client::ClientError> {
    /// use mneme_client::{Quota, TenantChange};
    ///
    /// let settings = TenantChange::default().limit(Quota::Bytes, 8 << 30).admin("ann");
    /// client.create_tenant("red", settings).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Refusal::Schema`] if it exists, or for a value that is out of range;
    /// [`Refusal::PermissionDenied`]; [`ClientError::Catalogue`].
    pub async fn create_tenant(
        &self,
        name: &str,
        settings: TenantChange,
    ) -> Result<(), ClientError> {
        let name = name.into();
        let change = settings;
        self.edit_tenant(TenantEdit::Create { name, change }).await
    }

    /// Changes a tenant's limits, weight or admins. It returns when the nodes that answer have the
    /// change, which takes up to a second. A limit below the present use deletes nothing. It needs
    /// the role `admin`.
    ///
    /// # Errors
    /// [`Refusal::Schema`] if there is no such tenant, or for a value that is out of range;
    /// [`Refusal::PermissionDenied`]; [`ClientError::Catalogue`].
    pub async fn set_tenant(&self, name: &str, change: TenantChange) -> Result<(), ClientError> {
        let name = name.into();
        self.edit_tenant(TenantEdit::Set { name, change }).await
    }

    /// Removes a tenant that has no tables, and all grants to it. It needs the role `admin`.
    ///
    /// # Errors
    /// [`Refusal::Schema`] if there is no such tenant, or if it has tables;
    /// [`Refusal::PermissionDenied`]; [`ClientError::Catalogue`].
    pub async fn drop_tenant(&self, name: &str) -> Result<(), ClientError> {
        self.edit_tenant(TenantEdit::Drop { name: name.into() })
            .await
    }

    /// Checks that the table's tenant has quota for `bytes` more, before a long write begins. The
    /// table need not exist, and nothing is reserved. A tenant over its quota fails even for 0
    /// bytes, because it could not rewrite the rows that it deletes.
    ///
    /// # Errors
    /// [`Refusal::OverQuota`]; [`Refusal::NotPermitted`] unless this client may write or create the
    /// table; [`ClientError::Catalogue`].
    pub async fn check_quota(&self, table: &str, bytes: u64) -> Result<(), ClientError> {
        let (tenant, table) = split_name(table, &self.config().tenant);
        let request = TenantRequest::CheckRoom {
            tenant: tenant.into(),
            table: table.into(),
            bytes,
        };
        self.ask_about_tenants(request).await.map(drop)
    }

    /// Checks that the nodes have enough memory for a table. [`Client::status`] hides free memory
    /// from tenants, and so does this call's error, [`Refusal::Limit`] (I-13).
    #[doc(hidden)]
    pub async fn check_memory(
        &self,
        spec: &TableSpec,
        needs: &[MemoryNeed],
    ) -> Result<(), ClientError> {
        let request = TenantRequest::CheckMemory {
            tenant: spec.tenant.clone(),
            table: spec.name.clone(),
            tier: spec.tier,
            needs: needs.to_vec(),
        };
        self.ask_about_tenants(request).await.map(drop)
    }

    async fn edit_tenant(&self, edit: TenantEdit) -> Result<(), ClientError> {
        done(self.ask_about_tenants(TenantRequest::Edit(edit)).await?)
    }

    async fn ask_about_tenants(
        &self,
        request: TenantRequest,
    ) -> Result<CatalogueResponse, ClientError> {
        let request = CatalogueRequest::Tenant(request);
        self.ask_catalogue(request).await
    }
}
