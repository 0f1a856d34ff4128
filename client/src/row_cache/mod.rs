//! The cache of hot rows of sealed tables. A sealed version never changes, so hits are exact.
//!
//! Each table has a cache of one generation, and a pull uses it only with a map of that generation
//! (I-8). Hits are valid only within [`ROW_CACHE_LEASE`] of a pull that a node answered for the
//! generation, which confirms the grant too (I-7, I-13). When half of that time has passed, the
//! next pull sends at least one key to a node.
//!
//! The tables of a client share its `cache_bytes` equally, except that a small dense table takes
//! only what it needs. A share shrinks when a table comes, and grows again after one has gone.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use arc_swap::ArcSwapOption;
use mneme_host::sync::lock;
use mneme_memory::RowCache;
use mneme_proto::bundle::WEIGHTS;
use mneme_proto::frame::Status;
use mneme_proto::ids::TableGeneration;
use mneme_proto::map::TableState;
use mneme_proto::schema::TableKind;

use crate::limits::{ROW_CACHE_LEASE, ROW_CACHE_REVIEWED_EVERY};
use crate::options::Out;
use crate::router::Router;

/// Statistics of a client's row cache.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct CacheStats {
    /// Keys whose rows came from the cache.
    pub hits: u64,
    /// Keys of sealed tables that the cache did not answer. Rows that were read in place count as
    /// neither.
    pub misses: u64,
    /// The memory that the caches of the open tables take when they are full.
    pub bytes: u64,
}

/// The caches of all tables of a client.
#[derive(Debug, Default)]
pub(crate) struct RowCaches {
    bytes: u64,
    /// The tables that use the cache, each with the most bytes that it could fill.
    tables: Mutex<Vec<(Weak<Slot>, u64)>>,
    /// The number of times that a table without a share has asked for one.
    arrivals: AtomicU64,
    hits: AtomicU64,
    misses: AtomicU64,
}

/// Holds the cache of a table's current generation. Another table may empty it to take its share.
type Slot = ArcSwapOption<Version>;

/// One table's part of the cache.
#[derive(Debug)]
pub(crate) struct TableCache {
    all: Arc<RowCaches>,
    slot: Arc<Slot>,
}

/// The cached rows of one generation.
struct Version {
    generation: TableGeneration,
    rows: RowCache,
    /// Until when hits are valid, on the lease clock.
    valid_until_ns: AtomicU64,
    /// The bytes that it was allotted.
    share: u64,
    /// When its share is next reviewed, and the `arrivals` at the last review.
    review_ns: AtomicU64,
    arrivals: AtomicU64,
}

/// The result of one pull's lookup in the row cache.
#[derive(Debug)]
pub(crate) struct Lookup {
    version: Arc<Version>,
    /// The positions that the cache was asked for, and those that it left to the nodes.
    asked: Vec<u32>,
    misses: Vec<u32>,
    /// When the rows had been copied. The pull's frames are sent later.
    read_ns: u64,
    /// Whether the pull must get an answer from a node. An RDMA READ does not count as an answer.
    pub(crate) must_confirm: bool,
}

impl RowCaches {
    pub(crate) fn new(bytes: u64) -> Arc<Self> {
        Arc::new(Self {
            bytes,
            ..Self::default()
        })
    }

    pub(crate) const fn is_on(&self) -> bool {
        self.bytes > 0
    }

    pub(crate) fn stats(&self) -> CacheStats {
        let bytes = |(slot, _): &(Weak<Slot>, u64)| Some(slot.upgrade()?.load_full()?.rows.bytes());
        CacheStats {
            hits: self.hits.load(Ordering::Relaxed),
            misses: self.misses.load(Ordering::Relaxed),
            bytes: lock(&self.tables).iter().filter_map(bytes).sum(),
        }
    }

