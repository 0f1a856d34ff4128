//! The node's part in rebuilding a catalogue that lost its disks. The node recognises the new
//! catalogue, and keeps sending its records there until an operator runs the rebuild.
//!
//! Until the rebuild, the node allocates nothing. It keeps serving sealed rows, which cannot
//! change. It serves mutable rows until its lease ends.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use mneme_host::clock;
use mneme_host::sort::SharedSort;
use mneme_net::catalogue::CatalogueLink;
use tokio::time::sleep;

use super::Node;
use super::catalogue::{RememberedTables, find_catalogue};
use super::positions::position_of;
use crate::limits::REMEMBER_INTERVAL;

/// Logs that the node waits for a rebuild of the catalogue.
pub(super) fn log_awaiting_rebuild() {
    tracing::error!(
        "the catalogue is a new one and knows nothing of this node's tables: check the \
         catalogue's --data, and only if the old one is lost run `mneme catalogue rebuild`"
    );
}

impl Node {
    /// Whenever the lease has expired, checks whether a new catalogue has replaced the node's. Runs
    /// until the node stops.
    pub(crate) async fn watch_for_rebuild(self: Arc<Self>) {
        let awaits_rebuild = &self.catalogue.awaits_rebuild;
        let mut other: Option<CatalogueLink> = None;
        while !self.catalogue.stop.is_requested() {
            sleep(REMEMBER_INTERVAL).await;
            if self.engine().moment().lease_live {
                awaits_rebuild.store(false, Ordering::Relaxed);
                other = None;
                continue;
            }
            let catalogue = other
                .take()
                .unwrap_or_else(|| self.catalogue.follower.link.afresh());
            let found = find_catalogue(&catalogue, clock::now() + REMEMBER_INTERVAL).await;
            let Ok(found) = found else {
                continue;
            };
            if found.cluster == self.catalogue.registration.cluster {
                awaits_rebuild.store(false, Ordering::Relaxed);
                continue;
            }
            if !found.young {
                continue;
            }
            if !awaits_rebuild.swap(true, Ordering::Relaxed) {
                log_awaiting_rebuild();
            }
            match self.remembered().await.tell(&catalogue).await {
                Ok(()) => other = Some(catalogue),
                Err(error) => tracing::warn!(%error, "cannot send records to the new catalogue"),
            }
        }
    }

    pub(super) async fn remembered(&self) -> RememberedTables {
        let mut tables = Vec::new();
        let mut ids = self.local_copies.held.ids();
        // Sort the tables, so that the digest stays the same while nothing changes.
        ids.shared_sort();
        for table in ids {
            let held = self.local_copies.held.lock(table).await;
            tables.extend(held.remembered().map(|mut table| {
                let id = table.record.table;
                let copies = held.copies.loaded();
                table.positions = copies.map(|(at, rows)| position_of(id, at, rows)).collect();
                table
            }));
        }
        RememberedTables::new(&self.catalogue, tables).await
    }
}
