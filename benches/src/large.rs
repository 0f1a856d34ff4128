//! Small pulls in place from a table that is far larger than the processor's caches and TLB.
//!
//! The bare gather and mneme run one after the other, because memory may not hold both.

use std::time::Instant;

use anyhow::Result;
use mneme_client::PathChoice;

use crate::cores;
use crate::peers::bare_gather::BareGather;
use crate::peers::mneme::{self, Mneme};
use crate::peers::{Peer, Workload};
use crate::report::Table;
use crate::workload::{Draw, Draws};

/// The rows of an Engram token.
const BATCH: usize = 48;
/// The pulls of a new client that are timed together.
const FIRST_PULLS: u32 = 1000;

/// Adds the results of warmed-up clients to `table`, and prints the results of new clients.
///
/// # Errors
/// A failed call, or a wrong row.
pub fn run(
    rows: u64,
    row_bytes: usize,
    rounds: u32,
    seconds: f64,
    table: &mut Table,
) -> Result<()> {
    let workload = Workload::uniform(rows, row_bytes, BATCH);
    let mut measure = |peer: &dyn Peer| -> Result<()> {
        for _ in 0..rounds {
            table.add(&workload.name(), peer.name(), workload.run(peer, seconds)?);
        }
        Ok(())
    };
    cores::pin_clients();
    measure(&BareGather::new(rows, row_bytes))?;
    let dev = mneme::start(&format!("dram:{}", rows * row_bytes as u64 + (1 << 30)));
    mneme::sealed_table(&dev.client(), rows, row_bytes)?;
    let peer = Mneme::by(&dev, "mneme local", PathChoice::Local);
    measure(&peer)?;

    let mut draws = Draws::new(rows, Draw::Uniform, 1)?;
    let mut out = vec![0; BATCH * row_bytes];
    println!(
        "| a new client's first {FIRST_PULLS} pulls | the next | the next |\n|---:|---:|---:|"
    );
    for _ in 0..rounds {
        let mut reader = peer.reader()?;
        for _ in 0..3 {
            let began = Instant::now();
            (0..FIRST_PULLS).try_for_each(|_| reader.read(draws.next(BATCH), &mut out))?;
            print!("| {:.1?} ", began.elapsed());
        }
        println!("|");
    }
    println!();
    Ok(())
}
