//! The sender of a request, as its certificate identifies it.

use std::fmt;
use std::ops::Deref;

use mneme_net::{Certificate, Principal};
use mneme_proto::grantee::Grantee;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;
use mneme_proto::tenant::{TENANT_DEFAULT, split_name};

use crate::state::State;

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
    /// Whether the caller runs release 0.3.0 or older, and so expects listed names without tenant.
    pub(super) is_released: bool,
    /// Whether the caller runs a release after 0.5.0.
    pub(super) knows_bundles: bool,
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
            is_released: false,
            knows_bundles: true,
        }
    }

    /// Refuses a quantized table to an earlier release, which would take its codes for values.
    pub(super) fn check_can_decode(&self, spec: &TableSpec) -> Result<(), Refusal> {
        if !self.is_released || spec.schema.quantization().is_none() {
            return Ok(());
        }
        Err(Refusal::table_state(
            spec.name.clone(),
            "quantized",
            "a client of release 0.3.0 or older cannot decode its rows; upgrade it",
        ))
    }

    /// Formats the name `TENANT/TABLE` as this caller expects it in lists of moves or obstacles.
    pub(super) fn table_name(&self, full_name: &str) -> String {
        if self.is_released {
            split_name(full_name, "").1.into()
        } else {
            full_name.into()
        }
    }

    /// The caller within its tenant, as grants are matched against it.
    pub(super) fn grantee(&self) -> Grantee<'_> {
        let tenant = self.tenant_name();
        let name = &self.principal.name;
        Grantee::InTenant { tenant, name }
    }

    /// The caller as the state records it. Before cluster version 2 its name lacks the tenant.
    pub(super) fn recorded(&self, state: &State) -> Principal {
        let tenant = self.tenant.as_deref();
        self.principal
            .within(tenant.filter(|_| state.upkeep().has_second_version()))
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
