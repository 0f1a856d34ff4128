//! The catalogue's announcements. Pulls never wait for them.

use std::time::Duration;

use mneme_host::clock;
use mneme_net::{CatalogueError, CatalogueLink};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, Change};
use mneme_proto::ids::Revision;
use tokio::time::sleep;

use crate::limits::{CONNECT_TIMEOUT, WATCH_PAUSE, WATCH_WAIT_MS};
use crate::router::Router;

/// The changes that the catalogue reported, up to a revision.
#[derive(Debug)]
pub(crate) struct Announcement {
    pub(crate) revision: Revision,
    /// `None` if the catalogue has compacted its history, so that anything may have changed.
    changes: Option<Vec<Change>>,
}

impl Announcement {
    /// Whether the map of this router may have changed.
    pub(crate) fn concerns(&self, router: &Router) -> bool {
        let concerns = |change: &Change| match change {
            Change::Table(table) | Change::Dropped(table) => *table == router.table,
            Change::Node(node) => router.nodes.iter().any(|n| n.id == *node),
        };
        let mut changes = self.changes.iter().flatten();
        self.changes.is_none() || changes.any(concerns)
    }
}

/// Watches the catalogue and passes each change to `announce`. Runs until its task is aborted.
pub(crate) async fn watch(
    catalogue: CatalogueLink,
    mut from: Revision,
    announce: impl Fn(&Announcement),
) {
    loop {
        let wait = Duration::from_millis(WATCH_WAIT_MS.into());
        let deadline = clock::now() + wait + CONNECT_TIMEOUT;
        let request = CatalogueRequest::Watch {
            from,
            wait_ms: WATCH_WAIT_MS,
        };
        let (revision, changes) = match catalogue.ask_at_leisure(request, deadline).await {
            Ok(CatalogueResponse::Changes { revision, changes }) => (revision, Some(changes)),
            Ok(CatalogueResponse::Compacted { revision }) => (revision, None),
            Ok(_) | Err(CatalogueError::Refused(_)) | Err(CatalogueError::Codec(_)) => {
                sleep(WATCH_PAUSE).await;
                continue;
            }
            Err(error) => {
                tracing::debug!(%error, "the watch waits for the catalogue");
                sleep(WATCH_PAUSE.mul_f64(0.5 + mneme_host::random::<f64>())).await;
                continue;
            }
        };
        from = revision;
        announce(&Announcement { revision, changes });
    }
}
