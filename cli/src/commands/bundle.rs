//! `mneme bundle`: ships the tables of a model together.

use std::num::NonZeroU32;

use clap::{Args, Subcommand};
use mneme_admin::reports::BundleReport;
use mneme_admin::snapshots::{Restore, SnapshotRef};
use mneme_admin::{NewBundleVersion, Prune};
use mneme_client::{Level, Span};
use mneme_proto::grantee::Grantee;
use mneme_proto::quantization::Quantization;
use mneme_proto::schema::{Dtype, TierChoice};
use serde_json::json;

use super::erased::ErasedArgs;
use super::grant::{LevelWord, granted_text};
use super::progress::with_interruptible_client;
use super::snapshot::renamed;
use super::{Session, unreached};
use crate::failure::Usage;
use crate::output::{plain, print_stderr};

/// Ship a model's tables together: numbered versions, and labels that servers follow.
///
/// A version is a set of whole tables, named BUNDLE.NUMBER.TABLE. A server pins a number, or
/// follows a label such as live or canary, and never mixes two versions in one request.
/// TENANT/BUNDLE names a bundle of another tenant.
#[derive(Debug, Args)]
pub struct BundleArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Publish(Box<PublishArgs>),
    /// Open a version, and print its number. Then create its tables as BUNDLE.NUMBER.TABLE.
    Begin {
        /// The bundle. It is created if it does not exist.
        bundle: String,
        #[command(flatten)]
        begin: BeginArgs,
        /// Another client that may create the version's tables; may be repeated.
        #[arg(long, value_name = "PRINCIPAL")]
        writer: Vec<String>,
    },
    /// Commit an open version: its tables are protected, and readers can open it.
    Commit {
        /// The version.
        #[arg(value_name = "BUNDLE@NUMBER")]
        version: String,
        #[command(flatten)]
        commit: CommitArgs,
        /// Recreate the version from the tables named BUNDLE.NUMBER.*, if its record was lost with
        /// the catalogue.
        #[arg(long)]
        adopt: bool,
    },
    /// Point a label to a version. When live moves, the label previous gets its old version.
    Label {
        /// The bundle.
        bundle: String,
        /// The label, such as live or canary.
        label: String,
        /// The version's number.
        number: u64,
    },
    /// Remove a label. Its readers keep their version.
    Unlabel {
        /// The bundle.
        bundle: String,
        /// The label.
        label: String,
    },
    /// Move the label live back to the version that the label previous points to.
    Rollback {
        /// The bundle.
        bundle: String,
        /// Roll back only if live still points to this version.
        #[arg(long, value_name = "NUMBER")]
        from: Option<u64>,
    },
    /// Drop the versions that are older than live, have no label and are not in use.
    Prune {
        /// The bundle.
        bundle: String,
        /// For how long a version must have had no pull, push or open handle. Less than 5s counts
        /// as 5s [default: 10m].
        #[arg(long, value_name = "TIME")]
        idle: Option<Span>,
        /// Keep at least the newest N versions.
        #[arg(long, value_name = "N")]
        keep: Option<usize>,
        /// Allow dropping this version although it has mutable tables; may be repeated.
        #[arg(long, value_name = "NUMBER")]
        with_mutable: Vec<u64>,
        /// Drop nothing; name the versions that would be dropped.
        #[arg(long)]
        dry_run: bool,
    },
    /// Drop a version that has no label, even if it is read, or discard an open one. Tables that
    /// other versions reuse stay.
    Drop {
        /// The version, or with --all the bundle.
        #[arg(value_name = "BUNDLE@NUMBER")]
        version: String,
        /// Drop the whole bundle with all its tables. It must have no labels.
        #[arg(long)]
        all: bool,
    },
    /// List the bundles with their labels.
    List,
    /// Show a bundle's labels and versions, and when each table was last read.
    Describe {
        /// The bundle.
        bundle: String,
    },
    /// Grant access to a bundle and to the tables of all its versions, or revoke it. With write a
    /// client also publishes, labels and prunes.
    Grant {
        /// The bundle.
        bundle: String,
        /// A client or a tenant, as in `mneme grant`.
        principal: String,
        /// The level of access.
        #[arg(value_enum)]
        level: LevelWord,
    },
}

