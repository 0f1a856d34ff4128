//! Runs mneme and its peers in turns over the same rows; prints each Markdown table as soon as it
//! is measured.
//!
//! Each round runs every peer once, and the median round is reported, so that the machine's noise
//! affects all peers alike.

use std::time::Duration;

use anyhow::Result;
use clap::{Parser, ValueEnum};
use mneme_allocator as _;
use mneme_benches::growth::Readers;
use mneme_benches::network::{Calls, Network};
use mneme_benches::peers::mneme::{Mneme, PUSH_ROWS};
use mneme_benches::peers::{Peer, mneme, redis};
use mneme_benches::pulls::Pulls;
use mneme_benches::report::Table;
use mneme_benches::{attached, bare_gather, beside_writer, cores, engine, growth, large, limits};

/// Compares mneme with redis, valkey, memcached, and bare loops and transfers of the same bytes.
#[derive(Debug, Parser)]
struct Options {
    /// Rows of the pulled table: more than a GiB of them.
    #[arg(long, default_value_t = 4_200_000)]
    rows: u64,
    /// Bytes of a pulled row: an Engram row of DeepSeek-V4.1.
    #[arg(long, default_value_t = 264)]
    row_bytes: usize,
    /// Keys of a call. An Engram model reads 48 rows per token.
    #[arg(long, value_delimiter = ',', value_parser = batch,
          default_values = ["1", "48", "1024", "16384"])]
    batch: Vec<usize>,
    /// Seconds counted per figure.
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    /// Rounds over all peers.
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    /// What is measured.
    #[arg(long, value_delimiter = ',', default_values = ["engine", "pull", "push"])]
    only: Vec<Part>,
    /// Which calls `--only network` measures.
    #[arg(long, value_delimiter = ',',
          default_values = ["small", "large", "cost", "cached", "push"])]
    calls: Vec<Calls>,
}

fn batch(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(batch) if (1..=limits::BATCH_MAX).contains(&batch) => Ok(batch),
        _ => Err(format!("it is no number from 1 to {}", limits::BATCH_MAX)),
    }
}

/// A part of the measurements.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// The engine in process, against a bare loop.
    Engine,
    /// Pulls by every path, against redis, memcached, a bare loop and bare transfers.
    Pull,
    /// Pushes by every path, against redis MSET.
    Push,
    /// Pulls and pushes by TCP and QUIC, against valkey, memcached, bare exchanges and the goals;
    /// only when asked for. It has its own row sizes and batches.
    Network,
    /// Small pulls in place from a table of `--rows`, against a bare loop; only when asked for.
    Large,
    /// A table that grows from nothing under readers; only when asked for.
    Growth,
    /// Rows read in place for `--seconds` while others are pushed, each checked; only when asked
    /// for.
    Writer,
}

/// Keys of the table that grows.
const GROWTH_ROWS: u64 = 5_000_000;
/// The readers during growth: four threads that each pull 1024 rows every 10 ms; four that read at
/// full speed, which is more than a small machine has cores for; and none.
const GROWTH_READERS: [(&str, Readers); 3] = [
    ("4, serving", readers(4, 10)),
    ("4, greedy", readers(4, 0)),
    ("none", readers(0, 0)),
];

const fn readers(threads: u64, every_ms: u64) -> Readers {
    Readers {
        threads,
        every: Duration::from_millis(every_ms),
    }
}

/// The peers that ratios are computed against.
const AGAINST: [&str; 6] = [
    "redis",
    "memcached",
    "bare gather",
    "hash map",
    "bare unix socket",
    "bare quinn",
];

/// Batches of pushed rows.
const F32_BATCHES: [usize; 2] = [1024, 16_384];
/// Elements of a pushed row.
const PUSH_DIM: u32 = 64;

fn main() -> Result<()> {
    let options = Options::parse();
    let mut print = |table: &str| println!("{table}");
    eprintln!("{}", cores::placement());
    cores::pin_clients();
    for part in &options.only {
        let mut table = Table::default();
        match part {
            Part::Engine => engine_figures(&options, &mut table)?,
            Part::Pull => pull_figures(&options, &mut table)?,
            Part::Push => push_figures(&options, &mut table)?,
            Part::Large => large::run(
                options.rows,
                options.row_bytes,
                options.rounds,
                options.seconds,
                &mut table,
            )?,
            Part::Network | Part::Growth | Part::Writer => continue,
        }
        print(&table.markdown(&AGAINST));
    }
    if options.only.contains(&Part::Network) {
        let network = Network {
            calls: options.calls.clone(),
            rows: options.rows,
            seconds: options.seconds,
            rounds: options.rounds,
        };
        network.run(&mut print)?;
    }
    if options.only.contains(&Part::Growth) {
        growth_figures()?;
    }
    if options.only.contains(&Part::Writer) {
        beside_writer(&options)?;
    }
    Ok(())
}

