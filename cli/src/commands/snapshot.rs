//! `mneme snapshot`: takes, restores, lists, verifies and deletes snapshots.

use std::num::NonZeroU32;
use std::ops::ControlFlow;

use clap::{Args, Subcommand};
use mneme_admin::snapshots::{
    Place, Restore, Snapshot, SnapshotAll, SnapshotError, SnapshotRef, Snapshots, removed_text,
};
use mneme_proto::schema::TierChoice;

use super::Session;
use super::erased::ErasedArgs;
use super::progress::{interruptible, with_interruptible_client, with_progress};
use super::version::VersionArgs;
use crate::failure::Usage;

/// Take and restore snapshots: each shard at one moment, with optimizer state and string ids.
///
/// A PLACE is a directory on this host, written with a slash (./checkpoints), or the name of a
/// repository (`mneme repository add`). PLACE@NAME is one snapshot, and PLACE alone the newest.
#[derive(Debug, Args)]
pub struct SnapshotArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Create(CreateArgs),
    Restore(RestoreArgs),
    /// List the snapshots in a place, the oldest first.
    List {
        /// A directory or a repository.
        place: Place,
    },
    /// Read a whole snapshot, and check every chunk and the hash of every row.
    Verify {
        /// PLACE@NAME, or PLACE for the newest snapshot.
        snapshot: SnapshotRef,
    },
    /// Delete a snapshot. Files that later snapshots need stay until those are deleted.
    Delete {
        /// PLACE@NAME.
        snapshot: SnapshotRef,
    },
    /// Delete old snapshots, and unfinished ones that were begun more than a day ago.
    Prune {
        /// A directory or a repository.
        place: Place,
        /// How many of the newest intact snapshots stay, for each set of tables. They are verified.
        #[arg(long, value_name = "N")]
        keep: NonZeroU32,
        /// Delete nothing; name the snapshots that would be deleted.
        #[arg(long)]
        dry_run: bool,
    },
}

/// Take a snapshot of tables, while pulls and pushes go on.
///
/// It is taken again, up to four times, if pushes had to wait for it or a shard has left its node.
#[derive(Debug, Args)]
struct CreateArgs {
    /// The tables.
    #[arg(required_unless_present = "all", value_name = "TABLE")]
    tables: Vec<String>,
    /// Take all tables that you may read. An admin takes those of all tenants, and a backup of the
    /// catalogue. If a table cannot be taken, the command names it and fails at the end.
    #[arg(long, conflicts_with = "tables")]
    all: bool,
    /// With --all: verify the snapshot, and then delete all but your newest N of all tables.
    #[arg(long, value_name = "N", requires = "all", conflicts_with = "tables")]
    keep: Option<NonZeroU32>,
    /// A directory, which is created if it is missing, or a repository.
    #[arg(long, value_name = "PLACE")]
    to: Place,
    /// The snapshot's name, which must be new in its place [default: from the time].
    #[arg(long)]
    name: Option<String>,
    /// Write only the rows that differ from this snapshot in the same place: a name, or `latest`.
    #[arg(long, value_name = "SNAPSHOT")]
    since: Option<String>,
    /// With --since latest: make every N-th snapshot a full one, so that pruning the earlier ones
    /// removes deleted rows [default: 14].
    #[arg(long, value_name = "N", requires = "since")]
    full_every: Option<NonZeroU32>,
    /// Share the place's directory with this group of users, by name or number. They may then
    /// read, add and delete its snapshots, also later ones [default: files are private].
    #[arg(long)]
    group: Option<String>,
}

/// Restore the tables of a snapshot, on any number of nodes and shards.
#[derive(Debug, Args)]
struct RestoreArgs {
    /// PLACE@NAME, or PLACE for the newest snapshot.
    snapshot: SnapshotRef,
    /// Restore your newest snapshot of `create --all`. For an admin, a cluster that has never had a
    /// table first gets its tenants, quotas, grants, repositories, revocations and settings.
    #[arg(long, conflicts_with_all = ["table", "names"])]
    all: bool,
    /// Restore only this table; may be repeated [default: all].
    #[arg(long, value_name = "TABLE")]
    table: Vec<String>,
    /// The new name of the only table, or OLD=NEW for one of several; may be repeated.
    #[arg(long = "as", value_name = "NAME")]
    names: Vec<String>,
    /// Replace the rows of tables that exist. They keep their shards, copies, limits and grants.
    #[arg(long)]
    replace: bool,
    /// First release the version that a sealed table keeps for a rollback.
    #[arg(long, requires = "replace")]
    replace_previous: bool,
    /// Make sealed versions, without optimizer state, also of tables that were mutable. All tables
    /// switch to them at once, or none does.
    #[arg(long)]
    seal: bool,
    #[command(flatten)]
    version: VersionArgs,
    /// Stage the sealed versions for `table publish`, instead of publishing them.
    #[arg(long)]
    no_publish: bool,
    /// Give the tables the grants that a snapshot of `create --all` has for them, although some may
    /// have been revoked since. It needs the role admin.
    #[arg(long)]
    grants: bool,
    /// Leave the optimizer state and the ages of rows out, so that a table that is replaced may
    /// have another optimizer.
    #[arg(long, conflicts_with = "seal")]
    rows_only: bool,
    #[command(flatten)]
    erased: ErasedArgs,
    /// Change nothing; check the tables, their room and the snapshot, and say what would happen.
    #[arg(long)]
    dry_run: bool,
    /// Shards of new tables, a power of two [default: as in the snapshot].
    #[arg(long, value_name = "S")]
    shards: Option<NonZeroU32>,
    /// Copies of each shard of new tables; with --all, at most R [default: as in the snapshot].
    #[arg(long, value_name = "R")]
    replicas: Option<u32>,
    /// Place each copy of a new table on N nodes [default: its shards are spread over all nodes].
    #[arg(long, value_name = "N")]
    nodes: Option<u32>,
    /// The tier that holds the rows of new tables [default: as in the snapshot].
    /// disk serves sealed rows from their files.
    #[arg(long, value_name = "dram|cxl|disk|auto")]
    tier: Option<TierChoice>,
}

