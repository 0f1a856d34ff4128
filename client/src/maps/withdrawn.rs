//! What a client does when a node says that the version of its map was withdrawn.
//!
//! The pull waits briefly for the new map. If the catalogue does not answer, the client goes on
//! with the old version (I-9) and relies on its watch. That does not run in a frozen process, so
//! the first pull after a freeze waits again.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use mneme_host::clock;
use mneme_net::background::boxed;
use mneme_proto::ids::Revision;

use super::CachedMap;
use crate::clock::now_ns;
use crate::limits::{FROZEN_AFTER, WITHDRAWN_MAP_WAIT};
use crate::router::Router;

impl Router {
    /// The revision that pulls send, so that nodes can refuse a withdrawn version. It is 0 while
    /// this client accepts such a version.
    #[inline]
    pub(crate) fn named_revision(&self) -> Revision {
        let until_ns = self.tolerated_until_ns.load(Ordering::Relaxed);
        if self.generation.0 == 0 || until_ns != 0 && now_ns() < until_ns {
            Revision(0)
        } else {
            self.revision
        }
    }
}

impl CachedMap {
    /// Returns the router for the next try of a pull whose version a node has refused.
    pub(crate) async fn after_withdrawal(
        self: &Arc<Self>,
        seen: &Arc<Router>,
        deadline: Instant,
    ) -> Arc<Router> {
        let now = clock::now();
        let wait = WITHDRAWN_MAP_WAIT.min(deadline.saturating_duration_since(now) / 2);
        // The timeout also covers the time that `refresh` allows itself for a better error.
        let _ = tokio::time::timeout(wait, self.refresh(seen, now + wait)).await;
        let router = self.router();
        let until_ns = &router.tolerated_until_ns;
        if router.revision == seen.revision
            && until_ns.swap(next_end_ns(), Ordering::Relaxed) < now_ns()
        {
            self.refresh_soon(&router);
            self.cluster
                .runtime
                .spawn(boxed(tolerate(Arc::downgrade(until_ns))));
        }
        router
    }
}

fn next_end_ns() -> u64 {
    now_ns() + FROZEN_AFTER.as_nanos() as u64
}

/// Extends the tolerance until the map is replaced or the process has been frozen.
async fn tolerate(until_ns: Weak<AtomicU64>) {
    let extend = |until_ns: Arc<AtomicU64>| {
        let next = |end_ns| (now_ns() < end_ns).then(next_end_ns);
        until_ns
            .try_update(Ordering::Relaxed, Ordering::Relaxed, next)
            .is_ok()
    };
    while until_ns.upgrade().is_some_and(extend) {
        tokio::time::sleep(FROZEN_AFTER / 4).await;
    }
}
