//! Compares pulls. Every peer holds the same rows, and each round runs each workload on all peers
//! in turn, so that the machine's noise affects them alike.

use anyhow::Result;

use crate::peers::bare_gather::BareGather;
use crate::peers::bare_quinn::BareQuinn;
use crate::peers::bare_unix::BareUnix;
use crate::peers::memcached::Memcached;
use crate::peers::mneme::{self, Mneme};
use crate::peers::redis::Redis;
use crate::peers::{Peer, Workload};
use crate::plot::Series;
use crate::report::Table;
use crate::workload::Draw;

/// Batch sizes of the additional workloads, which use skewed keys or two threads.
const BESIDE: [usize; 2] = [1024, 16_384];

/// The parameters of the pull benchmark.
#[derive(Debug, Clone)]
pub struct Pulls {
    /// Rows that every peer holds.
    pub rows: u64,
    /// Batches of uniform keys from one thread.
    pub batches: Vec<usize>,
    /// Seconds counted per figure.
    pub seconds: f64,
    /// Rounds over all peers.
    pub rounds: u32,
}

impl Pulls {
    /// Runs all workloads of rows of `row_bytes`; with `all` also skewed keys and two threads.
    ///
    /// # Errors
    /// A peer that is not installed, a failed call, or a wrong row.
    pub fn run(&self, row_bytes: usize, all: bool, table: &mut Table) -> Result<()> {
        let rows = self.rows;
        let dev = mneme::start(&format!("dram:{}", 2 * rows * row_bytes as u64 + (1 << 30)));
        mneme::sealed_table(&dev.client(), rows, row_bytes)?;
        let mut peers: Vec<Box<dyn Peer + '_>> = vec![
            Box::new(Redis::start(rows, row_bytes)?),
            Box::new(Memcached::start(rows, row_bytes)?),
            Box::new(BareGather::new(rows, row_bytes)),
            Box::new(BareUnix::new(row_bytes)),
            Box::new(BareQuinn::start(row_bytes)?),
        ];
        for path in Mneme::paths(&dev) {
            peers.push(Box::new(path));
        }
        for _ in 0..self.rounds {
            for workload in self.workloads(row_bytes, all) {
                for peer in &peers {
                    let figure = workload.run(&**peer, self.seconds)?;
                    table.add(&workload.name(), peer.name(), figure);
                }
            }
        }
        Ok(())
    }

    fn workloads(&self, row_bytes: usize, all: bool) -> Vec<Workload> {
        let plain = |batch: usize| Workload::uniform(self.rows, row_bytes, batch);
        let mut workloads: Vec<Workload> = self.batches.iter().map(|&batch| plain(batch)).collect();
        if all {
            workloads.extend(BESIDE.map(|batch| Workload {
                draw: Draw::Zipf(1.05),
                ..plain(batch)
            }));
            workloads.extend(BESIDE.map(|batch| Workload {
                threads: 2,
                ..plain(batch)
            }));
        }
        workloads
    }

    /// The figures of the plain workloads, a line for each peer.
    #[must_use]
    pub fn series(&self, row_bytes: usize, table: &Table) -> Vec<Series> {
        let workloads = self.workloads(row_bytes, false);
        let line = |name: String| {
            let point = |w: &Workload| Some((w.batch as f64, table.rows_per_s(&w.name(), &name)?));
            let points = workloads.iter().filter_map(point).collect();
            Series { points, name }
        };
        table.peers_of(&workloads[0].name()).map(line).collect()
    }
}
