//! An endpoint's periodic link maintenance. It closes links whose peer is silent or whose peer's
//! certificate has expired, and reconnects links to pick up new certificates. [`crate::guard`] and
//! [`crate::silence`] decide which links are affected.

use std::sync::{Arc, Weak};

use mneme_host::clock;
use mneme_host::sync::read_lock;
use tokio::time::sleep;

use super::{Endpoint, Inner};
use crate::date::utc;
use crate::expiry::Warnings;
use crate::guard::Guard;
use crate::identity::Identity;
use crate::limits::{HANDSHAKE_TIMEOUT, LINKS_TENDED_EVERY};
use crate::link::Link;

impl Endpoint {
    /// The guard that tracks this endpoint's links. It keeps neither links nor sockets alive.
    #[must_use]
    pub fn guard(&self) -> Arc<Guard> {
        self.0.guard.clone()
    }

    /// Dials a link's peer again. If either end presents a different certificate, new calls use the
    /// new connection, and calls in flight finish on the old one.
    async fn renew(self, link: Link) {
        let deadline = clock::now() + HANDSHAKE_TIMEOUT;
        match self
            .dial(link.peer_addr(), link.peer().into(), deadline)
            .await
        {
            Ok(fresh) if link.renew(&fresh) => tracing::debug!(peer = %link.peer(), "link renewed"),
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "cannot renew a link yet"),
        }
        self.0.guard.reschedule(&link);
    }
}

/// Maintains an endpoint's links until the endpoint is dropped. On a server it also logs warnings
/// before the endpoint's own certificate expires.
pub(super) async fn maintain(endpoint: Weak<Inner>) {
    let mut warnings = Warnings::default();
    while let Some(inner) = endpoint.upgrade() {
        let now = clock::wall();
        if inner.serving.is_some() {
            let identity = read_lock(&inner.identity);
            if warnings.is_due(identity.not_after(), now) {
                warn(&identity);
            }
        }
        for link in inner.guard.check_expiry(now) {
            let endpoint = Endpoint(inner.clone());
            inner.background.spawn(endpoint.renew(link));
        }
        inner.guard.links().iter().for_each(Link::check_silence);
        drop(inner);
        sleep(LINKS_TENDED_EVERY).await;
    }
}

fn warn(identity: &Identity) {
    let principal = identity.principal();
    let dir = identity.dir().display();
    tracing::warn!(
        "the certificate of {principal} expires on {}: run `mneme cert issue {} --role {} \
         --authority AUTHORITY --out {dir}`; this process reloads it without a restart",
        utc(identity.not_after()),
        principal.name,
        principal.role,
    );
}
