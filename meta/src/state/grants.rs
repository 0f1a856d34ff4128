//! Grants: what clients may do with a table (I-13). They are stored in the table's record and are
//! dropped with it.

use std::collections::BTreeMap;

use mneme_proto::control::{Change, TableRef};
use mneme_proto::grant::{Grant, Level};
use mneme_proto::grantee::Grantee;
use mneme_proto::refusal::Refusal;
use serde::{Deserialize, Serialize};

use crate::limits::GRANTS_MAX;
use crate::state::command::Outcome;
use crate::state::table_registry::TableName;
use crate::state::{State, over_limit};

/// The grants from a backup for tables that have yet to be restored.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct AwaitedGrants(BTreeMap<TableName, Vec<Grant>>);

impl AwaitedGrants {
    pub(super) fn all(&self) -> impl Iterator<Item = (&TableName, &Vec<Grant>)> {
        self.0.iter()
    }

    pub(super) fn insert(&mut self, name: TableName, grants: Vec<Grant>) {
        self.0.insert(name, grants);
    }

    pub(super) fn remove(&mut self, name: &TableName) {
        self.0.remove(name);
    }

    /// Returns the backed-up grants for a new table of this name, and forgets them unless
    /// `is_restoring`. A failed restore drops its tables, so its retry needs the grants again.
    pub(super) fn take(&mut self, name: &TableName, is_restoring: bool) -> Vec<Grant> {
        if is_restoring {
            self.0.get(name).cloned().unwrap_or_default()
        } else {
            self.0.remove(name).unwrap_or_default()
        }
    }

    /// Forgets the grants on a tenant's tables, and those to the tenant or its principals.
    pub(super) fn drop_tenant(&mut self, name: &str) {
        self.0.retain(|(tenant, _), _| tenant != name);
        for grants in self.0.values_mut() {
            grants.retain(|grant| Grantee::of(&grant.principal).tenant() != Some(name));
        }
    }
}

/// The grants on something of the tenant `owner`, once `principal` has got `level`.
pub(super) fn changed(
    grants: &BTreeMap<String, Level>,
    owner: &str,
    principal: &str,
    level: Option<Level>,
) -> BTreeMap<String, Level> {
    let grantee = Grantee::of(principal);
    let mut grants = grants.clone();
    grants.retain(|held, had| !grantee.replaces(level, owner, (Grantee::of(held), *had)));
    grants.extend(level.map(|level| (principal.to_owned(), level)));
    grants
}

impl State {
    /// Validates a grantee's name. If the request `gives` access, the grantee's tenant must also
    /// exist. Removing a grant does not require that.
    pub(super) fn check_grantee(&self, grantee: Grantee<'_>, gives: bool) -> Result<(), Refusal> {
        grantee.validate("principal")?;
        self.upkeep.check_form(grantee)?;
        let tenant = grantee.tenant().filter(|_| gives);
        tenant.map_or(Ok(()), |tenant| self.check_tenant(tenant))
    }

    /// Sets the access level of a client or a tenant, or removes it if `level` is `None`. Nodes
    /// learn of it like any other change of the table's map.
    pub(super) fn grant(
        &mut self,
        table: &TableRef,
        principal: &str,
        level: Option<Level>,
    ) -> Result<Outcome, Refusal> {
        let grantee = Grantee::of(principal);
        self.check_grantee(grantee, level.is_some())?;
        let record = self.table(table)?;
        let grants = changed(&record.grants, &record.spec.tenant, principal, level);
        if grants == record.grants {
            return Ok(self.done());
        }
        if grants.len() > GRANTS_MAX.max(record.grants.len()) {
            let what = format!("grants of table '{}'", record.spec.full_name());
            return Err(over_limit(&what, 1, GRANTS_MAX, GRANTS_MAX));
        }
        let id = record.id;
        self.advance();
        self.tables[id].grants = grants;
        self.note(Change::Table(id));
        Ok(self.done())
    }
}
