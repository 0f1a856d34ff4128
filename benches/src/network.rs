//! Compares mneme's network paths with valkey, memcached and bare exchanges, at the MTU that
//! loopback has. `scripts/at_mtu` runs it at that of a real network. The last table sets the ratios
//! against the project's goals for an MTU of 1500.

use anyhow::Result;
use mneme_client::{PathChoice, TcpMode};
use mneme_tests::Dev;

use crate::peers::bare_tcp::BareTcp;
use crate::peers::memcached::Memcached;
use crate::peers::mneme::{self, Mneme, PUSH_ROWS};
use crate::peers::redis::Redis;
use crate::peers::{Peer, Workload};
use crate::report::Table;
use crate::workload::Draw;

/// Bytes of an Engram row, and of a large row.
const ROW_BYTES: [usize; 2] = [264, 8192];
/// Elements of a pushed row.
const PUSH_DIM: u32 = 64;
/// The cache holds one row in this many.
const CACHED_ONE_IN: u64 = 20;

const PULLS: [&str; 4] = ["264 B x 1", "264 B x 48", "264 B x 1024", "8192 B x 256"];
const PUSH: &str = "push f32 x 64 x 1024";
const SKEWED: &str = "264 B x 1024, zipf 1.05";

/// The peers that the tables show ratios against.
const AGAINST: [&str; 4] = ["valkey", "valkey tls", "bare tcp", "bare tls"];

/// Each goal: a path of mneme, its peer, the workloads, and the least ratio in each.
const GOALS: [(&str, &str, &[&str], &[f64]); 6] = [
    ("mneme tcp", "bare tls", &PULLS, &[0.8, 0.8, 0.7, 0.7]),
    ("mneme tcp", "valkey tls", &PULLS, &[1.0; 4]),
    ("mneme tcp", "valkey", &PULLS, &[0.7, 1.4, 3.5, 0.9]),
    ("mneme tcp clear", "valkey", &PULLS, &[1.0, 2.5, 8.0, 2.5]),
    ("mneme tcp", "valkey", &[PUSH], &[2.5]),
    ("mneme tcp, cache", "mneme tcp", &[SKEWED], &[2.0]),
];

/// A part of the benchmark that can be run alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Calls {
    /// Pulls of 1, 48 and 1024 rows of 264 B.
    Small,
    /// Pulls of skewed keys, with and without a cache.
    Cached,
    /// Pulls of 256 rows of 8 KiB.
    Large,
    /// Pushes of 1024 rows.
    Push,
}

/// The parameters of the benchmark.
#[derive(Debug, Clone)]
pub struct Network {
    /// The parts to run.
    pub calls: Vec<Calls>,
    /// Rows of 264 B that every peer holds. The table of large rows has as many bytes.
    pub rows: u64,
    /// Seconds counted per figure.
    pub seconds: f64,
    /// Rounds over all peers.
    pub rounds: u32,
}

impl Network {
    /// Runs the workloads, and passes each table to `print` as soon as it is measured.
    ///
    /// # Errors
    /// A peer that is not installed, a failed call, or a wrong row.
    pub fn run(&self, print: &mut dyn FnMut(&str)) -> Result<()> {
        let mtu = std::fs::read_to_string("/sys/class/net/lo/mtu")?;
        print(&format!("Loopback at MTU {}", mtu.trim()));
        let mut table = Table::default();
        for calls in &self.calls {
            match calls {
                Calls::Small => self.pulls(ROW_BYTES[0], &[1, 48, 1024], &mut table, print)?,
                Calls::Large => self.pulls(ROW_BYTES[1], &[256], &mut table, print)?,
                Calls::Cached => {
                    self.cached_pulls(&mut table)?;
                    print(&table.only(SKEWED).markdown(&["mneme tcp"]));
                }
                Calls::Push => {
                    self.pushes(&mut table)?;
                    print(&table.only(PUSH).markdown(&AGAINST[..2]));
                }
            }
        }
        print(&goals(&table));
        Ok(())
    }

    /// Starts a cluster with a sealed table. Returns it, and uniform pulls of 1024 of its rows.
    fn start(&self, row_bytes: usize) -> Result<(Dev, Workload)> {
        let bytes = self.rows * ROW_BYTES[0] as u64;
        let rows = (bytes / row_bytes as u64).max(1);
        let dev = mneme::start(&format!("dram:{}", 2 * bytes + (1 << 30)));
        mneme::sealed_table(&dev.client(), rows, row_bytes)?;
        let work = Workload {
            rows,
            row_bytes,
            batch: 1024,
            draw: Draw::Uniform,
            threads: 1,
        };
        Ok((dev, work))
    }

