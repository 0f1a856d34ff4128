//! `mneme table recover`.

use anyhow::bail;
use clap::Args;
use mneme_admin::reports::Recovery;

use crate::commands::Session;
use crate::output::{listed, of};

/// Bring lost and damaged shards of a mutable table back with the rows that can still be read.
///
/// Other shards keep their rows. Without --accept-loss it shows what would be lost, changes
/// nothing, and fails. If a missing file or directory can be put back, do that and restart its node
/// instead: after a recovery it is of no use. The same holds for a copy on a dead node that the
/// plan names.
#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// The table.
    name: String,
    /// Give up the rows that cannot be read, for good.
    #[arg(long)]
    accept_loss: bool,
}

/// Runs the command.
///
/// # Errors
/// Fails if the loss was not accepted, if shards remain on dead nodes, or if [`Recovery::run`]
/// fails.
pub fn run(args: &RecoverArgs, session: &Session) -> anyhow::Result<()> {
    let (client, table) = session.table(&args.name)?;
    let name = table.spec().full_name();
    let deadline = session.step_deadline();
    let mut recovery = Recovery::run(&table, false, deadline)?;
    let shards = of(recovery.shards() as u64, "shard");
    if recovery.shards() == 0 {
        let mut text = format!("table '{name}' has no lost or damaged shard");
        if !recovery.dead_nodes().is_empty() {
            text += " on live nodes";
        }
        session.print(&recovery, || text)?;
    } else if !args.accept_loss {
        session.print(&recovery, || recovery.text())?;
        let first = match listed(recovery.dead_copies()) {
            nodes if nodes.is_empty() => nodes,
            nodes => format!("start {nodes} to recover from the copies there, or "),
        };
        bail!(
            "nothing was changed: {first}add --accept-loss to bring {shards} back with this loss"
        );
    } else {
        if !session.json {
            session.print(&recovery, || recovery.text())?;
        }
        recovery = Recovery::run(&table, true, deadline)?;
        let given_up = match listed(recovery.dead_copies()) {
            nodes if nodes.is_empty() => nodes,
            nodes => format!("; their copies on {nodes} are given up"),
        };
        let line = || format!("table '{name}': {shards} recovered{given_up}");
        session.print(&recovery, line)?;
    }
    client.close();
    if let Some(node) = recovery.dead_nodes().first() {
        bail!(
            "shards of '{name}' are on the dead node '{node}': start it, or give up its rows with \
             `mneme node remove {node}` and then recover the table"
        );
    }
    Ok(())
}
