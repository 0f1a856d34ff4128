//! Tenants in the catalogue's state: their limits and their admins. A tenant without a record has
//! no limits, and is only a name that tables carry.

use std::collections::BTreeMap;

use mneme_proto::backup::TenantBackup;
use mneme_proto::control::Change;
use mneme_proto::grant::{Grant, Level};
use mneme_proto::grantee::Grantee;
use mneme_proto::limits::TENANTS_MAX;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::validate_name;
use mneme_proto::tenant::{
    ADMIN_PREFIX, Quota, TENANT_DEFAULT, TenantChange, TenantEdit, TenantLimits,
};
use serde::{Deserialize, Serialize};

use crate::limits::GRANTS_MAX;
use crate::state::command::Outcome;
use crate::state::record::TableRecord;
use crate::state::{State, over_limit};

/// A tenant.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantRecord {
    /// Whether it was created explicitly. Only its principals and admins then create tables in it.
    pub is_closed: bool,
    /// Its limits.
    pub limits: TenantLimits,
    /// The clients that administer all its tables, sorted.
    pub admins: Vec<String>,
}

impl TenantRecord {
    /// Whether the record lists this client as an admin.
    #[must_use]
    pub fn has_admin(&self, client: Grantee<'_>) -> bool {
        let mut admins = self.admins.iter();
        admins.any(|admin| Grantee::of(admin).includes(client))
    }
}

fn refused(name: &str, why: impl Into<String>) -> Refusal {
    Refusal::schema(format!("tenant '{name}'"), why)
}

/// The tenants that have a record, by name.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Tenants(BTreeMap<String, TenantRecord>);

impl Tenants {
    /// The grants that a table's nodes enforce: its own, and one for each admin of its tenant.
    pub(super) fn enforced_grants(&self, table: &TableRecord) -> Vec<Grant> {
        let tenant = self.0.get(&table.spec.tenant);
        let admins = tenant.into_iter().flat_map(|tenant| &tenant.admins);
        let admins = admins.map(|admin| Grant {
            principal: format!("{ADMIN_PREFIX}{admin}"),
            level: Level::Admin,
        });
        table.grants().into_iter().chain(admins).collect()
    }

    pub(super) fn backup(&self) -> Vec<TenantBackup> {
        let tenant = |(name, record): (&String, &TenantRecord)| TenantBackup {
            name: name.clone(),
            is_closed: record.is_closed,
            limits: record.limits,
            admins: record.admins.clone(),
        };
        self.0.iter().map(tenant).collect()
    }

    pub(super) fn merge_backup(&mut self, tenants: Vec<TenantBackup>) {
        for tenant in tenants {
            let record = TenantRecord {
                is_closed: tenant.is_closed,
                limits: tenant.limits,
                admins: tenant.admins,
            };
            self.0.insert(tenant.name, record);
        }
    }

    /// Refuses another table or bundle of a tenant that has as many as it may (I-12).
    pub(super) fn check_max_tables(
        &self,
        tenant: &str,
        existing: impl Iterator,
    ) -> Result<(), Refusal> {
        let Some(limit) = self.0.get(tenant).and_then(|t| t.limits.max_tables) else {
            return Ok(());
        };
        let used = existing.count() as u64;
        if used < limit {
            return Ok(());
        }
        Err(Refusal::OverQuota {
            tenant: tenant.into(),
            quota: Quota::Tables,
            asked: 1,
            used,
            limit,
            retry_after_ms: None,
        })
    }
}

impl State {
    /// The tenants that have a record, ordered by name.
    pub fn tenants(&self) -> impl Iterator<Item = (&String, &TenantRecord)> {
        self.tenants.0.iter()
    }

    /// A tenant's record, if it has one.
    #[must_use]
    pub fn tenant(&self, name: &str) -> Option<&TenantRecord> {
        self.tenants.0.get(name)
    }

    /// The tables of a tenant, ordered by name.
    pub fn tables_of<'a>(&'a self, tenant: &'a str) -> impl Iterator<Item = &'a TableRecord> {
        self.tables.of_tenant(tenant)
    }

