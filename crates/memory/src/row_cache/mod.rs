//! A set-associative cache of rows of one size, in a fixed amount of memory, without locks.
//!
//! A key belongs to one set, which is one cache line of keys and use counts. A lookup therefore
//! touches that line and the row, and both are prefetched. A general cache with an allocation and a
//! lock for each row takes longer for a hit than the network takes for the row.
//!
//! Each set is a seqlock. A reader that meets a writer counts a miss, and a writer that meets
//! another drops its row, so no thread ever waits.
//!
//! A full set admits only some new rows, each in place of its least used row, and counts fall only
//! slowly. The rows of a scan are never hit, so they replace each other and leave the hot rows
//! alone.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU8, AtomicU32, AtomicU64, fence};

use mneme_proto::mix64::mix64;
use zerocopy::FromZeros;

use crate::limits::{
    ROW_CACHE_ADMITTED_EVERY, ROW_CACHE_AGED_EVERY, ROW_CACHE_FIRST_SETS,
    ROW_CACHE_KEYS_PREFETCHED, ROW_CACHE_USES_MAX,
};
use crate::{ZeroedSlice, words};

/// Rows in one set: as many keys and counts as fit a cache line.
const WAYS: usize = 6;

/// A growing cache uses four times as many sets once a quarter of their ways is taken.
const GROWTH_BITS: u32 = 2;

/// The cache.
pub struct RowCache {
    sets: ZeroedSlice<Set>,
    /// The row of way `w` in set `s` is row `s * WAYS + w`, or the one that `places` has at that
    /// index. Rows are padded to whole words.
    rows: ZeroedSlice<AtomicU64>,
    /// Empty unless rows take their memory in order. `placed` is then the number of those rows.
    places: ZeroedSlice<[AtomicU32; WAYS]>,
    placed: AtomicU32,
    /// New rows go to the first `sets.len() >> shift` sets. Earlier ones stay where a larger shift
    /// has put them, up to `first_shift`.
    shift: AtomicU32,
    first_shift: u32,
    row_bytes: usize,
    /// Counts the rows that were offered. It seeds the random choices of an insertion.
    offered: AtomicU64,
}

#[derive(FromZeros)]
#[repr(C, align(64))]
struct Set {
    /// Odd while a key and its row are being replaced.
    sequence: AtomicU64,
    keys: [AtomicU64; WAYS],
    /// 0 for a free way, 1 for a new row, and one more for each hit. Ways are taken in order and
    /// never freed.
    uses: [AtomicU8; WAYS],
}

/// Where a key was found, and the sequence of its set at that time.
#[derive(Clone, Copy)]
struct Hit {
    set: usize,
    way: usize,
    sequence: u64,
}

impl std::fmt::Debug for RowCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "a cache of {} B", self.bytes())
    }
}

impl Set {
    #[inline]
    fn way_of(&self, key: u64) -> Option<usize> {
        // Compare without branches, because the processor could not predict them.
        let matches = |(way, k): (usize, &AtomicU64)| u32::from(k.load(Relaxed) == key) << way;
        let ways = self.keys.iter().enumerate().map(matches);
        let way = ways.fold(0, |all, bit| all | bit).trailing_zeros() as usize;
        (self.uses.get(way)?.load(Relaxed) > 0).then_some(way)
    }

    /// The way that a new row takes, if it is admitted.
    fn victim(&self, random: u64) -> Option<usize> {
        let uses = |way: &usize| self.uses[*way].load(Relaxed);
        if uses(&(WAYS - 1)) == 0 {
            return (0..WAYS).min_by_key(uses);
        }
        // Decay the use counts, so that rows that are no longer hot are eventually evicted.
        let aged = (random >> 8) % (ROW_CACHE_AGED_EVERY * WAYS as u64);
        if let Some(uses) = self.uses.get(aged as usize)
            && let used @ 2.. = uses.load(Relaxed)
        {
            uses.store(used - 1, Relaxed);
        }
        let ways = (0..WAYS).map(|step| ((random >> 48) as usize + step) % WAYS);
        let is_admitted = random.is_multiple_of(ROW_CACHE_ADMITTED_EVERY);
        is_admitted.then(|| ways.min_by_key(uses))?
    }
}

