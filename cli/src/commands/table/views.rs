//! `mneme table views`, and `mneme table drop`, which waits for views.

use clap::Args;
use mneme_admin::Views;
use mneme_client::ViewHolder;
use serde_json::json;

use super::Outcome;
use crate::commands::{Session, holders};
use crate::output::{bytes, columns};

/// List the processes that read a sealed table without a copy, and so keep its rows in memory.
#[derive(Debug, Args)]
pub struct ViewsArgs {
    /// The table.
    name: String,
    /// First end the views of rows that the table has given up, such as released versions. They
    /// are then invalid.
    #[arg(long)]
    force: bool,
}

/// Remove a table and its rows. If processes have views of it, name them and wait until the views
/// are closed, or until --deadline.
#[derive(Debug, Args)]
pub struct DropArgs {
    /// The table.
    name: String,
    /// Do not wait for views. They are then invalid.
    #[arg(long)]
    force: bool,
}

/// Runs `table views`.
pub(super) fn list(args: &ViewsArgs, session: &Session) -> anyhow::Result<()> {
    let (client, table) = session.table(&args.name)?;
    // Fail unless the client is an admin of the table: nodes would show others an empty list.
    client.grants(&args.name)?;
    let views = Views::OfTable(table.id()).holders(&client, args.force)?;
    client.close();
    let line = |view: &ViewHolder| {
        [
            view.node.clone(),
            view.listed_principal(),
            view.process.to_string(),
            view.generation.to_string(),
            bytes(view.bytes),
            if view.is_retired { "given up" } else { "kept" }.into(),
        ]
    };
    let header = [
        "node",
        "principal",
        "process",
        "generation",
        "memory",
        "rows",
    ];
    let listed = session.listed(&args.name)?;
    let text = || {
        if views.is_empty() {
            format!("table '{listed}' has no views")
        } else {
            columns(&header, views.iter().map(line))
        }
    };
    session.print(&json!({ "views": views }), text)
}

/// Runs `table drop`.
pub(super) fn drop(args: &DropArgs, session: &Session) -> anyhow::Result<()> {
    let (client, table) = session.table(&args.name)?;
    // The catalogue refuses to drop a protected table, so there is nothing to wait for.
    let may_wait = Views::are_possible(&table) && !table.map().options.protected;
    let views = may_wait.then(|| Views::Lasting(table.id()));
    if let Some(views) = &views {
        holders::warn(&client, views, args.force)?;
        if !args.force {
            holders::wait(&client, views, false, session)?;
            let name = &args.name;
            if client.table(name)?.id() != table.id() {
                anyhow::bail!("table '{name}' was dropped and created again: the new one stays");
            }
        }
    }
    client.drop_table(&args.name)?;
    if may_wait && args.force {
        holders::wait(&client, &Views::OfTable(table.id()), true, session)?;
    }
    client.close();
    Outcome::new(&args.name, "dropped", None).print(session)
}
