//! `mneme node`: the storage nodes.

use clap::{Args, Subcommand};
use mneme_proto::control::{CatalogueRequest, NodeStatus, PoolReport};
use mneme_proto::map::TableState;
use serde::Serialize;

use super::Session;
use crate::files::listed;
use crate::output::{bytes, columns, plain};
use mneme_admin::reports::state_word;

/// List, rename and remove storage nodes.
#[derive(Debug, Args)]
pub struct NodeArgs {
    #[command(subcommand)]
    command: NodeCommand,
}

#[derive(Debug, Subcommand)]
enum NodeCommand {
    /// List the nodes with address, state and memory in use.
    List,
    /// Forget a dead node that is gone for ever. Tables that had their only copy of a shard on it
    /// become lost.
    Remove {
        /// The node.
        name: String,
    },
    /// Give a stopped node another name. Start it with a certificate of that name afterwards: it
    /// keeps its data directory and its shards.
    Rename {
        /// The node, which must be shown as dead.
        name: String,
        /// Its new name.
        new_name: String,
    },
}

#[derive(Serialize)]
struct Nodes {
    nodes: Vec<Node>,
}

#[derive(Serialize)]
struct Node {
    name: String,
    id: u64,
    domain: String,
    state: &'static str,
    address: String,
    used_bytes: u64,
    limit_bytes: u64,
    shards: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    fault: Option<String>,
}

impl From<&NodeStatus> for Node {
    fn from(node: &NodeStatus) -> Self {
        let sum = |of: fn(&PoolReport) -> u64| node.pools.iter().map(of).sum();
        Self {
            name: node.entry.name.clone(),
            id: node.entry.node.0,
            domain: node.entry.domain.clone(),
            state: state_word(node),
            address: node.entry.address.clone(),
            used_bytes: sum(|pool| pool.used_bytes),
            limit_bytes: sum(|pool| pool.limit_bytes),
            shards: node.shards,
            fault: node.disk.as_ref().and_then(|disk| disk.fault.clone()),
        }
    }
}

impl Nodes {
    fn text(&self) -> String {
        let line = |node: &Node| {
            [
                node.name.clone(),
                node.id.to_string(),
                node.domain.clone(),
                node.state.into(),
                node.address.clone(),
                bytes(node.used_bytes),
                bytes(node.limit_bytes),
                node.shards.to_string(),
            ]
        };
        let header = [
            "node", "id", "domain", "state", "address", "used", "memory", "shards",
        ];
        let fault = |node: &Node| {
            Some(format!(
                "\n\nnode {}: {}",
                node.name,
                plain(node.fault.as_ref()?)
            ))
        };
        let faults: String = self.nodes.iter().filter_map(fault).collect();
        columns(&header, self.nodes.iter().map(line)) + &faults
    }
}

/// Runs the command.
///
/// # Errors
/// The catalogue is unreachable or refuses the request.
pub fn run(args: &NodeArgs, session: &Session) -> anyhow::Result<()> {
    match &args.command {
        NodeCommand::List => list(session),
        NodeCommand::Remove { name } => remove(name, session),
        NodeCommand::Rename { name, new_name } => rename(name, new_name, session),
    }
}

#[derive(Serialize)]
struct Renamed<'a> {
    node: &'a str,
    did: &'static str,
    new_name: &'a str,
}

fn rename(node: &str, new_name: &str, session: &Session) -> anyhow::Result<()> {
    let (from, to) = (node.into(), new_name.into());
    session.ask_catalogue(CatalogueRequest::RenameNode { from, to }, None)?;
    let renamed = Renamed {
        node,
        did: "renamed",
        new_name,
    };
    session.output.print(&renamed, || {
        format!("node '{node}' renamed: start it with a certificate of '{new_name}'")
    })?;
    Ok(())
}

#[derive(Serialize)]
struct Removed<'a> {
    node: &'a str,
    did: &'static str,
    /// All tables that are lost afterwards.
    lost: Vec<String>,
}

fn remove(name: &str, session: &Session) -> anyhow::Result<()> {
    let client = session.client()?;
    session.ask_catalogue(CatalogueRequest::RemoveNode { name: name.into() }, None)?;
    let tables = client.list_tables()?.into_iter();
    client.close();
    let lost = tables.filter(|table| table.state == TableState::Lost);
    let removed = Removed {
        node: name,
        did: "removed",
        lost: lost.map(|table| table.spec.name).collect(),
    };
    session.output.print(&removed, || {
        match listed(removed.lost.iter().map(String::as_str)) {
            lost if lost.is_empty() => format!("node '{name}' removed"),
            lost => format!(
                "node '{name}' removed; save what is left with `mneme export --partial`, then \
                 recover (`mneme table recover`), import or reset the lost tables: {lost}"
            ),
        }
    })?;
    Ok(())
}

fn list(session: &Session) -> anyhow::Result<()> {
    let client = session.client()?;
    let status = client.status()?;
    client.close();
    let nodes = Nodes {
        nodes: status.nodes.iter().map(Node::from).collect(),
    };
    session.output.print(&nodes, || nodes.text())?;
    Ok(())
}
