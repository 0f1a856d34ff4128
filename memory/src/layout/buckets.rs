//! The buckets of an index, as whoever maps them reads them: the process that owns them, or another
//! on the same host.
//!
//! A bucket is a header {version u32, odd while being written; flags moved, spilled} and seven
//! entries {16-bit fingerprint, 48-bit slot}; a key may stand in either of two buckets. An entry is
//! a hint: what it leads to is checked against the key in the slot. A *missing* counts only if both
//! buckets' versions were even and did not change, and neither was moved or spilled (DESIGN 6).
//!
//! Loads are relaxed, with fences: other loads are not promised to work on memory that is mapped
//! read-only.

use mneme_proto::mix64::mix64;

use crate::limits::BUCKET_ENTRIES;
use crate::sync::{AtomicU64, Ordering, fence};

/// Header bit: the bucket's keys have moved to the next table.
const MOVED: u64 = 1 << 32;
/// Header bit: a key of this bucket stands in the spill map.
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

/// Where a key may stand in a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Place {
    /// Its two buckets; never equal.
    pub(crate) buckets: [u64; 2],
    /// Its fingerprint in the entry's high bits; never zero, so that no entry is.
    fingerprint: u64,
}

#[cfg(all(test, not(loom)))]
impl Place {
    pub(crate) const fn fingerprint(&self) -> u64 {
        self.fingerprint
    }
}

/// What one look into a key's two buckets came to.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Probe<T> {
    /// The key stands where the check was satisfied.
    Hit(T),
    /// It does not stand in these buckets; where a flag is set it may stand elsewhere.
    Absent {
        /// In the next table.
        moved: bool,
        /// In the spill map.
        spilled: bool,
    },
    /// A bucket was being changed: look again.
    Changing,
}

