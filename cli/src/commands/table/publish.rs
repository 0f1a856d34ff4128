//! `mneme table publish`: publishes a staged version, or the rows of another table.

use std::num::NonZeroU32;

use clap::Args;
use mneme_admin::{Publish, Published};
use mneme_client::VersionChecks;
use mneme_client::blocking::Client;
use mneme_proto::quantization::Quantization;
use mneme_proto::schema::{Dtype, TierChoice};
use serde::Serialize;

use super::Outcome;
use crate::commands::progress::interruptible_by;
use crate::commands::{Session, version};
use crate::interrupt::Interrupt;

/// Publish a version, at once for all readers: the staged one of `import --no-publish`, or a new
/// one with the rows of another table.
#[derive(Debug, Args)]
pub struct PublishArgs {
    /// The table. With --from it is created if it does not exist.
    name: String,
    /// The table whose rows the version gets. It takes pushes meanwhile, and each row has the value
    /// that it had when it was read.
    #[arg(long, value_name = "TABLE")]
    from: Option<String>,
    /// A repository through which the nodes exchange the rows, so that no row passes through this
    /// process. Each shard is then copied as of a single moment.
    #[arg(long, value_name = "REPOSITORY", requires = "from")]
    through: Option<String>,
    /// Round the rows to this dtype: f32, f16, bf16, f8e4m3 or f8e5m2.
    #[arg(long, value_name = "DTYPE", requires = "from")]
    cast: Option<Dtype>,
    /// Store each value in 8 or 4 bits, with a scale and a bias for each row, and print the error.
    /// All versions of a table have the same quantization.
    #[arg(
        long,
        value_name = "int8|int4",
        requires = "from",
        conflicts_with = "cast"
    )]
    quantize: Option<Quantization>,
    /// The tier of a table that is created [default: that of --from]. One that exists must have it.
    #[arg(long, value_name = "dram|cxl|disk|auto", requires = "from")]
    tier: Option<TierChoice>,
    /// Place each copy of a table that is created on N nodes [default: as --from was created].
    #[arg(long, value_name = "N", requires = "from")]
    nodes: Option<u32>,
    /// First release the version that is kept for a rollback, to make room.
    #[arg(long, requires = "from")]
    replace_previous: bool,
    /// Refuse a version with fewer rows [default: half of the table's].
    #[arg(long, value_name = "N")]
    min_rows: Option<u64>,
    /// Accept a version that is empty, has too few rows, or brings NaN or infinity, and a staged
    /// one that is older than the published one.
    #[arg(long)]
    force: bool,
    /// Publish only if the table has this version at that moment; 0 stands for none.
    #[arg(long, value_name = "N")]
    if_version: Option<u64>,
    /// Shards of a table that is created, a power of two [default: those of --from if it is mutable
    /// and hashed, else by its size].
    #[arg(long, value_name = "S", requires = "from")]
    shards: Option<NonZeroU32>,
    /// Stage the version for `table publish NAME`, instead of publishing it.
    #[arg(long, requires = "from")]
    no_publish: bool,
}

#[derive(Serialize)]
struct Report<'a> {
    did: &'static str,
    #[serde(flatten)]
    published: &'a Published,
}

/// Runs the command.
pub(super) fn run(args: &PublishArgs, session: &Session) -> anyhow::Result<()> {
    let min_rows = version::min_rows(args.min_rows);
    let Some(source) = &args.from else {
        let (client, table) = session.table(&args.name)?;
        let checks = VersionChecks::default()
            .min_rows(min_rows)
            .force(args.force);
        let report = table.publish_with(args.if_version, checks, session.step_deadline())?;
        client.close();
        let outcome = Outcome {
            warnings: &report.warnings,
            ..Outcome::new(&args.name, "published", Some(report.generation.0))
        };
        return outcome.print(session);
    };
    let publish = Publish::new(&args.name, source)
        .through(args.through.clone())
        .cast(args.cast)
        .min_rows(min_rows)
        .force(args.force)
        .if_version(args.if_version)
        .shards(args.shards)
        .no_publish(args.no_publish)
        .tier(args.tier)
        .nodes(args.nodes)
        .quantize(args.quantize)
        .replace_previous(args.replace_previous)
        .deadline(session.deadline);
    let interrupt = Interrupt::default();
    let mut settings = session.client_settings()?;
    settings.config.shared_interrupt = Some(interrupt.of_waiting_call());
    let client = Client::connect_with_settings(settings)?;
    let published = &interruptible_by(&interrupt, session, |show| publish.run_with(&client, show))?;
    client.close();
    let report = Report {
        did: if published.staged {
            "staged"
        } else {
            "published"
        },
        published,
    };
    session.print_report(&report, || published.text())
}
