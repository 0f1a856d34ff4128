//! A set-associative cache of rows of one size, in a fixed amount of memory.
//!
//! A key belongs to one set, which is one cache line of keys and use counts. A lookup therefore
//! touches that line and the row, and allocates nothing. A general cache with an allocation and a
//! lock for each row would take as long for a hit as the network takes for the row.
//!
//! A new row replaces the least used row of its set, and counts fall only slowly. The rows of a
//! scan are never hit, so they replace each other and leave the hot rows alone.

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{PoisonError, RwLock};

use mneme_proto::frame::Status;
use mneme_proto::mix64::mix64;

use crate::limits::{CACHE_AGED_EVERY, CACHE_STRIPES, CACHE_USES_MAX};
use crate::options::Out;

/// Rows in one set: as many keys and counts as fit a cache line.
const WAYS: usize = 7;

/// The cache. It is divided into stripes with a lock each, and a call takes each lock only once.
pub(super) struct RowCache {
    stripes: Box<[RwLock<Stripe>]>,
    sets_per_stripe: usize,
    row_bytes: usize,
}

struct Stripe {
    sets: Vec<Set>,
    /// The row of way `w` in set `s` is row `s * WAYS + w`.
    rows: Vec<u8>,
    inserted: u64,
}

#[derive(Default)]
#[repr(align(64))]
struct Set {
    keys: [u64; WAYS],
    /// 0 for a free way, 1 for a new row, and one more for each hit. Ways are taken in order and
    /// never freed.
    uses: [AtomicU8; WAYS],
}

/// A key of a call: its position, and its place in the cache.
#[derive(Clone, Copy, Default)]
struct Wanted {
    position: u32,
    stripe: u32,
    set: u32,
}

impl Set {
    fn way_of(&self, key: u64) -> Option<usize> {
        // Without branches, so that the processor loads the sets of several keys at a time.
        let ways = self.keys.iter().enumerate();
        let matches = ways.fold(0u32, |all, (way, k)| all | (u32::from(*k == key) << way));
        let way = matches.trailing_zeros() as usize;
        (self.uses.get(way)?.load(Ordering::Relaxed) > 0).then_some(way)
    }
}

impl RowCache {
    /// The memory that holds `rows` rows.
    pub(super) const fn bytes_for(rows: u64, row_bytes: usize) -> u64 {
        let set_bytes = (size_of::<Set>() + WAYS * row_bytes) as u64;
        rows.div_ceil(WAYS as u64).saturating_mul(set_bytes)
    }

    /// Creates an empty cache within `bytes`. The rows' memory is not touched until they arrive.
    pub(super) fn new(bytes: u64, row_bytes: usize) -> Self {
        let sets = (bytes / Self::bytes_for(1, row_bytes)) as usize;
        let stripes = sets.min(CACHE_STRIPES);
        let sets_per_stripe = sets / stripes.max(1);
        let stripe = |_| Stripe {
            sets: (0..sets_per_stripe).map(|_| Set::default()).collect(),
            rows: vec![0; sets_per_stripe * WAYS * row_bytes],
            inserted: 0,
        };
        Self {
            stripes: (0..stripes).map(stripe).map(RwLock::new).collect(),
            sets_per_stripe,
            row_bytes,
        }
    }

    /// The memory that the cache takes when it is full.
    pub(super) fn bytes(&self) -> u64 {
        (self.stripes.len() * self.sets_per_stripe) as u64 * Self::bytes_for(1, self.row_bytes)
    }

    /// Copies the cached rows of the keys at `positions` to `out`. Returns the other positions, in
    /// ascending order.
    pub(super) fn read(&self, keys: &[u64], positions: &[u32], out: &mut Out<'_>) -> Vec<u32> {
        if self.stripes.is_empty() {
            return positions.to_vec();
        }
        let (mut misses, mut ways, size) = (Vec::new(), Vec::new(), self.row_bytes);
        for group in self.by_stripe(keys, positions).chunk_by(same_stripe) {
            let stripe = self.stripes[group[0].stripe as usize].read();
            let stripe = stripe.unwrap_or_else(PoisonError::into_inner);
            let set_of = |wanted: &Wanted| &stripe.sets[wanted.set as usize];
            ways.clear();
            ways.extend(
                group
                    .iter()
                    .map(|w| set_of(w).way_of(keys[w.position as usize])),
            );
            for (wanted, way) in group.iter().zip(&ways) {
                let Some(way) = *way else {
                    misses.push(wanted.position);
                    continue;
                };
                // A hot row is not written to, so that threads can share its cache line. A
                // concurrent hit may be lost, which is acceptable.
                let uses = &set_of(wanted).uses[way];
                if let used @ ..CACHE_USES_MAX = uses.load(Ordering::Relaxed) {
                    uses.store(used + 1, Ordering::Relaxed);
                }
                let (from, to) = (wanted.set as usize * WAYS + way, wanted.position as usize);
                out.rows[to * size..][..size].copy_from_slice(&stripe.rows[from * size..][..size]);
                out.statuses[to] = Status::Found;
            }
        }
        misses.sort_unstable();
        misses
    }