    /// Returns the cache in `slot`, after creating an empty one if the table's version has changed.
    /// Other tables' caches that exceed their new memory share are dropped until their next pull.
    fn allot(&self, slot: &Arc<Slot>, router: &Router) -> Arc<Version> {
        let mut tables = lock(&self.tables);
        if let Some(made) = slot
            .load_full()
            .filter(|v| v.generation == router.generation)
        {
            return made;
        }
        let row_bytes = router.spec.row_bytes() as usize;
        let wanted = match router.spec.kind {
            // Twice the rows, because keys do not spread evenly over the associative sets.
            TableKind::Dense { rows } => RowCache::bytes_for(rows.saturating_mul(2), row_bytes),
            TableKind::Hashed => u64::MAX,
        };
        let own = Arc::downgrade(slot);
        let is_new = tables.iter().all(|(other, _)| !other.ptr_eq(&own));
        self.arrivals.fetch_add(is_new.into(), Ordering::Relaxed);
        tables.retain(|(other, _)| !other.ptr_eq(&own));
        tables.push((own, wanted));
        let share = self.share(&mut tables);
        for other in tables.iter().filter_map(|(other, _)| other.upgrade()) {
            if other
                .load()
                .as_ref()
                .is_some_and(|v| v.rows.bytes() > share)
            {
                other.store(None);
            }
        }
        let made = Arc::new(Version {
            generation: router.generation,
            rows: RowCache::new(share.min(wanted), row_bytes),
            valid_until_ns: AtomicU64::new(0),
            share: share.min(wanted),
            review_ns: AtomicU64::new(0),
            arrivals: AtomicU64::new(0),
        });
        if made.rows.bytes() == 0 && share.min(wanted) >= RowCache::bytes_for(1, row_bytes) {
            tracing::warn!("no memory for the row cache: lower `cache_bytes`");
        }
        slot.store(Some(made.clone()));
        made
    }

    /// Forgets the tables that were closed, and returns the largest share of the others.
    fn share(&self, tables: &mut Vec<(Weak<Slot>, u64)>) -> u64 {
        tables.retain(|(slot, _)| slot.strong_count() > 0);
        let wanted = tables.iter().map(|(_, wanted)| *wanted);
        fair_share(self.bytes, wanted.collect())
    }

    /// Drops the cache in `slot` until its next pull, if its share has grown by more than a
    /// sixteenth and no table has come since the last review.
    #[cold]
    fn review(&self, slot: &Arc<Slot>, version: &Version, now_ns: u64) {
        let mut tables = lock(&self.tables);
        let next_ns = now_ns + ROW_CACHE_REVIEWED_EVERY.as_nanos() as u64;
        let is_due = version.review_ns.swap(next_ns, Ordering::Relaxed) <= now_ns;
        let arrivals = self.arrivals.load(Ordering::Relaxed);
        if version.arrivals.swap(arrivals, Ordering::Relaxed) != arrivals || !is_due {
            return;
        }
        let share = self.share(&mut tables);
        let own = tables
            .iter()
            .find(|(own, _)| own.as_ptr() == Arc::as_ptr(slot));
        if own.is_some_and(|(_, wanted)| share.min(*wanted) / 17 > version.share / 16) {
            slot.store(None);
        }
    }
}

/// The max-min fair cap on one table's share of `bytes`, given the bytes that each table wants.
fn fair_share(mut bytes: u64, mut wanted: Vec<u64>) -> u64 {
    wanted.sort_unstable();
    for (at, &least) in wanted.iter().enumerate() {
        let share = bytes / (wanted.len() - at) as u64;
        if least > share {
            return share;
        }
        bytes -= least;
    }
    u64::MAX
}

impl TableCache {
    /// Whether [`TableCache::read`] has anything to do: to read, or to free rows that were sealed.
    pub(crate) fn is_for(&self, router: &Router) -> bool {
        router.state == TableState::Sealed || self.slot.load().is_some()
    }

    pub(crate) fn new(all: &Arc<RowCaches>) -> Self {
        Self {
            all: all.clone(),
            slot: Arc::default(),
        }
    }

