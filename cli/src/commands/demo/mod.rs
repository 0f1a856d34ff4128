//! `mneme demo`: imports, pulls and training end to end on a real table, against a cluster that it
//! starts itself. It fails when any row differs from its source.

mod bundle;

use std::path::PathBuf;

use clap::Args;
use mneme_admin::reports::Whereabouts;
use mneme_cli_core::demo::{Line, embeddings, engram, training};
use mneme_client::blocking::Client;
use mneme_client::{ClientConfig, PathChoice, Rdma};
use mneme_server::limits::BUSY_POLL_US_DEFAULT;
use serde::Serialize;

use super::Session;
use super::bench::PathWord;
use super::temporary::with_cluster;
use crate::output::{bytes, columns, count};
use crate::serving::ServingArgs;

/// Nodes of the demo's cluster.
const NODES: u32 = 2;

/// Run a demonstration on a real table: import, seal, pull, train, roll back.
///
/// Starts a cluster of two nodes in a temporary directory, imports and seals the tensor, pulls
/// random rows of it and compares them with the file bit for bit; fills an Engram table of 264 B
/// rows and looks 48 of them up for every token; trains a small hashed table with adagrad;
/// publishes a bundle of two tables under a reader, and rolls it back.
#[derive(Debug, Args)]
pub struct DemoArgs {
    /// A safetensors file with an embedding table.
    #[arg(long, value_name = "FILE")]
    table: PathBuf,
    /// Its tensor.
    #[arg(long, value_name = "NAME")]
    tensor: String,
    /// The path to take [default: the cheapest].
    #[arg(long, value_name = "PATH")]
    path: Option<PathWord>,
}

#[derive(Serialize)]
struct Report {
    loss_first: f64,
    loss_last: f64,
    lines: Vec<Line>,
    #[serde(rename = "where")]
    found: Whereabouts,
}

/// Runs the command.
///
/// # Errors
/// If the cluster cannot start, the file cannot be imported, a call fails, a pulled row differs
/// from its source, or the training loss does not fall.
pub fn run(args: &DemoArgs, session: &Session) -> anyhow::Result<()> {
    let path = args.path.map_or(PathChoice::Auto, PathChoice::from);
    let mut serving = ServingArgs {
        busy_poll_us: BUSY_POLL_US_DEFAULT,
        no_local: !matches!(path, PathChoice::Auto | PathChoice::Local),
        ..ServingArgs::default()
    };
    // Enable RDMA only on request: on one host it is never the cheapest path.
    serving.rdma.rdma = match path {
        PathChoice::Rdma => Rdma::Open(Rdma::default().open()?),
        _ => Rdma::Off,
    };
    let report = with_cluster("demo", NODES, serving, |dir, config| {
        print_step(
            session,
            format!("a cluster of {NODES} nodes in {}", dir.display()),
        );
        tour(args, session, ClientConfig { path, ..config })
    })?;
    session.print(&report, || {
        let header = ["", "rows/s", "bytes/s", "p50", "p99", "calls"];
        let lines = report.lines.iter().map(|line| {
            let figures = &line.figures;
            [
                line.what.clone(),
                count(figures.rows_per_s as u64),
                bytes(figures.bytes_per_s as u64),
                format!("{:.0} us", figures.p50_us),
                format!("{:.0} us", figures.p99_us),
                count(figures.calls),
            ]
        });
        format!("\n{}\n\n{}", columns(&header, lines), report.found.text())
    })
}

fn tour(args: &DemoArgs, session: &Session, mut config: ClientConfig) -> anyhow::Result<Report> {
    let path = config.path;
    config.deadline = session.deadline.unwrap_or(config.deadline);
    let client = Client::connect(config)?;
    let say = &|line| print_step(session, line);
    let mut lines = embeddings::show(&client, &args.table, &args.tensor, session.deadline, say)?;
    lines.extend(engram::show(&client, session.step_deadline(), say)?);
    let trained = training::show(&client, say)?;
    lines.push(trained.line);
    bundle::show(&client, say)?;
    let found = Whereabouts::of(&client.table(embeddings::TABLE)?, 1, path)?;
    if path != PathChoice::Auto {
        for line in &mut lines {
            line.figures.path = found.chosen().into();
        }
    }
    client.close();
    Ok(Report {
        loss_first: trained.loss_first,
        loss_last: trained.loss_last,
        lines,
        found,
    })
}

/// Prints a progress line, unless `--json` is given, which prints only the report.
fn print_step(session: &Session, line: String) {
    if !session.json {
        // If stdout has a fault other than a closed pipe, printing the report fails too.
        let _ = session.print(&(), || line);
    }
}
