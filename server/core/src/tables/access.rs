//! Access control on a node (I-13). Every frame is checked against the node's latest copy of its
//! table's grants, so a revocation applies from the first frame after the node learns of it.

use std::sync::{Arc, Weak};

use mneme_net::{Certificate, Principal, Role};
use mneme_proto::grant::{Grant, Level};
use mneme_proto::grantee::Grantee;
use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;
use mneme_proto::tenant::ADMIN_PREFIX;
use rustc_hash::FxHashMap;

use crate::limits::CACHED_LEVELS_MAX;
use crate::tables::Table;

/// The grants of one table. A lookup does not allocate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Grants {
    clients: Levels,
    tenants: Levels,
    /// By tenant, the grants to names within it.
    within: FxHashMap<Box<str>, Levels>,
}

type Levels = FxHashMap<Box<str>, Level>;

impl Grants {
    /// Indexes the grants from a table's map.
    #[must_use]
    pub fn new(grants: &[Grant]) -> Self {
        let mut all = Self::default();
        for Grant { principal, level } in grants {
            let grantee = principal.strip_prefix(ADMIN_PREFIX).unwrap_or(principal);
            let entry = match Grantee::of(grantee) {
                Grantee::Name(name) => all.clients.entry(name.into()),
                Grantee::Tenant(tenant) => all.tenants.entry(tenant.into()),
                Grantee::InTenant { tenant, name } => {
                    let of_tenant = all.within.entry(tenant.into()).or_default();
                    of_tenant.entry(name.into())
                }
            };
            let known = entry.or_insert(*level);
            *known = (*known).max(*level);
        }
        all
    }

    /// The access level of a client, if it or its tenant has a grant.
    #[must_use]
    pub fn level(&self, client: &Certificate) -> Option<Level> {
        let tenant = client.tenant_name();
        let name = client.principal.name.as_str();
        let within = self.within.get(tenant).and_then(|names| names.get(name));
        let own = self.clients.get(name).max(within);
        own.max(self.tenants.get(tenant)).copied()
    }
}

/// A principal's access level for a table. Nodes and catalogue members have no access to rows.
fn level(peer: &Certificate, table: &Table) -> Option<Level> {
    match peer.principal.role {
        Role::Admin => Some(Level::Admin),
        Role::Client => table.grants.level(peer),
        Role::Node | Role::Catalogue => None,
    }
}

/// Whether a principal has at least the level `needs` for a table.
#[must_use]
pub fn may(peer: &Certificate, table: &Table, needs: Level) -> bool {
    level(peer, table) >= Some(needs)
}

/// The access levels that one serving thread has looked up, by client and table. An entry holds
/// only for the very [`Grants`] that it came from, so no change of a table needs to tell the cache.
#[derive(Debug, Default)]
pub(crate) struct LevelCache {
    clients: FxHashMap<Certificate, usize>,
    /// By the client's number. The weak reference keeps other grants from getting the same address.
    levels: FxHashMap<(usize, TableId), (Weak<Grants>, Option<Level>)>,
}

/// The cached access levels of one principal.
pub(crate) struct ClientLevels<'a> {
    cache: &'a mut LevelCache,
    peer: &'a Certificate,
    /// `None` if the principal's role decides alone.
    number: Option<usize>,
}

impl LevelCache {
    pub(crate) fn of<'a>(&'a mut self, peer: &'a Certificate) -> ClientLevels<'a> {
        if self.clients.len() + self.levels.len() > CACHED_LEVELS_MAX {
            *self = Self::default();
        }
        let next = self.clients.len();
        let number = (peer.principal.role == Role::Client).then(|| match self.clients.get(peer) {
            Some(number) => *number,
            None => *self.clients.entry(peer.clone()).or_insert(next),
        });
        ClientLevels {
            cache: self,
            peer,
            number,
        }
    }
}

impl ClientLevels<'_> {
    /// As [`may`].
    #[inline(always)]
    pub(crate) fn may(&mut self, table: &Table, needs: Level) -> bool {
        let Some(number) = self.number else {
            return self.peer.principal.role == Role::Admin;
        };
        let has = match self.cache.levels.get(&(number, table.id)) {
            Some((grants, has)) if grants.as_ptr() == Arc::as_ptr(&table.grants) => *has,
            _ => self.look_up(number, table),
        };
        has >= Some(needs)
    }

    #[cold]
    fn look_up(&mut self, number: usize, table: &Table) -> Option<Level> {
        let has = level(self.peer, table);
        let entry = (Arc::downgrade(&table.grants), has);
        self.cache.levels.insert((number, table.id), entry);
        has
    }
}

