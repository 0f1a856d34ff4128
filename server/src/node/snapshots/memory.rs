//! The memory with which a node writes snapshots into repositories (I-12).
//!
//! There are three equal shares beside the pools: two for the parts of uploads, and one for the
//! hashes of the shards that are compared with an earlier snapshot.

use std::path::Path;
use std::sync::{Arc, Mutex};

use mneme_memory::{Charge, Pool};
use mneme_snapshot::Buffers;

use crate::contention::lock;
use crate::limits::{SNAPSHOT_SHARE_BYTES, SNAPSHOT_SHARE_PART};

#[derive(Debug)]
pub(super) struct Memory {
    pub(super) buffers: Arc<Buffers>,
    share_bytes: u64,
    /// The pools of ordinary memory, whose free capacity hashes may borrow.
    lenders: Vec<Arc<Pool>>,
    hashes: Mutex<Hashes>,
}

/// The memory that hashes take.
#[derive(Debug, Default)]
struct Hashes {
    own_bytes: u64,
    borrowed_bytes: u64,
}

/// Memory for the hashes of one shard, until it is dropped.
#[derive(Debug)]
pub(super) struct Granted<'a> {
    of: &'a Memory,
    bytes: u64,
    borrowed: Option<Charge>,
}

/// Why there is no memory for hashes.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum HashShortage {
    /// Other shards' hashes occupy the memory, so a later try can succeed.
    ForNow,
    ForGood,
}

impl Memory {
    /// Sizes the shares from the pools' capacity. Upload parts that do not fit spill to `folder`.
    pub(super) fn new(pools: &[Arc<Pool>], folder: &Path) -> Self {
        let [least, most] = SNAPSHOT_SHARE_BYTES;
        let all: u64 = pools.iter().map(|pool| pool.limit_bytes()).sum();
        let share_bytes = (all / SNAPSHOT_SHARE_PART).clamp(least, most);

        Self {
            buffers: Buffers::new(share_bytes as u32, folder),
            share_bytes,
            lenders: pools
                .iter()
                .filter(|pool| pool.is_ordinary())
                .cloned()
                .collect(),
            hashes: Mutex::default(),
        }
    }

    pub(super) fn used_bytes(&self) -> u64 {
        let hashes = lock(&self.hashes);
        self.buffers.used_bytes() + hashes.own_bytes + hashes.borrowed_bytes
    }

    /// Reserves `bytes` for one shard's hashes. A request larger than the hashes' share borrows
    /// from a pool, if the pool keeps at least as much free for new rows as is borrowed in total.
    pub(super) fn for_hashes(&self, bytes: u64) -> Result<Granted<'_>, HashShortage> {
        let mut hashes = lock(&self.hashes);
        let borrowed = if bytes <= self.share_bytes {
            if hashes.own_bytes + bytes > self.share_bytes {
                return Err(HashShortage::ForNow);
            }
            hashes.own_bytes += bytes;
            None
        } else {
            let needed = bytes
                .saturating_mul(2)
                .saturating_add(hashes.borrowed_bytes);
            let mut roomy = self.lenders.iter().filter(|p| p.free_bytes() >= needed);
            let charge = roomy.find_map(|pool| Charge::new(pool, bytes).ok());
            let lack = match hashes.borrowed_bytes {
                0 => HashShortage::ForGood,
                _ => HashShortage::ForNow,
            };
            let charge = charge.ok_or(lack)?;
            hashes.borrowed_bytes += bytes;
            Some(charge)
        };
        Ok(Granted {
            of: self,
            bytes,
            borrowed,
        })
    }
}

impl Drop for Granted<'_> {
    fn drop(&mut self) {
        let mut hashes = lock(&self.of.hashes);
        match self.borrowed.take() {
            Some(_charge) => hashes.borrowed_bytes -= self.bytes,
            None => hashes.own_bytes -= self.bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use mneme_memory::PoolSpec;

    use super::*;

    /// I-12: hashes are limited to their share, plus half of a pool's free memory.
    #[test]
    fn hashes_take_their_share_or_half_of_what_a_pool_has_free() {
        let pool = Pool::open(PoolSpec::dram(256 << 20)).unwrap();
        let memory = Memory::new(std::slice::from_ref(&pool), Path::new(""));
        let mib = |mib: u64| memory.for_hashes(mib << 20);
        assert_eq!(mib(129).unwrap_err(), HashShortage::ForGood);
        let taken = [mib(10).unwrap(), mib(100).unwrap(), mib(28).unwrap()];
        assert_eq!(
            (memory.used_bytes(), pool.used_bytes()),
            (138 << 20, 128 << 20)
        );
        assert_eq!(
            [7, 17].map(|n| mib(n).unwrap_err()),
            [HashShortage::ForNow, HashShortage::ForNow]
        );
        drop(taken);
        assert_eq!((memory.used_bytes(), pool.used_bytes()), (0, 0));
    }
}