/// Runs the command.
///
/// # Errors
/// [`SnapshotError`], or the cluster cannot be reached.
pub fn run(args: &SnapshotArgs, session: &Session) -> anyhow::Result<()> {
    match &args.command {
        Command::Create(args) if args.all => create_all(args, session),
        Command::Create(args) => create(args, session),
        Command::Restore(args) => restore(args, session),
        Command::List { place } => {
            let (all, text) = in_place(session, place, |snapshots| {
                let all = snapshots.list()?;
                let text = (!session.json).then(|| snapshots.text_of(&all));
                Ok((all, text))
            })?;
            session.print(&all, || text.unwrap_or_default())
        }
        Command::Verify { snapshot } => {
            let name = snapshot.name.as_deref();
            let verified = in_place(session, &snapshot.place, |snapshots| {
                with_progress(session, |show| {
                    snapshots.verify_with(name, &mut |progress| {
                        show(progress);
                        ControlFlow::Continue(())
                    })
                })
            })?;
            session.print(&verified, || verified.text())
        }
        Command::Delete { snapshot } => {
            let place = &snapshot.place;
            let unnamed = || Usage(format!("name the snapshot to delete, as {place}@NAME"));
            let name = snapshot.name.clone().ok_or_else(unnamed)?;
            let removed = in_place(session, place, |snapshots| snapshots.delete(&[name]))?;
            session.print(&removed, || removed_text(&removed, false))
        }
        Command::Prune {
            place,
            keep,
            dry_run,
        } => {
            let removed = in_place(session, place, |snapshots| {
                if *dry_run {
                    snapshots.plan_prune(keep.get())
                } else {
                    snapshots.prune(keep.get())
                }
            })?;
            session.print(&removed, || removed_text(&removed, *dry_run))
        }
    }
}

/// Calls `work` with the snapshots of a place. A directory needs no cluster.
fn in_place<T>(
    session: &Session,
    place: &Place,
    work: impl FnOnce(&Snapshots) -> Result<T, SnapshotError>,
) -> anyhow::Result<T> {
    if let Place::Directory(path) = place {
        return Ok(work(&Snapshots::in_directory(path))?);
    }
    session.with_client(|client| work(&Snapshots::open(client, place)?.deadline(session.deadline)))
}

fn create(args: &CreateArgs, session: &Session) -> anyhow::Result<()> {
    let snapshot = Snapshot::new(&args.tables, args.to.clone())
        .name(args.name.as_deref())
        .since(args.since.as_deref())
        .full_every(args.full_every)
        .group(args.group.as_deref())
        .deadline(session.deadline);
    let created = session
        .with_client(|client| interruptible(session, |show| snapshot.run_with(client, show)))?;
    session.print(&created, || created.text())
}

fn create_all(args: &CreateArgs, session: &Session) -> anyhow::Result<()> {
    let client = session.client()?;
    let snapshot = SnapshotAll::new(args.to.clone())
        .name(args.name.as_deref())
        .since(args.since.as_deref())
        .full_every(args.full_every)
        .group(args.group.as_deref())
        .keep(args.keep)
        .deadline(session.deadline);
    let outcome = interruptible(session, |show| snapshot.run_with(&client, show));
    client.close();
    let created = match outcome.as_ref().map_err(anyhow::Error::downcast_ref) {
        Ok(created) => created,
        Err(Some(SnapshotError::Incomplete(created))) => created,
        Err(_) => return outcome.map(drop),
    };
    session.print(created, || created.text())?;
    outcome.map(drop)
}

fn restore(args: &RestoreArgs, session: &Session) -> anyhow::Result<()> {
    let restore = Restore::new(args.snapshot.clone())
        .all(args.all)
        .tables(&args.table)
        .replace(args.replace)
        .replace_previous(args.replace_previous)
        .seal(args.seal)
        .cast(args.version.cast)
        .quantize(args.version.quantize)
        .min_rows(crate::commands::version::min_rows(args.version.min_rows))
        .force(args.version.force)
        .if_version(args.version.if_version)
        .no_publish(args.no_publish)
        .grants(args.grants)
        .rows_only(args.rows_only)
        .dry_run(args.dry_run)
        .shards(args.shards)
        .replicas(args.replicas)
        .nodes(args.nodes)
        .tier(args.tier)
        .deadline(session.deadline);
    let restore = args.erased.add_to(renamed(restore, &args.names))?;
    let restored =
        with_interruptible_client(session, |client, show| restore.run_with(client, show))?;
    session.print(&restored, || restored.text())
}

/// Applies the values of `--as`.
pub(super) fn renamed(restore: Restore, names: &[String]) -> Restore {
    let rename = |restore: Restore, name: &String| match name.split_once('=') {
        Some((old, new)) => restore.rename(old, new),
        None => restore.rename(None, name),
    };
    names.iter().fold(restore, rename)
}
