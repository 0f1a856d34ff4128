//! `mneme grant`: what another client may do with a table.

use anyhow::bail;
use clap::{Args, ValueEnum};
use mneme_admin::reports::Remaining;
use mneme_admin::{Awaited, Views};
use mneme_client::blocking::Client;
use mneme_client::{Grant, Level};
use mneme_proto::grantee::Grantee;
use mneme_proto::limits::MAX_STALENESS;
use mneme_proto::map::TableMap;
use mneme_proto::tenant::split_name;
use serde::Serialize;

use super::{Session, holders, moves, unreached};

/// Grant a client or a tenant access to a table, or revoke it.
///
/// Admins of the table, its creator among them, admins of its tenant, and principals with the
/// certificate role admin may do this. The command ends when each node of the table has confirmed
/// the change or has lost its lease, and names the nodes that were not reached. A node that is cut
/// off may answer pulls with `max_staleness` by the old grants for 30 s more; it is not named if
/// its copies have left their replica sets. The command says what other access remains.
/// `table access` lists all of it.
#[derive(Debug, Args)]
pub struct GrantArgs {
    /// The table; TENANT/TABLE for one of another tenant.
    table: String,
    /// TENANT/NAME for a client of one tenant, NAME for the clients of that name in every tenant,
    /// or tenant:NAME for all clients of a tenant. NAME with the level none also revokes each
    /// TENANT/NAME.
    principal: String,
    /// The level of access.
    #[arg(value_enum)]
    level: LevelWord,
    /// With the level none: also move the table's rows to new regions, and wait for that. A client
    /// on a node's host that ignores the change can otherwise go on reading what it has mapped.
    #[arg(long)]
    hard: bool,
    /// With --hard: end the views of the old regions instead of waiting until they are closed.
    /// They are then invalid, whichever client has them.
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
    /// The grants to `TENANT/NAME` that were removed together with that of the bare `NAME`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    also_removed: Vec<Grant>,
    #[serde(skip_serializing_if = "Remaining::is_empty")]
    remaining: Remaining,
}

/// Runs the command.
///
/// # Errors
/// The catalogue's refusal, or the nodes that did not confirm within the deadline.
pub fn run(args: &GrantArgs, session: &Session) -> anyhow::Result<()> {
    let level = args.level.level();
    if args.hard && level.is_some() {
        bail!("--hard needs the level none: a client with a grant may map the new regions too");
    }
    let client = session.client()?;
    let grantee = Grantee::of(&args.principal);
    let before = client.grants(&args.table).ok();
    let report = client.grant_with_report(&args.table, &args.principal, level)?;
    if args.hard {
        relocate(&client, args, session)?;
    }
    let owner = split_name(&args.table, &client.config().tenant).0;
    let is_replaced =
        |g: &&Grant| grantee.replaces(level, owner, (Grantee::of(&g.principal), g.level));
    let replaced = Vec::from_iter(before.iter().flatten().filter(is_replaced));
    let others = replaced.iter().filter(|g| g.principal != args.principal);
    let granted = Granted {
        table: &args.table,
        principal: &args.principal,
        level: level.map_or("none", Level::word),
        unreached: &report.unreached,
        also_removed: others.map(|grant| (*grant).clone()).collect(),
        remaining: Remaining::on_table(&client, &args.table, &args.principal, level),
    };
    let lacks_copies = |map: TableMap| map.copies().under_replicated_shards > 0;
    let may_be_cut_off = !report.unreached.is_empty()
        || client
            .table(&args.table)
            .is_ok_and(|table| lacks_copies(table.map()));
    client.close();
    let on = format!("table '{}'", session.listed(&args.table)?);
    let had_none = before.is_some() && replaced.is_empty();
    let mut text = granted_text(grantee, level, &on, had_none);
    for grant in &granted.also_removed {
        text += &format!(
            "; the grant {} of '{}' is removed",
            grant.level, grant.principal
        );
    }
    text += &unreached::note(&report.unreached);
    if may_be_cut_off {
        text += &format!(
            "; a node that is cut off may answer pulls with max_staleness by the old grants \
             for {:?}",
            MAX_STALENESS.end()
        );
    }
    session.print(&granted, || text + &granted.remaining.text())
}

/// Formats the result of a grant or revocation. With `had_none`, the text says that there was no
/// grant before, so that a mistyped name does not look like a successful revocation.
pub(super) fn granted_text(
    to: Grantee<'_>,
    level: Option<Level>,
    on: &str,
    had_none: bool,
) -> String {
    let who = match to {
        Grantee::Tenant(tenant) => format!("tenant '{tenant}'"),
        Grantee::Name(_) | Grantee::InTenant { .. } => format!("client '{to}'"),
    };
    match level {
        Some(level) => format!("{who} may {} {on}", level.verb()),
        None if had_none => format!("{who} has no grant on {on}, and had none before"),
        None => format!("{who} has no grant on {on}"),
    }
}

/// Moves the table's rows to new regions, and waits until no view keeps the old ones.
fn relocate(client: &Client, args: &GrantArgs, session: &Session) -> anyhow::Result<()> {
    let table = client.table(&args.table)?;
    let awaited = Awaited::Relocation(args.table.clone());
    if !Views::are_possible(&table) {
        client.relocate_table(&args.table)?;
        return moves::wait(client, awaited, session);
    }
    holders::warn(client, &Views::Lasting(table.id()), args.force)?;
    client.relocate_table(&args.table)?;
    let views = Views::OfOldRegions(table.id());
    moves::wait_forcing(client, awaited, args.force.then_some(&views), session)?;
    holders::wait(client, &views, args.force, session)
}
