//! The index of one shard: its current table, the spill map, and growth in small steps.
//!
//! Growth goes through three phases, a bounded step of each with every insert: *populating* the
//! next table's memory; *moving* bucket after bucket into it (an insert or delete first moves its
//! own two buckets, so that a key of a moved bucket stands in the next table only); *respilling*,
//! which tries the keys of the spill map again. Readers go through the old table until the new one
//! is published; the old one's memory is given back, an extent at a time, when its last reader has
//! let go (I-6).

use std::mem;
use std::sync::{Arc, PoisonError, RwLock};

use arc_swap::ArcSwapOption;
use rustc_hash::FxHashMap;

use crate::index::{Lookup, Table};
use crate::layout::plan;
use crate::limits::{
    BUCKETS_MAX, EXTENT_BYTES, GROWTH_INSERTS_PER_BUCKET, GROWTH_INSERTS_PER_EXTENT,
    GROWTH_INSERTS_PER_PIECE, INDEX_FILE_OFFSET, INDEX_LOAD_GROWING_PERCENT, INDEX_LOAD_PERCENT,
    PIECE_BYTES,
};
use crate::pool::huge::{Gathered, SmallPages};
use crate::pool::region::Region;
use crate::pool::span::Piece;
use crate::pool::{Pool, PoolError, Taken};

/// What readers see of the index.
#[derive(Debug, Default)]
pub(crate) struct Index {
    /// `None` before the first row.
    table: ArcSwapOption<Table>,
    /// Keys that found no room in either bucket. Only readers of a bucket with the flag come here.
    spill: RwLock<FxHashMap<u64, u64>>,
}

impl Index {
    /// The table that lookups start from. Holding the guard keeps it and its successors alive.
    pub(crate) fn table(&self) -> arc_swap::Guard<Option<Arc<Table>>> {
        self.table.load()
    }

    /// Looks `key` up from `table` on; `check` as in [`Table::find`].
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
                let spill = self.spill.read().unwrap_or_else(PoisonError::into_inner);
                if let Some(slot) = spill.get(&key)
                    && let Some(hit) = check(*slot)
                {
                    return Some(hit);
                }
                // It may have left the map for a table since we looked there; it does not leave
                // a table for the map.
                match table.find(key, check) {
                    Lookup::Hit(hit) => Some(hit),
                    Lookup::Missing | Lookup::Spilled => None,
                }
            }
        }
    }
}

/// What growth asks of the slab: whose row stands in a slot that the index names.
pub(crate) trait SlotKeys {
    /// The key in a slot.
    fn key(&self, slot: u64) -> u64;

    /// Asks the processor for it.
    fn prefetch(&self, slot: u64);
}

/// The one writer of an index.
#[derive(Debug)]
pub(crate) struct IndexWriter {
    shared: Arc<Index>,
    table: Option<Arc<Table>>,
    growth: Growth,
    /// Tables that readers may still be in, or whose memory is being given back.
    retired: Vec<Arc<Table>>,
    gathered: Gathered,
    seed: u64,
    entries: u64,
    /// Inserts ever: they set the pace of growth.
    inserts: u64,
    next_offset: u64,
}

#[derive(Debug)]
enum Growth {
    Resting,
    Populating(Piece),
    Moving { next: Arc<Table>, cursor: u64 },
    Respilling { next: Arc<Table>, keys: Vec<u64> },
}

