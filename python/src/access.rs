//! Reports who has access to a table, and which access remains after a revocation.

use mneme_admin::reports::{Access, Remaining};
use mneme_client::Level;
use pyo3::prelude::*;

use crate::link::{Link, json};

/// As `mneme table access --json`.
#[pyfunction]
pub fn table_access(py: Python<'_>, link: &Link, name: &str) -> PyResult<String> {
    link.call(py, Some(name), |client| json(&Access::of(client, name)?))
}

/// Lists the access above `level` that `principal` keeps after a grant change. `kind` says whether
/// `name` is a `table`, a `repository` or a `tenant`. `principal` is `None` for a dropped tenant.
#[pyfunction]
pub fn remaining_access(
    py: Python<'_>,
    link: &Link,
    kind: &str,
    name: &str,
    principal: Option<&str>,
    level: Option<&str>,
) -> PyResult<Vec<String>> {
    let level = level.and_then(|word| word.parse::<Level>().ok());
    link.call(py, None, |client| {
        let remaining = match (kind, principal) {
            ("table", Some(of)) => Remaining::on_table(client, name, of, level),
            ("repository", Some(of)) => Remaining::on_repository(client, name, of, level),
            (_, Some(of)) => Remaining::in_tenant(client, name, of),
            (_, None) => Remaining::of_tenant(client, name),
        };
        Ok(remaining.lines)
    })
}