    /// Refuses a tenant that principals cannot belong to, so that a mistyped name gives nobody a
    /// tenant without limits.
    ///
    /// # Errors
    /// [`Refusal::Schema`] unless the tenant has a record or is `default`.
    pub fn check_tenant(&self, name: &str) -> Result<(), Refusal> {
        if name == TENANT_DEFAULT || self.tenant(name).is_some() {
            return Ok(());
        }
        let why = format!("there is none: an admin can run `mneme tenant create {name}`");
        Err(refused(name, why))
    }

    pub(super) fn edit_tenant(&mut self, edit: TenantEdit) -> Result<Outcome, Refusal> {
        match edit {
            TenantEdit::Create { name, change } => {
                validate_name("tenant", &name)?;
                if self.tenant(&name).is_some_and(|tenant| tenant.is_closed) {
                    let why = "it exists already: `mneme tenant set` changes it";
                    return Err(refused(&name, why));
                }
                self.set_tenant(name, &change, true)
            }
            TenantEdit::Set { name, change } => {
                if self.tables_of(&name).next().is_none() {
                    self.check_tenant(&name)?;
                }
                self.set_tenant(name, &change, false)
            }
            TenantEdit::Drop { name } => self.drop_tenant(&name),
        }
    }

    fn set_tenant(
        &mut self,
        name: String,
        change: &TenantChange,
        closes: bool,
    ) -> Result<Outcome, Refusal> {
        let before = self.tenant(&name).cloned();
        let mut record = before.clone().unwrap_or_default();
        record.is_closed |= closes;
        change.apply(&mut record.limits, &mut record.admins)?;
        for admin in record.admins.iter().map(|admin| Grantee::of(admin)) {
            self.upkeep.check_form(admin)?;
            let other = admin.tenant().filter(|tenant| *tenant != name);
            other.map_or(Ok(()), |tenant| self.check_tenant(tenant))?;
        }
        if record.admins.len() > GRANTS_MAX {
            return Err(over_limit("admins of a tenant", 1, GRANTS_MAX, GRANTS_MAX));
        }
        let tenants = self.tenants.0.len() + usize::from(before.is_none());
        if tenants > TENANTS_MAX {
            return Err(over_limit("tenants", 1, TENANTS_MAX, TENANTS_MAX));
        }
        if before.as_ref() == Some(&record) {
            return Ok(self.done());
        }
        self.advance();
        if before.unwrap_or_default().admins != record.admins {
            let tables: Vec<_> = self.tables_of(&name).map(|table| table.id).collect();
            for table in tables {
                self.note(Change::Table(table));
            }
        }
        self.tenants.0.insert(name, record);
        Ok(self.done())
    }

    /// Drops a tenant with all rights given to it or to its principals, so that a later tenant of
    /// the same name inherits nothing.
    fn drop_tenant(&mut self, name: &str) -> Result<Outcome, Refusal> {
        if let tables @ 1.. = self.tables_of(name).count() {
            let why = format!("drop its tables first, it has {tables}: see `mneme table list`");
            return Err(refused(name, why));
        }
        if self.bundles().any(|bundle| bundle.name.tenant == name) {
            let why = "drop its bundles first: see `mneme bundle list`";
            return Err(refused(name, why));
        }
        if self.tenants.0.remove(name).is_none() {
            return Err(refused(
                name,
                "no such tenant was created: see `mneme tenant list`",
            ));
        }
        self.advance();
        let is_gone = |grantee: &String| Grantee::of(grantee).tenant() == Some(name);
        let is_changed = |table: &&TableRecord| {
            let admins = self.tenant(&table.spec.tenant).map(|tenant| &tenant.admins);
            let mut all = table.grants.keys().chain(admins.into_iter().flatten());
            all.any(is_gone)
        };
        for id in Vec::from_iter(self.tables().filter(is_changed).map(|table| table.id)) {
            let table = &mut self.tables[id];
            table.grants.retain(|grantee, _| !is_gone(grantee));
            self.note(Change::Table(id));
        }
        for tenant in self.tenants.0.values_mut() {
            tenant.admins.retain(|admin| !is_gone(admin));
        }
        self.awaited_grants.drop_tenant(name);
        self.bundles.forget_grantees(is_gone);
        for grants in self.repositories.grants_mut() {
            grants.retain(|grant| !is_gone(&grant.principal));
        }
        Ok(self.done())
    }
}
