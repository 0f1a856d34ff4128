//! Measures many concurrent pushes of one client, over `quic` and the local socket. The pushes use
//! identical keys, Zipf-distributed keys, or disjoint keys.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Parser;
use mneme_allocator as _;
use mneme_benches::limits::{KEYS_DRAWN, WARM_UP};
use mneme_benches::peers::mneme;
use mneme_benches::report::{Figure, Table};
use mneme_benches::workload::{Draw, Draws};
use mneme_client::{Client, ClientConfig, PathChoice, PushMode, PushOptions};
use mneme_proto::schema::{Dtype, Optimizer, RowSchema, TableKind};

/// Elements of a row.
const DIM: u32 = 16;
/// Rows of the table.
const ROWS: u64 = 262_144;

/// Measures pushes that are in flight together.
#[derive(Debug, Parser)]
struct Options {
    /// A running cluster's client.toml; without one a cluster is started.
    #[arg(long)]
    config: Option<PathBuf>,
    /// Pushes in flight.
    #[arg(long, value_delimiter = ',', default_values = ["1", "8", "64", "256"])]
    flying: Vec<u64>,
    /// Keys of a push.
    #[arg(long, value_delimiter = ',', default_values = ["1", "1024"])]
    batch: Vec<usize>,
    /// Seconds counted per figure.
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    /// Rounds; the best figure of each workload counts.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// What this client is called in the table.
    #[arg(long, default_value = "mneme")]
    name: String,
}

/// Which keys a push uses.
#[derive(Debug, Clone, Copy)]
enum Keys {
    /// Every push uses the same keys.
    Same,
    /// Zipf-distributed keys: a few occur in most pushes.
    Popular,
    /// Keys that only this task uses.
    Own,
}

fn main() -> Result<()> {
    let options = Options::parse();
    let mut started = None;
    let config = match &options.config {
        Some(config) => config.clone(),
        None => started
            .insert(mneme::start("dram:1GiB"))
            .config()
            .to_owned(),
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    let mut table = Table::default();
    let drawn: Arc<[u64]> = Draws::new(ROWS, Draw::Zipf(1.0), 7)?
        .next(KEYS_DRAWN)
        .into();
    for _ in 0..options.rounds {
        for (path, way) in [(PathChoice::Quic, "quic"), (PathChoice::Local, "local")] {
            for &batch in &options.batch {
                for &flying in &options.flying {
                    for keys in [Keys::Same, Keys::Popular, Keys::Own] {
                        let config = ClientConfig {
                            path,
                            ..ClientConfig::load(&config)?
                        };
                        let drawn = Arc::clone(&drawn);
                        let run = run(config, keys, drawn, batch, flying, options.seconds);
                        let workload = format!("{way}, {flying} x {batch} keys, {keys:?}");
                        table.add(&workload, &options.name, runtime.block_on(run)?);
                    }
                }
            }
        }
    }
    println!("{}", table.markdown(&[]));
    Ok(())
}

async fn run(
    config: ClientConfig,
    whose: Keys,
    drawn: Arc<[u64]>,
    batch: usize,
    flying: u64,
    seconds: f64,
) -> Result<Figure> {
    let client = Client::connect(config).await?;
    let schema = RowSchema::single(Dtype::F32, DIM);
    let optimizer = Optimizer::from_options("adagrad", &[])?;
    let name = "pushes-in-flight";
    let spec = mneme::spec(name, TableKind::Hashed, schema, optimizer);
    let table = client.create_table(spec).await?;
    let begin = Instant::now() + WARM_UP;
    let end = begin + Duration::from_secs_f64(seconds);
    let mut tasks = Vec::new();
    for task in 0..flying {
        let (table, drawn) = (table.clone(), Arc::clone(&drawn));
        // Each task starts at a different offset in the shared list of keys.
        let mut draws = drawn.len() / flying as usize * task as usize;
        tasks.push(tokio::spawn(async move {
            let gradients = vec![0.01f32; batch * DIM as usize];
            let mut keys: Vec<u64> = (0..batch as u64).collect();
            if matches!(whose, Keys::Own) {
                keys.iter_mut().for_each(|key| *key += (task + 1) << 32);
            }
            let mut took_ns = Vec::new();
            let options = PushOptions::default();
            loop {
                if matches!(whose, Keys::Popular) {
                    keys.copy_from_slice(&drawn[draws..][..batch]);
                    draws = (draws + batch) % (drawn.len() - batch);
                }
                let sent = Instant::now();
                let push = table.push(PushMode::Gradient, &keys, &gradients, &options);
                push.await?;
                let now = Instant::now();
                if now >= end {
                    return anyhow::Ok(took_ns);
                }
                if sent >= begin {
                    took_ns.push((now - sent).as_nanos() as u64);
                }
            }
        }));
    }
    let mut took_ns = Vec::new();
    for task in tasks {
        took_ns.extend(task.await.context("a task")??);
    }
    client.drop_table(name).await?;
    client.close().await;
    let rows_per_s = (took_ns.len() * batch) as f64 / seconds;
    Ok(Figure::of_latencies(rows_per_s, took_ns))
}