/// Where buckets stand. Whoever makes one vouches that they stay there while it is used.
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
    /// `count` is at least 2, and so many buckets are mapped, aligned and touched only as atomics
    /// for as long as this or a copy of it is used.
    pub(crate) const unsafe fn new(first: *const Bucket, count: u64, seed: u64) -> Self {
        Self { first, count, seed }
    }

    /// How many.
    pub(crate) const fn count(&self) -> u64 {
        self.count
    }

    /// Entries that they have room for.
    pub(crate) const fn capacity(&self) -> u64 {
        self.count * BUCKET_ENTRIES as u64
    }

    /// What makes their hash.
    pub(crate) const fn seed(&self) -> u64 {
        self.seed
    }

    #[inline(always)]
    fn bucket(&self, index: u64) -> &Bucket {
        debug_assert!(index < self.count);
        // SAFETY: `index < count` (a place is reduced to it, a cursor is compared with it), and
        // `new` was promised `count` buckets, which are atomics.
        unsafe { &*self.first.add(index as usize) }
    }

    /// The places of `key`: two buckets and a fingerprint out of one hash with the table's seed.
    #[inline(always)]
    pub(crate) fn place(&self, key: u64) -> Place {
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
        Place {
            buckets: [first, second],
            fingerprint: fingerprint.max(1) << SLOT_BITS,
        }
    }

    /// Asks the processor for the buckets of a place.
    #[cfg(not(loom))]
    #[inline(always)]
    pub(crate) fn prefetch(&self, place: &Place) {
        for index in place.buckets {
            crate::layout::words::prefetch(self.first.wrapping_add(index as usize).cast(), 1);
        }
    }

    /// The slot of the first entry with the place's fingerprint: a guess worth prefetching.
    #[cfg(not(loom))]
    #[inline(always)]
    pub(crate) fn guess(&self, place: &Place) -> Option<u64> {
        for index in place.buckets {
            for entry in &self.bucket(index).entries {
                let entry = entry.load(Ordering::Relaxed);
                if entry & !SLOT_MASK == place.fingerprint {
                    // The slot was written before its entry.
                    fence(Ordering::Acquire);
                    return Some(entry & SLOT_MASK);
                }
            }
        }
        None
    }

    /// Looks once into the buckets of a place. `check` is given each slot that may be the key's
    /// and answers `Some` if it is.
    #[inline(always)]
    pub(crate) fn probe<T>(
        &self,
        place: &Place,
        check: &mut impl FnMut(u64) -> Option<T>,
    ) -> Probe<T> {
        let pair = place.buckets.map(|index| self.bucket(index));
        let before = pair.map(|bucket| bucket.header.load(Ordering::Relaxed));
        fence(Ordering::Acquire);
        for bucket in pair {
            for entry in &bucket.entries {
                let entry = entry.load(Ordering::Relaxed);
                if entry & !SLOT_MASK != place.fingerprint {
                    continue;
                }
                // The slot was written before its entry.
                fence(Ordering::Acquire);
                if let Some(hit) = check(entry & SLOT_MASK) {
                    return Probe::Hit(hit);
                }
            }
        }
        // Pairs with the fence in `change`: entries of a change come with its odd version.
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

    /// Enters a key's slot; false if both buckets are full. The one writer only.
    pub(crate) fn put(&self, place: &Place, slot: u64) -> bool {
        debug_assert!(slot <= SLOT_MASK);
        let free = place.buckets.map(|index| self.bucket(index).free_entries());
        let (choice, free_first) = if free[0].1 >= free[1].1 {
            (0, free[0].0)
        } else {
            (1, free[1].0)
        };
        let Some(entry) = free_first else {
            return false;
        };
        let bucket = self.bucket(place.buckets[choice]);
        bucket.change(|| bucket.entries[entry].store(place.fingerprint | slot, Ordering::Release));
        true
    }

    /// Puts a key's slot in place of another that stands in one of its buckets, and returns that
    /// one: the `turn`-th of the fourteen. The one writer only, while nobody reads.
    #[cfg(not(loom))]
    pub(crate) fn displace(&self, place: &Place, slot: u64, turn: u64) -> u64 {
        let bucket = self.bucket(place.buckets[turn as usize & 1]);
        let entry = &bucket.entries[(turn >> 1) as usize % BUCKET_ENTRIES];
        let before = entry.load(Ordering::Relaxed);
        bucket.change(|| entry.store(place.fingerprint | slot, Ordering::Release));
        before & SLOT_MASK
    }

    /// Empties every bucket and gives them another hash. The one writer only, while nobody reads.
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

    /// Takes a key's entry out; false if it has none here. The one writer only.
    pub(crate) fn remove(&self, place: &Place, slot: u64) -> bool {
        let wanted = place.fingerprint | slot;
        for index in place.buckets {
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

    /// Makes readers of a place look into the spill map too. The one writer only.
    pub(crate) fn mark_spilled(&self, place: &Place) {
        // One bucket would do, but a reader may have passed it.
        for index in place.buckets {
            self.bucket(index).flag(SPILLED);
        }
    }

    /// Slots in a bucket. The one writer only.
    pub(crate) fn slots_of(&self, index: u64) -> impl Iterator<Item = u64> {
        let entries = &self.bucket(index).entries;
        entries
            .iter()
            .map(|entry| entry.load(Ordering::Relaxed))
            .filter(|entry| *entry != 0)
            .map(|entry| entry & SLOT_MASK)
    }

    /// Whether a bucket's keys have moved. The one writer only.
    pub(crate) fn is_moved(&self, index: u64) -> bool {
        self.bucket(index).header.load(Ordering::Relaxed) & MOVED != 0
    }

    /// Sends a bucket's readers on. Its keys stand in the next table already; its entries stay,
    /// for readers that are in it now. The one writer only.
    pub(crate) fn mark_moved(&self, index: u64) {
        self.bucket(index).flag(MOVED);
    }
}

impl Bucket {
    /// An empty one.
    #[cfg(any(loom, test))]
    pub(crate) fn zeroed() -> Self {
        Self {
            header: AtomicU64::new(0),
            entries: std::array::from_fn(|_| AtomicU64::new(0)),
        }
    }

    /// Its first free entry and how many are free.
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

    /// Sets a flag; a new version tells readers.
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

/// First line of a table in mapped memory: whether what follows is an index at all.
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
    /// Says that `buckets` buckets follow.
    pub(crate) fn announce(&self, buckets: u64) {
        self.magic.store(TABLE_MAGIC, Ordering::Relaxed);
        self.buckets.store(buckets, Ordering::Relaxed);
        self.live.store(1, Ordering::Release);
    }

    /// Says that they are about to go (I-6).
    pub(crate) fn end(&self) {
        self.live.store(0, Ordering::Release);
    }

    /// Whether an index of `buckets` buckets follows still: asked after they were read, since
    /// memory that was given back reads as an empty index.
    #[inline(always)]
    pub(crate) fn is_live(&self, buckets: u64) -> bool {
        fence(Ordering::Acquire);
        self.live.load(Ordering::Relaxed) == 1
            && self.magic.load(Ordering::Relaxed) == TABLE_MAGIC
            && self.buckets.load(Ordering::Relaxed) == buckets
    }
}
