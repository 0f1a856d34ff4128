//! `mneme catalogue rebuild`: rebuilds a catalogue that lost all its disks from the nodes' records.

use anyhow::bail;
use clap::{Args, Subcommand};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::records::{PlannedNode, PlannedTable, RebuildPlan};
use serde::Serialize;

use super::Session;
use crate::limits::MEMBERS_DEADLINE;
use crate::output::columns;

/// Repair the catalogue.
#[derive(Debug, Args)]
pub struct CatalogueArgs {
    #[command(subcommand)]
    command: CatalogueCommand,
}

#[derive(Debug, Subcommand)]
enum CatalogueCommand {
    /// Rebuild a catalogue that lost all its disks from the records of the nodes: tables, grants
    /// and the places of rows.
    ///
    /// First found a new catalogue at the old address (`mneme meta --init` over an empty directory)
    /// and wait until the nodes have found it. The command lists the nodes that have answered and
    /// those that are missing.
    Rebuild {
        /// Show what would be done, and do nothing.
        #[arg(long)]
        dry_run: bool,
        /// Proceed without the nodes that have not answered.
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Serialize)]
struct Rebuild {
    cluster: String,
    term: u64,
    done: bool,
    nodes: Vec<Node>,
    tables: Vec<Table>,
}

#[derive(Serialize)]
struct Node {
    name: String,
    address: String,
    answered: bool,
    lives: bool,
}

#[derive(Serialize)]
struct Table {
    tenant: String,
    name: String,
    comes_back: &'static str,
    missing: Vec<String>,
}

impl From<&PlannedNode> for Node {
    fn from(node: &PlannedNode) -> Self {
        Self {
            name: node.name.clone(),
            address: node.address.clone(),
            answered: node.answered,
            lives: node.lives,
        }
    }
}

impl From<&PlannedTable> for Table {
    fn from(table: &PlannedTable) -> Self {
        Self {
            tenant: table.tenant.clone(),
            name: table.name.clone(),
            comes_back: table.fate.word(),
            missing: table.missing.clone(),
        }
    }
}

impl From<&RebuildPlan> for Rebuild {
    fn from(plan: &RebuildPlan) -> Self {
        Self {
            cluster: format!("{:016x}", plan.cluster.0),
            term: plan.term,
            done: plan.done.is_some(),
            nodes: plan.nodes.iter().map(Node::from).collect(),
            tables: plan.tables.iter().map(Table::from).collect(),
        }
    }
}

impl Rebuild {
    fn text(&self) -> String {
        let nodes = self.nodes.iter().map(|node| {
            let state = match (node.answered, node.lives) {
                (false, _) => "has not answered",
                (true, true) => "answered",
                (true, false) => "answered, restarted",
            };
            [node.name.clone(), node.address.clone(), state.into()]
        });
        let tables = self.tables.iter().map(|table| {
            let comes_back = table.comes_back.into();
            [table.name.clone(), comes_back, table.missing.join(", ")]
        });
        let done = if self.done { "\n\nrebuilt" } else { "" };
        format!(
            "{}\n\n{}{done}",
            columns(&["node", "address", "state"], nodes),
            columns(&["table", "comes back", "without"], tables)
        )
    }
}

/// Runs the command.
///
/// # Errors
/// The catalogue is unreachable or refuses, or nodes have not answered and `--yes` was not given.
pub fn run(args: &CatalogueArgs, session: &Session) -> anyhow::Result<()> {
    let CatalogueCommand::Rebuild { dry_run, yes } = args.command;
    let request = CatalogueRequest::Rebuild { dry_run, sure: yes };
    // A rebuild needs a longer deadline: it waits for the lost catalogue's leases to expire.
    let usual = (!dry_run).then_some(MEMBERS_DEADLINE);
    let answer = session.ask_catalogue(request, usual)?;
    let CatalogueResponse::Rebuilt(plan) = answer else {
        bail!("the catalogue answered something else than a plan");
    };
    if plan.done.is_none() && !dry_run {
        let missing: Vec<_> = plan.missing().map(|node| node.name.as_str()).collect();
        bail!(
            "nothing was rebuilt: no answer yet from {}: start what is down, see with --dry-run \
             what would be missed, or go on without it with --yes",
            missing.join(", ")
        );
    }
    let rebuild = Rebuild::from(&plan);
    session.output.print(&rebuild, || rebuild.text())?;
    Ok(())
}
