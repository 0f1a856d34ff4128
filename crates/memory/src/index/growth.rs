//! The index of one shard: its current hash table, the *spill map* for keys whose two buckets are
//! full, and growth in small steps.
//!
//! Growth has three phases, and inserts advance it in bounded steps:
//!
//! 1. *Populating* allocates the next table's memory.
//! 2. *Moving* copies bucket after bucket into the next table. An insert or delete first moves its
//!    own two buckets, so that a key of a moved bucket is in the next table only.
//! 3. *Respilling* tries to enter the keys of the spill map into the next table.
//!
//! Readers start at the old table until the new one is published. The old table's memory is freed,
//! an extent at a time, after its last reader has dropped it (I-6).

use std::mem;
use std::sync::{Arc, RwLock};

use arc_swap::ArcSwapOption;
use mneme_host::sync::{read_lock, write_lock};
use rustc_hash::FxHashMap;

use crate::index::{Lookup, Table};
use crate::layout::plan;
use crate::limits::{
    BUCKETS_MAX, EXTENT_BYTES, GROWTH_INSERTS_PER_BUCKET, GROWTH_INSERTS_PER_EXTENT,
    GROWTH_INSERTS_PER_PIECE, INDEX_FILE_OFFSET, INDEX_LOAD_GROWING_PERCENT, INDEX_LOAD_PERCENT,
    PIECE_BYTES,
};
use crate::pool::huge::{CollapseCursor, SmallPages};
use crate::pool::region::Region;
use crate::pool::span::Piece;
use crate::pool::{Pool, PoolError, Reservation};

/// What readers see of the index.
#[derive(Debug, Default)]
pub(crate) struct Index {
    /// `None` before the first row.
    table: ArcSwapOption<Table>,
    /// Keys for which both buckets were full. Readers look here only if a bucket is flagged.
    spill: RwLock<FxHashMap<u64, u64>>,
}

impl Index {
    /// The table that lookups start from. Holding the guard keeps it and its successors alive.
    pub(crate) fn table(&self) -> arc_swap::Guard<Option<Arc<Table>>> {
        self.table.load()
    }

    /// Looks `key` up, starting at `table`. `check` is as in [`Table::find`].
    pub(crate) fn find<T>(
        &self,
        table: &Table,
        key: u64,
        check: &mut impl FnMut(u64) -> Option<T>,
    ) -> Option<T> {
        match table.find(key, check) {
            Lookup::Hit(hit) => Some(hit),
            Lookup::Missing => None,
            Lookup::Spilled => {
                let spill = read_lock(&self.spill);
                if let Some(slot) = spill.get(&key)
                    && let Some(hit) = check(*slot)
                {
                    return Some(hit);
                }
                // The key may have moved from the map into a table since the first lookup. Keys
                // never move in the other direction.
                match table.find(key, check) {
                    Lookup::Hit(hit) => Some(hit),
                    Lookup::Missing | Lookup::Spilled => None,
                }
            }
        }
    }
}

/// Gives the index access to the keys in the slab, which it needs to rehash them when it grows.
pub(crate) trait SlotKeys {
    /// The key in a slot.
    fn key(&self, slot: u64) -> u64;

    /// Prefetches the key in a slot.
    fn prefetch(&self, slot: u64);
}

/// The one writer of an index.
#[derive(Debug, Default)]
pub(crate) struct IndexWriter {
    shared: Arc<Index>,
    table: Option<Arc<Table>>,
    growth: Growth,
    /// Old tables that may still have readers, or whose memory is being freed.
    retired: Vec<Arc<Table>>,
    gathered: CollapseCursor,
    seed: u64,
    entries: u64,
    /// The total number of inserts, which paces the growth.
    inserts: u64,
    next_offset: u64,
}

#[derive(Debug, Default)]
enum Growth {
    #[default]
    Idle,
    Populating(Piece),
    Moving {
        next: Arc<Table>,
        cursor: u64,
    },
    Respilling {
        next: Arc<Table>,
        keys: Vec<u64>,
    },
}

