//! Reads a hashed table in place while another client pushes to it at full speed. No row may be
//! torn (I-5), and the read rate should stay close to that of a bare loop.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use mneme_client::blocking::{Client, Table};
use mneme_client::{PathChoice, PullOptions, PushOptions};
use mneme_proto::frame::{PushMode, Status};
use mneme_proto::schema::{Dtype, Optimizer, RowSchema, TableKind};

use crate::bare_gather;
use crate::limits::{BESIDE_BATCH, BESIDE_WARM_UP};
use crate::peers::mneme::{spec, start};
use crate::workload::Keys;

/// Elements of a row: 264 bytes, as Engram's.
const DIM: usize = 66;

/// The results of a run.
#[derive(Debug)]
pub struct Measurement {
    /// Rows per second read in place, excluding the time spent checking them.
    pub pulled_per_s: f64,
    /// Rows per second that were pushed meanwhile.
    pub pushed_per_s: f64,
    /// Rows that were read and compared.
    pub checked: u64,
    /// Rows per second of the bare loop beside the same writer.
    pub bare_beside_per_s: f64,
    /// Rows per second of the bare loop on the idle machine.
    pub bare_alone_per_s: f64,
}

/// Pulls batches of random rows over the `local` path for `seconds`, while a thread pushes other
/// random batches. Each pushed row repeats one value, so a torn row is detectable.
///
/// # Errors
/// If a row is torn or missing, or the cluster refuses a request.
pub fn run(rows: u64, seconds: f64) -> Result<Measurement> {
    let flat = bare_gather::make_rows(rows, DIM * 4);
    let bare = || bare_gather::run(&flat, DIM * 4, BESIDE_BATCH, 2.0).rows_per_s;
    let bare_alone_per_s = bare();
    let dev = start("dram:4GiB");
    let client = dev.client();
    let schema = RowSchema::single(Dtype::F32, DIM as u32);
    let spec = spec("beside", TableKind::Hashed, schema, Optimizer::None);
    let table = client.create_table(spec)?;
    fill(&table, rows)?;
    let (done, pushed) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let outcome = push(&dev.client(), rows, &done, &pushed);
            done.store(true, Ordering::Release);
            outcome
        });
        let seen = pull(&table, rows, seconds, &done, &pushed).map(|seen| Measurement {
            bare_alone_per_s,
            bare_beside_per_s: bare(),
            ..seen
        });
        done.store(true, Ordering::Release);
        writer
            .join()
            .map_err(|_| anyhow!("the writer panicked"))??;
        seen
    })
}

fn fill(table: &Table, rows: u64) -> Result<()> {
    let all: Vec<u64> = (0..rows).collect();
    for keys in all.chunks(BESIDE_BATCH * 16) {
        let zeros = vec![0f32; keys.len() * DIM];
        table.push(PushMode::Assign, keys, &zeros, &PushOptions::default())?;
    }
    Ok(())
}

/// Pushes until told to stop.
fn push(client: &Client, rows: u64, done: &AtomicBool, pushed: &AtomicU64) -> Result<()> {
    let table = client.table("beside")?;
    let mut draws = Keys::new(rows, 11);
    let (mut keys, mut value) = (vec![0; BESIDE_BATCH], 0f32);
    while !done.load(Ordering::Acquire) {
        draws.fill(&mut keys);
        // The value stays exact in an f32, and does not repeat while a row is being read.
        value = (value + 1.0) % 16_000_000.0;
        let values = vec![value; BESIDE_BATCH * DIM];
        // Duplicate keys are harmless: all rows of a push hold the same value.
        table.push(PushMode::Assign, &keys, &values, &PushOptions::default())?;
        pushed.fetch_add(BESIDE_BATCH as u64, Ordering::Relaxed);
    }
    Ok(())
}

fn pull(
    table: &Table,
    rows: u64,
    seconds: f64,
    done: &AtomicBool,
    pushed: &AtomicU64,
) -> Result<Measurement> {
    let options = PullOptions {
        path: Some(PathChoice::Local),
        ..PullOptions::default()
    };
    let mut draws = Keys::new(rows, 7);
    let mut keys = vec![0; BESIDE_BATCH];
    let mut out = vec![0u8; BESIDE_BATCH * DIM * 4];
    let mut statuses = vec![Status::Missing; BESIDE_BATCH];
    let warm = Instant::now() + BESIDE_WARM_UP;
    let (mut pulling, mut checked, mut start) = (Duration::ZERO, 0, None);
    loop {
        ensure!(!done.load(Ordering::Acquire), "the writer stopped");
        if start.is_none() && Instant::now() >= warm {
            start = Some((Instant::now(), pushed.load(Ordering::Relaxed)));
            (pulling, checked) = (Duration::ZERO, 0);
        }
        if let Some((from, before)) = start
            && from.elapsed().as_secs_f64() >= seconds
        {
            let during = pushed.load(Ordering::Relaxed) - before;
            return Ok(Measurement {
                pulled_per_s: checked as f64 / pulling.as_secs_f64(),
                pushed_per_s: during as f64 / from.elapsed().as_secs_f64(),
                checked,
                bare_beside_per_s: 0.0,
                bare_alone_per_s: 0.0,
            });
        }
        draws.fill(&mut keys);
        let call = Instant::now();
        table.pull_into(&keys, &mut out, &mut statuses, &options)?;
        pulling += call.elapsed();
        for ((key, row), status) in keys
            .iter()
            .zip(out.as_chunks::<{ DIM * 4 }>().0)
            .zip(&statuses)
        {
            ensure!(*status == Status::Found, "key {key} is {status:?}");
            let first = row.first_chunk::<4>().context("a row has elements")?;
            ensure!(
                row.as_chunks::<4>().0.iter().all(|value| value == first),
                "the row of key {key} is torn: {row:?}"
            );
        }
        checked += keys.len() as u64;
    }
}
