//! Numbers for new regions. The catalogue gives them in blocks, each number once (I-6).

use std::sync::atomic::Ordering;

use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::ids::{Generation, RegionId};
use mneme_proto::refusal::Refusal;

use super::{CatalogueConnection, unexpected};
use crate::limits::GENERATIONS_PER_BLOCK;
use crate::node::error::internal;

/// Numbers that are not in use. A region takes one, as its id and as its generation, of which it
/// has one in its life.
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

    /// Numbers that no catalogue gives (I-6): for a process that serves without one.
    pub(crate) fn of_nobody() -> Self {
        let next = Generation::SELF_DRAWN.0 | rand::random::<u64>() >> 2;
        Self {
            next,
            end: u64::MAX,
        }
    }

    /// The generation of the next one.
    pub(crate) fn first(&self) -> Generation {
        Generation(self.next)
    }

    /// How many are left.
    pub(crate) fn left(&self) -> u64 {
        self.end - self.next
    }

    /// Takes `count` of them off the front.
    pub(crate) fn split(&mut self, count: u64) -> Self {
        assert!(count <= self.left(), "more numbers than the block has");
        let end = self.next + count;
        let taken = Self {
            next: self.next,
            end,
        };
        self.next = end;
        taken
    }

    /// One that was never used before (I-6).
    pub(crate) fn draw(&mut self) -> (RegionId, Generation) {
        let number = self.split(1).next;
        (RegionId(number), Generation(number))
    }
}

impl CatalogueConnection {
    /// Refuses to allocate while the catalogue that kept account of it is lost or not found yet.
    pub(crate) fn check_allocates(&self) -> Result<(), Refusal> {
        if self.awaits_rebuild.load(Ordering::Relaxed) {
            let who = format!("node '{}'", self.registration.name);
            return Err(Refusal::AwaitsRebuild { who });
        }
        if !self.registration.is_registered() {
            let why = "the node waits for a majority of the catalogue: it serves sealed rows only";
            return Err(Refusal::Unavailable { why: why.into() });
        }
        Ok(())
    }

    /// `count` numbers, from the block that is left or a new one.
    pub(crate) async fn numbers(&self, count: u64) -> Result<NumberBlock, Refusal> {
        let mut block = self.numbers.lock().await;
        if block.left() < count {
            self.check_allocates()?;
            let ask = u32::try_from(count)
                .map_err(internal)?
                .max(GENERATIONS_PER_BLOCK);
            let (node, incarnation) = (self.registration.node, self.registration.incarnation());
            let request = CatalogueRequest::TakeGenerations {
                node,
                incarnation,
                count: ask,
            };
            match self.ask(request).await? {
                CatalogueResponse::Generations {
                    first: Generation(first),
                    count,
                } => {
                    *block = NumberBlock::new(Generation(first), count);
                }
                other => return Err(unexpected(&other)),
            }
            if block.left() < count {
                let why = format!(
                    "{count} region generations were asked, {} came",
                    block.left()
                );
                return Err(Refusal::Internal { why });
            }
        }
        Ok(block.split(count))
    }
}
