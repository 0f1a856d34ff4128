//! `mneme doctor`: whether this host is set up for nodes and clients. It never changes a
//! setting, and needs a cluster only to test the path to a node.

mod dax;
mod finding;
mod gpu_test;
mod host;
mod huge_pages;
mod kernel;
mod numa;
mod process;
mod rdma;
mod rdma_test;
#[cfg(test)]
mod tests;

use clap::Args;
use mneme_net::rdma::Rdma;
use serde::Serialize;

use self::finding::Finding;
use self::host::Host;
use super::Session;
use crate::output::{fields, of};
use crate::serving::RdmaArgs;

/// Every check of /proc and /sys, in the order of the output.
const CHECKS: &[fn(&Host) -> Vec<Finding>] = &[
    process::check,
    kernel::check,
    huge_pages::check,
    dax::check,
    numa::check,
];

// This struct has no doc comment, because clap would use it as the command's help.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    #[command(flatten)]
    rdma: RdmaArgs,
    /// Instead, find out which RDMA ports of this host reach this node of the cluster, measure
    /// latency and bandwidth on each, and try the features that mneme uses.
    #[arg(long, value_name = "NODE", conflicts_with = "no_rdma")]
    rdma_test: Option<String>,
    /// Instead, try and time each way of looking rows up on each GPU of this host. It starts a
    /// small cluster of its own.
    #[arg(long, conflicts_with = "rdma_test")]
    gpu_test: bool,
}

#[derive(Debug, Serialize)]
struct Report {
    warnings: u64,
    findings: Vec<Finding>,
}

impl Report {
    fn of(host: &Host, rdma: &Rdma) -> Self {
        let findings = CHECKS.iter().flat_map(|check| check(host));
        Self::new(findings.chain(rdma::check(host, rdma)).collect())
    }

    fn new(findings: Vec<Finding>) -> Self {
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
/// If writing to stdout fails, or a test cannot begin.
pub fn run(args: DoctorArgs, session: &Session) -> anyhow::Result<()> {
    let report = match &args.rdma_test {
        Some(node) => Report::new(rdma_test::check(node, args.rdma.choice(), session)?),
        None if args.gpu_test => Report::new(gpu_test::check()?),
        None => {
            let host = Host::at("/");
            let mut findings = Report::of(&host, &args.rdma.choice()).findings;
            // A host needs no client configuration to be checked.
            if let Ok(settings) = session.client_settings() {
                let shared = settings.config.devices.unwrap_or_default();
                findings.extend(dax::check_shared(&host, &shared));
            }
            findings.extend(process::try_node());
            Report::new(findings)
        }
    };
    session.print(&report, || report.text())
}
