//! `mneme doctor`: whether this host is set up for nodes and clients. It needs no cluster and
//! never changes a setting.

mod dax;
mod finding;
mod host;
mod huge_pages;
mod kernel;
mod numa;
mod process;
#[cfg(test)]
mod tests;

use serde::Serialize;

use self::finding::Finding;
use self::host::Host;
use super::Session;
use crate::output::{fields, of};

/// Every check, in the order of the output.
const CHECKS: &[fn(&Host) -> Vec<Finding>] = &[
    process::check,
    kernel::check,
    huge_pages::check,
    dax::check,
    numa::check,
];

#[derive(Debug, Serialize)]
struct Report {
    warnings: u64,
    findings: Vec<Finding>,
}

impl Report {
    fn of(host: &Host) -> Self {
        let findings: Vec<Finding> = CHECKS.iter().flat_map(|check| check(host)).collect();
        let warnings = findings.iter().filter(|f| f.remedy.is_some()).count() as u64;
        Self { warnings, findings }
    }

    fn text(&self) -> String {
        let lines = self.findings.iter().flat_map(Finding::lines);
        format!("{}\n\n{}", fields(lines), of(self.warnings, "warning"))
    }
}

/// Runs the command. Warnings are its result, not a failure.
///
/// # Errors
/// Stdout's.
pub fn run(session: &Session) -> anyhow::Result<()> {
    let report = Report::of(&Host::at("/"));
    session.output.print(&report, || report.text())?;
    Ok(())
}