/// Refuses requests from principals with the node or catalogue role.
///
/// # Errors
/// [`Refusal::PermissionDenied`].
pub fn check_role(peer: &Principal, asked: &str) -> Result<(), Refusal> {
    match peer.role {
        Role::Client | Role::Admin => Ok(()),
        Role::Node | Role::Catalogue => Err(Refusal::permission_denied(
            peer.to_string(),
            format!("send {asked} requests to a node"),
        )),
    }
}

/// Returns the table in `found`, the result of a lookup, if the principal has the level `needs` for
/// it. A client without a grant gets the same refusal whether or not the table exists.
///
/// # Errors
/// [`Refusal::NotPermitted`]; [`Refusal::UnknownTable`] for admins only; any other error of the
/// lookup, such as an unreachable catalogue.
pub fn permitted(
    peer: &Certificate,
    id: TableId,
    found: Result<Arc<Table>, Refusal>,
    needs: Level,
) -> Result<Arc<Table>, Refusal> {
    let (table, has) = match found {
        Ok(table) => {
            let has = level(peer, &table);
            if has >= Some(needs) {
                return Ok(table);
            }
            let name = match &peer.tenant {
                Some(tenant) if *tenant != table.spec.tenant => table.spec.full_name(),
                _ => table.spec.name.clone(),
            };
            (has.map(|_| name), has)
        }
        Err(Refusal::UnknownTable { .. }) if peer.principal.role != Role::Admin => (None, None),
        Err(other) => return Err(other),
    };
    Err(Refusal::NotPermitted {
        principal: peer.principal.name.clone(),
        table: table.unwrap_or_else(|| format!("#{id}")),
        needs,
        has,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{client, spec, table};

    fn peer(role: Role, name: &str) -> Certificate {
        let mut peer = client(name);
        peer.principal.role = role;
        peer
    }

    fn granted(levels: &[(&str, Level)]) -> Arc<Table> {
        let grant = |(name, level): &(&str, Level)| Grant {
            principal: (*name).into(),
            level: *level,
        };
        let grants: Vec<Grant> = levels.iter().map(grant).collect();
        Arc::new(Table {
            grants: Grants::new(&grants).into(),
            ..table(9, spec("t"))
        })
    }

    #[test]
    fn a_level_includes_the_lower_levels() {
        let table = granted(&[("ann", Level::Write)]);
        for (name, level, allowed) in [
            ("ann", Level::Read, true),
            ("ann", Level::Write, true),
            ("ann", Level::Admin, false),
            ("bob", Level::Read, false),
            ("an", Level::Read, false),
        ] {
            let may = may(&client(name), &table, level);
            assert_eq!(may, allowed, "{name} {level}");
        }
        for (role, allowed) in [
            (Role::Admin, true),
            (Role::Node, false),
            (Role::Catalogue, false),
        ] {
            assert_eq!(may(&peer(role, "ann"), &table, Level::Read), allowed);
        }
    }

    /// I-13: a table that is not granted and one that is not there look the same.
    #[test]
    fn a_refusal_does_not_reveal_whether_a_table_exists() {
        let (ann, bob) = (client("ann"), client("bob"));
        let table = granted(&[("ann", Level::Read)]);
        let id = table.id;
        let unknown = || Refusal::UnknownTable { table: "9".into() };
        let hidden = permitted(&bob, id, Ok(Arc::clone(&table)), Level::Read).unwrap_err();
        let gone = permitted(&bob, id, Err(unknown()), Level::Read).unwrap_err();
        assert_eq!(hidden, gone);
        assert!(hidden.to_string().contains("no table '#9'"), "{hidden}");
        let short = permitted(&ann, id, Ok(table), Level::Write).unwrap_err();
        assert_eq!(
            short.to_string(),
            "permission denied: client 'ann' may read table 't', not write it: an admin of it can \
             run `mneme grant t ann write`"
        );
        let admin = peer(Role::Admin, "ops");
        let told = permitted(&admin, id, Err(unknown()), Level::Read).unwrap_err();
        assert_eq!(told, unknown());
    }
}
