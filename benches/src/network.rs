//! Compares mneme's network paths with valkey, memcached and plain socket transfers over loopback.
//! `scripts/at_mtu` runs it with a real network's MTU. The last table printed has mneme's ratios to
//! its fastest rival.

use anyhow::Result;
use mneme_client::{PathChoice, TcpMode};
use mneme_tests::Fleet;

use crate::cores;
use crate::peers::bare_tcp::BareTcp;
use crate::peers::memcached::Memcached;
use crate::peers::mneme::{self, Mneme, PUSH_ROWS};
use crate::peers::redis::Redis;
use crate::peers::{Peer, Workload};
use crate::report::{Figure, Table};
use crate::workload::Draw;

/// Bytes of an Engram row, and of a large row.
const ROW_BYTES: [usize; 2] = [264, 8192];
/// Elements of a pushed row.
const PUSH_DIM: u32 = 64;
/// The cache holds one row in this many.
const CACHED_ONE_IN: u64 = 20;

/// The bytes of a row and the rows of a call.
const PULLS: [(usize, usize); 4] = [(264, 1), (264, 48), (264, 1024), (8192, 256)];
const SKEWED: &str = "264 B x 1024, zipf 1.05";

/// The peers that the tables show ratios against.
const AGAINST: [&str; 4] = ["valkey", "valkey tls", "memcached", "bare tls"];

/// The peers that mneme should outperform.
const RIVALS: [&str; 3] = ["valkey", "valkey io-threads", "memcached"];

/// The callers that keep a server busy while its processor time is measured.
const CALLERS: usize = 8;

/// A part of the benchmark that can be run alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Calls {
    /// Pulls of 1, 48 and 1024 rows of 264 B.
    Small,
    /// Pulls of skewed keys, with and without a cache.
    Cached,
    /// Pulls of 256 rows of 8 KiB.
    Large,
    /// The server's processor time for all these pulls, from eight callers and without polling.
    Cost,
    /// Pushes of 1 and 1024 rows.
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
        eprintln!("Loopback at MTU {}", mtu.trim());
        let mut table = Table::default();
        for calls in &self.calls {
            match calls {
                Calls::Small => self.pulls(ROW_BYTES[0], 1, &mut table, print)?,
                Calls::Large => self.pulls(ROW_BYTES[1], 1, &mut table, print)?,
                Calls::Cost => (ROW_BYTES.into_iter())
                    .try_for_each(|bytes| self.pulls(bytes, CALLERS, &mut table, print))?,
                Calls::Cached => {
                    self.cached_pulls(&mut table)?;
                    print(&table.only(SKEWED).markdown(&["mneme tcp"]));
                }
                Calls::Push => print(&self.pushes()?.markdown(&AGAINST[..2])),
            }
        }
        print(&summary(&table));
        Ok(())
    }

    /// Starts a cluster with a sealed table. Also returns a workload of 1024 uniform keys per pull.
    fn start(&self, row_bytes: usize, polls: bool) -> Result<(Fleet, Workload)> {
        let bytes = self.rows * ROW_BYTES[0] as u64;
        let rows = (bytes / row_bytes as u64).max(1);
        let options: &[&str] = if polls { &[] } else { &["--busy-poll-us", "0"] };
        let dev = mneme::start_with(&format!("dram:{}", 2 * bytes + (1 << 30)), options);
        mneme::sealed_table(&dev.client(), rows, row_bytes)?;
        Ok((dev, Workload::uniform(rows, row_bytes, 1024)))
    }

    fn pulls(
        &self,
        row_bytes: usize,
        threads: usize,
        table: &mut Table,
        print: &mut dyn FnMut(&str),
    ) -> Result<()> {
        let (dev, work) = self.start(row_bytes, threads == 1)?;
        let peers = peers(&dev, work.rows, row_bytes, threads == 1)?;
        for (_, batch) in PULLS.into_iter().filter(|(bytes, _)| *bytes == row_bytes) {
            let work = Workload {
                batch,
                threads,
                ..work
            };
            self.compare(work, &peers, table)?;
            print(&table.only(&work.name()).markdown(&AGAINST));
        }
        Ok(())
    }

    fn cached_pulls(&self, table: &mut Table) -> Result<()> {
        let (dev, work) = self.start(ROW_BYTES[0], true)?;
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

    fn pushes(&self) -> Result<Table> {
        let valkeys = Redis::valkey(0, PUSH_DIM as usize * 4)?;
        let (dev, mut table) = (mneme::start("dram:4GiB"), Table::default());
        for batch in (0..self.rounds).flat_map(|_| [1, 1024]) {
            let name = format!("push f32 x {PUSH_DIM} x {batch}");
            for valkey in &valkeys {
                let figure = valkey.run_mset(PUSH_ROWS, batch, self.seconds)?;
                table.add(&name, valkey.name(), figure);
            }
            for path in paths(&dev) {
                let figure = path.run_push(PUSH_DIM, batch, self.seconds)?;
                table.add(&name, path.name(), figure);
            }
        }
        Ok(table)
    }
}

