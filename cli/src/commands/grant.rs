//! `mneme grant`: what another client may do with a table.

use anyhow::bail;
use clap::{Args, ValueEnum};
use mneme_admin::{Awaited, Views};
use mneme_client::Level;
use mneme_client::blocking::Client;
use mneme_proto::tenant::TENANT_PREFIX;
use serde::Serialize;

use super::{Session, holders, moves, unreached};

/// Grant a client or a tenant access to a table, or revoke it.
///
/// Admins of the table, its creator among them, admins of its tenant, and principals with the
/// certificate role admin may do this. The command ends when each node of the table has confirmed
/// the change or has lost its lease, and names the nodes that were not reached. `table describe`
/// lists a table's grants.
#[derive(Debug, Args)]
pub struct GrantArgs {
    /// The table; TENANT/TABLE for one of another tenant.
    table: String,
    /// The client, by the name in its certificate, or tenant:NAME for all clients of a tenant.
    principal: String,
    /// The level of access.
    #[arg(value_enum)]
    level: LevelWord,
    /// With the level none: also move the table's rows to new regions, and wait for that. A client
    /// on a node's host that ignores the change can otherwise go on reading what it has mapped.
    #[arg(long)]
    hard: bool,
    /// With --hard: end the views of the old regions instead of waiting until they are closed.
    /// They then read zeros, whichever client has them.
    #[arg(long, requires = "hard")]
    force: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum LevelWord {
    /// Pull, scan, export, describe, take snapshots.
    Read,
    /// Also push, create rows, import, publish, roll back.
    Write,
    /// Also seal, set, reset, drop, grant.
    Admin,
    /// No access; the client does not learn whether the table exists.
    None,
}

impl LevelWord {
    pub(super) const fn level(self) -> Option<Level> {
        match self {
            Self::Read => Some(Level::Read),
            Self::Write => Some(Level::Write),
            Self::Admin => Some(Level::Admin),
            Self::None => None,
        }
    }
}

#[derive(Serialize)]
struct Granted<'a> {
    table: &'a str,
    principal: &'a str,
    level: &'static str,
    /// Dead nodes, which did not confirm.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    unreached: &'a [String],
}

/// Runs the command.
///
/// # Errors
/// The catalogue's refusal, or the nodes that did not confirm within the deadline.
pub fn run(args: &GrantArgs, session: &Session) -> anyhow::Result<()> {
    let level = args.level.level();
    if args.hard && level.is_some() {
        bail!("--hard goes with the level none: a client with a grant may map the new regions too");
    }
    let client = session.client()?;
    // A mistyped name must not look like a revocation.
    let is_unknown = level.is_none()
        && client
            .grants(&args.table)
            .is_ok_and(|grants| grants.iter().all(|grant| grant.principal != args.principal));
    let report = client.grant_with_report(&args.table, &args.principal, level)?;
    if args.hard {
        relocate(&client, args, session)?;
    }
    client.close();
    let granted = Granted {
        table: &args.table,
        principal: &args.principal,
        level: level.map_or("none", Level::word),
        unreached: &report.unreached,
    };
    let (table, note) = (session.listed(&args.table)?, unreached::note(&report));
    let who = match args.principal.strip_prefix(TENANT_PREFIX) {
        Some(tenant) => format!("tenant '{tenant}'"),
        None => format!("client '{}'", args.principal),
    };
    session.output.print(&granted, || match level {
        Some(level) => format!("{who} may {} table '{table}'{note}", level.verb()),
        None => format!(
            "{who} has no grant on table '{table}'{}{note}",
            if is_unknown {
                ", and had none before"
            } else {
                ""
            }
        ),
    })?;
    Ok(())
}

/// Moves the table's rows to new regions, and waits until no view keeps the old ones.
fn relocate(client: &Client, args: &GrantArgs, session: &Session) -> anyhow::Result<()> {
    let (table, awaited) = (
        client.table(&args.table)?,
        Awaited::Relocation(args.table.clone()),
    );
    if !Views::are_possible(&table) {
        client.relocate_table(&args.table)?;
        return moves::wait(client, awaited, session);
    }
    holders::name(client, &Views::OfTable(table.id()), args.force)?;
    client.relocate_table(&args.table)?;
    let views = Views::OfOldRegions(table.id());
    moves::wait_forcing(client, awaited, args.force.then_some(&views), session)?;
    holders::wait(client, &views, args.force, session)
}
