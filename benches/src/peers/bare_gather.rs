//! The baseline for all paths on one host: rows in this process's own memory, copied once each.

use anyhow::Result;

use super::{Peer, Reader};
use crate::bare_gather::make_rows;

/// Rows in one flat allocation.
#[derive(Debug)]
pub struct BareGather {
    memory: Vec<u8>,
    row_bytes: usize,
}

impl BareGather {
    /// All rows of a run.
    #[must_use]
    pub fn new(rows: u64, row_bytes: usize) -> Self {
        Self {
            memory: make_rows(rows, row_bytes),
            row_bytes,
        }
    }
}

impl Peer for BareGather {
    fn name(&self) -> &'static str {
        "bare gather"
    }

    fn reader(&self) -> Result<Box<dyn Reader + '_>> {
        Ok(Box::new(self))
    }
}

impl Reader for &BareGather {
    fn read(&mut self, keys: &[u64], out: &mut [u8]) -> Result<()> {
        for (key, row) in keys.iter().zip(out.chunks_exact_mut(self.row_bytes)) {
            let from = *key as usize * self.row_bytes;
            row.copy_from_slice(&self.memory[from..from + self.row_bytes]);
        }
        std::hint::black_box(out);
        Ok(())
    }
}
