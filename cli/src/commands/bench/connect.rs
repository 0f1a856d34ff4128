//! `mneme bench connect`: measures the setup costs before a pull, and how often each is paid.

use clap::Args;
use mneme_cli_core::connect::measure;
use mneme_client::{ClientError, PathChoice, blocking};
use mneme_proto::schema::{Dtype, RowSchema, TableKind, TableSpec};

use super::PathWord;
use crate::commands::Session;
use crate::limits::{BENCH_CLIENTS_MAX, BENCH_CONNECT_ROWS, BENCH_TABLES_MAX};

/// Measure what connecting costs: many clients pull from several tables.
///
/// Creates small tables for the measurement, and drops them afterwards.
#[derive(Debug, Args)]
pub struct ConnectArgs {
    /// Clients, each with connections of its own.
    #[arg(long, value_name = "N", default_value_t = 100,
          value_parser = clap::value_parser!(u32).range(1..=i64::from(BENCH_CLIENTS_MAX)))]
    clients: u32,
    /// Tables that each of them pulls from.
    #[arg(long, value_name = "N", default_value_t = 8,
          value_parser = clap::value_parser!(u32).range(1..=i64::from(BENCH_TABLES_MAX)))]
    tables: u32,
    /// The path to take [default: the cheapest].
    #[arg(long, value_name = "PATH")]
    path: Option<PathWord>,
}

/// Runs the command.
///
/// # Errors
/// If the configuration is invalid, or connecting, creating a table, pulling or printing fails.
pub fn run(args: &ConnectArgs, session: &Session) -> anyhow::Result<()> {
    let mut settings = session.client_settings()?;
    settings.config.path = args.path.map_or(settings.config.path, PathChoice::from);
    let owner = session.client()?;
    let run: u32 = rand::random();
    let names: Vec<String> = (0..args.tables)
        .map(|n| format!("bench-connect-{run:08x}-{n}"))
        .collect();
    let measured = make(&owner, &names).and_then(|()| measure(&settings, args.clients, &names));
    // Drop the tables even after a failure.
    for name in &names {
        let _ = owner.drop_table(name);
    }
    owner.close();
    let report = measured?;
    session.print(&report, || report.text())
}

fn make(owner: &blocking::Client, names: &[String]) -> Result<(), ClientError> {
    for name in names {
        let kind = TableKind::Dense {
            rows: BENCH_CONNECT_ROWS,
        };
        let schema = RowSchema::single(Dtype::F32, 64);
        owner.create_table(TableSpec::new(name, kind, schema))?;
    }
    Ok(())
}
