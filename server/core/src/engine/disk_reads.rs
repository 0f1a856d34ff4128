//! Reads the rows that a pull wants from shards on disk, so that its serving thread does not wait.
//!
//! The serving thread reads a small pull from the page cache itself. From the first miss on, a disk
//! thread takes over the answer's buffer and all remaining reads.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use mneme_host::blocking::NiceThreads;
use mneme_host::yielding;
use mneme_memory::sealed::disk::{BadBlock, RowReads, SharedDisk};
use mneme_proto::refusal::Refusal;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use super::replies::Reply;
use super::tenants::Tenant;
use crate::clock::now_ms;
use crate::limits::{
    Budget, DISK_READ_STALL, HOT_ROWS_BYTES_MAX, INLINE_BLOCKS_MAX, INLINE_PAUSE_MS,
};
use crate::metrics::disk::DiskMetrics;
use crate::pools::Pools;

/// The disk threads of a node, and what its shards on disk share.
#[derive(Debug)]
pub struct DiskReads {
    pub shared: Arc<SharedDisk>,
    /// Changes when there are bad blocks to mend or files to close.
    pub work_due: watch::Receiver<()>,
    pub metrics: DiskMetrics,
    /// Started by the first pull that needs them.
    threads: OnceLock<NiceThreads>,
    /// Until this time, serving threads leave all reads to disk threads. On recent kernels even a
    /// non-blocking read submits I/O on a cache miss, which blocks if the disk's queue is full.
    inline_from_ms: Arc<AtomicU64>,
}

/// Shrinks the hot rows to these bytes when it is dropped.
#[derive(Debug)]
struct Loan(Arc<SharedDisk>, u64);

impl Drop for Loan {
    fn drop(&mut self) {
        self.0.keep_hot_rows(self.1);
    }
}

impl Default for DiskReads {
    fn default() -> Self {
        Self::within(Budget::default())
    }
}

impl DiskReads {
    pub(super) fn within(budget: Budget) -> Self {
        let (due, work_due) = watch::channel(());
        let shared = Arc::new(SharedDisk::new(move || due.send_replace(())));
        shared.keep_hot_rows(budget.hot_rows());
        Self {
            shared,
            work_due,
            metrics: DiskMetrics::new(),
            threads: OnceLock::new(),
            inline_from_ms: Arc::default(),
        }
    }

    /// Lets hot rows use a pool's free memory too, unless their size is set. A node that serves
    /// from disk may leave it all unused.
    pub fn borrow_from(&self, pools: &Pools, budget: Budget) {
        let own = budget.hot_rows();
        let lender = pools.iter().find(|pool| pool.is_ordinary());
        if let Some(pool) = lender.filter(|_| budget.disk_cache.is_none()) {
            pool.lend(HOT_ROWS_BYTES_MAX - own, |lent| {
                self.shared.keep_hot_rows(own + lent);
                Loan(Arc::clone(&self.shared), own)
            });
        }
    }

    /// Reads the rows into `reply`. Returns it with the bad blocks that [`RowReads::read`] found.
    ///
    /// # Errors
    /// [`Refusal::Unavailable`] if the disk hangs.
    pub(super) async fn fill(
        &self,
        mut reads: RowReads,
        mut reply: Reply,
        tenant: &Tenant,
    ) -> Result<(Reply, Vec<(usize, BadBlock)>), Refusal> {
        let blocks = reads.blocks();
        self.metrics.blocks.inc_by(blocks);
        let inline_from_ms = &self.inline_from_ms;
        if blocks <= INLINE_BLOCKS_MAX && inline_from_ms.load(Ordering::Relaxed) <= now_ms() {
            if reads.read_cached(reply.bytes_mut()) {
                return Ok((reply, Vec::new()));
            }
            inline_from_ms.store(now_ms() + INLINE_PAUSE_MS, Ordering::Relaxed);
        }
        let mut reading = std::pin::pin!(self.fill_on_thread(reads, reply, tenant));
        let progress = || self.metrics.missed_blocks.get();
        loop {
            let before = progress();
            match timeout(DISK_READ_STALL, &mut reading).await {
                Ok(read) => return read,
                Err(_) if progress() != before => {}
                Err(_) => break,
            }
        }
        // Pause for two stall timeouts, so that the next timeout renews the pause before it ends.
        let pause_ms = 2 * DISK_READ_STALL.as_millis() as u64;
        inline_from_ms.store(now_ms() + pause_ms, Ordering::Relaxed);
        let seconds = DISK_READ_STALL.as_secs();
        let why = format!("the node's disk has completed no read for {seconds} s: check it");
        Err(Refusal::Unavailable { why })
    }

    async fn fill_on_thread(
        &self,
        reads: RowReads,
        mut reply: Reply,
        tenant: &Tenant,
    ) -> Result<(Reply, Vec<(usize, BadBlock)>), Refusal> {
        let turn = Arc::clone(&tenant.disk_threads).acquire_owned().await;
        let missed_blocks = self.metrics.missed_blocks.clone();
        let inline_from_ms = Arc::clone(&self.inline_from_ms);
        let on_miss = move |blocks| {
            missed_blocks.inc_by(blocks);
            inline_from_ms.store(now_ms() + INLINE_PAUSE_MS, Ordering::Relaxed);
        };
        let (done, result) = oneshot::channel();
        self.threads()?.spawn_blocking(move || {
            let bad = yielding::scope(|| reads.read(reply.bytes_mut(), on_miss));
            drop(turn);
            // The pull may have ended meanwhile.
            let _ = done.send((reply, bad));
        });
        result.await.map_err(no_thread)
    }

    fn threads(&self) -> Result<&NiceThreads, Refusal> {
        if let Some(threads) = self.threads.get() {
            return Ok(threads);
        }
        let started = NiceThreads::start("mneme-disk", 0).map_err(no_thread)?;
        Ok(self.threads.get_or_init(|| started))
    }
}

fn no_thread(error: impl std::fmt::Display) -> Refusal {
    let why = format!("the node has no thread to read its disk: {error}");
    Refusal::Unavailable { why }
}