    /// Copies cached rows to `out`, and removes their positions from `pending`, where `None` means
    /// all. Returns `None` if the pull does not use the cache. `is_current` says whether `router`
    /// is the table's latest map. `clock` is read after the copy (I-7).
    pub(crate) fn read(
        &self,
        router: &Router,
        is_current: bool,
        keys: &[u64],
        pending: &mut Option<Vec<u32>>,
        out: &mut Out<'_>,
        clock: impl Fn() -> u64,
    ) -> Option<Lookup> {
        if pending.as_ref().is_some_and(Vec::is_empty) {
            return None;
        }
        let version = self.version(router, is_current)?;
        let asked = pending.take();
        let asked = asked.unwrap_or_else(|| (0..keys.len() as u32).collect());
        let place = |at| (keys[at as usize], at as usize);
        let mut misses = version.rows.read(&asked, place, out.rows, |at| {
            out.statuses[at] = Status::Found
        });
        let read_ns = clock();
        if read_ns >= version.review_ns.load(Ordering::Relaxed) {
            self.all.review(&self.slot, &version, read_ns);
        }
        let half_ns = ROW_CACHE_LEASE.as_nanos() as u64 / 2;
        let must_confirm = read_ns + half_ns >= version.valid_until_ns.load(Ordering::Relaxed);
        if must_confirm && misses.is_empty() {
            misses.extend(asked.first());
        }
        let hit = (asked.len() - misses.len()) as u64;
        let missed = misses.len() as u64;
        self.all.hits.fetch_add(hit, Ordering::Relaxed);
        self.all.misses.fetch_add(missed, Ordering::Relaxed);
        *pending = Some(misses.clone());
        Some(Lookup {
            version,
            asked,
            misses,
            read_ns,
            must_confirm,
        })
    }

    fn version(&self, router: &Router, is_current: bool) -> Option<Arc<Version>> {
        let known = self.slot.load_full();
        let is_sealed = router.state == TableState::Sealed;
        match known {
            Some(known) if is_sealed && known.generation == router.generation => Some(known),
            // A pull that began with an older map must not replace the newer rows.
            _ if !is_current => None,
            // Dense weights are read once, and would take a share for as long as they are open.
            _ if router.spec.name.ends_with(WEIGHTS) => None,
            _ if is_sealed => Some(self.all.allot(&self.slot, router)),
            Some(_) => {
                let mut tables = lock(&self.all.tables);
                let own = Arc::downgrade(&self.slot);
                tables.retain(|(other, _)| !other.ptr_eq(&own));
                self.slot.store(None);
                None
            }
            None => None,
        }
    }
}

impl Lookup {
    /// Stores the rows of a pull that is complete. `by_node` says whether a node answered it.
    pub(crate) fn complete(&self, keys: &[u64], out: &Out<'_>, by_node: bool) {
        if by_node {
            self.confirm();
        }
        let found = self
            .misses
            .iter()
            .map(|at| *at as usize)
            .filter(|at| out.statuses[*at] == Status::Found);
        self.version
            .rows
            .insert(found.map(|at| (keys[at], &out.rows[at * out.row_bytes..][..out.row_bytes])));
    }

    /// Renews the lease, because a node has answered some of the pull's keys.
    pub(crate) fn confirm(&self) {
        let until_ns = self.read_ns + ROW_CACHE_LEASE.as_nanos() as u64;
        let valid = &self.version.valid_until_ns;
        valid.fetch_max(until_ns, Ordering::Relaxed);
    }

    /// If the cache's lease had expired when this pull read its hits, turns them into misses and
    /// returns their positions. It is called when some keys of the pull have failed.
    pub(crate) fn take_expired_hits(&mut self) -> Vec<u32> {
        if self.read_ns < self.version.valid_until_ns.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let misses = std::mem::replace(&mut self.misses, self.asked.clone());
        let asked = self.asked.iter().copied();
        asked
            .filter(|at| misses.binary_search(at).is_err())
            .collect()
    }
}

impl fmt::Debug for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cached rows of generation {}", self.generation)
    }
}

#[cfg(test)]
mod tests;
