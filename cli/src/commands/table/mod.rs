//! `mneme table`: make, look at, empty, seal, publish and remove tables.

mod compact;
pub mod create;
mod erase;
pub mod plan;
mod publish;
mod recover;
mod retention;
mod scan;
mod versions;
mod views;

use anyhow::bail;
use clap::{ArgGroup, Args, Subcommand};
use mneme_admin::Awaited;
use mneme_admin::reports::{Access, Description, Scrub, TableLine, Verification, list_text};
use mneme_admin::text::warning_lines;
use mneme_memory::parse_size;
use mneme_proto::optimizer::Optimizer;
use mneme_proto::retention::Retention;
use mneme_proto::schema::{Durability, TierChoice};
use mneme_proto::table_limits::TableLimits;
use mneme_proto::table_options::TableOptions;
use serde::Serialize;

use super::{Session, moves, parse_assignment, unreached};
use crate::output::print_stderr;
use retention::RetentionArgs;

/// Create, show, reset, seal, publish and drop tables.
#[derive(Debug, Args)]
pub struct TableArgs {
    #[command(subcommand)]
    command: TableCommand,
}

#[derive(Debug, Subcommand)]
enum TableCommand {
    Create(Box<create::CreateArgs>),
    /// List the tables that you may read.
    List,
    /// Show all effective settings of a table, its rows and bytes.
    Describe(Named),
    Drop(views::DropArgs),
    /// Empty a mutable or lost table.
    Reset(Named),
    /// Turn a mutable table into a sealed one: its rows are final and pushes are refused.
    Seal(Named),
    Set(SetArgs),
    Compact(compact::CompactArgs),
    Publish(publish::PublishArgs),
    Rollback(versions::RollbackArgs),
    Release(versions::ReleaseArgs),
    Erase(erase::EraseArgs),
    Scan(scan::ScanArgs),
    Recover(recover::RecoverArgs),
    /// Compare the copies of each shard: keys, rows, optimizer state and string ids. It fails
    /// unless they are equal. Copies are compared at one log position, so pushes must pause for a
    /// moment before --deadline.
    Verify(Named),
    /// Check the table's sealed files and checkpoints on all nodes, and write damaged ones again
    /// from memory or from another copy. It fails if damage remains or a node does not answer.
    /// It takes as long as the nodes need: --deadline bounds only how long one may be silent.
    Scrub(Named),
    Views(views::ViewsArgs),
    /// List each principal and tenant that has access to a table, with the reason: a role, being
    /// an admin of its tenant, a grant, or an open view. Only its admins may do this.
    Access(Named),
}

/// A table by name.
#[derive(Debug, Args)]
struct Named {
    /// The table.
    name: String,
}

/// Change a table's learning rate, limits, admission, time to live, eviction, durability, copies,
/// tier, RDMA READs or protection while pushes run.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true).args(RetentionArgs::IDS))]
struct SetArgs {
    /// The table.
    name: String,
    /// Give an optimizer to a table that has none: sgd, adagrad, rowwise_adagrad, adam or adamw.
    #[arg(long, value_name = "NAME", group = "change")]
    optimizer: Option<String>,
    /// The new learning rate, lr=V, or the options of --optimizer. Only lr can change later.
    #[arg(long, value_name = "K=V", num_args = 1.., value_parser = parse_assignment,
          group = "change")]
    opt: Vec<(String, String)>,
    /// The maximum number of rows, or none. Existing rows stay, even above it, unless the table
    /// evicts.
    #[arg(long, value_name = "N", value_parser = number_or_none, group = "change")]
    max_rows: Option<Limit>,
    /// The maximum memory, such as 500MiB, or none.
    #[arg(long, value_name = "B", value_parser = bytes_or_none, group = "change")]
    max_bytes: Option<Limit>,
    #[command(flatten)]
    retention: RetentionArgs,
    /// Confirm a change that removes rows. Without it such a change is refused with their number.
    /// Also confirm --no-protect for a table of a bundle's version.
    #[arg(long)]
    yes: bool,
    /// What an acknowledged push survives. With disk, the command ends when all rows are on disk.
    #[arg(long, value_name = "memory|disk", group = "change")]
    durability: Option<Durability>,
    /// Refuse pushes to a shard while it has fewer copies.
    #[arg(long, value_name = "N", group = "change")]
    min_replicas: Option<u32>,
    /// The number of copies of each shard. Copies are made or removed in the background.
    #[arg(long, value_name = "N", group = "change")]
    replicas: Option<u32>,
    /// The kind of memory, or disk for a sealed table. The rows move there in the background.
    #[arg(long, value_name = "auto|dram|cxl|disk", group = "change")]
    tier: Option<TierChoice>,
    /// Whether the version that is kept for a rollback is on disk only, and not in memory.
    #[arg(long, value_name = "true|false", group = "change")]
    previous_on_disk: Option<bool>,
    /// Wait until the table has all its copies, in its tier.
    #[arg(long)]
    wait: bool,
    /// Whether clients may fetch rows by one-sided RDMA READ. With false the node checks the grant
    /// of every pull.
    #[arg(long, value_name = "true|false", group = "change")]
    rdma_reads: Option<bool>,
    /// Whether each row holds a length and a Redis value. No row is changed.
    #[arg(long, value_name = "true|false", group = "change")]
    #[arg(num_args = 0..=1, default_missing_value = "true")]
    padded: Option<bool>,
    /// Refuse to drop, reset or seal the table, or to replace its rows by another version. Pushes
    /// are allowed. --protect=drop also allows rollbacks, restores and new sealed versions.
    #[arg(
        long,
        value_name = "LEVEL",
        value_enum,
        group = "change",
        conflicts_with = "no_protect"
    )]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "all")]
    protect: Option<Protection>,
    /// End the protection.
    #[arg(long, group = "change")]
    no_protect: bool,
    /// Whether ids are signed, so that exports and data frames give them as int64. No key changes.
    #[arg(long, value_name = "true|false", group = "change")]
    #[arg(num_args = 0..=1, default_missing_value = "true")]
    signed_keys: Option<bool>,
    /// The name of each element of a row, by which an import orders a file's columns; '' for none.
    /// No row is changed.
    #[arg(long, value_name = "COL,..", group = "change")]
    columns: Option<String>,
}

