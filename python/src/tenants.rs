//! Tenants. Reports travel as the JSON that the command line prints.

use mneme_admin::reports::TenantLine;
use mneme_client::{Quota, TenantChange};
use pyo3::prelude::*;

use crate::errors;
use crate::link::{Link, json};

/// The calls of `mneme.Tenants`.
#[pyclass(frozen, module = "mneme._mneme")]
pub struct TenantLink(Py<Link>);

#[pymethods]
impl TenantLink {
    #[new]
    const fn new(link: Py<Link>) -> Self {
        Self(link)
    }

    fn list(&self, py: Python<'_>) -> PyResult<String> {
        let link = self.0.get();
        link.call(py, None, |client| json(&TenantLine::all(client)?))
    }

    fn describe(&self, py: Python<'_>, name: &str) -> PyResult<String> {
        let link = self.0.get();
        link.call(py, None, |c| json(&TenantLine::from(c.tenant(name)?)))
    }

    /// Creates or changes a tenant. `limits` are named as the options of the command line.
    fn change(
        &self,
        py: Python<'_>,
        name: &str,
        creates: bool,
        limits: Vec<(String, Option<u64>)>,
        weight: Option<u32>,
        admins: Vec<(String, bool)>,
    ) -> PyResult<()> {
        let mut change = (weight.into_iter()).fold(TenantChange::default(), TenantChange::weight);
        for (word, limit) in limits {
            let quota = Quota::ALL.into_iter().find(|quota| quota.word() == word);
            change = match (quota, limit) {
                (Some(quota), Some(limit)) => change.limit(quota, limit),
                (Some(quota), None) => change.no_limit(quota),
                (None, _) => return Err(errors::invalid(py, word + " is not a quota")),
            };
        }
        for (principal, is_admin) in admins {
            change = if is_admin {
                change.admin(principal)
            } else {
                change.remove_admin(principal)
            };
        }
        self.0.get().call(py, None, |client| {
            if creates {
                client.create_tenant(name, change)
            } else {
                client.set_tenant(name, change)
            }
        })
    }

    fn remove(&self, py: Python<'_>, name: &str) -> PyResult<()> {
        let link = self.0.get();
        link.call(py, None, |client| client.drop_tenant(name))
    }
}
