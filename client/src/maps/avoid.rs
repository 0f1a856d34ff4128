//! Routes reads that any copy may answer away from a node that fails or is often late. Probes find
//! out when it has recovered, so that no pull has to.

use std::sync::{Arc, Weak};

use mneme_host::clock;
use mneme_net::background::boxed;
use mneme_net::retry::{exponential, jittered};
use mneme_proto::control::NodeRequest;
use mneme_proto::refusal::Refusal;
use tokio::time::sleep;

use super::CachedMap;
use crate::error::{ClientError, NodeFault};
use crate::limits::{
    COPY_PROBE_PAUSES, COPY_SILENT_AFTER, LATE_AFTER_UNKNOWN, RECOVERY_PROBES,
    RECOVERY_PROBES_APART,
};
use crate::router::{Avoided, NodeRoute, Preference};

impl CachedMap {
    /// Avoids a node whose read has failed in this way.
    pub(crate) fn avoid(self: &Arc<Self>, route: &Arc<NodeRoute>, fault: &NodeFault) {
        match fault {
            // Every copy would refuse a version that was replaced.
            NodeFault::Refused(Refusal::GenerationGone { .. }) => {}
            NodeFault::Refused(_) => self.avoid_as(route, Avoided::Refusing, 0),
            _ => self.avoid_as(route, Avoided::Silent, 0),
        }
    }

    /// Avoids a node. Each of its `relapses` doubles the time until it is probed.
    pub(crate) fn avoid_as(self: &Arc<Self>, route: &Arc<NodeRoute>, why: Avoided, relapses: u32) {
        let process = (route.id, route.incarnation);
        self.prefer(|all| {
            let is_worse =
                all.avoided.get(&process) < Some(&why) && self.router().preferred().is_some();
            if is_worse && all.avoided.insert(process, why).is_none() {
                tracing::debug!(node = %route.name, ?why, "reads go to other copies");
                let probing = await_recovery(Arc::downgrade(self), route.clone(), relapses);
                self.cluster.runtime.spawn(boxed(probing));
            }
            is_worse
        });
    }

    /// Gives this and all later routers the routes for pulls with `max_staleness`.
    pub(crate) fn route_to_any_copy(&self) {
        self.prefer(|all| !std::mem::replace(&mut all.has_staleness, true));
    }

    /// Changes the preference, and rebuilds the routes if `change` returns true.
    fn prefer(&self, change: impl FnOnce(&mut Preference) -> bool) {
        let mut preference = self.preference();
        if change(&mut preference) {
            self.replace(self.router().preferring(&preference));
        }
    }

    /// Probes a node several times, and returns why it must still be avoided.
    async fn probe(&self, route: &Arc<NodeRoute>) -> Option<Avoided> {
        let request = NodeRequest::Describe {
            table: self.router().table,
        };
        let mut times = Vec::new();
        for _ in 0..RECOVERY_PROBES {
            sleep(jittered(RECOVERY_PROBES_APART, mneme_host::random())).await;
            let sent = clock::now();
            match self
                .ask_node(route, &request, sent + COPY_SILENT_AFTER)
                .await
            {
                Ok(_) => times.push(clock::since(sent)),
                Err(ClientError::Refused(_)) => return Some(Avoided::Refusing),
                Err(_) => return Some(Avoided::Silent),
            }
        }
        let known = self.preference().distances.get(&route.id).copied();
        let usual = known.or(times.iter().min().copied())?;
        (times.into_iter().max()? > 2 * usual + LATE_AFTER_UNKNOWN).then_some(Avoided::Late)
    }
}

/// Probes a node, with back-off, until it has recovered or the map no longer lists its process.
async fn await_recovery(map: Weak<CachedMap>, route: Arc<NodeRoute>, relapses: u32) {
    let process = (route.id, route.incarnation);
    for failures in relapses.. {
        let pause = exponential(COPY_PROBE_PAUSES, failures);
        sleep(jittered(pause, mneme_host::random())).await;
        let Some(map) = map.upgrade().filter(|map| !map.cluster.is_closed()) else {
            return;
        };
        let is_same = |own: &Arc<NodeRoute>| own.is_process_of(&route);
        let is_listed = map.router().nodes.iter().any(is_same);
        if is_listed && let Some(why) = map.probe(&route).await {
            map.prefer(|all| all.avoided.insert(process, why) != Some(why));
        } else {
            return map.prefer(|all| all.avoided.remove(&process).is_some());
        }
    }
}
