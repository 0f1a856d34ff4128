//! What durability `disk` costs: pushes beside redis with an append-only file, the restart of a
//! large table, and pulls beside a checkpoint. Data goes to the temporary directory (`TMPDIR`).

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use mneme_allocator as _;
use mneme_benches::cores::start_server;
use mneme_benches::peers::mneme::{PUSH_ROWS, start};
use mneme_benches::peers::redis::Redis;
use mneme_benches::report::{measure, median_value, together};
use mneme_benches::workload::Keys;
use mneme_client::{PathChoice, PullOptions};
use mneme_proto::frame::PushMode;
use mneme_proto::schema::{Durability, Optimizer, TableSpec};
use mneme_tests::Fleet;
use mneme_tests::rows::{Rows, hashed, in_memory, sgd};
use rustix::fs::{Advice, fadvise};

const DIM: usize = 64;
const BATCH: usize = 1024;

/// Measures the write-ahead log, checkpoints and recovery.
#[derive(Parser)]
struct Args {
    /// Run this part alone.
    #[arg(long)]
    only: Option<Part>,
    /// Rows of the table that is recovered and checkpointed: 64 f32 with adagrad.
    #[arg(long, default_value_t = 5_000_000)]
    rows: u64,
    /// Seconds of each measurement.
    #[arg(long, default_value_t = 1.5)]
    seconds: f64,
    /// Alternating rounds; the median counts.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Part {
    Pushes,
    Recovery,
    Pulls,
}

fn main() -> Result<()> {
    let args = Args::parse();
    for part in Part::value_variants() {
        match part {
            _ if args.only.is_some_and(|only| only != *part) => {}
            Part::Pushes => pushes(&args)?,
            Part::Recovery => recovery(&args)?,
            Part::Pulls => pulls(&args)?,
        }
    }
    Ok(())
}

/// Gives rows `0..count` one gradient each.
fn fill(rows: &Rows, count: u64) {
    let values = vec![0.5; 16 * BATCH * DIM];
    for first in (0..count).step_by(16 * BATCH) {
        let keys: Vec<u64> = (first..count).take(16 * BATCH).collect();
        rows.gradient(&keys, &values[..keys.len() * DIM]);
    }
}

fn mneme_pushes(durability: Durability, clients: u64, seconds: f64) -> Result<f64> {
    let dev = start("dram:2GiB");
    // No optimizer state, so that the log writes as many bytes as redis's append-only file.
    let spec = TableSpec {
        durability,
        ..hashed("t", DIM as u32, sgd(0.01))
    };
    let table = Rows::create(&dev.client(), spec);
    // Write enough for checkpoints to run and log segments to be reused.
    let passes = if durability == Durability::Disk { 6 } else { 1 };
    (0..passes).for_each(|_| fill(&table, PUSH_ROWS));
    together(clients, |client| {
        let rows = Rows::open(&dev.client_by(PathChoice::Tcp), "t");
        let (mut draws, mut keys) = (Keys::new(PUSH_ROWS, client), vec![0; BATCH]);
        let values = vec![0.01; BATCH * DIM];
        Ok(measure(BATCH, seconds, || {
            draws.fill(&mut keys);
            rows.push(PushMode::Gradient, &keys, &values).map(drop)
        })?)
    })
}

fn redis_pushes(fsync: &str, clients: u64, seconds: f64) -> Result<f64> {
    let folder = tempfile::tempdir()?;
    let dir = folder.path().to_str().context("a path in UTF-8")?;
    let options = ["--appendonly", "yes", "--appendfsync", fsync, "--dir", dir];
    let redis = Redis::start_with(&options, PUSH_ROWS, DIM * 4)?;
    together(clients, |_| Ok(redis.run_mset(PUSH_ROWS, BATCH, seconds)?))
}

/// The disk's own limit: overwrites one batch per client in a file, then calls fsync once.
fn bare_writes(clients: u64, seconds: f64) -> Result<f64> {
    let (file, rows) = (tempfile::tempfile()?, BATCH * clients as usize);
    let (bytes, mut turn) = (vec![1; rows * (8 + DIM * 4)], 0);
    let figure = measure(rows, seconds, || {
        turn = (turn + 1) % 64;
        file.write_all_at(&bytes, turn * bytes.len() as u64)?;
        file.sync_data()
    });
    Ok(figure?.rows_per_s)
}

