//! The memory of a node's process as direct readers see it: a list of blocks, each with a header
//! that names the region which occupies it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mneme_proto::ids::RegionId;

/// The header of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Header {
    /// The region that occupies the block.
    pub region: RegionId,
    /// Whether the region may be read. False once it is about to be dropped.
    pub is_open: bool,
}

/// The memory of one process. Clones share it. A mapping stays readable after the process has died.
#[derive(Debug, Clone, Default)]
pub struct Memory(Arc<Mutex<Vec<Option<Header>>>>);

/// A reader's mapping of one block.
#[derive(Debug, Clone)]
pub struct Mapping {
    memory: Memory,
    place: usize,
}

impl Memory {
    fn places(&self) -> MutexGuard<'_, Vec<Option<Header>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives a region the first free block, so that released memory is soon reused by another
    /// region.
    #[must_use]
    pub fn take(&self, region: RegionId) -> Mapping {
        let mut places = self.places();
        let free = places.iter().position(Option::is_none);
        let place = free.unwrap_or_else(|| {
            places.push(None);
            places.len() - 1
        });
        places[place] = Some(Header {
            region,
            is_open: true,
        });
        Mapping {
            memory: self.clone(),
            place,
        }
    }

    /// Says in its header that a region is no longer to be read.
    pub fn close(&self, region: RegionId) {
        let mut places = self.places();
        let its = places.iter_mut().flatten().find(|h| h.region == region);
        if let Some(header) = its {
            header.is_open = false;
        }
    }

    /// Frees a region's block.
    pub fn release(&self, region: RegionId) {
        for place in self.places().iter_mut() {
            place.take_if(|header| header.region == region);
        }
    }
}

impl Mapping {
    /// The block's current header, or `None` if the block is free.
    #[must_use]
    pub fn header(&self) -> Option<Header> {
        self.memory.places()[self.place]
    }
}
