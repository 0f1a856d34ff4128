//! Expired and revoked certificates at a node. The data directory keeps the catalogue's revocation
//! list, so that the node enforces it even when it is cut off from the catalogue or starts without
//! it.

use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_host::clock;
use mneme_net::limits::LINKS_TENDED_EVERY;
use mneme_net::{Certificate, Guard};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::ids::Revision;
use mneme_proto::revocation::{Revocation, Revocations};
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::{CatalogueConnection, unexpected};

/// The node's copy of the revocation list, and the guards that enforce it on both endpoints.
pub(crate) struct Revoked {
    known: Mutex<Revocations>,
    guards: [Arc<Guard>; 2],
}

impl Revoked {
    /// Starts enforcing `known`, the list from the data directory.
    pub(crate) fn new(known: Revocations, guards: [Arc<Guard>; 2]) -> Self {
        guards.iter().for_each(|guard| guard.revoke(&known.list));
        let known = Mutex::new(known);
        Self { known, guards }
    }

    /// Whether a certificate is revoked.
    pub(crate) fn holds(&self, certificate: &Certificate) -> bool {
        self.guards[0].has_revoked(certificate)
    }

    /// The list, for rebuilding a lost catalogue.
    pub(crate) async fn list(&self) -> Vec<Revocation> {
        self.known.lock().await.list.clone()
    }
}

impl CatalogueConnection {
    /// Ends the sessions on the local socket whose certificates have expired or were revoked. The
    /// endpoint does the same for network links.
    fn end_sessions(&self) {
        let now = clock::wall();
        self.sharing
            .end(|shown| shown.ends() <= now || self.revoked.holds(shown));
    }

    /// Calls `end_sessions` periodically until the node stops.
    pub(crate) async fn maintain_sessions(self: Arc<Self>) {
        loop {
            sleep(LINKS_TENDED_EVERY).await;
            self.end_sessions();
        }
    }

    /// Fetches the revocation list if the node's copy is not of revision `changed`.
    pub(crate) async fn follow_revocations(&self, changed: Revision) {
        // The task that holds the lock is already fetching the list.
        let Ok(mut known) = self.revoked.known.try_lock() else {
            return;
        };
        if known.changed == changed {
            return;
        }
        let fetched = match self.ask(CatalogueRequest::Revocations).await {
            Ok(CatalogueResponse::Revocations(new)) => Ok(new),
            Ok(other) => Err(unexpected(&other)),
            Err(refusal) => Err(refusal),
        };
        let new = match fetched {
            Ok(new) => new,
            Err(refusal) => return tracing::warn!(%refusal, "cannot fetch the revocation list"),
        };
        let guards = self.revoked.guards.iter();
        guards.for_each(|guard| guard.revoke(&new.list));
        self.end_sessions();
        match block_in_place(|| self.directory.put_revocations(&new)) {
            Ok(()) => *known = new,
            // The next heartbeat fetches and writes the list again.
            Err(error) => tracing::warn!(%error, "cannot store the revocation list"),
        }
    }
}
