//! The sender of a request, as its certificate identifies it.

use std::fmt;
use std::ops::Deref;

use mneme_net::{Certificate, Principal};
use mneme_proto::grantee::Grantee;
use mneme_proto::tenant::TENANT_DEFAULT;

/// A principal with its tenant. It displays as `client 'red/ann'`, or without a tenant as the
/// principal does.
#[derive(Debug, Clone)]
pub(super) struct Caller {
    principal: Principal,
    /// The tenant that its certificate names.
    pub(super) tenant: Option<String>,
    /// The names under which the caller's grants may be stored: its bare name, its name within its
    /// tenant, and the name for the whole tenant.
    pub(super) grantees: [String; 3],
}

impl Caller {
    pub(super) fn new(principal: Principal, tenant: Option<String>) -> Self {
        let own = tenant.as_deref().unwrap_or(TENANT_DEFAULT);
        let name = &principal.name;
        let within = Grantee::InTenant { tenant: own, name };
        Self {
            grantees: [Grantee::Name(name), within, Grantee::Tenant(own)].map(|g| g.to_string()),
            principal,
            tenant,
        }
    }

    /// The caller within its tenant, as grants are matched against it.
    pub(super) fn grantee(&self) -> Grantee<'_> {
        let tenant = self.tenant_name();
        let name = &self.principal.name;
        Grantee::InTenant { tenant, name }
    }

    /// The caller as the state records it.
    pub(super) fn recorded(&self) -> Principal {
        self.principal.within(self.tenant.as_deref())
    }

    /// The tenant that it belongs to.
    pub(super) fn tenant_name(&self) -> &str {
        self.tenant.as_deref().unwrap_or(TENANT_DEFAULT)
    }
}

impl From<&Certificate> for Caller {
    fn from(certificate: &Certificate) -> Self {
        Self::new(certificate.principal.clone(), certificate.tenant.clone())
    }
}

impl Deref for Caller {
    type Target = Principal;

    fn deref(&self) -> &Principal {
        &self.principal
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.principal.within(self.tenant.as_deref()).fmt(f)
    }
}