    fn pulls(
        &self,
        row_bytes: usize,
        batches: &[usize],
        table: &mut Table,
        print: &mut dyn FnMut(&str),
    ) -> Result<()> {
        let (dev, work) = self.start(row_bytes)?;
        let peers = peers(&dev, work.rows, row_bytes)?;
        for &batch in batches {
            let work = Workload { batch, ..work };
            self.compare(work, &peers, table)?;
            print(&table.only(&work.name()).markdown(&AGAINST));
        }
        Ok(())
    }

    fn cached_pulls(&self, table: &mut Table) -> Result<()> {
        let (dev, work) = self.start(ROW_BYTES[0])?;
        let cache_bytes = work.rows * work.row_bytes as u64 / CACHED_ONE_IN;
        let by_tcp = |name| Mneme::by(&dev, name, PathChoice::Tcp);
        let cached = by_tcp("mneme tcp, cache").caching(cache_bytes);
        let peers: [Box<dyn Peer>; 2] = [Box::new(by_tcp("mneme tcp")), Box::new(cached)];
        let draw = Draw::Zipf(1.05);
        self.compare(Workload { draw, ..work }, &peers, table)
    }

    fn compare(
        &self,
        work: Workload,
        peers: &[Box<dyn Peer + '_>],
        table: &mut Table,
    ) -> Result<()> {
        for peer in (0..self.rounds).flat_map(|_| peers) {
            table.add(&work.name(), peer.name(), work.run(&**peer, self.seconds)?);
        }
        Ok(())
    }

    fn pushes(&self, table: &mut Table) -> Result<()> {
        let valkeys = Redis::valkey(0, PUSH_DIM as usize * 4)?;
        let dev = mneme::start("dram:4GiB");
        for _ in 0..self.rounds {
            for valkey in &valkeys {
                let figure = valkey.run_mset(PUSH_ROWS, 1024, self.seconds)?;
                table.add(PUSH, valkey.name(), figure);
            }
            for path in paths(&dev) {
                let figure = path.run_push(PUSH_DIM, 1024, self.seconds)?;
                table.add(PUSH, path.name(), figure);
            }
        }
        Ok(())
    }
}

fn paths(dev: &Dev) -> [Mneme<'_>; 3] {
    [
        Mneme::by(dev, "mneme quic", PathChoice::Quic),
        Mneme::by(dev, "mneme tcp", PathChoice::Tcp),
        Mneme::by(dev, "mneme tcp clear", PathChoice::Tcp).allowing(TcpMode::Clear),
    ]
}

fn peers(dev: &Dev, rows: u64, row_bytes: usize) -> Result<Vec<Box<dyn Peer + '_>>> {
    let mut peers: Vec<Box<dyn Peer + '_>> = Vec::new();
    for valkey in Redis::valkey(rows, row_bytes)? {
        peers.push(Box::new(valkey));
    }
    peers.push(Box::new(Redis::valkey_with_io_threads(rows, row_bytes)?));
    peers.push(Box::new(Memcached::start(rows, row_bytes)?));
    for encrypted in [false, true] {
        peers.push(Box::new(BareTcp::new(row_bytes, encrypted)?));
    }
    for path in paths(dev) {
        peers.push(Box::new(path));
    }
    Ok(peers)
}

/// The goals that were measured, as a Markdown table, each with the ratio of the median rounds.
fn goals(table: &Table) -> String {
    let mut text = "| path | against | workload | ratio | goal at MTU 1500 | met |\n".to_owned();
    text += "|---|---|---|---:|---:|---|\n";
    for (path, peer, workloads, least) in GOALS {
        for (workload, goal) in workloads.iter().zip(least) {
            let rate = |of| table.rows_per_s(workload, of);
            let Some(ratio) = rate(path).zip(rate(peer)).map(|(own, other)| own / other) else {
                continue;
            };
            let met = if ratio >= *goal { "yes" } else { "no" };
            text += &format!("| {path} | {peer} | {workload} | {ratio:.2} | {goal} | {met} |\n");
        }
    }
    text
}
