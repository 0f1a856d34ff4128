//! Registered buffers (staging blocks) that RDMA READs write to. A chain of READs owns its block
//! until it completes, even if the call was cancelled long before. Only then does the call get it.

use std::sync::{Arc, Mutex};

use mneme_host::sync::lock;
use tokio::sync::Semaphore;

use super::device::Domain;
use super::error::RdmaError;
use super::memory::Registration;
use super::nic::Buffer;

/// Blocks of one size. Callers get them in the order in which they asked.
#[derive(Debug)]
pub(super) struct Blocks {
    memory: Arc<Registration>,
    pub(super) block_bytes: usize,
    /// Offsets of the free blocks. The most recently used is reused first, while it is still
    /// cached.
    free: Mutex<Vec<usize>>,
    count: Semaphore,
}

impl Blocks {
    pub(super) fn new(
        domain: &Domain,
        (blocks, block_bytes): (usize, usize),
    ) -> Result<Arc<Self>, RdmaError> {
        Ok(Arc::new(Self {
            memory: Registration::allocate(domain, blocks * block_bytes)?,
            block_bytes,
            free: Mutex::new((0..blocks).map(|block| block * block_bytes).collect()),
            count: Semaphore::new(blocks),
        }))
    }

    pub(super) async fn take(self: &Arc<Self>) -> Block {
        self.count
            .acquire()
            .await
            .expect("nobody closes it")
            .forget();
        let offset = lock(&self.free).pop();
        Block {
            offset: offset.expect("there is a block for each permit"),
            home: self.clone(),
        }
    }
}

/// One staging block. Dropping it returns it to the pool.
#[derive(Debug)]
pub(super) struct Block {
    home: Arc<Blocks>,
    offset: usize,
}

impl Block {
    /// A range of the block, as a buffer for a work request.
    #[inline]
    pub(super) fn buffer(&self, offset: usize, bytes: usize) -> Buffer {
        assert!(
            offset + bytes <= self.home.block_bytes,
            "a chain fits its block"
        );
        self.home.memory.buffer(self.offset + offset, bytes)
    }

    pub(super) fn bytes(&self) -> &[u8] {
        // SAFETY: only this block covers the range, and callers that post work on it must not read
        // it before that work has completed.
        unsafe { &*self.home.memory.part(self.offset, self.home.block_bytes) }
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        lock(&self.home.free).push(self.offset);
        self.home.count.add_permits(1);
    }
}
