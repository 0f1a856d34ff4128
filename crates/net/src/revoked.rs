//! The set of revoked certificates. No clock and no I/O.

use mneme_host::random::HashMap;
use mneme_proto::grantee::Grantee;
use mneme_proto::revocation::Revocation;

use crate::cert::Certificate;

/// Revocations, indexed by principal name so that a lookup takes the same time for any list length.
#[derive(Debug, Default)]
pub(crate) struct Revoked(HashMap<String, Vec<Revocation>>);

impl Revoked {
    pub(crate) fn new(revocations: &[Revocation]) -> Self {
        let mut by_name = HashMap::<String, Vec<Revocation>>::default();
        for revocation in revocations {
            let name = Grantee::of(&revocation.name).name().unwrap_or_default();
            let of_name = by_name.entry(name.into()).or_default();
            of_name.push(revocation.clone());
        }
        Self(by_name)
    }

    /// Whether a revocation matches the certificate's name, tenant and role, and covers its time of
    /// issue.
    pub(crate) fn holds(&self, certificate: &Certificate) -> bool {
        let principal = &certificate.principal;
        let of_name = self.0.get(&principal.name);
        of_name.into_iter().flatten().any(|revocation| {
            let role = revocation.role.as_deref();
            role.is_none_or(|role| role == principal.role.word())
                && Grantee::of(&revocation.name).includes(certificate.grantee())
                && certificate.issued_ms <= revocation.issued_until_ms
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;
    use crate::cert::{Principal, Role};

    fn certificate(role: Role, name: &str, issued_ms: u64) -> Certificate {
        let principal = Principal {
            role,
            name: name.into(),
        };
        Certificate {
            tenant: None,
            principal,
            issued_ms,
            not_after: SystemTime::UNIX_EPOCH,
        }
    }

    #[test]
    fn what_was_issued_in_time_is_revoked_by_name_and_role() {
        let revocation = |name: &str, role: Option<Role>, issued_until_ms| Revocation {
            name: name.into(),
            role: role.map(|role| role.word().into()),
            issued_until_ms,
        };
        let revoked = Revoked::new(&[
            revocation("ann", None, 10),
            revocation("ann", Some(Role::Admin), 20),
            revocation("n1", Some(Role::Node), 10),
        ]);
        for (role, name, issued_ms, holds) in [
            (Role::Client, "ann", 10, true),
            (Role::Client, "ann", 11, false),
            (Role::Admin, "ann", 20, true),
            (Role::Admin, "ann", 21, false),
            (Role::Node, "n1", 1, true),
            (Role::Client, "n1", 1, false),
            (Role::Client, "an", 1, false),
        ] {
            let found = revoked.holds(&certificate(role, name, issued_ms));
            assert_eq!(found, holds, "{role} '{name}' of {issued_ms}");
        }
    }
}