/// Make a version from the tables of a snapshot, and print its number.
///
/// The tables keep their names, without the prefix of a bundle's version. If it fails, the version
/// is discarded.
#[derive(Debug, Args)]
struct PublishArgs {
    /// The bundle. It is created if it does not exist.
    bundle: String,
    /// PLACE@NAME, or PLACE for the newest snapshot.
    #[arg(long, value_name = "SNAPSHOT")]
    from: SnapshotRef,
    /// Take only this table; may be repeated [default: all].
    #[arg(long, value_name = "TABLE")]
    table: Vec<String>,
    /// OLD=NEW gives a table another name in the version; may be repeated.
    #[arg(long = "as", value_name = "NAME")]
    names: Vec<String>,
    /// Keep the tables mutable, with their optimizer state, so that a trainer resumes in them.
    #[arg(long, conflicts_with_all = ["cast", "quantize"])]
    mutable: bool,
    /// Round the rows to this dtype: f32, f16, bf16, f8e4m3 or f8e5m2.
    #[arg(long, value_name = "DTYPE")]
    cast: Option<Dtype>,
    /// Store each value in 8 or 4 bits, with a scale and a bias for each row, and print the error.
    #[arg(long, value_name = "int8|int4", conflicts_with = "cast")]
    quantize: Option<Quantization>,
    /// Shards of each table, a power of two [default: as in the snapshot].
    #[arg(long, value_name = "S")]
    shards: Option<NonZeroU32>,
    /// Copies of each shard [default: as in the snapshot].
    #[arg(long, value_name = "R")]
    replicas: Option<u32>,
    /// Place each copy of a table on N nodes [default: its shards are spread over all nodes].
    #[arg(long, value_name = "N")]
    nodes: Option<u32>,
    /// The tier that holds the rows [default: as in the snapshot].
    #[arg(long, value_name = "dram|cxl|disk|auto")]
    tier: Option<TierChoice>,
    #[command(flatten)]
    erased: ErasedArgs,
    #[command(flatten)]
    begin: BeginArgs,
    #[command(flatten)]
    commit: CommitArgs,
}

// A doc comment would replace the help text of the command that has these options.
#[derive(Debug, Args)]
struct BeginArgs {
    /// A text that readers get with the version, such as its training step.
    #[arg(long, value_name = "TEXT")]
    note: Option<String>,
    /// The version's number, above all earlier ones [default: the time in seconds].
    #[arg(long, value_name = "N")]
    number: Option<u64>,
    /// Discard the version that is open, if there is one, with its tables.
    #[arg(long)]
    replace_open: bool,
    /// Like --replace-open, but only if that version was begun at least this long ago.
    #[arg(long, value_name = "TIME", conflicts_with = "replace_open")]
    replace_open_after: Option<Span>,
}

#[derive(Debug, Args)]
struct CommitArgs {
    /// Reuse this table of live, or with TABLE@NUMBER of that version; may be repeated.
    #[arg(long, value_name = "TABLE", value_delimiter = ',')]
    reuse: Vec<String>,
    /// A table of live that the version may lack; may be repeated.
    #[arg(long, value_name = "TABLE", value_delimiter = ',')]
    without: Vec<String>,
    /// Commit even if the version lacks a table of live, has under half the rows of one, or has a
    /// NaN or an infinity. Each of these is then a warning.
    #[arg(long)]
    force: bool,
    /// Then point this label to the version.
    #[arg(long)]
    label: Option<String>,
}

impl BeginArgs {
    fn of(&self, bundle: &str) -> NewBundleVersion {
        NewBundleVersion::new(bundle)
            .note(self.note.clone().unwrap_or_default())
            .number(self.number)
            .replace_open(self.replace_open)
            .replace_open_after(self.replace_open_after.map(|span| span.0))
    }
}

impl CommitArgs {
    fn add_to(&self, new: NewBundleVersion) -> NewBundleVersion {
        new.reuse(&self.reuse)
            .without(&self.without)
            .force(self.force)
            .label(self.label.clone())
    }
}

fn split_version(text: &str) -> Result<(&str, u64), Usage> {
    let parts = text.split_once('@');
    let parsed = parts.and_then(|(bundle, number)| Some((bundle, number.parse().ok()?)));
    parsed.ok_or_else(|| {
        Usage(format!(
            "'{text}' is not BUNDLE@NUMBER: `mneme bundle describe` shows the numbers"
        ))
    })
}