/// What `--protect` refuses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Protection {
    /// All that deletes or replaces rows, except pushes.
    All,
    /// A drop, reset or seal.
    Drop,
}

/// A new limit, or `None` to remove the limit.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limit(pub(super) Option<u64>);

pub(super) fn number_or_none(text: &str) -> Result<Limit, String> {
    match (text, text.parse()) {
        ("none", _) => Ok(Limit(None)),
        (_, Ok(number)) => Ok(Limit(Some(number))),
        _ => Err(format!("'{text}' is neither a whole number nor none")),
    }
}

pub(super) fn bytes_or_none(text: &str) -> Result<Limit, String> {
    match text {
        "none" => Ok(Limit(None)),
        size => parse_size(size).map(|size| Limit(Some(size))),
    }
}

/// The name and the text of a table's option, if it was given.
fn option(name: &str, value: Option<impl ToString>) -> Option<(String, String)> {
    Some((name.into(), value?.to_string()))
}

impl SetArgs {
    fn options(&self) -> anyhow::Result<Vec<(String, String)>> {
        for (at, (name, _)) in self.opt.iter().enumerate() {
            if self.opt[..at].iter().any(|(earlier, _)| earlier == name) {
                bail!("--opt {name}: it is given twice");
            }
        }
        let limits = [(true, self.max_rows), (false, self.max_bytes)];
        let limits = limits
            .into_iter()
            .filter_map(|(rows, limit)| Some(TableLimits::option(rows, limit?.0)));
        let protect = match self.protect {
            Some(Protection::All) => Some("true"),
            Some(Protection::Drop) => Some(TableOptions::PROTECT_FROM_DROP),
            None => self.no_protect.then_some("false"),
        };
        let columns = self.columns.as_ref().map(|names| names.replace(", ", ","));
        let others = limits
            .chain(option(Optimizer::OPTION, self.optimizer.as_ref()))
            .chain(option(TableOptions::REPLICAS, self.replicas))
            .chain(option(TableOptions::MIN_REPLICAS, self.min_replicas))
            .chain(self.durability.map(Durability::option))
            .chain(option(TableOptions::TIER, self.tier))
            .chain(self.retention.options())
            .chain(option(Retention::YES, self.yes.then_some(true)))
            .chain(option("rdma_reads", self.rdma_reads))
            .chain(option(TableOptions::PADDED, self.padded))
            .chain(option(TableOptions::SIGNED_KEYS, self.signed_keys))
            .chain(option(TableOptions::COLUMNS, columns))
            .chain(option(
                TableOptions::PREVIOUS_ON_DISK,
                self.previous_on_disk,
            ))
            .chain(option(TableOptions::PROTECT, protect));
        Ok(self.opt.iter().cloned().chain(others).collect())
    }
}

