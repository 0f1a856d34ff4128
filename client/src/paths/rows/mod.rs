//! Rows of nodes on this host, or in a pool that this host shares, read in place.
//!
//! * [`mapped`]: the shards of a table that are mapped here, and reading rows from them.
//! * [`attach_policy`]: decides whether a pull should map more shards.
//! * [`attach`]: requests shards from their nodes over a [`session`]. [`devices`] finds the devices
//!   of shared pools.
//! * [`renewal`]: renews the lease on the mappings, and gives back regions that a node drains.
//!
//! A warm pull only reads mapped memory: no system call, no allocation, no other task. Its result
//! is used only if afterwards the lease is valid, the regions are live and the map is unchanged
//! (I-5, I-7). Otherwise the read is repeated. Keys that cannot be read here are requested from
//! their nodes.

mod attach;
pub(crate) mod attach_policy;
mod devices;
pub(crate) mod mapped;
mod renewal;
mod session;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use arc_swap::{ArcSwapOption, Guard};
use mneme_host::sync::lock;
use mneme_memory::device::SharedDevice;
use mneme_net::{Breaker, SingleFlight};
use mneme_proto::ids::RegionId;

use crate::paths::choice::Chooser;
use crate::router::{NodeRoute, PoolOffer, Router};
use attach_policy::ReachableNodes;
use devices::Devices;
use mapped::MappedShards;
use session::ReadSession;

/// The mappings of all of a client's tables. A lease from a node covers its regions in all of them.
#[derive(Debug, Default)]
pub(crate) struct MappedTables {
    tables: Mutex<Vec<Weak<MappedTable>>>,
    devices: Devices,
}

impl MappedTables {
    /// The tables that are still open.
    fn tables(&self) -> MutexGuard<'_, Vec<Weak<MappedTable>>> {
        let mut tables = lock(&self.tables);
        tables.retain(|table| table.strong_count() > 0);
        tables
    }

    /// Removes the regions that their node is draining from all tables. Returns whether no reader
    /// still uses any region that was removed, by this call or an earlier one.
    fn detach(&self, session: &ReadSession, regions: &[RegionId]) -> bool {
        let tables: Vec<_> = self.tables().iter().filter_map(Weak::upgrade).collect();
        for table in &tables {
            table.detach(session, regions);
        }
        tables.iter().all(|table| table.is_free())
    }
}

/// The mappings of one table.
#[derive(Debug, Default)]
pub(crate) struct MappedTable {
    mapped: ArcSwapOption<MappedShards>,
    /// Whether `mapped` was ever set. Pulls of other tables read only this.
    was_mapped: AtomicBool,
    /// Earlier sets of mappings that readers may still use. Locked while `mapped` is replaced.
    replaced: Mutex<Vec<Weak<MappedShards>>>,
    pub(crate) attaching: SingleFlight<()>,
    /// Decides whether mapping more shards is worth its cost.
    chooser: Mutex<Chooser>,
    /// The circuit breaker that trips when a request to map shards yields no new shard.
    breaker: Breaker,
    /// The nodes and pools of the latest table map whose memory this host can map.
    here: ArcSwapOption<ReachableNodes>,
    /// The mappings of all of this client's tables.
    all: Arc<MappedTables>,
    /// The devices to search for shared pools. `None` searches all DAX devices.
    device_paths: Option<Vec<PathBuf>>,
}

impl MappedTable {
    pub(crate) fn new(all: &Arc<MappedTables>, device_paths: Option<Vec<PathBuf>>) -> Arc<Self> {
        let made = Arc::new(Self {
            all: all.clone(),
            device_paths,
            ..Self::default()
        });
        all.tables().push(Arc::downgrade(&made));
        made
    }

    #[inline]
    pub(crate) fn was_mapped(&self) -> bool {
        self.was_mapped.load(Ordering::Relaxed)
    }