fn paths(dev: &Fleet) -> [Mneme<'_>; 3] {
    [
        Mneme::by(dev, "mneme quic", PathChoice::Quic),
        Mneme::by(dev, "mneme tcp", PathChoice::Tcp),
        Mneme::by(dev, "mneme tcp clear", PathChoice::Tcp).allowing(TcpMode::Clear),
    ]
}

/// The peers to measure: all with one caller, or a subset for server cost under many callers.
fn peers(
    dev: &Fleet,
    rows: u64,
    row_bytes: usize,
    is_alone: bool,
) -> Result<Vec<Box<dyn Peer + '_>>> {
    let [valkey, encrypted] = Redis::valkey(rows, row_bytes)?;
    let memcached = Memcached::start(rows, row_bytes)?;
    let mut peers: Vec<Box<dyn Peer + '_>> = vec![Box::new(valkey), Box::new(memcached)];
    if cores::of_servers().len() > 1 {
        peers.push(Box::new(Redis::valkey_with_io_threads(rows, row_bytes)?));
    }
    let [quic, tcp, clear] = paths(dev).map(|path| Box::new(path.polling(is_alone)));
    peers.extend([tcp, clear].map(|path| path as Box<dyn Peer>));
    if is_alone {
        peers.extend([quic as Box<dyn Peer>, Box::new(encrypted)]);
        for encrypted in [false, true] {
            peers.push(Box::new(BareTcp::new(row_bytes, encrypted)?));
        }
    }
    Ok(peers)
}

/// The ratios of mneme to the best of its rivals, as a Markdown table.
fn summary(table: &Table) -> String {
    type Measure = fn(&Figure) -> Option<f64>;
    let measures: [(&str, usize, Measure); 2] = [
        ("rows/s of one caller", 1, |figure| Some(figure.rows_per_s)),
        ("rows/CPU-s", CALLERS, Figure::rows_per_server_s),
    ];
    let mut text = "| ratio to the better peer | path |".to_owned();
    text.extend(PULLS.map(|(bytes, batch)| format!(" {bytes} B x {batch} |")));
    text += "\n|---|---|---:|---:|---:|---:|\n";
    for (name, threads, measure) in measures {
        for path in ["mneme tcp", "mneme tcp clear", "mneme quic"] {
            let cell = |(row_bytes, batch)| {
                let uniform = Workload::uniform(0, row_bytes, batch);
                let work = Workload { threads, ..uniform }.name();
                let ratios = RIVALS.map(|rival| table.ratio(&work, [path, rival], measure));
                let least = ratios.into_iter().flatten().reduce(f64::min);
                least.map_or(" |".into(), |ratio| format!(" {ratio:.2} |"))
            };
            let cells = PULLS.map(cell);
            if cells.iter().any(|cell| cell != " |") {
                text += &format!("| {name} | {path} |{}\n", cells.concat());
            }
        }
    }
    text
}