#[derive(Serialize)]
struct TableList {
    tables: Vec<TableLine>,
}

/// What a command did to a table.
#[derive(Serialize)]
struct Outcome<'a> {
    table: &'a str,
    did: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    generation: Option<u64>,
    /// Dead nodes, which did not confirm.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    unreached: &'a [String],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    warnings: &'a [String],
}

impl<'a> Outcome<'a> {
    fn new(table: &'a str, did: &'static str, generation: Option<u64>) -> Self {
        Self {
            table,
            did,
            generation,
            unreached: &[],
            warnings: &[],
        }
    }

    fn print(&self, session: &Session) -> anyhow::Result<()> {
        let mut text = format!("table '{}' {}", session.listed(self.table)?, self.did);
        text.extend(self.generation.map(|n| format!(", generation {n}")));
        text += &unreached::note(self.unreached);
        session.print_report(self, || text + &warning_lines(self.warnings))
    }
}

/// Runs the command.
///
/// # Errors
/// The options are invalid, the table does not exist, or the cluster is unreachable or refuses.
pub fn run(args: &TableArgs, session: &Session) -> anyhow::Result<()> {
    match &args.command {
        TableCommand::Create(args) => create::run(args, session),
        TableCommand::List => list(session),
        TableCommand::Describe(args) => describe(&args.name, session),
        TableCommand::Drop(args) => views::drop(args, session),
        TableCommand::Views(args) => views::list(args, session),
        TableCommand::Access(args) => access(&args.name, session),
        TableCommand::Reset(args) => {
            session.with_client(|client| client.reset_table(&args.name).map(drop))?;
            Outcome::new(&args.name, "reset", None).print(session)
        }
        TableCommand::Seal(args) => {
            let (client, table) = session.table(&args.name)?;
            let generation = table.seal(session.step_deadline())?;
            client.close();
            Outcome::new(&args.name, "sealed", Some(generation.0)).print(session)
        }
        TableCommand::Set(args) => set(args, session),
        TableCommand::Compact(args) => compact::run(args, session),
        TableCommand::Publish(args) => publish::run(args, session),
        TableCommand::Rollback(args) => versions::rollback(args, session),
        TableCommand::Release(args) => versions::release(args, session),
        TableCommand::Erase(args) => erase::run(args, session),
        TableCommand::Scan(args) => scan::run(args, session),
        TableCommand::Recover(args) => recover::run(args, session),
        TableCommand::Verify(args) => verify(&args.name, session),
        TableCommand::Scrub(args) => scrub(&args.name, session),
    }
}

fn set(args: &SetArgs, session: &Session) -> anyhow::Result<()> {
    let options = args.options()?;
    let client = session.client()?;
    let report = client.set_table_with_report(&args.name, &options)?;
    if args.wait {
        moves::wait(&client, Awaited::Settings(args.name.clone()), session)?;
    }
    client.close();
    let ttl = options
        .iter()
        .find(|(name, ttl)| name == "ttl" && ttl != "none");
    if let Some((_, ttl)) = ttl {
        print_stderr(&format!(
            "rows that are not pushed to for {ttl} will be removed"
        ));
    }
    let mut outcome = Outcome::new(&args.name, "changed", None);
    outcome.unreached = &report.unreached;
    outcome.print(session)
}

fn describe(name: &str, session: &Session) -> anyhow::Result<()> {
    let (client, table) = session.table(name)?;
    let description = Description::of(&client, &table)?;
    client.close();
    session.print(&description, || description.text())
}

fn scrub(name: &str, session: &Session) -> anyhow::Result<()> {
    let (client, table) = session.table(name)?;
    let scrub = Scrub::run(&table, session.deadline)?;
    client.close();
    session.print(&scrub, || scrub.text())?;
    scrub.failure().map_or(Ok(()), |why| bail!(why))
}

fn verify(name: &str, session: &Session) -> anyhow::Result<()> {
    let (client, table) = session.table(name)?;
    let verification = Verification::run(&table, session.step_deadline())?;
    client.close();
    session.print(&verification, || verification.text())?;
    verification.failure().map_or(Ok(()), |why| bail!(why))
}

fn access(name: &str, session: &Session) -> anyhow::Result<()> {
    let access = session.with_client(|client| Access::of(client, name))?;
    session.print(&access, || access.text())
}

fn list(session: &Session) -> anyhow::Result<()> {
    let tables = session.with_client(TableLine::all)?;
    let listed = TableList { tables };
    session.print(&listed, || list_text(&listed.tables))
}
