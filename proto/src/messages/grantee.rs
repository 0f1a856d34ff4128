//! The clients to which a grant, a revocation or an entry in a tenant's list of admins applies.
//!
//! All three store a string. No name has a slash or a colon, so the forms cannot be confused.

use std::fmt;

use crate::grant::Level;
use crate::schema::{SchemaError, validate_name};
use crate::tenant::TENANT_PREFIX;

/// A set of clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Grantee<'a> {
    /// `trainer`: the clients of this name in all tenants.
    Name(&'a str),
    /// `red/trainer`: the client of this name in one tenant. It needs cluster version 2.
    InTenant {
        /// The tenant of its certificate, or `default` if that names none.
        tenant: &'a str,
        /// The name in its certificate.
        name: &'a str,
    },
    /// `tenant:red`: all clients of a tenant.
    Tenant(&'a str),
}

impl<'a> Grantee<'a> {
    /// Parses `NAME`, `TENANT/NAME` or `tenant:NAME`. [`Grantee::validate`] checks the names.
    #[must_use]
    pub fn of(text: &'a str) -> Self {
        match (text.strip_prefix(TENANT_PREFIX), text.split_once('/')) {
            (Some(tenant), _) => Self::Tenant(tenant),
            (None, Some((tenant, name))) => Self::InTenant { tenant, name },
            (None, None) => Self::Name(text),
        }
    }

    /// The clients' name; `None` if the grantee is a whole tenant.
    #[must_use]
    pub const fn name(self) -> Option<&'a str> {
        match self {
            Self::Name(name) | Self::InTenant { name, .. } => Some(name),
            Self::Tenant(_) => None,
        }
    }

    /// The clients' tenant; `None` for a bare name, which matches in all tenants.
    #[must_use]
    pub const fn tenant(self) -> Option<&'a str> {
        match self {
            Self::Tenant(tenant) | Self::InTenant { tenant, .. } => Some(tenant),
            Self::Name(_) => None,
        }
    }

    /// Checks the tenant's and the client's name. An error about the client's name cites `field`.
    ///
    /// # Errors
    /// [`SchemaError`] for the first that is not a name.
    pub fn validate(self, field: &str) -> Result<(), SchemaError> {
        (self.tenant()).map_or(Ok(()), |tenant| validate_name("tenant", tenant))?;
        (self.name()).map_or(Ok(()), |name| validate_name(field, name))
    }

    /// Whether this grantee covers every client that `other` covers.
    #[must_use]
    pub fn includes(self, other: Grantee<'_>) -> bool {
        self.name().is_none_or(|name| other.name() == Some(name))
            && (self.tenant()).is_none_or(|tenant| other.tenant() == Some(tenant))
    }

    /// Whether a client can be in both sets.
    #[must_use]
    pub fn overlaps(self, other: Grantee<'_>) -> bool {
        let agree = |own: Option<&str>, other| own.zip(other).is_none_or(|(a, b)| a == b);
        agree(self.name(), other.name()) && agree(self.tenant(), other.tenant())
    }

    /// Whether removing this grantee from a list also removes the entry `listed`. Removing a bare
    /// `NAME` also removes every `TENANT/NAME`.
    #[must_use]
    pub fn removes(self, listed: Grantee<'_>) -> bool {
        match self {
            Self::Name(_) => self.includes(listed),
            _ => self == listed,
        }
    }

    /// Whether granting `level` to this grantee (`None` revokes) replaces the existing grant `held`
    /// on a table of the tenant `owner`. It does if the grantee is the same. Revoking a bare `NAME`
    /// also removes every `TENANT/NAME`. Granting it less than admin also removes the creator's
    /// admin grant to `owner/NAME`, which keeps the behaviour of cluster version 1.
    #[must_use]
    pub fn replaces(self, level: Option<Level>, owner: &str, held: (Grantee<'_>, Level)) -> bool {
        let is_creators = held.0.tenant() == Some(owner) && held.1 == Level::Admin;
        let also_removes = level.is_none_or(|level| is_creators && level < Level::Admin);
        self == held.0 || also_removes && self.removes(held.0)
    }
}

/// The form that is stored, and that commands take.
impl fmt::Display for Grantee<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => f.write_str(name),
            Self::InTenant { tenant, name } => write!(f, "{tenant}/{name}"),
            Self::Tenant(tenant) => write!(f, "{TENANT_PREFIX}{tenant}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_of_clients_include_overlap_and_remove_each_other() {
        for (own, other, expected) in [
            ("ann", "red/ann", [true, true, true]),
            ("red/ann", "ann", [false, true, false]),
            ("red/ann", "blue/ann", [false, false, false]),
            ("tenant:red", "red/ann", [true, true, false]),
            ("tenant:red", "ann", [false, true, false]),
            ("red", "tenant:red", [false, true, false]),
            ("tenant:red", "tenant:red", [true, true, true]),
        ] {
            let (a, b) = (Grantee::of(own), Grantee::of(other));
            let found = [a.includes(b), a.overlaps(b), a.removes(b)];
            assert_eq!(found, expected, "{own} {other}");
            assert_eq!(a.to_string(), own);
        }
        for bad in ["", "/ann", "red/", "a/b/c", "tenant:", "tenant:red/ann"] {
            assert!(Grantee::of(bad).validate("principal").is_err(), "{bad}");
        }
    }
}
