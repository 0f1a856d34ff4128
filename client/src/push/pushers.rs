//! The pushers of one client. A pusher outlives the handles of its table while it has unfinished
//! parts, so that a push through a new handle cannot overtake them.

use std::sync::Arc;

use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;

use super::driver::Pusher;
use crate::cluster::ClusterLinks;
use crate::maps::CachedMap;
use crate::router::Router;
use crate::shared_map::SharedMap;

/// One pusher for each table that is open, or has unfinished parts.
#[derive(Debug, Default)]
pub(crate) struct Pushers {
    by_table: SharedMap<TableId, Arc<Pusher>>,
}

impl Pushers {
    /// The pusher of a table. Its cached map is at least as new as `router`.
    pub(crate) fn open(
        &self,
        cluster: &Arc<ClusterLinks>,
        router: Router,
    ) -> Result<Arc<Pusher>, Refusal> {
        match self.by_table.entry(router.table) {
            dashmap::Entry::Occupied(entry) => {
                entry.get().map.store(router)?;
                Ok(entry.get().clone())
            }
            dashmap::Entry::Vacant(entry) => {
                let map = Arc::new(CachedMap::new(cluster.clone(), router));
                Ok(entry.insert(Arc::new(Pusher::new(map))).clone())
            }
        }
    }

    /// Drops the pusher of a table whose last handle is being dropped, unless it is still needed.
    pub(crate) fn close(&self, table: TableId) {
        // The handle that is being dropped still holds one reference.
        let is_unused = |_: &_, pusher: &Arc<_>| is_unused(pusher, 2);
        self.by_table.remove_if(&table, is_unused);
    }

    /// Drops the pushers that [`Pushers::close`] had to keep, if they have finished since.
    pub(crate) fn prune(&self) {
        self.by_table.retain(|_, pusher| !is_unused(pusher, 1));
    }
}

fn is_unused(pusher: &Arc<Pusher>, references: usize) -> bool {
    Arc::strong_count(pusher) <= references && pusher.is_idle()
}
