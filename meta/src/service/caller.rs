//! The sender of a request, as its certificate identifies it.

use std::fmt;
use std::ops::Deref;

use mneme_net::{Certificate, Principal};
use mneme_proto::tenant::{TENANT_DEFAULT, TENANT_PREFIX, split_name};

/// A principal with its tenant. It displays as the principal does.
#[derive(Debug, Clone)]
pub(super) struct Caller {
    principal: Principal,
    /// The tenant that its certificate names.
    pub(super) tenant: Option<String>,
    /// The name under which grants to its whole tenant are stored.
    pub(super) grantee: String,
    /// Whether it is of release 0.3.0 or older, and so expects no tenant in the names of lists.
    pub(super) is_released: bool,
}

impl Caller {
    pub(super) fn new(principal: Principal, tenant: Option<String>) -> Self {
        let own = tenant.as_deref().unwrap_or(TENANT_DEFAULT);
        Self {
            grantee: format!("{TENANT_PREFIX}{own}"),
            principal,
            tenant,
            is_released: false,
        }
    }

    /// The form in which a list of moves or obstacles tells it the name `TENANT/TABLE`.
    pub(super) fn table_name(&self, full_name: &str) -> String {
        match self.is_released {
            true => split_name(full_name, "").1.into(),
            false => full_name.into(),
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
