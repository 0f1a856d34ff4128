//! The buckets of an index. The owning process and other processes that map them share this code.
//!
//! A bucket has a header (a u32 version that is odd during a write, and the flags moved and
//! spilled) and seven entries (a 16-bit fingerprint and a 48-bit slot). A key may be in either of
//! two buckets. An entry is only a hint: the reader compares the key in the slot. A key counts as
//! missing only if both versions were even and unchanged, and neither bucket has a flag set.
//!
//! Loads are relaxed, with fences: other loads are not promised to work on memory that is mapped
//! read-only.

use mneme_proto::mix64::mix64;

use crate::limits::BUCKET_ENTRIES;
use crate::sync::{AtomicU64, Ordering, fence};

/// Header bit: the bucket's keys have moved to the next table.
const MOVED: u64 = 1 << 32;
/// Header bit: a key of this bucket did not fit, and is in the owner's overflow (spill) map.
const SPILLED: u64 = 1 << 33;

const SLOT_BITS: u32 = 48;
const SLOT_MASK: u64 = (1 << SLOT_BITS) - 1;

/// A cache line of the index.
#[derive(Debug)]
#[repr(C, align(64))]
pub(crate) struct Bucket {
    header: AtomicU64,
    entries: [AtomicU64; BUCKET_ENTRIES],
}

/// Bytes of a bucket.
pub(crate) const BUCKET_BYTES: u64 = 64;
const _: () = assert!(cfg!(loom) || size_of::<Bucket>() as u64 == BUCKET_BYTES);

/// The two candidate buckets of a key, and its fingerprint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CandidateBuckets {
    /// The indexes of the two buckets. They always differ.
    pub(crate) buckets: [u64; 2],
    /// The fingerprint, in an entry's high bits. It is never zero, because zero is an empty entry.
    fingerprint: u64,
}

#[cfg(all(test, not(loom)))]
impl CandidateBuckets {
    pub(crate) const fn fingerprint(&self) -> u64 {
        self.fingerprint
    }
}

/// The result of one probe of a key's two buckets.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Probe<T> {
    /// The key was found. Holds the value that `check` returned.
    Hit(T),
    /// The key is not in these buckets. The flags say where else it may be.
    Absent {
        /// The key may be in the next table.
        moved: bool,
        /// The key may be in the spill map.
        spilled: bool,
    },
    /// A bucket was being changed, and the caller must probe again.
    Changing,
}

/// A pointer to an array of buckets. Its creator guarantees that the array outlives it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Buckets {
    first: *const Bucket,
    count: u64,
    seed: u64,
}

impl Buckets {
    /// `count` buckets from `first` on.
    ///
    /// # Safety
    /// `count` is at least 2, and that many buckets are mapped, aligned and accessed only as
    /// atomics for as long as this value or a copy of it is used.
    pub(crate) const unsafe fn new(first: *const Bucket, count: u64, seed: u64) -> Self {
        Self { first, count, seed }
    }

    /// The number of buckets.
    pub(crate) const fn count(&self) -> u64 {
        self.count
    }

    /// The total number of entries in the buckets.
    pub(crate) const fn capacity(&self) -> u64 {
        self.count * BUCKET_ENTRIES as u64
    }

    /// The seed of the hash function.
    pub(crate) const fn seed(&self) -> u64 {
        self.seed
    }

    #[inline(always)]
    fn bucket(&self, index: u64) -> &Bucket {
        debug_assert!(index < self.count);
        // SAFETY: `index < count` (hashes are reduced to that range, cursors are checked), and the
        // caller of `new` guarantees `count` buckets, which are atomics.
        unsafe { &*self.first.add(index as usize) }
    }

    /// Derives the two buckets and the fingerprint of `key` from one seeded hash.
    #[inline(always)]
    pub(crate) fn candidates(&self, key: u64) -> CandidateBuckets {
        let hash = mix64(key ^ self.seed);
        let reduce = |half: u64| (half * self.count) >> 32;
        let first = reduce(hash & 0xFFFF_FFFF);
        let mut second = reduce(hash >> 32);
        if second == first {
            second = if first + 1 == self.count {
                0
            } else {
                first + 1
            };
        }
        let fingerprint = hash.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> SLOT_BITS;
        CandidateBuckets {
            buckets: [first, second],
            fingerprint: fingerprint.max(1) << SLOT_BITS,
        }
    }

