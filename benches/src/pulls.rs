//! Compares pulls. Every peer holds the same rows, and each round runs each workload on all peers
//! in turn, so that the machine's noise affects them alike.

use anyhow::Result;

use crate::cores;
use crate::peers::bare_gather::BareGather;
use crate::peers::bare_quinn::BareQuinn;
use crate::peers::bare_unix::BareUnix;
use crate::peers::memcached::Memcached;
use crate::peers::mneme::{self, Mneme};
use crate::peers::redis::Redis;
use crate::peers::{Peer, Workload};
use crate::report::Table;
use crate::workload::Draw;

/// The batch size of the additional workloads, which use skewed keys or two threads.
const BESIDE: usize = 1024;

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
    /// Runs all workloads of rows of `row_bytes`.
    ///
    /// # Errors
    /// A peer that is not installed, a failed call, or a wrong row.
    pub fn run(&self, row_bytes: usize, table: &mut Table) -> Result<()> {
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
            for workload in self.workloads(row_bytes) {
                for peer in &peers {
                    let figure = workload.run(&**peer, self.seconds)?;
                    table.add(&workload.name(), peer.name(), figure);
                }
            }
        }
        Ok(())
    }

    fn workloads(&self, row_bytes: usize) -> Vec<Workload> {
        let plain = |batch: usize| Workload::uniform(self.rows, row_bytes, batch);
        let mut workloads: Vec<Workload> = self.batches.iter().map(|&batch| plain(batch)).collect();
        workloads.push(Workload {
            draw: Draw::Zipf(1.05),
            ..plain(BESIDE)
        });
        if cores::of_clients().len() > 1 {
            workloads.push(Workload {
                threads: 2,
                ..plain(BESIDE)
            });
        }
        workloads
    }
}
