//! `mneme table rollback` and `mneme table release`: restore or delete the rows that a published
//! version replaced.

use clap::{ArgGroup, Args};

use super::Outcome;
use crate::commands::Session;

/// Switch to the previously published version. Repeat it to switch back.
///
/// If the published version replaced a mutable table, and there is no other version to go back to,
/// that table comes back with its rows and optimizer state. So do the earlier rows of a table that
/// a killed `import --replace` has left incomplete. Both need the grant admin.
#[derive(Debug, Args)]
pub struct RollbackArgs {
    /// The table.
    name: String,
    /// Go back to the mutable table although there is a previous version, which is deleted.
    #[arg(long)]
    to_mutable: bool,
}

/// Delete the versions or replaced rows that a table keeps but does not serve.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("what").required(true).multiple(true))]
pub struct ReleaseArgs {
    /// The table.
    name: String,
    /// The mutable table that a sealed version replaced. It takes disk space.
    #[arg(long, group = "what")]
    mutable: bool,
    /// The version before the published one. It takes memory and disk space.
    #[arg(long, group = "what")]
    previous: bool,
    /// Versions that are not published, even one that is still being loaded. They take memory and
    /// disk space.
    #[arg(long, group = "what")]
    staged: bool,
}

/// Runs `table rollback`.
pub(super) fn rollback(args: &RollbackArgs, session: &Session) -> anyhow::Result<()> {
    let name = &args.name;
    let deadline = session.step_deadline();
    let (client, table) = session.table(name)?;
    let published = table.map().generation;
    let generation = if args.to_mutable {
        table.rollback_to_mutable(deadline).map(|_| 0)?
    } else {
        table.rollback(deadline)?.0
    };
    let full = table.spec().full_name();
    if table.map().options.restoring {
        tracing::warn!(
            "the rows of table '{full}' are incomplete, so it refuses pulls: `mneme table publish \
             {full}` serves generation {published} again"
        );
    }
    client.close();
    let done = Outcome::new(name, "rolled back", Some(generation));
    if generation != 0 {
        return done.print(session);
    }
    session.print(&done, || {
        if published.0 == 0 {
            return format!("table '{full}' rolled back to the rows that it had before the import");
        }
        format!(
            "table '{full}' rolled back to its mutable rows; generation {published} stays staged \
             until `mneme table publish {full}` or `mneme table release {full} --staged`"
        )
    })
}

/// Runs `table release`.
pub(super) fn release(args: &ReleaseArgs, session: &Session) -> anyhow::Result<()> {
    let (client, table) = session.table(&args.name)?;
    let before = table.map();
    let had_any = args.mutable && before.options.replaced.is_some()
        || args.previous && before.previous.0 != 0
        || args.staged && !before.loads.is_empty();
    if args.mutable {
        table.release_mutable()?;
    }
    if args.previous {
        table.release_previous()?;
    }
    if args.staged {
        table.release_staged()?;
    }
    client.close();
    let done = Outcome::new(&args.name, "released", None);
    let name = session.listed(&args.name)?;
    let outcome = if had_any {
        "keeps no such rows any more"
    } else {
        "had no such rows, so nothing was deleted"
    };
    session.print(&done, || format!("table '{name}' {outcome}"))
}
