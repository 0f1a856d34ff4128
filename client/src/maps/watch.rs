//! The catalogue's announcements. Pulls never wait for them.

use std::sync::{Arc, Mutex};

use futures::future::join;
use mneme_host::clock;
use mneme_host::sync::lock;
use mneme_net::retry::exponential;
use mneme_net::{CatalogueError, CatalogueLink};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, Change};
use mneme_proto::ids::{Revision, TableId};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::limits::{IDLE_WATCH_WAIT, WATCH_PAUSE, WATCH_RESTARTS_APART};
use crate::router::Router;

/// The changes that the catalogue reported, up to a revision.
#[derive(Debug)]
pub(crate) struct Announcement {
    pub(crate) revision: Revision,
    /// `None` if the catalogue has compacted its history, so that anything may have changed.
    changes: Option<Vec<Change>>,
}

impl Announcement {
    pub(crate) fn drops(&self, table: TableId) -> bool {
        (self.changes.iter().flatten()).any(|change| *change == Change::Dropped(table))
    }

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

/// Tells the watch of the tables that were opened since its request began.
#[derive(Debug, Default)]
pub(crate) struct Opened {
    /// The revision of the oldest of their maps.
    oldest: Mutex<Option<Revision>>,
    notify: Notify,
}

impl Opened {
    /// Call it after the table is among those that are watched.
    pub(crate) fn add(&self, map: Revision) {
        let mut oldest = lock(&self.oldest);
        *oldest = Some(oldest.map_or(map, |before| before.min(map)));
        self.notify.notify_waiters();
    }
}

/// Watches the `open` tables and passes each change to `announce`. Runs until its task is aborted.
pub(crate) async fn watch(
    catalogue: CatalogueLink,
    mut from: Revision,
    opened: Arc<Opened>,
    open: impl Fn() -> Vec<TableId>,
    announce: impl Fn(&Announcement),
) {
    let mut restarts = 0;
    loop {
        let more = opened.notify.notified();
        from = from.min(lock(&opened.oldest).take().unwrap_or(from));
        let wait_ms = IDLE_WATCH_WAIT.as_millis() as u32;
        let deadline = clock::now() + 2 * IDLE_WATCH_WAIT;
        let request = CatalogueRequest::WatchTables {
            from,
            wait_ms,
            tables: open(),
        };
        let answer = tokio::select! {
            biased;
            answer = catalogue.ask_at_leisure(request, deadline) => answer,
            _ = join(more, sleep(exponential(WATCH_RESTARTS_APART, restarts))) => {
                restarts += 1;
                continue;
            }
        };
        restarts = 0;
        let (revision, changes) = match answer {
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
