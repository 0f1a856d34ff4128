//! Numbers for new regions. The catalogue gives them in blocks, each number once (I-6).

use std::sync::atomic::Ordering;

use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::ids::{Generation, RegionId};
use mneme_proto::refusal::Refusal;

use super::{CatalogueConnection, unexpected};
use crate::limits::GENERATIONS_PER_BLOCK;
use crate::node::error::internal;

/// A range of unused numbers. Each region takes one, as both its id and its generation, and keeps
/// it.
#[derive(Debug)]
pub(crate) struct NumberBlock {
    next: u64,
    end: u64,
}

impl NumberBlock {
    pub(crate) fn new(first: Generation, count: u32) -> Self {
        Self {
            next: first.0,
            end: first.0 + u64::from(count),
        }
    }

    /// Returns a random block outside the range that catalogues allocate from (I-6), for a process
    /// that serves without a catalogue.
    pub(crate) fn self_drawn() -> Self {
        let next = Generation::SELF_DRAWN.0 | mneme_host::random::<u64>() >> 2;
        let end = u64::MAX;
        Self { next, end }
    }

    /// The next number, as a region generation.
    pub(crate) fn first(&self) -> Generation {
        Generation(self.next)
    }

    /// How many numbers are left.
    pub(crate) fn left(&self) -> u64 {
        self.end - self.next
    }

    /// Takes the first `count` numbers out of the block.
    pub(crate) fn split(&mut self, count: u64) -> Self {
        assert!(count <= self.left(), "more numbers than the block has");
        let next = self.next;
        self.next += count;
        let end = self.next;
        Self { next, end }
    }

    /// Takes the next number, which has never been used (I-6), as a region's id and generation.
    pub(crate) fn draw(&mut self) -> (RegionId, Generation) {
        let number = self.split(1).next;
        (RegionId(number), Generation(number))
    }
}

impl CatalogueConnection {
    /// Refuses allocations while the catalogue awaits a rebuild or the node has not registered yet.
    pub(crate) fn check_allocates(&self) -> Result<(), Refusal> {
        if self.awaits_rebuild.load(Ordering::Relaxed) {
            let who = format!("node '{}'", self.registration.name);
            return Err(Refusal::AwaitsRebuild { who });
        }
        if !self.registration.is_registered() {
            let why = "the node waits for a majority of the catalogue: it serves sealed rows only";
            return Err(Refusal::unavailable(why));
        }
        Ok(())
    }

    /// Discards the remaining numbers if they are lower than `first`.
    pub(crate) async fn skip_numbers_below(&self, first: Generation) {
        if first.0 > 0 {
            let mut block = self.numbers.lock().await;
            if block.first() < first {
                block.next = block.end;
            }
        }
    }

    /// Takes `count` numbers from the current block, or from a new one if too few are left.
    pub(crate) async fn numbers(&self, count: u64) -> Result<NumberBlock, Refusal> {
        let mut block = self.numbers.lock().await;
        if block.left() < count {
            self.check_allocates()?;
            let ask = u32::try_from(count)
                .map_err(internal)?
                .max(GENERATIONS_PER_BLOCK);
            let request = CatalogueRequest::TakeGenerations {
                node: self.registration.node,
                incarnation: self.registration.incarnation(),
                count: ask,
            };
            match self.ask(request).await? {
                CatalogueResponse::Generations { first, count } => {
                    *block = NumberBlock::new(first, count);
                }
                other => return Err(unexpected(&other)),
            }
            if block.left() < count {
                let given = block.left();
                let why = format!("the catalogue gave {given} of {count} region generations");
                return Err(Refusal::internal(why));
            }
        }
        Ok(block.split(count))
    }
}