impl RowCache {
    /// The memory that holds `rows` rows.
    pub const fn bytes_for(rows: u64, row_bytes: usize) -> u64 {
        let set_bytes = (size_of::<Set>() + WAYS * words::padded(row_bytes)) as u64;
        rows.div_ceil(WAYS as u64).saturating_mul(set_bytes)
    }

    /// Creates an empty cache within `bytes`. Its memory is not touched until rows arrive, but a
    /// few rows are enough to touch all its huge pages. If the system refuses that much memory, the
    /// cache holds no rows.
    pub fn new(bytes: u64, row_bytes: usize) -> Self {
        Self::with_sets(
            (bytes / Self::bytes_for(1, row_bytes)) as usize,
            0,
            row_bytes,
        )
    }

    /// Like [`RowCache::new`], but rows and sets take memory only as rows arrive. A lookup touches
    /// more cache lines for that.
    pub(crate) fn growing(bytes: u64, row_bytes: usize) -> Self {
        let set_bytes = Self::bytes_for(1, row_bytes) + size_of::<[AtomicU32; WAYS]>() as u64;
        let count = (bytes / set_bytes).min(u64::from(u32::MAX) / WAYS as u64) as usize;
        Self::with_sets(count, count, row_bytes)
    }

    fn with_sets(count: usize, placed_sets: usize, row_bytes: usize) -> Self {
        let all = ZeroedSlice::new(count * WAYS * row_bytes.div_ceil(8)).and_then(|rows| {
            Ok((
                rows,
                ZeroedSlice::new(count)?,
                ZeroedSlice::new(placed_sets)?,
            ))
        });
        let (rows, sets, places) = all.unwrap_or_default();
        let growths = (places.len() / ROW_CACHE_FIRST_SETS).max(1).ilog2() / GROWTH_BITS;
        let first_shift = growths * GROWTH_BITS;
        Self {
            shift: AtomicU32::new(first_shift),
            first_shift,
            sets,
            rows,
            places,
            placed: AtomicU32::new(0),
            row_bytes,
            offered: AtomicU64::new(0),
        }
    }

    /// The memory that the cache takes when it is full.
    pub fn bytes(&self) -> u64 {
        self.sets.len() as u64 * Self::bytes_for(1, self.row_bytes)
            + size_of_val(&*self.places) as u64
    }

    /// Copies cached rows to `out`. `place` gives the key and the row number of each of
    /// `positions`. Returns the other positions in their order, whose rows in `out` may have been
    /// overwritten.
    #[inline]
    pub fn read<P: Copy>(
        &self,
        positions: &[P],
        place: impl Fn(P) -> (u64, usize),
        out: &mut [u8],
        mut on_hit: impl FnMut(usize),
    ) -> Vec<P> {
        if self.sets.is_empty() {
            return positions.to_vec();
        }
        let mut misses = Vec::with_capacity(positions.len());
        let mut hits = [None; ROW_CACHE_KEYS_PREFETCHED];
        let shift = self.shift.load(Relaxed);
        for positions in positions.chunks(ROW_CACHE_KEYS_PREFETCHED) {
            let keys = positions.iter().map(|at| place(*at).0);
            for key in keys.clone() {
                let set = self.set_of(key, shift);
                words::prefetch((&raw const self.sets[set]).cast(), 1);
                if let Some(places) = self.places.get(set) {
                    words::prefetch(places.as_ptr().cast(), size_of_val(places));
                }
            }
            for (key, hit) in keys.zip(&mut hits) {
                let mut shifts = (shift..self.first_shift + 1).step_by(GROWTH_BITS as usize);
                *hit = shifts.find_map(|shift| self.find(key, shift));
            }
            for (&position, hit) in positions.iter().zip(&hits) {
                let at = place(position).1;
                let row = &mut out[at * self.row_bytes..][..self.row_bytes];
                if hit.is_some_and(|hit| self.copy(hit, row)) {
                    on_hit(at)
                } else {
                    misses.push(position)
                }
            }
        }
        misses
    }

