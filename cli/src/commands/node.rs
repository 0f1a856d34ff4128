//! `mneme node`: the storage nodes.

use anyhow::bail;
use clap::{Args, Subcommand};
use mneme_admin::reports::{NodeProblems, Obstacle, state_word};
use mneme_admin::{Awaited, Views};
use mneme_client::{Maintenance, MoveCause};
use mneme_proto::control::{CatalogueRequest, NodeStatus, PoolReport};
use mneme_proto::health::ClusterHealth;
use mneme_proto::tenant::split_name;
use serde::Serialize;

use super::{Session, holders, moves};
use crate::output::{bytes, columns, listed};

/// List, drain, rebalance, rename, remove and take back storage nodes.
#[derive(Debug, Args)]
pub struct NodeArgs {
    #[command(subcommand)]
    command: NodeCommand,
}

#[derive(Debug, Subcommand)]
enum NodeCommand {
    /// List the nodes with address, state and memory in use.
    List,
    /// Move all copies off a node while it serves, and give it no new ones. The copies of a dead
    /// node are made again at once.
    Drain {
        /// The node.
        name: String,
        /// Wait until the node holds no shard, and no process has a view of its memory.
        #[arg(long)]
        wait: bool,
        /// Like --wait, but end the views. They are then invalid.
        #[arg(long)]
        force: bool,
    },
    /// End a drain. Copies that have moved stay where they are.
    Undrain {
        /// The node.
        name: String,
    },
    /// Even out the nodes' memory and primaries while they serve, as after a node was added.
    Rebalance {
        /// Show what would move, and move nothing.
        #[arg(long, conflicts_with_all = ["wait", "cancel"])]
        dry_run: bool,
        /// Wait until the nodes are even.
        #[arg(long, conflicts_with = "cancel")]
        wait: bool,
        /// End a rebalancing. Copies that have moved stay where they are.
        #[arg(long)]
        cancel: bool,
    },
    /// Check whether a node can stop. Exits with 0 only if every shard would still serve pulls and
    /// pushes, and none waits for a copy on a node that has restarted.
    Stoppable {
        /// The node.
        name: String,
    },
    /// Forget a dead node that is gone for ever. Tables that had their only copy of a shard on it
    /// become lost. The command names them, and what else is lost.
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
    /// Take back a node that refuses the catalogue because it has followed the wrong one.
    ///
    /// Its copies of replicated tables are made again from the others, so what was pushed to them
    /// under the wrong catalogue is lost. It keeps its former files in the folder `aside` of its
    /// --data. Make sure first that the catalogue which runs is the right one.
    Rejoin {
        /// The node, which `mneme status` shows as refusing the catalogue.
        name: String,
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
    /// Whether the node is being drained, or has been.
    draining: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    fault: Option<String>,
    #[serde(flatten)]
    problems: NodeProblems,
}

impl Node {
    fn new(node: &NodeStatus, health: &ClusterHealth, draining: &[String]) -> Self {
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
            draining: draining.contains(&node.entry.name),
            fault: node.disk.as_ref().and_then(|disk| disk.fault.clone()),
            problems: NodeProblems::of(node, health),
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
        let faults = String::from_iter(self.nodes.iter().map(|n| n.problems.text(&n.name)));
        let drains = self.nodes.iter().filter(|n| n.draining).map(|node| {
            // A tenant sees only its own shards, so a count of 0 does not prove a drain is over.
            let name = &node.name;
            format!("\n\nnode '{name}' is draining or drained: see `mneme status`")
        });
        columns(&header, self.nodes.iter().map(line)) + &String::from_iter(drains) + &faults
    }
}

/// Runs the command.
///
/// # Errors
/// The catalogue is unreachable or refuses the request.
pub fn run(args: &NodeArgs, session: &Session) -> anyhow::Result<()> {
    match &args.command {
        NodeCommand::List => list(session),
        NodeCommand::Drain { name, wait, force } => {
            drain(name, true, *wait || *force, *force, session)
        }
        NodeCommand::Undrain { name } => drain(name, false, false, false, session),
        NodeCommand::Rebalance { dry_run: true, .. } => plan_rebalance(session),
        NodeCommand::Rebalance { wait, cancel, .. } => rebalance(!cancel, *wait, session),
        NodeCommand::Stoppable { name } => stoppable(name, session),
        NodeCommand::Remove { name } => remove(name, session),
        NodeCommand::Rename { name, new_name } => rename(name, new_name, session),
        NodeCommand::Rejoin { name } => rejoin(name, session),
    }
}

fn rejoin(node: &str, session: &Session) -> anyhow::Result<()> {
    session.ask_catalogue(CatalogueRequest::RejoinNode { name: node.into() }, None)?;
    let rejoined = serde_json::json!({"node": node, "did": "rejoined"});
    let line = || format!("node '{node}' is taken back: start it if it is not running");
    session.print(&rejoined, line)
}

fn drain(
    name: &str,
    drains: bool,
    wait: bool,
    force: bool,
    session: &Session,
) -> anyhow::Result<()> {
    let client = session.client()?;
    let node = name.to_owned();
    let mut status = client.maintain(Maintenance::Drain { node, drains })?;
    let views = Views::OnNode(name.into());
    if drains {
        holders::warn(&client, &views, force)?;
    }
    if wait {
        let awaited = Awaited::Drain(name.into());
        let forced = force.then_some(&views);
        moves::wait_forcing(&client, awaited, forced, session)?;
        holders::wait(&client, &views, force, session)?;
        status = client.maintenance_status()?;
    }
    client.close();
    let line = match (drains, wait) {
        (true, true) => format!("node '{name}' is drained: it holds no shard, and gets none"),
        (true, false) => format!("node '{name}' is being drained: see `mneme status`"),
        (false, _) => format!("node '{name}' takes shards again; `mneme node rebalance` fills it"),
    };
    moves::print(session, &line, status)
}

fn plan_rebalance(session: &Session) -> anyhow::Result<()> {
    let status = session.with_client(|client| client.plan_rebalance())?;
    let line = if status.moves.iter().any(|m| m.cause == MoveCause::Rebalance) {
        "a rebalancing would make these moves; nothing was changed"
    } else {
        "no move would make the nodes more even"
    };
    moves::print(session, line, status)
}

fn rebalance(runs: bool, wait: bool, session: &Session) -> anyhow::Result<()> {
    let client = session.client()?;
    let mut status = client.maintain(Maintenance::Rebalance { runs })?;
    if wait {
        moves::wait(&client, Awaited::Rebalance, session)?;
        status = client.maintenance_status()?;
    }
    client.close();
    let line = match (runs, wait) {
        (true, true) => "the rebalancing has ended",
        (true, false) => "the nodes are being rebalanced: see `mneme status`",
        (false, _) => "the rebalancing is cancelled",
    };
    moves::print(session, line, status)
}

#[derive(Serialize)]
struct Stoppable<'a> {
    node: &'a str,
    stoppable: bool,
    tables: &'a [Obstacle],
}