/// Runs the command.
///
/// # Errors
/// The catalogue's refusal, or the error of a restore.
pub fn run(args: &BundleArgs, session: &Session) -> anyhow::Result<()> {
    let (report, text) = match &args.command {
        Command::Publish(args) => return publish(args, session),
        Command::Begin {
            bundle,
            begin,
            writer,
        } => {
            let new = begin.of(bundle).writers(writer);
            let number = session.with_client(|client| new.begin(client).map(|own| own.keep()))?;
            let prefix = format!("{bundle}.{number}");
            let report = json!({ "bundle": bundle, "number": number, "prefix": prefix });
            (report, number.to_string())
        }
        Command::Commit {
            version,
            commit,
            adopt,
        } => {
            let (bundle, number) = split_version(version)?;
            let new = commit.add_to(NewBundleVersion::new(bundle));
            session.with_client(|client| {
                if *adopt {
                    new.adopt(client, number)
                } else {
                    new.commit(client, number)
                }
            })?;
            let label = String::from_iter(commit.label.iter().map(|own| format!(", and {own}")));
            let report = json!({ "bundle": bundle, "number": number, "label": commit.label });
            (report, format!("{version} is committed{label}"))
        }
        Command::Label {
            bundle,
            label,
            number,
        } => return move_label(bundle, label, Some(*number), session),
        Command::Unlabel { bundle, label } => return move_label(bundle, label, None, session),
        Command::Rollback { bundle, from } => {
            let (was, number) = session.with_client(|own| own.rollback_bundle(bundle, *from))?;
            return print_label(bundle, "live", Some(was), Some(number), session);
        }
        Command::Prune {
            bundle,
            idle,
            keep,
            with_mutable,
            dry_run,
        } => {
            let prune = Prune::new(bundle)
                .idle(idle.map(|span| span.0))
                .keep(keep.unwrap_or(0))
                .with_mutable(with_mutable.clone())
                .dry_run(*dry_run);
            let pruned = session.with_client(|client| prune.run(client))?;
            (json!(pruned), pruned.text())
        }
        Command::Drop { version, all } => {
            let (bundle, number) = if *all {
                (version.as_str(), None)
            } else {
                split_version(version).map(|(bundle, number)| (bundle, Some(number)))?
            };
            session.with_client(|client| client.drop_bundle(bundle, number))?;
            let report = json!({ "bundle": bundle, "number": number });
            (report, format!("dropped {version}"))
        }
        Command::List => {
            let all = session.with_client(BundleReport::all)?;
            (json!(all), BundleReport::list_text(&all))
        }
        Command::Describe { bundle } => {
            let report = session.with_client(|client| BundleReport::of(client, bundle))?;
            (json!(report), report.text())
        }
        Command::Grant {
            bundle,
            principal,
            level,
        } => return grant(bundle, principal, level.level(), session),
    };
    session.print(&report, || text)
}

fn publish(args: &PublishArgs, session: &Session) -> anyhow::Result<()> {
    let restore = Restore::new(args.from.clone())
        .tables(&args.table)
        .seal(!args.mutable)
        .cast(args.cast)
        .quantize(args.quantize)
        .shards(args.shards)
        .replicas(args.replicas)
        .nodes(args.nodes)
        .tier(args.tier)
        .deadline(session.deadline);
    let restore = args.erased.add_to(renamed(restore, &args.names))?;
    let new = args.commit.add_to(args.begin.of(&args.bundle));
    let published = with_interruptible_client(session, |client, show| {
        new.publish_with(client, restore, show)
    })?;
    // Only the number goes to stdout, so that a script can take it.
    for line in published.restored.text().lines().filter(|_| !session.json) {
        print_stderr(&plain(line));
    }
    session.print(&published, || published.number.to_string())
}

fn move_label(bundle: &str, label: &str, to: Option<u64>, session: &Session) -> anyhow::Result<()> {
    let was = session.with_client(|client| client.label_bundle(bundle, label, to))?;
    print_label(bundle, label, was, to, session)
}

fn print_label(
    bundle: &str,
    label: &str,
    was: Option<u64>,
    number: Option<u64>,
    session: &Session,
) -> anyhow::Result<()> {
    let report = json!({ "bundle": bundle, "label": label, "number": number, "was": was });
    let name = format!("{bundle}@{label}");
    session.print(&report, || match (number, was) {
        (Some(number), Some(was)) if number == was => format!("{name} is {number}, as before"),
        (Some(number), Some(was)) => format!("{name} is {number}, and was {was}"),
        (Some(number), None) => format!("{name} is {number}"),
        (None, Some(was)) => format!("{name} is removed, and was {was}"),
        (None, None) => format!("{name} points to no version, as before"),
    })
}

fn grant(
    bundle: &str,
    principal: &str,
    level: Option<Level>,
    session: &Session,
) -> anyhow::Result<()> {
    let grantee = Grantee::of(principal);
    let (had_none, done) = session.with_client(|client| {
        let (before, _) = client.bundle_record(bundle)?;
        let had_none = !before
            .grants
            .keys()
            .any(|own| grantee.removes(Grantee::of(own)));
        let done = client.grant_bundle(bundle, principal, level);
        done.map(|done| (had_none, done))
    })?;
    let word = level.map_or("none", Level::word);
    let report = json!({
        "bundle": bundle, "principal": principal, "level": word, "unreached": done.unreached
    });
    let text = granted_text(grantee, level, &format!("bundle '{bundle}'"), had_none);
    session.print(&report, || text + &unreached::note(&done.unreached))
}
