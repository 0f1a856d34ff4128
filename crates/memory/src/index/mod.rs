//! One index table: the buckets, their memory, and the table that their keys move to when it grows.
//!
//! A table has one writer and lock-free readers. `layout::buckets` defines the contents of a
//! bucket, and `growth` makes tables grow.

#[cfg(not(loom))]
pub(crate) mod growth;

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

#[cfg(any(loom, test))]
use crate::layout::buckets::Bucket;
#[cfg(not(loom))]
use crate::layout::buckets::{BUCKET_BYTES, TableHeader};
use crate::layout::buckets::{Buckets, Probe};
#[cfg(not(loom))]
use crate::pool::span::Piece;
use crate::sync::spin_loop;

/// The result of a lookup in a table.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Lookup<T> {
    /// The key was found. Holds the value that `check` returned.
    Hit(T),
    /// The table does not hold the key.
    Missing,
    /// The key is not in the table, but may be in the spill map, which holds the overflow.
    Spilled,
}

/// A table of buckets. Its memory never moves.
#[derive(Debug)]
pub(crate) struct Table {
    buckets: Buckets,
    next: OnceLock<Arc<Table>>,
    #[cfg_attr(loom, allow(dead_code, reason = "keeps the buckets alive"))]
    memory: Memory,
}

#[derive(Debug)]
enum Memory {
    #[cfg(not(loom))]
    Mapped(Piece),
    #[cfg(any(loom, test))]
    #[allow(dead_code, reason = "keeps the buckets alive")]
    Heap(Box<[Bucket]>),
}

// SAFETY: the pointer leads to atomics that `memory` owns and keeps at their address.
unsafe impl Send for Table {}
// SAFETY: as above; whatever is shared through it is atomic.
unsafe impl Sync for Table {}

impl Deref for Table {
    type Target = Buckets;

    #[inline(always)]
    fn deref(&self) -> &Buckets {
        &self.buckets
    }
}

impl Table {
    /// A table over populated, zeroed memory: one line of header, then buckets.
    #[cfg(not(loom))]
    pub(crate) fn mapped(piece: Piece, seed: u64) -> Self {
        let count = piece.bytes() / BUCKET_BYTES - 1;
        let first = piece.span().base().wrapping_add(BUCKET_BYTES as usize);
        // SAFETY: the piece is populated, aligned to a page and holds `count` buckets behind its
        // first line; it lives in `memory`, as long as the table.
        let buckets = unsafe { Buckets::new(first.cast_const().cast(), count, seed) };
        let table = Self {
            buckets,
            next: OnceLock::new(),
            memory: Memory::Mapped(piece),
        };
        if let Some(header) = table.header() {
            header.announce(count);
        }
        table
    }

    /// Creates a table on the heap, for tests and loom models that cannot map memory.
    #[cfg(any(loom, test))]
    pub(crate) fn heap(count: u64, seed: u64) -> Self {
        let memory: Box<[Bucket]> = (0..count).map(|_| Bucket::zeroed()).collect();
        // SAFETY: `count` buckets that live in `memory`, as long as the table.
        let buckets = unsafe { Buckets::new(memory.as_ptr(), count, seed) };
        Self {
            buckets,
            next: OnceLock::new(),
            memory: Memory::Heap(memory),
        }
    }

    /// The table's part of its region; `None` for a table on the heap.
    #[cfg(not(loom))]
    #[inline(always)]
    const fn piece(&self) -> Option<&Piece> {
        match &self.memory {
            Memory::Mapped(piece) => Some(piece),
            #[cfg(test)]
            Memory::Heap(_) => None,
        }
    }

    /// The header in the table's first cache line. Returns `None` if the region must stay
    /// unchanged.
    #[cfg(not(loom))]
    fn header(&self) -> Option<&TableHeader> {
        let span = self.piece()?.span();
        // SAFETY: the first 64 bytes of the piece are populated, aligned, only ever touched as
        // these atomics, and live as long as `self`.
        (!span.region().stays()).then(|| unsafe { &*span.base().cast() })
    }

