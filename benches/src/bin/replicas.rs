//! What copies cost: pushes with 1, 2 and 3 copies, beside valkey with as many replicas.
//!
//! Both get the same keys and the same bytes of rows, and acknowledge a call when every copy has
//! it: in memory (`WAIT`), or fsynced (`appendfsync always` and `WAITAOF`). Each has one process
//! for each copy, on this host. Data goes to the temporary directory (`TMPDIR`).

use anyhow::{Context, Result, ensure};
use clap::Parser;
use mneme_allocator as _;
use mneme_benches::cores;
use mneme_benches::peers::redis::Redis;
use mneme_benches::report::{Figure, measure, median_value, together};
use mneme_benches::workload::Keys;
use mneme_client::{CreateOptions, PathChoice};
use mneme_proto::frame::PushMode;
use mneme_proto::schema::{Durability, TableSpec};
use mneme_tests::fleet::Fleet;
use mneme_tests::rows::{Rows, hashed, sgd};
use tempfile::TempDir;

const DIM: usize = 64;

/// The distinct keys that are pushed to: 16 MiB of rows.
const ROWS: u64 = 65_536;

/// Measures replicated pushes. With the defaults it ends within three minutes.
#[derive(Parser)]
struct Args {
    /// The server to compare with: valkey, or redis from 7.2 on.
    #[arg(long, default_value = "valkey-server")]
    server: String,
    /// Rows of a push.
    #[arg(long, value_delimiter = ',', default_value = "1024")]
    batch: Vec<usize>,
    /// Clients that push side by side.
    #[arg(long, value_delimiter = ',', default_value = "1,4")]
    clients: Vec<u64>,
    /// Copies of each row.
    #[arg(long, value_delimiter = ',', default_value = "1,2,3")]
    copies: Vec<u32>,
    /// Seconds of each measurement.
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    /// Alternating rounds; the median counts.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
}

/// A cluster with a node for each copy, and a table `t` that has all its rows.
struct Mneme(Fleet);

impl Mneme {
    fn start(copies: u32, durability: Durability) -> Result<Self> {
        let fleet = cores::start_server(|| Fleet::start(&vec![512; copies as usize]));
        // No optimizer state, so that both systems copy and log the same bytes.
        let spec = TableSpec {
            durability,
            ..hashed("t", DIM as u32, sgd(0.01))
        };
        let (client, options) = (fleet.client(), CreateOptions::default().replicas(copies));
        client.create_table_with(spec, options.expected_rows(Some(ROWS)))?;
        let keys: Vec<u64> = (0..ROWS).collect();
        let rows = Rows::open(&client, "t");
        for keys in keys.chunks(4096) {
            rows.gradient(keys, &vec![0.5; keys.len() * DIM]);
        }
        Ok(Self(fleet))
    }

    fn run(&self, client: u64, batch: usize, seconds: f64) -> Result<Figure> {
        let rows = Rows::open(&self.0.client_by(PathChoice::Tcp), "t");
        let (mut draws, mut keys) = (Keys::new(ROWS, client), vec![0; batch]);
        let values = vec![0.01; batch * DIM];
        Ok(measure(batch, seconds, || {
            draws.fill(&mut keys);
            rows.push(PushMode::Gradient, &keys, &values).map(drop)
        })?)
    }

    /// Checks that no copy was removed and that all are equal. Otherwise the result is invalid.
    fn check(&self) -> Result<()> {
        let table = self.0.client().table("t")?;
        ensure!(table.verify(None)?.is_equal(), "the copies differ");
        let short = table.map().copies().under_replicated_shards;
        ensure!(short == 0, "{short} shards have lost a copy");
        Ok(())
    }
}

/// A primary and its replicas.
struct Valkey {
    servers: Vec<(Redis, TempDir)>,
    is_synced: bool,
}

impl Valkey {
    fn start(program: &str, copies: u32, durability: Durability) -> Result<Self> {
        let is_synced = durability == Durability::Disk;
        let mut servers: Vec<(Redis, TempDir)> = Vec::new();
        for _ in 0..copies {
            let folder = TempDir::new()?;
            let dir = folder.path().to_str().context("a path in UTF-8")?;
            let mut options = vec!["--dir", dir, "--repl-diskless-sync-delay", "0"];
            if is_synced {
                options.extend(["--appendonly", "yes", "--appendfsync", "always"]);
            }
            let primary = servers.first().map(|(first, _)| first.port().to_string());
            options.extend(
                primary
                    .iter()
                    .flat_map(|port| ["--replicaof", "127.0.0.1", port]),
            );
            let rows = if primary.is_none() { ROWS } else { 0 };
            servers.push((
                Redis::start_program(program, &options, rows, DIM * 4)?,
                folder,
            ));
        }
        let valkey = Self { servers, is_synced };
        // The first call returns when all replicas have synchronized.
        valkey.run(0, 1, 0.1)?;
        Ok(valkey)
    }

    fn run(&self, client: u64, batch: usize, seconds: f64) -> Result<Figure> {
        let replicas = self.servers.len() as u32 - 1;
        let is_synced = self.is_synced;
        let keys = Keys::new(ROWS, client);
        Ok(self.servers[0]
            .0
            .run_replicated_mset(replicas, is_synced, keys, batch, seconds)?)
    }
}

/// Prints the lines of one durability and one number of copies.
fn compare(args: &Args, durability: Durability, copies: u32) -> Result<()> {
    let mneme = Mneme::start(copies, durability)?;
    let valkey = Valkey::start(&args.server, copies, durability)?;
    for &batch in &args.batch {
        for &clients in &args.clients {
            let (mut own, mut other) = (Vec::new(), Vec::new());
            for _ in 0..args.rounds {
                own.push(together(clients, |at| mneme.run(at, batch, args.seconds))?);
                other.push(together(clients, |at| valkey.run(at, batch, args.seconds))?);
            }
            mneme.check()?;
            let [own, other] = [own, other].map(|rows| median_value(rows) / batch as f64);
            let ratio = own / other;
            println!(
                "| {durability} | {copies} | {batch} | {clients} | {own:.0} | {other:.0} | \
                 {ratio:.2} |"
            );
        }
    }
    Ok(())
}

fn main() -> Result<()> {
    let args = Args::parse();
    ensure!(args.rounds > 0, "--rounds must be at least 1");
    println!("pushes/s of rows of {DIM} f32\n");
    println!("| durability | copies | rows | clients | mneme | valkey | ratio |");
    println!("|---|---|---|---|---|---|---|");
    for durability in [Durability::Memory, Durability::Disk] {
        for &copies in &args.copies {
            compare(&args, durability, copies)?;
        }
    }
    Ok(())
}