    /// Prefetches both buckets.
    #[cfg(not(loom))]
    #[inline(always)]
    pub(crate) fn prefetch(&self, candidates: &CandidateBuckets) {
        for index in candidates.buckets {
            crate::layout::words::prefetch_line(self.first.wrapping_add(index as usize).cast());
        }
    }

    /// The slot of the first entry with the key's fingerprint: a guess worth prefetching.
    #[cfg(not(loom))]
    #[inline(always)]
    pub(crate) fn guess(&self, candidates: &CandidateBuckets) -> Option<u64> {
        for index in candidates.buckets {
            for entry in &self.bucket(index).entries {
                let entry = entry.load(Ordering::Relaxed);
                if entry & !SLOT_MASK == candidates.fingerprint {
                    // The slot was written before its entry.
                    fence(Ordering::Acquire);
                    return Some(entry & SLOT_MASK);
                }
            }
        }
        None
    }

    /// Searches both buckets once. `check` is called with each candidate slot and returns `Some` if
    /// the slot holds the key.
    #[inline(always)]
    pub(crate) fn probe<T>(
        &self,
        candidates: &CandidateBuckets,
        check: &mut impl FnMut(u64) -> Option<T>,
    ) -> Probe<T> {
        let pair = candidates.buckets.map(|index| self.bucket(index));
        let before = pair.map(|bucket| bucket.header.load(Ordering::Relaxed));
        fence(Ordering::Acquire);
        for bucket in pair {
            for entry in &bucket.entries {
                let entry = entry.load(Ordering::Relaxed);
                if entry & !SLOT_MASK != candidates.fingerprint {
                    continue;
                }
                // The slot was written before its entry.
                fence(Ordering::Acquire);
                if let Some(hit) = check(entry & SLOT_MASK) {
                    return Probe::Hit(hit);
                }
            }
        }
        // Pairs with the fence in `change`: a reader that saw a changed entry sees a new version.
        fence(Ordering::Acquire);
        let after = pair.map(|bucket| bucket.header.load(Ordering::Relaxed));
        let flags = before[0] | before[1];
        if before != after || flags & 1 == 1 {
            return Probe::Changing;
        }
        Probe::Absent {
            moved: flags & MOVED != 0,
            spilled: flags & SPILLED != 0,
        }
    }

    /// Adds an entry for a key's slot. Returns false if both buckets are full. Writer only.
    pub(crate) fn put(&self, candidates: &CandidateBuckets, slot: u64) -> bool {
        debug_assert!(slot <= SLOT_MASK);
        let free = candidates
            .buckets
            .map(|index| self.bucket(index).free_entries());
        let (choice, free_first) = if free[0].1 >= free[1].1 {
            (0, free[0].0)
        } else {
            (1, free[1].0)
        };
        let Some(entry) = free_first else {
            return false;
        };
        let bucket = self.bucket(candidates.buckets[choice]);
        bucket.change(|| {
            bucket.entries[entry].store(candidates.fingerprint | slot, Ordering::Release)
        });
        true
    }

    /// Stores `slot` over an entry in the key's two buckets (cuckoo eviction), and returns the
    /// evicted slot. `turn` selects one of the 14 entries. Writer only, while there are no readers.
    #[cfg(not(loom))]
    pub(crate) fn displace(&self, candidates: &CandidateBuckets, slot: u64, turn: u64) -> u64 {
        let bucket = self.bucket(candidates.buckets[turn as usize & 1]);
        let entry = &bucket.entries[(turn >> 1) as usize % BUCKET_ENTRIES];
        let before = entry.load(Ordering::Relaxed);
        bucket.change(|| entry.store(candidates.fingerprint | slot, Ordering::Release));
        before & SLOT_MASK
    }

    /// Empties every bucket and changes the hash seed. Writer only, while there are no readers.
    #[cfg(not(loom))]
    pub(crate) fn reseed(&mut self, seed: u64) {
        self.seed = seed;
        for index in 0..self.count {
            let bucket = self.bucket(index);
            bucket.change(|| {
                for entry in &bucket.entries {
                    entry.store(0, Ordering::Relaxed);
                }
            });
        }
    }

    /// Removes a key's entry. Returns false if it has none here. Writer only.
    pub(crate) fn remove(&self, candidates: &CandidateBuckets, slot: u64) -> bool {
        let wanted = candidates.fingerprint | slot;
        for index in candidates.buckets {
            let bucket = self.bucket(index);
            for entry in &bucket.entries {
                if entry.load(Ordering::Relaxed) == wanted {
                    bucket.change(|| entry.store(0, Ordering::Release));
                    return true;
                }
            }
        }
        false
    }

