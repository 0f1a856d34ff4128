//! Runs a process that started while its catalogue was lost or had no majority. The process serves
//! the previous process's sealed rows, which cannot change (I-9), and registers as soon as it can.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use mneme_net::background::boxed;
use mneme_net::catalogue::CatalogueError;
use mneme_proto::control::NodeRegistration;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::catalogue::{Ownership, RememberedTables, find_majority};
use super::rebuild::log_awaiting_rebuild;
use super::{Node, NodeError};
use crate::limits::{CATALOGUE_DEADLINE, REMEMBER_INTERVAL};

/// What a process needs to register later.
#[derive(Debug, Clone)]
pub(super) struct Pending {
    pub(super) registration: NodeRegistration,
    pub(super) ownership: Ownership,
}

impl Node {
    /// Serves sealed tables from their stored records until the node registers or stops.
    pub(super) async fn serve_unregistered(self: Arc<Self>, pending: Pending) {
        tracing::warn!("this node's catalogue does not answer yet: only sealed rows are served");
        // Collect the records before loading rows, which may take a long time.
        let remembered = self.remembered().await;
        let mut loading = JoinSet::new();
        let copies = Arc::clone(&self.local_copies);
        loading.spawn(boxed(async move { copies.follow_records().await }));
        loop {
            match self.try_to_register(&pending, &remembered).await {
                Ok(()) if self.catalogue.registration.is_registered() => return,
                Ok(()) | Err(NodeError::Catalogue(CatalogueError::Unreachable { .. })) => {}
                Err(error) => return self.catalogue.stop.request(error),
            }
            sleep(REMEMBER_INTERVAL).await;
        }
    }

    async fn try_to_register(
        &self,
        pending: &Pending,
        remembered: &RememberedTables,
    ) -> Result<(), NodeError> {
        let link = self.catalogue.follower.link.afresh();
        let Some(found) = find_majority(&link, CATALOGUE_DEADLINE).await? else {
            return Ok(());
        };
        let own = self.catalogue.registration.cluster;
        let awaits_rebuild = &self.catalogue.awaits_rebuild;
        if found.cluster == own {
            if awaits_rebuild.load(Ordering::Relaxed) {
                return Err(NodeError::Rebuilt);
            }
            let registration = pending.registration.clone();
            let ownership = &pending.ownership;
            return self.catalogue.register_late(registration, ownership).await;
        }
        if !found.young {
            let directory = &self.storage.directory;
            return Err(directory.other_cluster(own, found.cluster).into());
        }
        if !awaits_rebuild.swap(true, Ordering::Relaxed) {
            log_awaiting_rebuild();
        }
        if let Err(error) = remembered.tell(&link).await {
            tracing::warn!(%error, "cannot send records to the new catalogue");
        }
        Ok(())
    }
}
