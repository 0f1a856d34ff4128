//! Pulls through the C library against the blocking Rust client, in place and over TCP.
//!
//! `benches/c_pulls.c` is the C side. Both sides pull the same keys on the same cores with the
//! system's allocator, and run alternately. The ratio is the median over pairs of runs.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use mneme_benches::cores;
use mneme_client::blocking::Table;
use mneme_client::{Optimizer, PathChoice, PullOptions, Status};
use mneme_tests::rows::{dense, in_memory};
use mneme_tests::{Dev, Fleet};

// As in `c_pulls.c`.
const ROWS: u64 = 1 << 18;
const ROW_BYTES: usize = 264;
const PULLS_PER_CLOCK: usize = 16;
const PAGE_BYTES: usize = 4096;

#[derive(Parser)]
struct Arguments {
    /// Where `make c` has installed the library.
    #[arg(long, default_value = "target/c")]
    prefix: PathBuf,
    /// Pairs of turns for each line.
    #[arg(long, default_value_t = 41, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// The length of a turn.
    #[arg(long, default_value_t = 100)]
    turn_ms: u64,
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let folder = tempfile::tempdir()?;
    let program = compile(&arguments.prefix, folder.path())?;
    let dev = cores::start_server(|| Dev::start_with(&["--nodes", "1", "--memory", "dram:1GiB"]));
    let spec = in_memory(dense("rows", ROWS, ROW_BYTES as u32 / 4, Optimizer::None));
    dev.client()
        .create_table(spec)?
        .seal(Some(Duration::from_mins(1)))?;
    eprintln!("{}", cores::placement());
    println!("| path | rows | Rust, M rows/s | C, M rows/s | C / Rust |\n|---|---|---|---|---|");
    for path in [PathChoice::Local, PathChoice::Tcp] {
        for batch in [48, 1024] {
            let [rust, c, ratio] = compare(&dev, &program, path, batch, &arguments)?;
            println!(
                "| {path} | {batch} | {:.2} | {:.2} | {ratio:.3} |",
                rust / 1e6,
                c / 1e6
            );
        }
    }
    Ok(())
}

fn compile(prefix: &Path, folder: &Path) -> Result<PathBuf> {
    let prefix = prefix
        .canonicalize()
        .context("no C library at --prefix: run `make c`")?;
    let prefix = prefix.display();
    std::fs::write(folder.join("c_pulls.c"), include_str!("../../c_pulls.c"))?;
    let status = Command::new("cc")
        .args(["-O2", "c_pulls.c", "-o", "c_pulls", "-lmneme"])
        .args([format!("-I{prefix}/include"), format!("-L{prefix}/lib")])
        .arg(format!("-Wl,-rpath,{prefix}/lib"))
        .current_dir(folder)
        .status()?;
    ensure!(status.success(), "cc has failed");
    Ok(folder.join("c_pulls"))
}

/// The medians of Rust's rate, C's rate and their ratio.
fn compare(
    dev: &Fleet,
    program: &Path,
    path: PathChoice,
    batch: usize,
    arguments: &Arguments,
) -> Result<[f64; 3]> {
    let table = dev.client_by(path).table("rows")?;
    let mut child = Command::new(program)
        .args([path.to_string(), batch.to_string()])
        .env("MNEME_CONFIG", dev.config())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut requests = child.stdin.take().context("a pipe")?;
    let mut answers = BufReader::new(child.stdout.take().context("a pipe")?).lines();
    let mut rounds = Vec::new();
    for _ in 0..=arguments.rounds {
        let rust = rows_per_second(&table, batch, Duration::from_millis(arguments.turn_ms))?;
        writeln!(requests, "{}", arguments.turn_ms)?;
        let c: f64 = answers.next().context("the C side has ended")??.parse()?;
        rounds.push([rust, c, c / rust]);
    }
    drop(requests);
    child.wait()?;
    let warm = &mut rounds[1..];
    Ok([0, 1, 2].map(|column| {
        warm.sort_by(|a, b| a[column].total_cmp(&b[column]));
        warm[warm.len() / 2][column]
    }))
}

fn rows_per_second(table: &Table, batch: usize, turn: Duration) -> Result<f64> {
    let keys = Vec::from_iter((0..ROWS).map(|at| at * 2_654_435_761 % ROWS));
    let mut batches = keys.chunks_exact(batch).cycle();
    // The alignment of the buffer changes the rate, so both sides have the same.
    let mut memory = vec![0_u8; batch * ROW_BYTES + PAGE_BYTES];
    let start = memory.as_ptr().align_offset(PAGE_BYTES);
    let rows = &mut memory[start..][..batch * ROW_BYTES];
    let mut statuses = vec![Status::Missing; batch];
    let mut pulls = 0;
    let begun = Instant::now();
    while begun.elapsed() < turn {
        for keys in batches.by_ref().take(PULLS_PER_CLOCK) {
            table.pull_into(keys, rows, &mut statuses, &PullOptions::default())?;
        }
        pulls += PULLS_PER_CLOCK;
    }
    Ok((pulls * batch) as f64 / begun.elapsed().as_secs_f64())
}