    /// Flags both buckets, so that their readers also search the spill map. Writer only.
    pub(crate) fn mark_spilled(&self, candidates: &CandidateBuckets) {
        // Readers check both flags, but a concurrent reader may already have passed either bucket.
        for index in candidates.buckets {
            self.bucket(index).flag(SPILLED);
        }
    }

    /// The slots that a bucket's entries point to. Writer only.
    pub(crate) fn slots_of(&self, index: u64) -> impl Iterator<Item = u64> {
        let entries = &self.bucket(index).entries;
        entries
            .iter()
            .map(|entry| entry.load(Ordering::Relaxed))
            .filter(|entry| *entry != 0)
            .map(|entry| entry & SLOT_MASK)
    }

    /// Whether a bucket's keys have moved to the next table. Writer only.
    pub(crate) fn is_moved(&self, index: u64) -> bool {
        self.bucket(index).header.load(Ordering::Relaxed) & MOVED != 0
    }

    /// Flags a bucket as moved, which sends readers to the next table. Its keys must be there
    /// already. Its entries stay, for readers that are searching it now. Writer only.
    pub(crate) fn mark_moved(&self, index: u64) {
        self.bucket(index).flag(MOVED);
    }
}

impl Bucket {
    /// Creates an empty bucket.
    #[cfg(any(loom, test))]
    pub(crate) fn zeroed() -> Self {
        Self {
            header: AtomicU64::new(0),
            entries: std::array::from_fn(|_| AtomicU64::new(0)),
        }
    }

    /// The position of the first free entry, and the number of free entries.
    fn free_entries(&self) -> (Option<usize>, usize) {
        let mut first = None;
        let mut count = 0;
        for (i, entry) in self.entries.iter().enumerate() {
            if entry.load(Ordering::Relaxed) == 0 {
                first = first.or(Some(i));
                count += 1;
            }
        }
        (first, count)
    }

    /// Runs a change of the entries under an odd version.
    fn change(&self, change: impl FnOnce()) {
        let header = self.header.load(Ordering::Relaxed);
        let flags = header & !0xFFFF_FFFF;
        let version = header as u32;
        self.header.store(
            flags | u64::from(version.wrapping_add(1)),
            Ordering::Relaxed,
        );
        fence(Ordering::Release);
        change();
        self.header.store(
            flags | u64::from(version.wrapping_add(2)),
            Ordering::Release,
        );
    }

    /// Sets a flag, and advances the version so that readers notice it.
    fn flag(&self, flag: u64) {
        let header = self.header.load(Ordering::Relaxed);
        if header & flag != 0 {
            return;
        }
        let version = (header as u32).wrapping_add(2);
        let flags = header & !0xFFFF_FFFF | flag;
        self.header
            .store(flags | u64::from(version), Ordering::Release);
    }
}

/// The first cache line of a mapped table. It tells readers whether a live index follows.
#[cfg(not(loom))]
#[derive(Debug)]
#[repr(C, align(64))]
pub(crate) struct TableHeader {
    magic: AtomicU64,
    buckets: AtomicU64,
    live: AtomicU64,
}

/// "mnemeidx", little-endian.
#[cfg(not(loom))]
const TABLE_MAGIC: u64 = u64::from_le_bytes(*b"mnemeidx");

#[cfg(not(loom))]
impl TableHeader {
    /// Marks the table as live, with `buckets` buckets.
    pub(crate) fn announce(&self, buckets: u64) {
        self.magic.store(TABLE_MAGIC, Ordering::Relaxed);
        self.buckets.store(buckets, Ordering::Relaxed);
        self.live.store(1, Ordering::Release);
    }

    /// Marks the table as dead. Call this before its memory is freed (I-6).
    pub(crate) fn end(&self) {
        self.live.store(0, Ordering::Release);
    }

    /// Whether a live index of `buckets` buckets still follows. Call this after reading the
    /// buckets, because freed memory reads as an empty index.
    #[inline(always)]
    pub(crate) fn is_live(&self, buckets: u64) -> bool {
        fence(Ordering::Acquire);
        self.live.load(Ordering::Relaxed) == 1
            && self.magic.load(Ordering::Relaxed) == TABLE_MAGIC
            && self.buckets.load(Ordering::Relaxed) == buckets
    }
}
