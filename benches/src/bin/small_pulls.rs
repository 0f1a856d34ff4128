//! Compares many tasks that pull single rows over `quic`, with and without the coalescer.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use mneme_allocator as _;
use mneme_benches::cpu_time::cpu_time;
use mneme_benches::limits::WARM_UP;
use mneme_benches::peers::mneme;
use mneme_benches::report::{Figure, Table};
use mneme_benches::workload::{Keys, is_row};
use mneme_client::{Client, ClientConfig, PathChoice, PullOptions};
use mneme_proto::frame::Status;

/// How many bytes of each row are verified. They identify the row; checking all bytes would take a
/// significant part of a pull's time.
const TELLING_BYTES: usize = 16;

/// Measures what sharing frames brings to tasks that pull one row each.
#[derive(Debug, Parser)]
struct Options {
    /// Rows of the table.
    #[arg(long, default_value_t = 200_000)]
    rows: u64,
    /// Bytes of a row.
    #[arg(long, default_value_t = 264)]
    row_bytes: usize,
    /// Tasks that pull at once.
    #[arg(long, default_value_t = 256)]
    tasks: u64,
    /// Seconds counted per figure.
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Rounds; the best figure of each side counts.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// The coalescer's bound, µs.
    #[arg(long, default_value_t = mneme_client::limits::COALESCE_US_DEFAULT)]
    coalesce_us: u64,
}

fn main() -> Result<()> {
    let options = Options::parse();
    let mut dev = mneme::start("dram:1GiB");
    let loader = dev.client();
    mneme::sealed_table(&loader, options.rows, options.row_bytes)?;
    loader.close();
    let node = dev.process().pid();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let mut table = Table::default();
    let workload = format!("{} tasks x 1 row", options.tasks);
    for _ in 0..options.rounds {
        for (peer, coalesce_us) in [("alone", 0), ("coalesced", options.coalesce_us)] {
            let config = ClientConfig {
                coalesce_us,
                path: PathChoice::Quic,
                ..ClientConfig::load(dev.config())?
            };
            let figure = runtime.block_on(run(config, &options, node))?;
            table.add(&workload, peer, figure);
        }
    }
    println!("{}", table.markdown(&["alone"]));
    Ok(())
}

/// Runs all tasks over one client. Also prints the processor time per row.
async fn run(config: ClientConfig, options: &Options, node: u32) -> Result<Figure> {
    let client = Client::connect(config).await?;
    let table = client.table("sealed").await?;
    let begin = Instant::now() + WARM_UP;
    let end = begin + Duration::from_secs_f64(options.seconds);
    // One shared list: a list per task would cost a cache miss for each row.
    let took_ns = Arc::new(Mutex::new(Vec::new()));
    let tasks: Vec<_> = (0..options.tasks)
        .map(|seed| {
            let (table, mut keys) = (table.clone(), Keys::new(options.rows, seed));
            let took_ns = Arc::clone(&took_ns);
            let mut row = vec![0; options.row_bytes];
            tokio::spawn(async move {
                let (mut key, mut status) = ([0], [Status::Missing]);
                let mut sent = Instant::now();
                loop {
                    keys.fill(&mut key);
                    let pull = PullOptions::default();
                    table.pull_into(&key, &mut row, &mut status, &pull).await?;
                    let now = Instant::now();
                    ensure!(
                        is_row(key[0], &row[..TELLING_BYTES]),
                        "another row was answered"
                    );
                    if now >= end {
                        return Ok(());
                    }
                    if sent >= begin {
                        let ns = (now - sent).as_nanos() as u64;
                        took_ns.lock().expect("no task panics").push(ns);
                    }
                    sent = now;
                }
            })
        })
        .collect();
    let processes = [std::process::id(), node];
    tokio::time::sleep_until(begin.into()).await;
    let before = [cpu_time(processes[0])?, cpu_time(processes[1])?];
    tokio::time::sleep_until(end.into()).await;
    let after = [cpu_time(processes[0])?, cpu_time(processes[1])?];
    for task in tasks {
        task.await.context("a task")??;
    }
    client.close().await;
    let took_ns = std::mem::take(&mut *took_ns.lock().expect("no task panics"));
    let us = |at: usize| (after[at] - before[at]).as_secs_f64() * 1e6 / took_ns.len() as f64;
    eprintln!(
        "CPU time per row: client {:.2} us, node {:.2} us",
        us(0),
        us(1)
    );
    let rows_per_s = took_ns.len() as f64 / options.seconds;
    Ok(Figure::of_latencies(rows_per_s, took_ns))
}
