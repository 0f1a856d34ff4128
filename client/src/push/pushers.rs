//! The pushers of one client. A pusher outlives the handles of its table while it has unfinished
//! parts, so that a push through a new handle cannot overtake them.

use std::sync::{Arc, OnceLock, Weak};

use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;
use tokio::sync::watch;
use tokio::time::timeout;

use super::driver::Pusher;
use crate::cluster::ClusterLinks;
use crate::limits::SESSIONS_CLOSED_WITHIN;
use crate::maps::CachedMap;
use crate::router::Router;
use crate::shared_map::SharedMap;

/// One pusher for each table that is open, or has unfinished parts.
#[derive(Debug, Default)]
pub(crate) struct Pushers {
    by_table: SharedMap<TableId, Arc<Pusher>>,
    /// The pushers of a second client, where a binding presents both clients as one.
    peer: OnceLock<Weak<Self>>,
    /// Has a receiver for each task that ends sessions.
    closing: watch::Sender<()>,
}

/// Names the pushes of a client for [`Client::share_push_order`](crate::Client::share_push_order).
#[doc(hidden)]
#[derive(Debug, Clone)]
pub struct PushOrder(Weak<Pushers>);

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
        if let Some((_, pusher)) = self.by_table.remove_if(&table, is_unused) {
            pusher.close_sessions(self.closing.subscribe());
        }
    }

    /// Ends the sessions of all tables, apart from those with parts that are unfinished or in
    /// doubt.
    pub(crate) async fn close_sessions(&self) {
        self.by_table
            .iter()
            .for_each(|pusher| pusher.close_sessions(self.closing.subscribe()));
        let _ = timeout(SESSIONS_CLOSED_WITHIN, self.closing.closed()).await;
    }

    /// Drops the pushers that [`Pushers::close`] had to keep, if they have finished since.
    pub(crate) fn prune(&self) {
        self.by_table.retain(|_, pusher| !is_unused(pusher, 1));
    }

    pub(crate) fn order(self: &Arc<Self>) -> PushOrder {
        PushOrder(Arc::downgrade(self))
    }

    /// Pairs two clients, so that each one's pushes wait for the other's abandoned parts.
    pub(crate) fn share_order(self: &Arc<Self>, other: &PushOrder) {
        if let Some(other) = other.0.upgrade() {
            self.peer.get_or_init(|| Arc::downgrade(&other));
            other.peer.get_or_init(|| Arc::downgrade(self));
        }
    }

    /// The second client's pusher of a table, if there is one.
    pub(crate) fn peer(&self, table: TableId) -> Option<Arc<Pusher>> {
        let peer = self.peer.get()?.upgrade()?;
        peer.by_table.get(&table).map(|pusher| pusher.clone())
    }
}

fn is_unused(pusher: &Arc<Pusher>, references: usize) -> bool {
    Arc::strong_count(pusher) <= references && pusher.is_idle()
}
