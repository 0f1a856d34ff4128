//! The memory of shards that is registered for READs: from a client's first `Attach` until the node
//! drops the shard. A *window* is one registered range of a shard's slots.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use mneme_host::sync::lock;
use mneme_memory::exposed::{ExposedSlab, SlotRun};
use mneme_net::rdma::{Domain, RdmaError, RemoteMemory};
use mneme_proto::ids::{RegionId, TableId};
use mneme_proto::rdma::Window;
use rustc_hash::FxHashMap;

use crate::limits::{RDMA_GROWTH_SHARE, RDMA_SMALL_WINDOWS_MAX};

/// The regions of one domain. Registering and deregistering block, for seconds if a shard is large,
/// but delay only other calls on the same region.
#[derive(Debug, Default)]
pub(super) struct Windows {
    /// A region is listed until its last window is gone.
    tables: Mutex<FxHashMap<TableId, FxHashMap<RegionId, Arc<Region>>>>,
    count: AtomicU64,
}

#[derive(Debug)]
struct Region {
    slab: ExposedSlab,
    /// `None` once the region is deregistered.
    pinned: Mutex<Option<Pinned>>,
}

#[derive(Debug, Default)]
struct Pinned {
    windows: Vec<(Window, RemoteMemory, Weak<SlotRun>)>,
    /// The number of slots that the windows cover.
    covered: u64,
    /// Slots that the slab had when a client last asked.
    seen: u64,
}

impl Pinned {
    /// Whether to register a window for the slots that a slab has gained. Each window uses one of
    /// the device's memory regions, and keeps an extent from becoming a huge page. Windows are
    /// therefore added in growing steps, and for the remainder when growth pauses.
    fn follows(&mut self, slots: u64) -> bool {
        let pauses = std::mem::replace(&mut self.seen, slots) == slots;
        slots - self.covered >= self.covered / RDMA_GROWTH_SHARE
            || pauses && self.windows.len() < RDMA_SMALL_WINDOWS_MAX
    }

    fn extend(&mut self, domain: &Domain, slab: &ExposedSlab) -> Result<(), RdmaError> {
        let slots = slab.slots();
        let bytes_max = domain.device().limits().region_bytes_max;
        if !self.follows(slots) {
            return Ok(());
        }
        while self.covered < slots
            && let Some(run) = slab.run(self.covered, bytes_max).map(Arc::new)
        {
            let memory = RemoteMemory::new(domain, Arc::clone(&run))?;
            run.check_placement()
                .map_err(|error| RdmaError::Moved(error.to_string()))?;
            let window = Window {
                offset: run.offset(),
                bytes: run.bytes(),
                address: memory.address(),
                rkey: memory.rkey(),
            };
            self.covered = run.end();
            self.windows.push((window, memory, Arc::downgrade(&run)));
        }
        Ok(())
    }
}

impl Windows {
    /// Registers a slab's uncovered slots, if `Pinned::follows` allows it. Returns all of the
    /// slab's windows, and the error if a registration failed.
    pub(super) fn register(
        &self,
        domain: &Domain,
        slab: ExposedSlab,
    ) -> (Vec<Window>, Result<(), RdmaError>) {
        let header = slab.header();
        let new = || {
            Arc::new(Region {
                slab,
                pinned: Mutex::new(Some(Pinned::default())),
            })
        };
        let mut tables = lock(&self.tables);
        let regions = tables.entry(header.shard.table).or_default();
        let region = Arc::clone(regions.entry(header.region).or_insert_with(new));
        drop(tables);
        // A shard is closed before it is deregistered. Either this sees that it is closed, or
        // `deregister` sees these windows.
        let mut pinned = lock(&region.pinned);
        let Some(pinned) = pinned.as_mut().filter(|_| region.slab.is_served()) else {
            return (Vec::new(), Ok(()));
        };
        let before = pinned.windows.len();
        let extended = pinned.extend(domain, &region.slab);
        let windows = Vec::from_iter(pinned.windows.iter().map(|(window, ..)| *window));
        (self.count).fetch_add((windows.len() - before) as u64, Ordering::Relaxed);
        (windows, extended)
    }

    /// Deregisters a region, and returns once every READ of it fails. If the device refuses,
    /// `fence` is called to stop the readers, and the memory is leaked (I-6).
    pub(super) fn deregister(&self, table: TableId, id: RegionId, fence: impl FnOnce()) {
        let found = lock(&self.tables)
            .get(&table)
            .and_then(|regions| regions.get(&id).cloned());
        let Some(region) = found else {
            return;
        };
        let mut pinned = lock(&region.pinned);
        let Some(Pinned { windows, .. }) = pinned.take() else {
            return;
        };
        let runs: Vec<_> = windows.into_iter().map(|(_, _memory, run)| run).collect();
        let released = runs.iter().filter(|run| run.strong_count() == 0).count();
        self.count.fetch_sub(released as u64, Ordering::Relaxed);
        if released < runs.len() {
            fence();
        }
        let mut tables = lock(&self.tables);
        if let Some(regions) = tables.get_mut(&table)
            && regions.remove(&id).is_some()
            && regions.is_empty()
        {
            tables.remove(&table);
        }
    }

    /// Whether a READ may still reach mutable rows of the table that the node has stopped serving.
    pub(super) fn has_stale_rows(&self, table: TableId) -> bool {
        let is_stale = |region: &Arc<Region>| {
            matches!(region.slab, ExposedSlab::Mutable(_)) && !region.slab.is_served()
        };
        lock(&self.tables)
            .get(&table)
            .is_some_and(|regions| regions.values().any(is_stale))
    }

    /// The regions that are not served, or whose tables are not `readable`.
    pub(super) fn unwanted(&self, readable: impl Fn(TableId) -> bool) -> Vec<(TableId, RegionId)> {
        let mut unwanted = Vec::new();
        for (table, regions) in lock(&self.tables).iter() {
            let readable = readable(*table);
            let found = regions
                .iter()
                .filter(|(_, region)| !readable || !region.slab.is_served());
            unwanted.extend(found.map(|(id, _)| (*table, *id)));
        }
        unwanted
    }

    /// Whether any region of the table is listed.
    pub(super) fn has_table(&self, table: TableId) -> bool {
        lock(&self.tables).contains_key(&table)
    }

    pub(super) fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }
}