impl IndexWriter {
    /// An empty index without memory. `seed` makes the table's own hash.
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            shared: Arc::default(),
            table: None,
            growth: Growth::Resting,
            retired: Vec::new(),
            gathered: Gathered::default(),
            seed,
            entries: 0,
            inserts: 0,
            next_offset: INDEX_FILE_OFFSET,
        }
    }

    pub(crate) fn shared(&self) -> &Arc<Index> {
        &self.shared
    }

    /// Keys in the index.
    pub(crate) const fn len(&self) -> u64 {
        self.entries
    }

    /// Bytes of its tables, those that are growing or not yet let go of included.
    pub(crate) fn bytes(&self) -> u64 {
        let table = |t: &Arc<Table>| t.extent().1;
        let growing = match &self.growth {
            Growth::Resting => 0,
            Growth::Populating(piece) => piece.bytes(),
            Growth::Moving { next, .. } | Growth::Respilling { next, .. } => table(next),
        };
        growing
            + self
                .table
                .iter()
                .chain(&self.retired)
                .map(table)
                .sum::<u64>()
    }

    /// Extents of an index that has grown, `most` bytes at most, which stand in small pages; each
    /// is given once.
    pub(crate) fn small_pages(&mut self, most: u64) -> Option<SmallPages> {
        match (&self.growth, &self.table) {
            (Growth::Resting, Some(table)) => table.small_pages(&mut self.gathered, most),
            _ => None,
        }
    }

    /// Whether a growth is under way or the memory of a table that grew is still there.
    pub(crate) fn is_growing(&self) -> bool {
        !self.is_resting() || !self.retired.is_empty()
    }

    /// Whether all that may be left of a growth is memory to be given back.
    pub(crate) const fn is_resting(&self) -> bool {
        matches!(self.growth, Growth::Resting)
    }

    /// Where the current table stands in the region's file, and its bytes.
    pub(crate) fn extent(&self) -> (u64, u64) {
        self.table.as_ref().map_or((0, 0), |table| table.extent())
    }

    /// Bytes that must be taken before `more` keys can be inserted; 0 if there is room.
    pub(crate) fn asks(&self, more: u64, pool: &Pool) -> Result<u64, PoolError> {
        let need = self.entries + more;
        let room = match (&self.table, &self.growth) {
            (None, _) => 0,
            (Some(table), Growth::Resting) => table.capacity() * INDEX_LOAD_PERCENT / 100,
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
            return Err(PoolError::TooLarge {
                what: "keys in one shard",
                asked: need,
                limit,
            });
        }
        Ok(pool.rounded(plan::index_bytes(need)))
    }

    /// Begins to grow into memory that [`IndexWriter::asks`] asked for. The last growth has ended.
    pub(crate) fn grow(&mut self, region: &Arc<Region>, taken: Taken) -> Result<(), PoolError> {
        assert!(self.is_resting(), "one growth at a time");
        self.give_all_back();
        let bytes = taken.bytes();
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
            Growth::Resting => {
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
        self.growth = match mem::replace(&mut self.growth, Growth::Resting) {
            Growth::Resting => Growth::Resting,
            Growth::Populating(piece) => {
                let next = Arc::new(Table::mapped(piece, self.seed));
                let table = self.table.as_ref().expect("a table that grows is there");
                table.set_next(Arc::clone(&next));
                Growth::Moving { next, cursor: 0 }
            }
            Growth::Moving { next, .. } => {
                let spill = self
                    .shared
                    .spill
                    .read()
                    .unwrap_or_else(PoisonError::into_inner);
                let keys = spill.keys().copied().collect();
                Growth::Respilling { next, keys }
            }
            Growth::Respilling { next, .. } => {
                // Every key stands in the next table or is flagged there.
                self.shared.table.store(Some(Arc::clone(&next)));
                self.retired.extend(self.table.replace(next));
                self.gathered = Gathered::default();
                Growth::Resting
            }
        };
    }

    /// Gives an extent back of a table that no reader is in any more; false when there is none. All
    /// of it at once would take milliseconds, of the system's and of every reader's.
    fn give_back(&mut self) -> bool {
        let left = self
            .retired
            .iter_mut()
            .enumerate()
            .find_map(|(at, table)| Some((at, Arc::get_mut(table)?)));
        let Some((at, table)) = left else {
            return false;
        };
        if !table.give_back_last(EXTENT_BYTES) {
            self.retired.remove(at);
        }
        true
    }

    /// Gives back whatever readers have let go of; false when there was nothing.
    pub(crate) fn give_all_back(&mut self) -> bool {
        let any = self.give_back();
        while self.give_back() {}
        any
    }

    /// Moves the keys of an old bucket into the next table, then sends its readers on.
    fn move_bucket(&self, bucket: u64, keys: &impl SlotKeys) {
        let (Some(table), Growth::Moving { next, .. }) = (&self.table, &self.growth) else {
            return;
        };
        if table.is_moved(bucket) {
            return;
        }
        // A place is two cache misses: those of all keys are waited for together.
        for slot in table.slots_of(bucket) {
            next.prefetch(&next.place(keys.key(slot)));
        }
        for slot in table.slots_of(bucket) {
            self.put(next, keys.key(slot), slot);
        }
        table.mark_moved(bucket);
    }

    /// Tries a spilled key again in the table that will be current.
    fn respill(&self, next: &Table, key: u64) {
        let mut spill = self
            .shared
            .spill
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        let Some(slot) = spill.get(&key).copied() else {
            return;
        };
        let place = next.place(key);
        if next.put(&place, slot) {
            // Entered before it is taken out, so that no reader finds it in neither.
            spill.remove(&key);
        } else {
            next.mark_spilled(&place);
        }
    }

    /// Enters a key into a table, or into the spill map.
    fn put(&self, table: &Table, key: u64, slot: u64) {
        let place = table.place(key);
        if !table.put(&place, slot) {
            let mut spill = self
                .shared
                .spill
                .write()
                .unwrap_or_else(PoisonError::into_inner);
            spill.insert(key, slot);
            table.mark_spilled(&place);
        }
    }

    /// The table that holds `key` from now on, its buckets having been moved if they must.
    fn home(&self, key: u64, keys: &impl SlotKeys) -> Option<Arc<Table>> {
        let table = self.table.as_ref()?;
        match &self.growth {
            Growth::Resting | Growth::Populating(_) => Some(Arc::clone(table)),
            Growth::Moving { next, .. } => {
                for bucket in table.place(key).buckets {
                    self.move_bucket(bucket, keys);
                }
                Some(Arc::clone(next))
            }
            Growth::Respilling { next, .. } => Some(Arc::clone(next)),
        }
    }

    /// Enters a key that is not in the index, and goes on with growth. Room was asked for.
    pub(crate) fn insert(&mut self, key: u64, slot: u64, keys: &impl SlotKeys) {
        let inserts_per_step = match &self.growth {
            Growth::Resting => GROWTH_INSERTS_PER_EXTENT,
            // Huge pages and devices populate an extent at a time.
            Growth::Populating(piece) if piece.span().page_bytes() == EXTENT_BYTES => {
                GROWTH_INSERTS_PER_EXTENT
            }
            Growth::Populating(_) => GROWTH_INSERTS_PER_PIECE,
            Growth::Moving { .. } | Growth::Respilling { .. } => GROWTH_INSERTS_PER_BUCKET,
        };
        self.inserts += 1;
        if self.inserts.is_multiple_of(inserts_per_step) {
            // A step that fails leaves the growth where it was, to be tried again: the table that
            // is there takes the key, or the spill map does, since the push may be acknowledged
            // already.
            let _ = self.step(keys);
        }
        self.enter(key, slot, keys);
        self.entries += 1;
    }

    fn enter(&self, key: u64, slot: u64, keys: &impl SlotKeys) {
        if let (Growth::Moving { next, .. }, Some(table)) = (&self.growth, &self.table) {
            let place = table.place(key);
            // One bucket that has moved sends readers on.
            if place.buckets.iter().any(|bucket| table.is_moved(*bucket)) {
                return self.put(next, key, slot);
            }
            // Else the key may stand in the old table until a bucket's turn comes.
            if table.put(&place, slot) {
                return;
            }
        }
        let home = self.home(key, keys);
        let home = home.expect("room was asked for, so there is a table");
        self.put(&home, key, slot);
    }

    /// Takes a key out of the index; it stands there with `slot`.
    pub(crate) fn remove(&mut self, key: u64, slot: u64, keys: &impl SlotKeys) {
        let Some(home) = self.home(key, keys) else {
            return;
        };
        if !home.remove(&home.place(key), slot) {
            let mut spill = self
                .shared
                .spill
                .write()
                .unwrap_or_else(PoisonError::into_inner);
            spill.remove(&key);
        }
        self.entries -= 1;
    }
}