/// The engine in process against the bare loop, then pushes through the shard's core.
fn engine_figures(options: &Options, table: &mut Table) -> Result<()> {
    let (rows, row_bytes) = (options.rows, options.row_bytes);
    let flat = bare_gather::make_rows(rows, row_bytes);
    let sealed = engine::sealed(rows, row_bytes)?;
    let dense = engine::mutable(rows, row_bytes, false)?;
    let hashed = engine::mutable(rows, row_bytes, true)?;
    let local_sealed = attached::sealed(rows, row_bytes)?;
    let mut local_hashed = attached::mutable(rows, row_bytes)?;
    for _ in 0..options.rounds {
        let name = format!("engine pull {row_bytes} B x 1024");
        let seconds = options.seconds;
        let mut add = |peer: &str, figure| table.add(&name, peer, figure);
        let by_loop = bare_gather::run(&flat, row_bytes, 1024, seconds);
        add("bare gather", by_loop);
        let by_map = engine::pull_hash_map(&flat, row_bytes, 1024, seconds)?;
        add("hash map", by_map);
        add("sealed dense", engine::pull_sealed(&sealed, 1024, seconds)?);
        for (peer, shard) in [("mutable dense", &dense), ("mutable hashed", &hashed)] {
            add(peer, engine::pull_mutable(&shard.reader(), 1024, seconds)?);
        }
        add("local sealed dense", local_sealed.pull(1024, seconds)?);
        add("local mutable hashed", local_hashed.pull(1024, seconds)?);
        let under_writer = local_hashed.pull_under_writer(1024, seconds)?;
        add("local, with a writer", under_writer);
    }
    drop((flat, sealed, dense, hashed, local_sealed, local_hashed));
    for optimizer in (0..options.rounds).flat_map(|_| ["sgd", "adagrad"]) {
        let name = format!("engine push {optimizer} f32 x {PUSH_DIM} x 1024");
        let figure = engine::push(optimizer, PUSH_ROWS, PUSH_DIM, 1024, options.seconds)?;
        table.add(&name, "mneme", figure);
    }
    Ok(())
}

/// Grows a table from empty to full size and replaces half of it, once for each kind of readers.
fn growth_figures() -> Result<()> {
    println!(
        "| readers | step | rows | M rows/s | push p50 us | p99.9 us | longest us \
         | longest CPU time us | M reads \
         | bytes | x plan | B per key over row and state |"
    );
    println!("|---:|---|---:|---:|---:|---:|---:|---:|---:|---:|---:|---:|");
    for (name, readers) in GROWTH_READERS {
        for step in growth::run(GROWTH_ROWS, PUSH_DIM, readers)? {
            println!(
                "| {name} | {} | {} | {:.3} | {} | {} | {} | {} | {:.1} | {} | {:.3} \
                 | {:.1} |",
                step.name,
                step.rows,
                step.rows_per_s / 1e6,
                step.p50.as_micros(),
                step.p999.as_micros(),
                step.longest.as_micros(),
                step.longest_work.as_micros(),
                step.reads as f64 / 1e6,
                step.bytes,
                step.bytes as f64 / step.planned as f64,
                step.overhead
            );
        }
    }
    Ok(())
}

/// Compares in-place reads during concurrent pushes with the bare loop.
fn beside_writer(options: &Options) -> Result<()> {
    let seen = beside_writer::run(options.rows, options.seconds)?;
    println!(
        "| M rows/s pulled | x bare gather beside the writer | x bare gather alone \
         | M rows/s pushed | rows checked |"
    );
    println!("|---:|---:|---:|---:|---:|");
    println!(
        "| {:.2} | {:.2} | {:.2} | {:.2} | {:.0} M |",
        seen.pulled_per_s / 1e6,
        seen.pulled_per_s / seen.bare_beside_per_s,
        seen.pulled_per_s / seen.bare_alone_per_s,
        seen.pushed_per_s / 1e6,
        seen.checked as f64 / 1e6
    );
    Ok(())
}

/// Pulls by every path, against all peers.
fn pull_figures(options: &Options, table: &mut Table) -> Result<()> {
    let pulls = Pulls {
        rows: options.rows,
        batches: options.batch.clone(),
        seconds: options.seconds,
        rounds: options.rounds,
    };
    pulls.run(options.row_bytes, table)
}

/// Pushes by every path, against redis.
fn push_figures(options: &Options, table: &mut Table) -> Result<()> {
    let redis = redis::Redis::start(0, PUSH_DIM as usize * 4)?;
    let dev = mneme::start("dram:4GiB");
    for &batch in options
        .batch
        .iter()
        .filter(|batch| F32_BATCHES.contains(batch))
    {
        let name = format!("push f32 x {PUSH_DIM} x {batch}");
        for _ in 0..options.rounds {
            let seconds = options.seconds;
            let figure = redis.run_mset(PUSH_ROWS, batch, seconds)?;
            table.add(&name, "redis", figure);
            for path in Mneme::paths(&dev) {
                table.add(&name, path.name(), path.run_push(PUSH_DIM, batch, seconds)?);
            }
        }
    }
    Ok(())
}