fn pushes(args: &Args) -> Result<()> {
    println!("pushes/s of {BATCH} rows of {DIM} f32\n");
    println!("| clients | memory | disk | redis everysec | redis always | bare fsync |");
    println!("|---|---|---|---|---|---|");
    for clients in [1, 4] {
        let mut rounds = Vec::new();
        for _ in 0..args.rounds {
            rounds.push([
                mneme_pushes(Durability::Memory, clients, args.seconds)?,
                mneme_pushes(Durability::Disk, clients, args.seconds)?,
                redis_pushes("everysec", clients, args.seconds)?,
                redis_pushes("always", clients, args.seconds)?,
                bare_writes(clients, args.seconds)?,
            ]);
        }
        let column =
            |at: usize| median_value(rounds.iter().map(|r| r[at] / BATCH as f64).collect());
        let cells: Vec<_> = (0..5).map(|at| format!("{:.0}", column(at))).collect();
        println!("| {clients} | {} |", cells.join(" | "));
    }
    Ok(())
}

/// Starts a cluster with twice the memory that `rows` rows of [`trained`] need.
fn start_for(rows: u64) -> Fleet {
    start(&format!("dram:{}MiB", 256 + rows / 1024))
}

fn trained() -> TableSpec {
    hashed("t", DIM as u32, Optimizer::adagrad(0.01))
}

/// Evicts a folder's files from the page cache. Returns the sizes of log segments and other files.
fn evict(folder: &Path) -> Result<[u64; 2]> {
    let mut bytes = [0; 2];
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        let file = File::open(&path)?;
        fadvise(&file, 0, None, Advice::DontNeed)?;
        let is_other = path.extension().is_none_or(|kind| kind != "segment");
        bytes[usize::from(is_other)] += file.metadata()?.len();
    }
    Ok(bytes)
}

fn peak_bytes(dev: &mut Fleet) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{}/status", dev.process().pid()))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kilobytes = line.and_then(|line| line.split_whitespace().next());
    Ok(kilobytes.context("no VmHWM")?.parse::<u64>()? * 1024)
}

fn recovery(args: &Args) -> Result<()> {
    println!(
        "\nrestart after kill -9: {} rows, cold page cache\n",
        args.rows
    );
    println!("| pushes to each row | log | checkpoints | served after | peak memory |");
    println!("|---|---|---|---|---|");
    let mut dev = start_for(args.rows);
    let _ = Rows::create(&dev.client(), trained());
    let gigabytes = |bytes: u64| format!("{:.2} GB", bytes as f64 / 1e9);
    for pass in 1..=2 {
        let rows = Rows::open(&dev.client(), "t");
        fill(&rows, args.rows);
        let last = rows.row_and_state(args.rows - 1);
        dev.kill_all();
        let [log, checkpoints] = evict(&dev.path("nodes/node-1/wal"))?.map(gigabytes);
        let began = Instant::now();
        start_server(|| dev.start_all());
        let rows = Rows::open(&dev.client(), "t");
        ensure!(rows.row_and_state(args.rows - 1) == last, "another row");
        let taken = began.elapsed();
        ensure!(rows.count() == args.rows, "rows are missing");
        let peak = gigabytes(peak_bytes(&mut dev)?);
        println!("| {pass} | {log} | {checkpoints} | {taken:.1?} | {peak} |");
    }
    Ok(())
}

/// Measures pulls during a checkpoint. Switching the table from `memory` to `disk` triggers one
/// without any push.
fn pulls(args: &Args) -> Result<()> {
    println!("\np99 of pulls over TCP\n\n| rows | alone | beside a checkpoint |\n|---|---|---|");
    let dev = start_for(args.rows);
    let client = dev.client_by(PathChoice::Tcp);
    let rows = Rows::create(&client, in_memory(trained()));
    fill(&rows, args.rows);
    let written = dev.path("nodes/node-1/wal/checkpoint.tmp");
    let set = |durability: Durability| {
        // The short deadline makes the command return while the checkpoints are still running.
        let to = durability.word();
        dev.mneme()
            .run(&format!("table set t --durability {to} --deadline 500ms"));
        mneme_tests::wait_until(Duration::from_secs(30), "the change", || {
            written.exists() == (durability == Durability::Disk)
        });
    };
    for batch in [48, BATCH] {
        let (mut draws, mut keys) = (Keys::new(args.rows, 1), vec![0; batch]);
        let (mut out, mut p99) = (vec![0.0; batch * DIM], [Vec::new(), Vec::new()]);
        for _ in 0..args.rounds {
            for (p99, durability) in p99.iter_mut().zip([Durability::Memory, Durability::Disk]) {
                set(durability);
                let figure = measure(batch, args.seconds, || {
                    draws.fill(&mut keys);
                    rows.table
                        .pull_f32(&keys, &mut out, &PullOptions::default())
                        .map(drop)
                });
                p99.push(figure?.p99_us);
            }
        }
        let [alone, beside] = p99.map(median_value);
        println!("| {batch} | {alone:.0} us | {beside:.0} us |");
    }
    Ok(())
}
