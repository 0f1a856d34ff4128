//! Routes requests away from a copy that has failed or is no longer the primary.
//!
//! A node that was killed or cut off closes no link, so a request to it would wait for its timeout.
//! Such a request ends as soon as the map routes its shard elsewhere. Reads from any copy need no
//! word from the catalogue: see [`super::avoid`].

use std::future::pending;
use std::pin::pin;
use std::sync::atomic::Ordering;

use mneme_host::clock;
use mneme_net::retry::exponential;
use tokio::time::{sleep, timeout_at};

use super::CachedMap;
use crate::error::{ClientError, NodeFault};
use crate::limits::{COPY_SILENT_AFTER, DEATH_ANNOUNCED_WITHIN, WATCH_HURRIED_AFTER};
use crate::router::{NodeRoute, Router};

/// Why a request has ended when the map changed.
pub(crate) const REROUTED: &str = "the node has died, restarted or handed the shard over";

impl CachedMap {
    /// Waits until `holds` is true of the current router.
    pub(crate) async fn until(&self, holds: impl Fn(&Router) -> bool) {
        let mut waits = 0;
        loop {
            let replaced = self.replaced.notified();
            if holds(&self.router()) {
                return;
            }
            let patience = exponential(WATCH_HURRIED_AFTER, waits);
            if tokio::time::timeout(patience, replaced).await.is_err() {
                waits += 1;
                self.cluster.catalogue.hurry();
            }
        }
    }

    /// Runs a request about `shards` to the node that `router` routes them to.
    ///
    /// # Errors
    /// [`NodeFault::Lost`] if one of the shards is routed elsewhere first, or if the node of sealed
    /// shards with spare copies is silent. The node may still carry the request out.
    pub(crate) async fn while_routed<T>(
        &self,
        router: &Router,
        shards: &[u32],
        request: impl Future<Output = T>,
    ) -> Result<T, NodeFault> {
        let Some(route) = shards.first().and_then(|shard| router.node(*shard)) else {
            return Ok(request.await);
        };
        let has_left = |now: &Router| shards.iter().any(|shard| now.has_left(*shard, route));
        let silence = async {
            if !router.reads_any_copy() || !shards.iter().any(|shard| router.has_spare(*shard)) {
                return pending().await;
            }
            let to = self.cluster.nodes.to(route);
            sleep(COPY_SILENT_AFTER).await;
            // Reading many rows may be slow, so wait on while the node answers probes.
            loop {
                let before = to.quic.answers.load(Ordering::Relaxed);
                to.probes.watch(&to.quic);
                sleep(COPY_SILENT_AFTER).await;
                if to.quic.answers.load(Ordering::Relaxed) == before {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            answer = request => Ok(answer),
            () = self.until(has_left) => Err(NodeFault::Lost(REROUTED.into())),
            () = silence => Err(NodeFault::Lost("the node is silent".into())),
        }
    }

    /// Runs a request to one of the nodes of a replicated table. Returns `None` if the node dies or
    /// restarts first, or if that turns out to be why the request failed.
    ///
    /// # Errors
    /// Those of `request`.
    pub(crate) async fn while_alive<T>(
        &self,
        route: &NodeRoute,
        request: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<Option<T>, ClientError> {
        if !self.router().is_replicated {
            return request.await.map(Some);
        }
        let mut ended = pin!(self.until(|now| !now.lists_alive(route)));
        let error = tokio::select! {
            biased;
            () = &mut ended => return Ok(None),
            answer = request => match answer {
                Ok(answer) => return Ok(Some(answer)),
                Err(error) => error,
            },
        };
        let until = clock::now() + DEATH_ANNOUNCED_WITHIN;
        let has_ended = match &error {
            ClientError::Unavailable(_) => timeout_at(until.into(), ended).await.is_ok(),
            // The node may have restarted, and its new process refused.
            _ => (self.fetch(until).await).is_ok_and(|now| !now.lists_alive(route)),
        };
        if has_ended { Ok(None) } else { Err(error) }
    }
}
