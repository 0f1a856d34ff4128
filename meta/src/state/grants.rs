//! Grants: what clients may do with a table (I-13). They are stored in the table's record and are
//! dropped with it.

use mneme_proto::control::{Change, TableRef};
use mneme_proto::grant::Level;
use mneme_proto::grantee::Grantee;
use mneme_proto::refusal::Refusal;

use crate::limits::GRANTS_MAX;
use crate::state::command::Outcome;
use crate::state::{State, limit_reached};

impl State {
    /// Validates a grantee's name. If the request `gives` access, the grantee's tenant must also
    /// exist. Removing a grant does not require that.
    pub(super) fn check_grantee(&self, grantee: Grantee<'_>, gives: bool) -> Result<(), Refusal> {
        grantee.validate("principal")?;
        self.check_form(grantee)?;
        let tenant = grantee.tenant().filter(|_| gives);
        tenant.map_or(Ok(()), |tenant| self.check_tenant(tenant))
    }

    /// Refuses a `TENANT/NAME` grantee before cluster version 2: older servers cannot interpret it.
    ///
    /// # Errors
    /// [`Refusal::Schema`] with the remedy.
    pub fn check_form(&self, grantee: Grantee<'_>) -> Result<(), Refusal> {
        match grantee {
            Grantee::InTenant { .. } => {
                self.check_second_version(&format!("the name within a tenant '{grantee}'"))
            }
            Grantee::Name(_) | Grantee::Tenant(_) => Ok(()),
        }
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
        let mut grants = record.grants.clone();
        let owner = &record.spec.tenant;
        grants.retain(|held, had| !grantee.replaces(level, owner, (Grantee::of(held), *had)));
        grants.extend(level.map(|level| (principal.to_owned(), level)));
        if grants == record.grants {
            return Ok(self.done());
        }
        if grants.len() > GRANTS_MAX.max(record.grants.len()) {
            let what = format!("grants of table '{}'", record.spec.full_name());
            return Err(limit_reached(&what, GRANTS_MAX, GRANTS_MAX));
        }
        let id = record.id;
        self.advance();
        let record = self.tables.get_mut(&id).expect("it was found above");
        record.grants = grants;
        self.note(Change::Table(id));
        Ok(self.done())
    }
}
