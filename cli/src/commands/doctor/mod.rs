//! `mneme doctor`: whether this host is set up for nodes and clients. It needs no cluster and
//! never changes a setting.

mod dax;
mod finding;
mod host;
mod huge_pages;
mod kernel;
mod numa;
mod process;
mod rdma;
#[cfg(test)]
mod tests;

use mneme_net::rdma::Rdma;
use serde::Serialize;

use self::finding::Finding;
use self::host::Host;
use super::Session;
use crate::output::{fields, of};

/// Every check of /proc and /sys, in the order of the output.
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
    fn of(host: &Host, rdma: &Rdma) -> Self {
        let findings: Vec<Finding> = CHECKS
            .iter()
            .flat_map(|check| check(host))
            .chain(rdma::check(host, rdma))
            .collect();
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
/// If writing to stdout fails.
pub fn run(rdma: &Rdma, session: &Session) -> anyhow::Result<()> {
    let report = Report::of(&Host::at("/"), rdma);
    session.output.print(&report, || report.text())?;
    Ok(())
}
