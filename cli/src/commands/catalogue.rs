//! `mneme catalogue`: backs up the catalogue, and rebuilds one that lost all its disks from the
//! nodes' records.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::bail;
use clap::{Args, Subcommand};
use mneme_admin::backup::{self, BackupReport};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::records::{PlannedNode, PlannedTable};
use serde::Serialize;

use super::Session;
use crate::limits::MEMBERS_DEADLINE;
use crate::output::columns;

/// Back up and rebuild the catalogue.
#[derive(Debug, Args)]
pub struct CatalogueArgs {
    #[command(subcommand)]
    command: CatalogueCommand,
}

#[derive(Debug, Subcommand)]
enum CatalogueCommand {
    /// Save the metadata that nodes do not record to a file, while the cluster serves: tenants,
    /// quotas, repositories, settings, drains, dropped tables, and the grants by table name.
    ///
    /// The file says nothing about where rows are, so an old one is safe to use. Never back up the
    /// catalogue by copying a member's --data.
    Backup {
        /// The file. An earlier backup of the same cluster is replaced.
        file: PathBuf,
    },
    /// Rebuild a catalogue that lost all its disks from the records of the nodes: tables, grants
    /// and the places of rows.
    ///
    /// First start a new catalogue at the old address (`mneme meta --init` on an empty directory)
    /// and wait until the nodes have reached it. The command lists the nodes that have answered and
    /// those that are missing.
    Rebuild {
        /// Restore the metadata that nodes do not record from this file of `mneme catalogue
        /// backup`. In a new cluster, tables that are restored later also get their grants from it.
        #[arg(long, value_name = "FILE")]
        from: Option<PathBuf>,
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
    #[serde(skip_serializing_if = "Option::is_none")]
    backup: Option<BackupReport>,
    /// The tables in the backup that none of the answering nodes knows.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    not_found: Vec<String>,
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

impl Rebuild {
    fn text(&self) -> String {
        let backup = self.backup.as_ref().map(BackupReport::text);
        if let Some(backup) = backup.as_ref().filter(|_| self.nodes.is_empty()) {
            let verb = if self.done { "was" } else { "would be" };
            return format!(
                "no node awaits a rebuild, so this new cluster {verb} filled from {backup}\neach \
                 table gets its grants when it is restored; if the old nodes are only late, run \
                 the command again once `mneme status` lists them"
            );
        }
        let backup = match backup {
            Some(backup) => format!("\n\nwith {backup}"),
            None => "\n\nwithout --from, tenants, quotas, bundles, repositories, settings and \
                     drains do not come back"
                .into(),
        };
        let not_found = match self.not_found.join(", ") {
            names if names.is_empty() => names,
            names => format!(
                "\nthese tables of the backup do not come back, because they were dropped since or \
                 are only on nodes that have not answered: {names}"
            ),
        };
        let nodes = self.nodes.iter().map(|node| {
            let state = match (node.answered, node.lives) {
                (false, _) => "has not answered",
                (true, true) => "answered",
                (true, false) => "answered, restarted",
            };
            [node.name.clone(), node.address.clone(), state.into()]
        });
        let tables = self.tables.iter().map(|table| {
            let name = format!("{}/{}", table.tenant, table.name);
            [name, table.comes_back.into(), table.missing.join(", ")]
        });
        let done = if self.done { "\n\nrebuilt" } else { "" };
        format!(
            "{}\n\n{}{backup}{not_found}{done}",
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
    match &args.command {
        CatalogueCommand::Backup { file } => {
            let report = session.with_client(|client| backup::write(client, file))?;
            session.print(&report, || format!("wrote {}", report.text()))
        }
        CatalogueCommand::Rebuild { from, dry_run, yes } => {
            rebuild(from.as_deref(), *dry_run, *yes, session)
        }
    }
}

fn rebuild(
    from: Option<&Path>,
    dry_run: bool,
    sure: bool,
    session: &Session,
) -> anyhow::Result<()> {
    let backup = from.map(backup::read).transpose()?;
    let report = from
        .zip(backup.as_ref())
        .map(|(file, b)| BackupReport::new(file, b));
    let tables = backup.iter().flat_map(|backup| &backup.tables);
    let mut not_found = BTreeSet::from_iter(tables.map(|t| format!("{}/{}", t.tenant, t.name)));
    let request = match backup.map(Box::new) {
        Some(backup) => CatalogueRequest::RebuildFrom {
            dry_run,
            sure,
            backup,
        },
        None => CatalogueRequest::Rebuild { dry_run, sure },
    };
    // A rebuild needs a longer deadline: it waits for the lost catalogue's leases to expire.
    let usual = (!dry_run).then_some(MEMBERS_DEADLINE);
    let answer = session.ask_catalogue(request, usual)?;
    let CatalogueResponse::Rebuilt(plan) = answer else {
        bail!("the catalogue gave an unexpected answer to the rebuild request");
    };
    if plan.done.is_none() && !dry_run {
        let missing: Vec<_> = plan.missing().map(|node| node.name.as_str()).collect();
        bail!(
            "nothing was rebuilt: no answer yet from {}: start these nodes, use --dry-run to see \
             what would be missing, or give --yes to rebuild without them",
            missing.join(", ")
        );
    }
    for table in &plan.tables {
        not_found.remove(&format!("{}/{}", table.tenant, table.name));
    }
    let node = |node: PlannedNode| Node {
        name: node.name,
        address: node.address,
        answered: node.answered,
        lives: node.lives,
    };
    let table = |table: PlannedTable| Table {
        tenant: table.tenant,
        name: table.name,
        comes_back: table.fate.word(),
        missing: table.missing,
    };
    let rebuild = Rebuild {
        cluster: format!("{:016x}", plan.cluster.0),
        term: plan.term,
        done: plan.done.is_some(),
        nodes: plan.nodes.into_iter().map(node).collect(),
        tables: plan.tables.into_iter().map(table).collect(),
        backup: report,
        not_found: not_found.into_iter().collect(),
    };
    session.print(&rebuild, || rebuild.text())
}