fn stoppable(node: &str, session: &Session) -> anyhow::Result<()> {
    let tables = &session.with_client(|client| Obstacle::all(client, node))?;
    let stoppable = tables.is_empty();
    let shards = |t: &Obstacle| t.found.unserved_shards + t.found.shards_below_min_replicas;
    let only_waits = tables.iter().all(|table| shards(table) == 0);
    let line = |table: &Obstacle| {
        let found = &table.found;
        let shards = [found.unserved_shards, found.shards_below_min_replicas];
        let [unserved, refusing] = shards.map(|shards| shards.to_string());
        [table.listed_name.clone(), unserved, refusing]
    };
    let header = ["table", "shards not served", "shards below min-replicas"];
    let report = Stoppable {
        node,
        stoppable,
        tables,
    };
    session.print(&report, || {
        if stoppable {
            format!("node '{node}' can stop: other nodes serve all its shards")
        } else if only_waits {
            format!("node '{node}' cannot stop yet")
        } else {
            columns(&header, tables.iter().map(line))
        }
    })?;
    if !stoppable {
        let names = listed(tables.iter().map(|table| table.listed_name.as_str()));
        if only_waits {
            bail!(
                "node '{node}' is needed until the copies of {names} are back on another node: \
                 wait, or start the node that `mneme status` names. If that node does not return, \
                 run `mneme node drain` on it, and then `mneme cluster wait`"
            );
        }
        bail!(
            "node '{node}' is needed by {names}: wait for missing copies (`mneme cluster wait`), \
             give the tables more (`mneme table set --replicas`), or drain the node"
        );
    }
    Ok(())
}

#[derive(Serialize)]
struct Renamed<'a> {
    node: &'a str,
    did: &'static str,
    new_name: &'a str,
}

fn rename(node: &str, new_name: &str, session: &Session) -> anyhow::Result<()> {
    let from = node.into();
    let to = new_name.into();
    session.ask_catalogue(CatalogueRequest::RenameNode { from, to }, None)?;
    let renamed = Renamed {
        node,
        did: "renamed",
        new_name,
    };
    session.print(&renamed, || {
        format!("node '{node}' renamed: start it with a certificate of '{new_name}'")
    })
}

#[derive(Serialize)]
struct Removed<'a> {
    node: &'a str,
    did: &'static str,
    /// All tables that are lost afterwards, without their tenants.
    lost: Vec<&'a str>,
    /// The lost tables as `TENANT/TABLE`. The following fields use that form too.
    lost_tables: &'a [String],
    earlier_copies_lost: &'a [String],
    rollbacks_lost: &'a [String],
    earlier_copies_on: &'a [String],
}

impl Removed<'_> {
    fn text(&self) -> String {
        let lost = "save what is left with `mneme export --partial`, then recover (`mneme table \
                    recover`), import or, unless on disk or quantized, reset the lost tables";
        let others = "before a recovery, run the nodes that keep earlier copies of these";
        let earlier = "it kept earlier copies, which may have been the last, of";
        let parts = [
            (lost, self.lost_tables),
            (others, self.earlier_copies_on),
            (earlier, self.earlier_copies_lost),
            ("no rollback is left for", self.rollbacks_lost),
        ];
        let parts = parts.iter().filter(|(_, names)| !names.is_empty());
        let parts = parts.map(|(what, names)| format!("; {what}: {}", names.join(", ")));
        format!("node '{}' removed{}", self.node, String::from_iter(parts))
    }
}

fn remove(name: &str, session: &Session) -> anyhow::Result<()> {
    let removal = session.with_client(|client| client.remove_node(name))?;
    let removed = Removed {
        node: name,
        did: "removed",
        lost: removal.lost.iter().map(|t| split_name(t, "").1).collect(),
        lost_tables: &removal.lost,
        earlier_copies_lost: &removal.earlier_copies_lost,
        rollbacks_lost: &removal.rollbacks_lost,
        earlier_copies_on: &removal.earlier_copies_on,
    };
    session.print(&removed, || removed.text())
}

fn list(session: &Session) -> anyhow::Result<()> {
    let client = session.client()?;
    let status = client.status()?;
    let health = client.health()?;
    let draining = client.maintenance_status()?.draining;
    client.close();
    let node = |node| Node::new(node, &health, &draining);
    let nodes = Nodes {
        nodes: status.nodes.iter().map(node).collect(),
    };
    session.print(&nodes, || nodes.text())
}