    /// Tries to cache rows by their keys. A full set may reject a row.
    pub fn insert<'a>(&self, rows: impl Iterator<Item = (u64, &'a [u8])>) {
        let count = rows.size_hint().1.unwrap_or(1) as u64;
        if self.sets.is_empty() || count == 0 {
            return;
        }
        for ((key, row), number) in rows.zip(self.offered.fetch_add(count, Relaxed)..) {
            self.offer(key, row, mix64(number));
        }
    }

    #[inline]
    fn set_of(&self, key: u64, shift: u32) -> usize {
        // Avoid the hash's upper bits: they choose the shard, and only remote shards are cached.
        let bits = mix64(key).rotate_left(32);
        ((u128::from(bits) * (self.sets.len() >> shift) as u128) >> 64) as usize
    }

    #[inline]
    fn row(&self, set: usize, way: usize) -> &[AtomicU64] {
        let words = self.row_bytes.div_ceil(8);
        let placed = self
            .places
            .get(set)
            .map(|at| at[way].load(Relaxed) as usize);
        &self.rows[placed.unwrap_or(set * WAYS + way) * words..][..words]
    }

    /// Looks for `key`, and prefetches its row.
    #[inline]
    fn find(&self, key: u64, shift: u32) -> Option<Hit> {
        let set = self.set_of(key, shift);
        let sequence = self.sets[set].sequence.load(Acquire);
        let way = self.sets[set].way_of(key)?;
        words::prefetch(self.row(set, way).as_ptr().cast(), self.row_bytes);
        let hit = Hit { set, way, sequence };
        sequence.is_multiple_of(2).then_some(hit)
    }

    /// Copies a row to `out`. Returns false if its set has changed since it was found (I-5).
    #[inline]
    fn copy(&self, hit: Hit, out: &mut [u8]) -> bool {
        let set = &self.sets[hit.set];
        let row = self.row(hit.set, hit.way);
        let (whole, rest) = out.as_chunks_mut::<8>();
        for (out, word) in whole.iter_mut().zip(row) {
            *out = word.load(Relaxed).to_ne_bytes();
        }
        if let Some(last) = row.get(whole.len()) {
            rest.copy_from_slice(&last.load(Relaxed).to_ne_bytes()[..rest.len()]);
        }
        fence(Acquire);
        if set.sequence.load(Relaxed) != hit.sequence {
            return false;
        }
        // Do not write a saturated count, so that threads can share a hot set's cache line. A race
        // may lose an increment, which is acceptable.
        if let used @ ..ROW_CACHE_USES_MAX = set.uses[hit.way].load(Relaxed) {
            set.uses[hit.way].store(used + 1, Relaxed);
        }
        true
    }

    fn offer(&self, key: u64, row: &[u8], random: u64) {
        let shift = self.shift.load(Relaxed);
        let at = self.set_of(key, shift);
        let set = &self.sets[at];
        let sequence = set.sequence.load(Acquire);
        if !sequence.is_multiple_of(2) || set.way_of(key).is_some() {
            return;
        }
        let Some(way) = set.victim(random) else {
            return;
        };
        let locked = set
            .sequence
            .compare_exchange(sequence, sequence + 1, Acquire, Relaxed);
        if locked.is_err() {
            return;
        }
        // A reader that sees any of the following stores also sees the odd sequence.
        fence(Release);
        if let Some(places) = self.places.get(at)
            && set.uses[way].load(Relaxed) == 0
        {
            let place = self.placed.fetch_add(1, Relaxed);
            places[way].store(place, Relaxed);
            if shift > 0 && place as usize >= (self.sets.len() >> (shift + GROWTH_BITS)) * WAYS {
                self.shift.fetch_min(shift - GROWTH_BITS, Relaxed);
            }
        }
        set.keys[way].store(key, Relaxed);
        set.uses[way].store(1, Relaxed);
        let words = self.row(at, way);
        let (whole, rest) = row.as_chunks::<8>();
        for (word, bytes) in words.iter().zip(whole) {
            word.store(u64::from_ne_bytes(*bytes), Relaxed);
        }
        if let Some(last) = words.get(whole.len()) {
            let mut bytes = [0; 8];
            bytes[..rest.len()].copy_from_slice(rest);
            last.store(u64::from_ne_bytes(bytes), Relaxed);
        }
        set.sequence.store(sequence + 2, Release);
    }
}

#[cfg(test)]
mod tests;