impl IndexWriter {
    /// Creates an empty index without memory. `seed` is the seed of its hash function.
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            seed,
            next_offset: INDEX_FILE_OFFSET,
            ..Self::default()
        }
    }

    pub(crate) fn shared(&self) -> &Arc<Index> {
        &self.shared
    }

    /// The table that lookups start from. Only this writer replaces it, so it needs no guard.
    pub(crate) fn table(&self) -> Option<&Table> {
        self.table.as_deref()
    }

    /// Keys in the index.
    pub(crate) const fn len(&self) -> u64 {
        self.entries
    }

    /// The size of all tables in bytes, including the next one and retired ones.
    pub(crate) fn bytes(&self) -> u64 {
        let table = |t: &Arc<Table>| t.extent().1;
        let growing = match &self.growth {
            Growth::Idle => 0,
            Growth::Populating(piece) => piece.bytes(),
            Growth::Moving { next, .. } | Growth::Respilling { next, .. } => table(next),
        };
        let tables = self.table.iter().chain(&self.retired);
        growing + tables.map(table).sum::<u64>()
    }

    /// Returns up to `most` bytes of the current table that still use small pages. Each extent is
    /// returned once, and none while the index grows.
    pub(crate) fn small_pages(&mut self, most: u64) -> Option<SmallPages> {
        let piece = self.table.as_ref().filter(|_| self.is_idle())?.piece()?;
        self.gathered.next(piece.span(), piece.bytes(), most)
    }

    /// Whether growth is under way, or an old table still has memory.
    pub(crate) fn is_growing(&self) -> bool {
        !self.is_idle() || !self.retired.is_empty()
    }

    /// Whether no growth is under way. An old table may still have memory.
    pub(crate) const fn is_idle(&self) -> bool {
        matches!(self.growth, Growth::Idle)
    }

    /// The offset of the current table in the region's file, and its size in bytes.
    pub(crate) fn extent(&self) -> (u64, u64) {
        self.table.as_ref().map_or((0, 0), |table| table.extent())
    }

    /// The bytes to take from the pool before `more` keys can be inserted; 0 if they fit already.
    pub(crate) fn bytes_needed(&self, more: u64, pool: &Pool) -> Result<u64, PoolError> {
        let need = self.entries + more;
        let room = match (&self.table, &self.growth) {
            (None, _) => 0,
            (Some(table), Growth::Idle) => table.capacity() * INDEX_LOAD_PERCENT / 100,
            (_, Growth::Populating(piece)) => {
                plan::rows_at_load(piece.bytes(), INDEX_LOAD_GROWING_PERCENT)
            }
            (_, Growth::Moving { next, .. } | Growth::Respilling { next, .. }) => {
                next.capacity() * INDEX_LOAD_GROWING_PERCENT / 100
            }
        };
        if need <= room {
            return Ok(0);
        }
        let limit = plan::rows_at_load(BUCKETS_MAX * 64, INDEX_LOAD_PERCENT);
        if need > limit {
            return Err(PoolError::too_large("keys in one shard", need, limit));
        }
        Ok(pool.rounded(plan::index_bytes(need)))
    }

    /// Starts to grow into `taken`, whose size [`IndexWriter::bytes_needed`] computed. The previous
    /// growth must have ended.
    pub(crate) fn grow(
        &mut self,
        region: &Arc<Region>,
        taken: Reservation,
    ) -> Result<(), PoolError> {
        assert!(self.is_idle(), "one growth at a time");
        self.free_retired();
        let bytes = taken.bytes();
        if bytes >= EXTENT_BYTES {
            // Only aligned extents can become huge pages.
            self.next_offset = self.next_offset.next_multiple_of(EXTENT_BYTES);
        }
        let mut piece = Piece::map(region, self.next_offset, taken)?;
        self.next_offset += bytes;
        if self.table.is_none() {
            piece.populate_step(u64::MAX)?;
            let table = Arc::new(Table::mapped(piece, self.seed));
            self.shared.table.store(Some(Arc::clone(&table)));
            self.table = Some(table);
        } else {
            self.growth = Growth::Populating(piece);
        }
        Ok(())
    }

    /// One bounded step of growth, if there is any.
    pub(crate) fn step(&mut self, keys: &impl SlotKeys) -> Result<(), PoolError> {
        match &mut self.growth {
            Growth::Idle => {
                self.give_back();
                return Ok(());
            }
            Growth::Populating(piece) => {
                let step = PIECE_BYTES.max(piece.span().page_bytes());
                if !piece.populate_step(step)? {
                    return Ok(());
                }
            }
            Growth::Moving { cursor, .. } => {
                let bucket = *cursor;
                *cursor += 1;
                let table = self.table.as_ref().expect("a table that grows is there");
                let more = *cursor < table.count();
                if more {
                    table.slots_of(*cursor).for_each(|s| keys.prefetch(s));
                }
                self.move_bucket(bucket, keys);
                if more {
                    return Ok(());
                }
            }
            Growth::Respilling { next, keys: left } => {
                let next = Arc::clone(next);
                if let Some(key) = left.pop() {
                    self.respill(&next, key);
                    return Ok(());
                }
            }
        }
        self.next_phase();
        Ok(())
    }

    fn next_phase(&mut self) {
        self.growth = match mem::replace(&mut self.growth, Growth::Idle) {
            Growth::Idle => Growth::Idle,
            Growth::Populating(piece) => {
                let next = Arc::new(Table::mapped(piece, self.seed));
                let table = self.table.as_ref().expect("a table that grows is there");
                table.set_next(Arc::clone(&next));
                Growth::Moving { next, cursor: 0 }
            }
            Growth::Moving { next, .. } => {
                let spill = read_lock(&self.shared.spill);
                let keys = spill.keys().copied().collect();
                Growth::Respilling { next, keys }
            }
            Growth::Respilling { next, .. } => {
                // Every key is in the next table, or is flagged as spilled there.
                self.shared.table.store(Some(Arc::clone(&next)));
                self.retired.extend(self.table.replace(next));
                self.gathered = CollapseCursor::default();
                Growth::Idle
            }
        };
    }

    /// Frees one extent of a retired table without readers. Returns false if there is no such
    /// table. Freeing a whole table at once would stall the system and every reader for
    /// milliseconds.
    fn give_back(&mut self) -> bool {
        for (at, table) in self.retired.iter_mut().enumerate() {
            if let Some(table) = Arc::get_mut(table) {
                if !table.free_tail(EXTENT_BYTES) {
                    self.retired.remove(at);
                }
                return true;
            }
        }
        false
    }

    /// Frees all retired tables without readers. Returns false if there were none.
    pub(crate) fn free_retired(&mut self) -> bool {
        let any = self.give_back();
        while self.give_back() {}
        any
    }

    /// Copies the keys of an old bucket into the next table, then flags the bucket as moved.
    fn move_bucket(&self, bucket: u64, keys: &impl SlotKeys) {
        let (Some(table), Growth::Moving { next, .. }) = (&self.table, &self.growth) else {
            return;
        };
        if table.is_moved(bucket) {
            return;
        }
        // Each key costs two cache misses. Prefetching lets those of all keys overlap.
        for slot in table.slots_of(bucket) {
            next.prefetch(&next.candidates(keys.key(slot)));
        }
        for slot in table.slots_of(bucket) {
            self.put(next, keys.key(slot), slot);
        }
        table.mark_moved(bucket);
    }

    /// Tries to move a key from the spill map into the next table.
    fn respill(&self, next: &Table, key: u64) {
        let mut spill = write_lock(&self.shared.spill);
        let Some(slot) = spill.get(&key).copied() else {
            return;
        };
        let candidates = next.candidates(key);
        if next.put(&candidates, slot) {
            // The key is in the table before it leaves the map, so readers always find it.
            spill.remove(&key);
        } else {
            next.mark_spilled(&candidates);
        }
    }

    /// Enters a key into a table, or into the spill map.
    fn put(&self, table: &Table, key: u64, slot: u64) {
        let candidates = table.candidates(key);
        if !table.put(&candidates, slot) {
            let mut spill = write_lock(&self.shared.spill);
            spill.insert(key, slot);
            table.mark_spilled(&candidates);
        }
    }

    /// The table that holds `key` from now on. Moves the key's buckets first if necessary.
    fn table_for(&self, key: u64, keys: &impl SlotKeys) -> Option<Arc<Table>> {
        let table = self.table.as_ref()?;
        match &self.growth {
            Growth::Idle | Growth::Populating(_) => Some(Arc::clone(table)),
            Growth::Moving { next, .. } => {
                for bucket in table.candidates(key).buckets {
                    self.move_bucket(bucket, keys);
                }
                Some(Arc::clone(next))
            }
            Growth::Respilling { next, .. } => Some(Arc::clone(next)),
        }
    }

    /// Inserts a key that is not in the index, and advances the growth. The caller must have
    /// reserved capacity.
    pub(crate) fn insert(&mut self, key: u64, slot: u64, keys: &impl SlotKeys) {
        let inserts_per_step = match &self.growth {
            Growth::Idle => GROWTH_INSERTS_PER_EXTENT,
            // Huge pages and devices populate an extent at a time.
            Growth::Populating(piece) if piece.span().page_bytes() == EXTENT_BYTES => {
                GROWTH_INSERTS_PER_EXTENT
            }
            // Grow at every insert, or a small table would overflow before its successor is ready.
            Growth::Populating(piece) if piece.bytes() <= PIECE_BYTES => 1,
            Growth::Populating(_) => GROWTH_INSERTS_PER_PIECE,
            Growth::Moving { .. } | Growth::Respilling { .. } => GROWTH_INSERTS_PER_BUCKET,
        };
        self.inserts += 1;
        if self.inserts.is_multiple_of(inserts_per_step) {
            // A failed step is retried by a later insert. This insert must not fail, because the
            // push may be acknowledged already: the key goes into the current table or the spill
            // map.
            let _ = self.step(keys);
        }
        self.enter(key, slot, keys);
        self.entries += 1;
    }

    fn enter(&self, key: u64, slot: u64, keys: &impl SlotKeys) {
        if let (Growth::Moving { next, .. }, Some(table)) = (&self.growth, &self.table) {
            let candidates = table.candidates(key);
            // If either bucket has moved, readers continue in the next table.
            if candidates
                .buckets
                .iter()
                .any(|bucket| table.is_moved(*bucket))
            {
                return self.put(next, key, slot);
            }
            // Otherwise the key can stay in the old table until its bucket is moved.
            if table.put(&candidates, slot) {
                return;
            }
        }
        let home = self.table_for(key, keys);
        let home = home.expect("room was asked for, so there is a table");
        self.put(&home, key, slot);
    }

    /// Removes a key, whose entry points to `slot`, from the index.
    pub(crate) fn remove(&mut self, key: u64, slot: u64, keys: &impl SlotKeys) {
        let Some(home) = self.table_for(key, keys) else {
            return;
        };
        if !home.remove(&home.candidates(key), slot) {
            let mut spill = write_lock(&self.shared.spill);
            spill.remove(&key);
        }
        self.entries -= 1;
    }
}
