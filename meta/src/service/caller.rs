//! The sender of a request, as its certificate identifies it.

use std::fmt;
use std::ops::Deref;

use mneme_net::{Certificate, Principal};
use mneme_proto::tenant::{TENANT_DEFAULT, TENANT_PREFIX};

/// A principal with its tenant. It displays as the principal does.
#[derive(Debug, Clone)]
pub(super) struct Caller {
    principal: Principal,
    /// The tenant that its certificate names.
    pub(super) tenant: Option<String>,
    /// The name under which grants to its whole tenant are stored.
    pub(super) grantee: String,
}

impl Caller {
    pub(super) fn new(principal: Principal, tenant: Option<String>) -> Self {
        let own = tenant.as_deref().unwrap_or(TENANT_DEFAULT);
        Self {
            grantee: format!("{TENANT_PREFIX}{own}"),
            principal,
            tenant,
        }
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
        self.principal.fmt(f)
    }
}