    /// Empties the table and changes its hash seed.
    #[cfg(not(loom))]
    pub(crate) fn reseed(&mut self, seed: u64) {
        self.buckets.reseed(seed);
    }

    /// The bytes of the whole table. Call this only when nothing writes to it any more.
    #[cfg(not(loom))]
    pub(crate) fn content(&self) -> &[u8] {
        let Some(piece) = self.piece() else {
            return &[];
        };
        // SAFETY: the piece is mapped and populated as long as `self`; the caller says that nobody
        // writes it.
        unsafe { std::slice::from_raw_parts(piece.span().base(), piece.bytes() as usize) }
    }

    /// The offset of the table in its region's file, and its size in bytes.
    #[cfg(not(loom))]
    pub(crate) fn extent(&self) -> (u64, u64) {
        let extent = |piece: &Piece| (piece.span().offset(), piece.bytes());
        self.piece().map_or((0, 0), extent)
    }

    /// Looks `key` up in this table and in the tables that its buckets have moved to. `check` is
    /// called with each candidate slot and returns `Some` if the slot holds the key.
    pub(crate) fn find<T>(&self, key: u64, check: &mut impl FnMut(u64) -> Option<T>) -> Lookup<T> {
        let mut table = self;
        let mut spilled = false;
        loop {
            match table.probe(&table.candidates(key), check) {
                Probe::Hit(hit) => return Lookup::Hit(hit),
                Probe::Changing => {
                    spin_loop();
                    continue;
                }
                Probe::Absent {
                    moved,
                    spilled: here,
                } => {
                    spilled |= here;
                    if !moved {
                        return if spilled {
                            Lookup::Spilled
                        } else {
                            Lookup::Missing
                        };
                    }
                }
            }
            table = table
                .next
                .get()
                .expect("a bucket moves only to a table that is there");
        }
    }

    /// Frees the last `bytes` of the table. If at most `bytes` remain, it returns false and leaves
    /// them for the drop to free. `&mut self` proves that the table has no readers.
    #[cfg(not(loom))]
    pub(crate) fn free_tail(&mut self, bytes: u64) -> bool {
        // Mark the table dead before its memory is freed (I-6).
        if let Some(header) = self.header() {
            header.end();
        }
        match &mut self.memory {
            Memory::Mapped(piece) => piece.free_tail(bytes),
            #[cfg(test)]
            Memory::Heap(_) => false,
        }
    }

    /// Sets the table that the buckets move to. It may be called only once.
    pub(crate) fn set_next(&self, next: Arc<Self>) {
        let fresh = self.next.set(next).is_ok();
        debug_assert!(fresh, "a table grows once");
    }
}

