//! The tables that are still being recovered after a start. Requests for them wait here.

use std::collections::BTreeSet;

use mneme_proto::ids::TableId;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::limits::RECOVERY_WAIT;
use crate::node::storage::HeldTable;

/// Tables that have shards on disk and are not served yet.
#[derive(Debug)]
pub(crate) struct RecoveringTables {
    began: Instant,
    left: watch::Sender<BTreeSet<TableId>>,
}

impl RecoveringTables {
    pub(super) fn of(tables: &[(TableId, HeldTable)]) -> Self {
        let on_disk = tables
            .iter()
            .filter(|(_, held)| held.copies.out().next().is_some());
        Self {
            began: Instant::now(),
            left: watch::Sender::new(on_disk.map(|(id, _)| *id).collect()),
        }
    }

    pub(crate) fn ids(&self) -> BTreeSet<TableId> {
        self.left.borrow().clone()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.left.borrow().is_empty()
    }

    /// Removes a table that is served, or known to be out of service.
    pub(crate) fn remove(&self, table: TableId) {
        self.left.send_if_modified(|left| left.remove(&table));
    }

    /// Waits until no table is left.
    pub(crate) async fn emptied(&self) {
        // The sender is in `self`, so the channel cannot close.
        let _ = self.left.subscribe().wait_for(BTreeSet::is_empty).await;
    }

    /// Lets a request wait for its table during the first seconds after the start, so that a quick
    /// restart fails no call. Later requests are refused with the reason.
    pub(super) async fn wait_for(&self, table: TableId) {
        let mut left = self.left.subscribe();
        let served = left.wait_for(|left| !left.contains(&table));
        let _ = timeout_at(self.began + RECOVERY_WAIT, served).await;
    }
}
