//! Rows of nodes on this host, or in a pool that this host shares, read in place.
//!
//! * [`mapped`]: the shards of a table that are mapped here, and how rows are read from them.
//! * [`worth`]: whether mapping them is worth it to a pull.
//! * [`attach`]: asks their nodes for them, in a [`session`]; shared pools are on [`devices`].
//! * [`renewal`]: renews the lease under which they are read, and gives back what a node wants
//!   back.
//!
//! A warm pull is a walk over mapped memory: no system call, no allocation, no other task. Its
//! bytes count only if afterwards the lease is valid, the regions live and the map the same (I-5,
//! I-7); else it is repeated, and what cannot be read here is asked of its node.

mod attach;
mod devices;
pub(crate) mod mapped;
mod renewal;
mod session;
pub(crate) mod worth;

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use arc_swap::{ArcSwapOption, Guard};
use mneme_memory::device::SharedDevice;
use mneme_net::SingleFlight;
use mneme_proto::ids::RegionId;

use crate::paths::choice::Chooser;
use crate::router::{NodeRoute, PoolOffer, Router};
use devices::Devices;
use mapped::MappedShards;
use session::ReadSession;
use worth::NodeHere;

/// What a client has mapped of all its tables: a lease is on the regions of all of them.
#[derive(Debug, Default)]
pub(crate) struct MappedTables {
    tables: Mutex<Vec<Weak<MappedTable>>>,
    devices: Devices,
}

impl MappedTables {
    /// Those that are in use.
    fn tables(&self) -> MutexGuard<'_, Vec<Weak<MappedTable>>> {
        let mut tables = self.tables.lock().unwrap_or_else(PoisonError::into_inner);
        tables.retain(|table| table.strong_count() > 0);
        tables
    }

    /// Takes regions out of all tables that their node wants back. Returns whether nothing is read
    /// any more that was ever taken out.
    fn detach(&self, session: &ReadSession, regions: &[RegionId]) -> bool {
        let tables: Vec<_> = self.tables().iter().filter_map(Weak::upgrade).collect();
        for table in &tables {
            table.detach(session, regions);
        }
        tables.iter().all(|table| table.is_free())
    }
}

/// What is mapped of one table.
#[derive(Debug)]
pub(crate) struct MappedTable {
    mapped: ArcSwapOption<MappedShards>,
    /// Earlier sets that may still be read. Held while `mapped` is replaced.
    replaced: Mutex<Vec<Weak<MappedShards>>>,
    pub(crate) attaching: SingleFlight<()>,
    /// Whether mapping is worth its while.
    chooser: Mutex<Chooser>,
    /// The node that it asks, by the last map that was looked at.
    here: ArcSwapOption<NodeHere>,
    /// Those of the same client.
    all: Arc<MappedTables>,
    /// Where shared pools are sought, if not on all devices.
    device_paths: Option<Vec<PathBuf>>,
}

impl MappedTable {
    pub(crate) fn new(all: &Arc<MappedTables>, device_paths: Option<Vec<PathBuf>>) -> Arc<Self> {
        let made = Arc::new(Self {
            mapped: ArcSwapOption::empty(),
            replaced: Mutex::default(),
            attaching: SingleFlight::default(),
            chooser: Mutex::default(),
            here: ArcSwapOption::empty(),
            all: all.clone(),
            device_paths,
        });
        all.tables().push(Arc::downgrade(&made));
        made
    }

    /// What is mapped, for a pull that will not wait.
    #[inline]
    pub(crate) fn mapped(&self) -> Guard<Option<Arc<MappedShards>>> {
        self.mapped.load()
    }

    /// What is mapped by this very map.
    pub(crate) fn of(&self, router: &Arc<Router>) -> Option<Arc<MappedShards>> {
        let mapped = self.mapped.load_full()?;
        Arc::ptr_eq(&mapped.router, router).then_some(mapped)
    }

    /// The same, after what was mapped by an earlier map has been taken over as far as it stays.
    pub(crate) fn follow(&self, router: &Arc<Router>) -> Option<Arc<MappedShards>> {
        let is_newer = |mapped: &MappedShards| {
            !Arc::ptr_eq(&mapped.router, router) && mapped.router.revision <= router.revision
        };
        if self.mapped.load().as_deref().is_some_and(is_newer) {
            self.replace(|current| {
                let current = current.filter(|mapped| is_newer(mapped))?;
                let mut made = MappedShards::empty(router.clone(), current.nodes.clone());
                made.keep(current);
                let count = |set: &MappedShards| set.shards.iter().flatten().count();
                // A restarted node names its regions, and with them its pools, in a later map.
                let has_pools = router.nodes.iter().any(|node| !node.shared.is_empty());
                let wanted = if has_pools {
                    made.shards.len()
                } else {
                    count(current)
                };
                made.is_partial = current.is_partial || count(&made) < wanted;
                Some(made)
            });
        }
        self.of(router)
    }

    /// A node's shared pools that this host has.
    fn pools_here(&self, route: &NodeRoute) -> Vec<(PoolOffer, Arc<SharedDevice>)> {
        let (devices, paths) = (&self.all.devices, self.device_paths.as_deref());
        let find = |offer: &PoolOffer| Some((*offer, devices.find(offer.pool, paths)?));
        route.shared.iter().filter_map(find).collect()
    }

    fn chooser(&self) -> MutexGuard<'_, Chooser> {
        self.chooser.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn replaced(&self) -> MutexGuard<'_, Vec<Weak<MappedShards>>> {
        self.replaced.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces what is mapped by what `change` makes of it.
    fn replace(&self, change: impl FnOnce(Option<&MappedShards>) -> Option<MappedShards>) {
        let mut replaced = self.replaced();
        let current = self.mapped.load_full();
        if let Some(made) = change(current.as_deref()) {
            self.mapped.store(Some(Arc::new(made)));
            replaced.extend(current.as_ref().map(Arc::downgrade));
        }
    }

    /// Takes regions out that their node wants back.
    fn detach(&self, session: &ReadSession, regions: &[RegionId]) {
        if !regions.is_empty() {
            let wanted = |region: RegionId| regions.contains(&region);
            self.replace(|current| current?.without(session, wanted));
            // Also sets that were replaced before, and are still being read.
            for set in self.replaced().iter().filter_map(Weak::upgrade) {
                if set.lists(session, wanted) {
                    set.is_wanted_back.store(true, Ordering::Relaxed);
                }
            }
        }
    }

    /// Whether nothing is read any more that was taken out.
    fn is_free(&self) -> bool {
        let mut replaced = self.replaced();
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
