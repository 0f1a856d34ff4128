//! Who has access to a table, and why.

use std::time::{Duration, UNIX_EPOCH};

use mneme_client::blocking::Client;
use mneme_client::{ClientError, Grant, Level, Refusal, ViewHolder};
use mneme_net::date::utc;
use mneme_proto::grantee::Grantee;
use mneme_proto::revocation::Revocation;
use serde::Serialize;

use crate::Views;
use crate::text::columns;

/// How the report names the certificates of the role `admin`.
const ROLE_ADMIN: &str = "role:admin";

/// Who has access to a table: what `mneme table access` prints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Access {
    /// The table's name.
    pub table: String,
    /// The table's tenant.
    pub tenant: String,
    /// One entry for each principal or tenant and each of its reasons.
    pub access: Vec<AccessEntry>,
    /// Whether `access` has the admins of the table's tenant. Other tenants are not shown them.
    pub has_tenant_admins: bool,
    /// The open views, whose holders are in `access` too.
    pub views: Vec<ViewHolder>,
}

/// One principal's access to the table, with its reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct AccessEntry {
    /// `NAME`, `TENANT/NAME`, `tenant:NAME`, or `role:admin`.
    pub principal: String,
    /// The principal's level of access.
    pub level: Level,
    /// Why the principal has this access.
    pub reason: AccessReason,
    /// The principal's certificates issued up to this UTC time are revoked. Only callers with the
    /// role `admin` see this field.
    pub revoked_until: Option<String>,
}

/// Why a principal has access.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AccessReason {
    /// Its certificate has the role `admin`.
    Role,
    /// It is an admin of the table's tenant.
    TenantAdmin,
    /// The principal has a grant. The table's creator gets one automatically.
    Grant,
    /// All clients of its tenant have a grant.
    TenantGrant,
    /// It has an open view, whose memory it can read whatever became of its grant.
    View,
}

impl AccessEntry {
    fn new(principal: String, level: Level, reason: AccessReason) -> Self {
        Self {
            principal,
            level,
            reason,
            revoked_until: None,
        }
    }

    pub(super) fn of_grant(grant: Grant) -> Self {
        let reason = match Grantee::of(&grant.principal) {
            Grantee::Tenant(_) => AccessReason::TenantGrant,
            Grantee::Name(_) | Grantee::InTenant { .. } => AccessReason::Grant,
        };
        Self::new(grant.principal, grant.level, reason)
    }

    pub(super) fn of_admin(principal: String) -> Self {
        Self::new(principal, Level::Admin, AccessReason::TenantAdmin)
    }

    /// The reason in words. `tenant` is that of the table.
    pub(super) fn why(&self, tenant: &str) -> String {
        let scope = match Grantee::of(&self.principal) {
            Grantee::Name(_) => ", for this name in every tenant",
            Grantee::InTenant { .. } | Grantee::Tenant(_) => "",
        };
        match self.reason {
            AccessReason::Role => "every certificate with the role admin".into(),
            AccessReason::TenantAdmin => format!("admin of tenant '{tenant}'{scope}"),
            AccessReason::Grant => format!("grant{scope}"),
            AccessReason::TenantGrant => "grant to all clients of the tenant".into(),
            AccessReason::View => "open view".into(),
        }
    }

    fn note_revocations(&mut self, revocations: &[Revocation]) {
        let covers = |revocation: &&Revocation| {
            revocation.role.as_ref().is_none_or(|role| role == "client")
                && Grantee::of(&revocation.name).includes(Grantee::of(&self.principal))
        };
        let until_ms = revocations
            .iter()
            .filter(covers)
            .map(|r| r.issued_until_ms)
            .max();
        self.revoked_until = until_ms.map(|ms| utc(UNIX_EPOCH + Duration::from_millis(ms)));
    }
}

/// The admins of a tenant, if the client may see them.
pub(super) fn admins_of(client: &Client, tenant: &str) -> Result<Option<Vec<String>>, ClientError> {
    let mut tenants = client.tenants()?.into_iter();
    let listed = tenants.find(|found| found.name == tenant).map(|t| t.admins);
    // The client's own tenant is listed if it has admins, so an unlisted one has none.
    Ok(listed.or_else(|| (client.own_tenant() == tenant).then(Vec::new)))
}

impl Access {
    /// Collects the table's grants, admins and open views. The caller needs the grant `admin`.
    ///
    /// # Errors
    /// As [`Client::grants`].
    pub fn of(client: &Client, name: &str) -> Result<Self, ClientError> {
        let grants = client.grants(name)?;
        let table = client.table(name)?;
        let spec = table.spec();
        let admins = admins_of(client, &spec.tenant)?;
        let views = if Views::are_possible(&table) {
            Views::OfTable(table.id()).holders(client, false)?
        } else {
            Vec::new()
        };
        let revocations = match client.revocations() {
            Err(ClientError::Refused(Refusal::PermissionDenied { .. })) => Vec::new(),
            other => other?,
        };
        let role = AccessEntry::new(ROLE_ADMIN.into(), Level::Admin, AccessReason::Role);
        let mut access = vec![role];
        access.extend(admins.iter().flatten().cloned().map(AccessEntry::of_admin));
        access.extend(grants.into_iter().map(AccessEntry::of_grant));
        for view in &views {
            let entry =
                AccessEntry::new(view.grantee().to_string(), Level::Read, AccessReason::View);
            if !access.contains(&entry) {
                access.push(entry);
            }
        }
        for entry in &mut access {
            entry.note_revocations(&revocations);
        }
        Ok(Self {
            table: spec.name.clone(),
            tenant: spec.tenant.clone(),
            access,
            has_tenant_admins: admins.is_some(),
            views,
        })
    }

    /// The report as text.
    #[must_use]
    pub fn text(&self) -> String {
        let line = |entry: &AccessEntry| {
            let mut why = entry.why(&self.tenant);
            if let Some(until) = &entry.revoked_until {
                why += &format!("; certificates issued until {until} are revoked");
            }
            [entry.principal.clone(), entry.level.word().into(), why]
        };
        let text = columns(
            &["principal", "level", "reason"],
            self.access.iter().map(line),
        );
        if self.has_tenant_admins {
            text
        } else {
            format!(
                "{text}\nany admins of tenant '{}' have access too; this client may not list them",
                self.tenant
            )
        }
    }
}