    /// Stores the rows that were found at `positions` of `out`.
    pub(super) fn insert(&self, keys: &[u64], positions: &[u32], out: &Out<'_>) {
        if self.stripes.is_empty() {
            return;
        }
        for group in self.by_stripe(keys, positions).chunk_by(same_stripe) {
            let stripe = self.stripes[group[0].stripe as usize].write();
            let mut stripe = stripe.unwrap_or_else(PoisonError::into_inner);
            for wanted in group {
                let at = wanted.position as usize;
                if out.statuses[at] == Status::Found {
                    let row = &out.rows[at * self.row_bytes..][..self.row_bytes];
                    stripe.insert(wanted.set as usize, keys[at], row);
                }
            }
        }
    }

    /// Places the keys at `positions`, and orders them by stripe with a counting sort.
    fn by_stripe(&self, keys: &[u64], positions: &[u32]) -> Vec<Wanted> {
        let scaled = |bits: u64, count: usize| (((bits & 0xffff_ffff) * count as u64) >> 32) as u32;
        let place = |position: u32| {
            let mixed = mix64(keys[position as usize]);
            Wanted {
                position,
                stripe: scaled(mixed, self.stripes.len()),
                set: scaled(mixed >> 32, self.sets_per_stripe),
            }
        };
        let mut next = [0; CACHE_STRIPES];
        for &position in positions {
            next[place(position).stripe as usize] += 1;
        }
        let mut start = 0;
        for count in &mut next {
            start += std::mem::replace(count, start);
        }
        let mut sorted = vec![Wanted::default(); positions.len()];
        for wanted in positions.iter().copied().map(place) {
            let next = &mut next[wanted.stripe as usize];
            sorted[*next] = wanted;
            *next += 1;
        }
        sorted
    }
}

fn same_stripe(one: &Wanted, other: &Wanted) -> bool {
    one.stripe == other.stripe
}

impl Stripe {
    fn insert(&mut self, at: usize, key: u64, row: &[u8]) {
        let set = &mut self.sets[at];
        if set.way_of(key).is_some() {
            return;
        }
        self.inserted += 1;
        let (random, uses) = (mix64(self.inserted), &mut set.uses);
        // Rows that were hot once must lose their place some day.
        let aged = uses.get_mut((random % (CACHE_AGED_EVERY * WAYS as u64)) as usize);
        if let Some(used @ 2..) = aged.map(AtomicU8::get_mut) {
            *used -= 1;
        }
        // The first free way, or else any of the least used.
        let is_full = *uses[WAYS - 1].get_mut() > 0;
        let first = if is_full { (random >> 32) as usize } else { 0 };
        let ways = (0..WAYS).map(|step| (first + step) % WAYS);
        let least = ways.min_by_key(|way| uses[*way].load(Ordering::Relaxed));
        let way = least.expect("a set has ways");
        (set.keys[way], *uses[way].get_mut()) = (key, 1);
        self.rows[(at * WAYS + way) * row.len()..][..row.len()].copy_from_slice(row);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pulls `keys` through the cache from a table whose rows are their keys. Returns the hits.
    fn pull(cache: &RowCache, keys: impl IntoIterator<Item = u64>) -> usize {
        let keys: Vec<u64> = keys.into_iter().collect();
        let all: Vec<u32> = (0..keys.len() as u32).collect();
        let mut out = Out {
            rows: &mut vec![0xff; keys.len() * 8],
            statuses: &mut vec![Status::Missing; keys.len()],
            row_bytes: 8,
        };
        let misses = cache.read(&keys, &all, &mut out);
        for at in misses.iter().map(|at| *at as usize) {
            out.rows[at * 8..][..8].copy_from_slice(&keys[at].to_le_bytes());
            out.statuses[at] = Status::Found;
        }
        cache.insert(&keys, &misses, &out);
        assert_eq!(out.rows, zerocopy::IntoBytes::as_bytes(&keys[..]));
        assert!(out.statuses.iter().all(|status| *status == Status::Found));
        keys.len() - misses.len()
    }

    /// I-5: a hit is the asked key's row, whatever was replaced meanwhile and however small the
    /// cache is.
    #[test]
    fn hits_are_exact_and_memory_is_bounded() {
        for bytes in [0, 119, 120, 1000, 100_000] {
            let cache = RowCache::new(bytes, 8);
            assert!(cache.bytes() <= bytes);
            let draw = |call: u64| (0..100).map(move |at| mix64(call * 100 + at) % (1 + 9 * at));
            let hits: usize = (0..50).map(|call| pull(&cache, draw(call))).sum();
            assert_eq!(hits > 0, bytes >= 120, "{bytes} B");
        }
    }

    #[test]
    fn a_scan_leaves_hot_rows_alone_and_new_hot_rows_replace_them() {
        let cache = RowCache::new(RowCache::bytes_for(3584, 8), 8);
        for _ in 0..8 {
            pull(&cache, 0..1000);
        }
        pull(&cache, 1_000_000..1_040_000);
        assert!(pull(&cache, 0..1000) > 980);

        for _ in 0..8 {
            pull(&cache, 0..4000);
        }
        let rounds = (0..200).position(|_| pull(&cache, 10_000..12_000) > 1600);
        assert!(rounds.is_some());
    }
}