    /// The current set of mappings, for a pull that does not await while it holds the guard.
    #[inline]
    pub(crate) fn mapped(&self) -> Guard<Option<Arc<MappedShards>>> {
        self.mapped.load()
    }

    /// The current set of mappings, if it was built for exactly this router.
    pub(crate) fn of(&self, router: &Arc<Router>) -> Option<Arc<MappedShards>> {
        let mapped = self.mapped.load_full()?;
        Arc::ptr_eq(&mapped.router, router).then_some(mapped)
    }

    /// Like `of`, but first carries the still valid mappings of an earlier map over to `router`.
    pub(crate) fn follow(&self, router: &Arc<Router>) -> Option<Arc<MappedShards>> {
        let is_newer = |mapped: &MappedShards| {
            !Arc::ptr_eq(&mapped.router, router) && mapped.router.revision <= router.revision
        };
        if self.mapped.load().as_deref().is_some_and(is_newer) {
            self.replace(|current| {
                let current = current.filter(|mapped| is_newer(mapped))?;
                // Drop nodes that are no longer routed to, so that their leases cannot block reads.
                let mut nodes = current.nodes.clone();
                let routes = router.routes();
                nodes.retain(|(node, _)| {
                    routes.iter().any(|route| route.is_process_of(&node.route))
                });
                let mut made = MappedShards::empty(router.clone(), nodes);
                made.keep(current);
                // Any other shard may have come within reach. Attaching finds that out.
                made.is_partial = made.shards.iter().any(Option::is_none);
                if current.router.nodes != router.nodes {
                    self.breaker.worked();
                }
                Some(made)
            });
        }
        self.of(router)
    }

    /// Unmaps all rows, without waiting for a pull.
    pub(crate) fn unmap(&self) {
        self.replace(|current| {
            let current = current.filter(|mapped| !mapped.nodes.is_empty())?;
            Some(MappedShards::empty(current.router.clone(), Vec::new()))
        });
    }

    /// The node's shared pools whose devices this host has.
    pub(crate) fn pools_here(&self, route: &NodeRoute) -> Vec<(PoolOffer, Arc<SharedDevice>)> {
        let devices = &self.all.devices;
        let paths = self.device_paths.as_deref();
        let find = |offer: &PoolOffer| Some((*offer, devices.find(offer.pool, paths)?));
        route.shared.iter().filter_map(find).collect()
    }

    /// Replaces the current set with the result of `change`, unless that is `None`.
    fn replace(&self, change: impl FnOnce(Option<&MappedShards>) -> Option<MappedShards>) {
        let mut replaced = lock(&self.replaced);
        let current = self.mapped.load_full();
        if let Some(made) = change(current.as_deref()) {
            self.mapped.store(Some(Arc::new(made)));
            self.was_mapped.store(true, Ordering::Relaxed);
            replaced.extend(current.as_ref().map(Arc::downgrade));
        }
    }

    /// Removes the regions that their node is draining.
    fn detach(&self, session: &ReadSession, regions: &[RegionId]) {
        if !regions.is_empty() {
            let wanted = |region: RegionId| regions.contains(&region);
            self.replace(|current| current?.without(session, wanted));
            // Also invalidate replaced sets that map these regions and are still being read.
            for set in lock(&self.replaced).iter().filter_map(Weak::upgrade) {
                if set.lists(session, wanted) {
                    set.is_wanted_back.store(true, Ordering::Relaxed);
                }
            }
        }
    }

    /// Whether no reader still uses a replaced set.
    fn is_free(&self) -> bool {
        let mut replaced = lock(&self.replaced);
        replaced.retain(|set| set.strong_count() > 0);
        replaced.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_that_are_closed_are_forgotten() {
        let all = Arc::default();
        let kept = MappedTable::new(&all, None);
        for _ in 0..100 {
            drop(MappedTable::new(&all, None));
        }
        let known: Vec<_> = all.tables().iter().map(Weak::as_ptr).collect();
        assert_eq!(known, [Arc::as_ptr(&kept)]);
    }
}
