//! `mneme bench`: measures how fast this host pulls and pushes a table's rows, and what connecting
//! costs.

mod connect;

use std::time::Duration;

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use mneme_cli_core::bench::{Job, Work};
use mneme_cli_core::{Distribution, Figures, KeySpace};
use mneme_client::PathChoice;
use mneme_proto::schema::TableKind;

use super::Session;
use super::staleness::StalenessArgs;
use crate::limits::{BENCH_BATCH_MAX, BENCH_KEYS_MAX, BENCH_NEW_KEYS, BENCH_THREADS_MAX};
use crate::output::of;

/// Measure how fast a table's rows are pulled and pushed.
#[derive(Debug, Args)]
pub struct BenchArgs {
    #[command(subcommand)]
    command: BenchCommand,
}

#[derive(Debug, Subcommand)]
enum BenchCommand {
    /// Pull rows.
    Pull {
        #[command(flatten)]
        load: Workload,
        #[command(flatten)]
        staleness: StalenessArgs,
    },
    /// Push rows: this CHANGES the table, so use one made for it.
    ///
    /// Pushes small gradients, or assigns zeros if the table has no optimizer.
    Push(Workload),
    Connect(connect::ConnectArgs),
}

/// What is asked of the table.
#[derive(Debug, Args)]
struct Workload {
    /// The table.
    name: String,
    /// Keys of each call.
    #[arg(long, value_name = "KEYS", default_value_t = 1024,
          value_parser = clap::value_parser!(u32).range(1..=i64::from(BENCH_BATCH_MAX)))]
    batch: u32,
    /// Threads, each with a client of its own.
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=i64::from(BENCH_THREADS_MAX)))]
    threads: u32,
    /// Let all threads share one client instead.
    #[arg(long)]
    shared_client: bool,
    /// How long to measure, after a warm-up of 1 s.
    #[arg(long, value_name = "S", default_value_t = 5,
          value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// How keys are drawn: uniform, or zipf:S with an exponent like 1.05. For a hashed table they
    /// are drawn from its keys, or from 0 to 999,999 if it is empty.
    #[arg(long, value_name = "HOW", default_value = "uniform")]
    keys: Distribution,
    /// The path to take [default: the cheapest].
    #[arg(long, value_name = "PATH")]
    path: Option<PathWord>,
}

/// A path on the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum PathWord {
    /// The cheapest available path.
    Auto,
    /// Memory of nodes on this host, read in place.
    Local,
    /// RDMA: rows by one-sided READ, and everything else by messages.
    Rdma,
    /// TCP, with TLS unless client and node both allow it in the clear.
    Tcp,
    /// QUIC.
    Quic,
}

impl From<PathWord> for PathChoice {
    fn from(word: PathWord) -> Self {
        match word {
            PathWord::Auto => Self::Auto,
            PathWord::Local => Self::Local,
            PathWord::Rdma => Self::Rdma,
            PathWord::Tcp => Self::Tcp,
            PathWord::Quic => Self::Quic,
        }
    }
}

/// Runs the command.
///
/// # Errors
/// If the table cannot be opened or is an empty dense table, a client cannot connect, any call
/// failed, or no call finished in time.
pub fn run(args: &BenchArgs, session: &Session) -> anyhow::Result<()> {
    let (load, mut settings, pushes) = match &args.command {
        BenchCommand::Pull { load, staleness } => {
            (load, staleness.client_settings(session)?, false)
        }
        BenchCommand::Push(load) => (load, session.client_settings()?, true),
        BenchCommand::Connect(args) => return connect::run(args, session),
    };
    let (client, table) = session.table(&load.name)?;
    let spec = table.spec();
    let space = match spec.kind {
        TableKind::Dense { rows: 0 } => bail!("table '{}' has no rows to measure with", load.name),
        TableKind::Dense { rows } => KeySpace::Below(rows),
        TableKind::Hashed => {
            let mut keys = Vec::new();
            let mut scan = table.scan(session.step_deadline())?;
            while keys.len() < BENCH_KEYS_MAX
                && let Some(rows) = scan.next(u32::MAX)?
            {
                keys.extend(rows.keys);
            }
            match keys.len() {
                0 => KeySpace::Below(BENCH_NEW_KEYS),
                _ => KeySpace::These(keys),
            }
        }
    };
    client.close();

    settings.config.path = load.path.map_or(settings.config.path, PathChoice::from);
    let job = Job {
        settings,
        table: load.name.clone(),
        work: if pushes {
            Work::push_to(&spec)
        } else {
            Work::Pull
        },
        batch: load.batch as usize,
        threads: load.threads as usize,
        shared_client: load.shared_client,
        time: Duration::from_secs(load.seconds),
    };
    let value_bytes = u64::from(job.work.value_bytes(&spec));
    let measured = job.run(&space, load.keys)?;
    if measured.times.is_empty() {
        let why = measured
            .error
            .map_or_else(|| "no call ended in time".into(), |e| e.to_string());
        bail!("bench of table '{}': {why}", load.name);
    }
    let batch = u64::from(load.batch);
    let times = &measured.times;
    let path = measured.path;
    let figures = Figures::of(times, measured.errors, batch, value_bytes, job.time, path);
    let printed = session.print(&figures, || figures.text());
    printed.context("printing")?;
    if let Some(error) = &measured.error {
        let calls = of(measured.errors, "call");
        bail!("{calls} failed, the first one: {error}");
    }
    Ok(())
}