#[cfg(not(loom))]
impl Drop for Table {
    fn drop(&mut self) {
        // Mark the table dead before its memory is freed (I-6).
        if let Some(header) = self.header() {
            header.end();
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use mneme_proto::mix64::mix64;

    use super::*;

    fn find(table: &Table, key: u64, keys: &[u64]) -> Lookup<u64> {
        table.find(key, &mut |slot| {
            (keys[slot as usize] == key).then_some(slot)
        })
    }

    #[test]
    fn keys_are_inserted_up_to_the_load_limit_and_removed() {
        let table = Table::heap(64, 0x5EED);
        let keys: Vec<u64> = (0..358).map(|i| mix64(i) & !7).collect();
        let mut full = 0;
        for (slot, key) in keys.iter().enumerate() {
            let candidates = table.candidates(*key);
            assert_ne!(candidates.buckets[0], candidates.buckets[1]);
            if !table.put(&candidates, slot as u64) {
                table.mark_spilled(&candidates);
                full += 1;
            }
        }
        assert!(
            full < 8,
            "{full} of 358 keys found no room at a load of 0.8"
        );
        for (slot, key) in keys.iter().enumerate() {
            match find(&table, *key, &keys) {
                Lookup::Hit(found) => assert_eq!(found, slot as u64),
                other => assert_eq!(other, Lookup::Spilled),
            }
            table.remove(&table.candidates(*key), slot as u64);
            assert!(!matches!(find(&table, *key, &keys), Lookup::Hit(_)));
        }
    }

    #[test]
    fn every_key_has_a_fingerprint_even_of_an_empty_table() {
        let table = Table::heap(2, 0);
        for key in [0, 1, u64::MAX, 1 << 63] {
            assert_ne!(table.candidates(key).fingerprint(), 0);
            assert_eq!(find(&table, key, &[]), Lookup::Missing);
        }
    }

    #[test]
    fn lookups_follow_moved_buckets_and_keep_the_spilled_flag() {
        let (old, next) = (Table::heap(2, 1), Arc::new(Table::heap(4, 1)));
        let keys = [10, 11];
        old.put(&old.candidates(10), 0);
        old.mark_spilled(&old.candidates(11));
        old.set_next(Arc::clone(&next));
        next.put(&next.candidates(10), 0);
        for index in 0..2 {
            old.mark_moved(index);
            assert!(old.is_moved(index));
        }
        assert_eq!(find(&old, 10, &keys), Lookup::Hit(0));
        assert_eq!(find(&old, 11, &keys), Lookup::Spilled);
        assert_eq!(find(&next, 11, &keys), Lookup::Missing);
    }
}

#[cfg(all(test, loom))]
mod loom_tests {
    use super::*;
    use crate::sync::{AtomicU64, Ordering};
    use loom::thread;

    /// Slot `n` always holds key `n + 100` here. The seqlock's model covers the reuse of slots.
    fn find(table: &Table, key: u64) -> Lookup<u64> {
        table.find(key, &mut |slot| (slot + 100 == key).then_some(slot))
    }

    /// A key that stays in the table is found while other keys are inserted and removed.
    #[test]
    fn loom_standing_key_is_never_missed() {
        loom::model(|| {
            let table = Arc::new(Table::heap(2, 0));
            table.put(&table.candidates(100), 0);
            let writer = {
                let table = Arc::clone(&table);
                thread::spawn(move || {
                    table.put(&table.candidates(101), 1);
                    table.remove(&table.candidates(101), 1);
                })
            };
            assert_eq!(find(&table, 100), Lookup::Hit(0));
            writer.join().expect("writer");
            assert_eq!(find(&table, 101), Lookup::Missing);
        });
    }

    /// An existing key is found at every moment of a growth. A key that is inserted during the
    /// growth is found by every reader that has observed the insert.
    #[test]
    fn loom_growth_misses_nothing() {
        loom::model(|| {
            let old = Arc::new(Table::heap(2, 0));
            old.put(&old.candidates(100), 0);
            let put = Arc::new(AtomicU64::new(0));
            let writer = {
                let (old, put) = (Arc::clone(&old), Arc::clone(&put));
                thread::spawn(move || {
                    let next = Arc::new(Table::heap(3, 0));
                    old.set_next(Arc::clone(&next));
                    for index in 0..2 {
                        for slot in old.slots_of(index) {
                            next.put(&next.candidates(slot + 100), slot);
                        }
                        old.mark_moved(index);
                    }
                    next.put(&next.candidates(101), 1);
                    put.store(1, Ordering::Release);
                })
            };
            let known = put.load(Ordering::Acquire) == 1;
            if known {
                assert_eq!(find(&old, 101), Lookup::Hit(1));
            }
            assert_eq!(find(&old, 100), Lookup::Hit(0));
            writer.join().expect("writer");
            assert_eq!(find(&old, 100), Lookup::Hit(0));
            assert_eq!(find(&old, 101), Lookup::Hit(1));
        });
    }
}
