//! Measures how far away the copies of a table are, so that its reads go to near ones.
//!
//! A node's distance is the shortest of a few round trips. The times of pulls would not do: they
//! grow with the node's load, so all clients would leave a node together and come back together.
//! Only a table that is being read has its nodes measured, and no pull waits for that.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use mneme_net::background::boxed;
use mneme_net::retry::{exponential, jittered};

use super::CachedMap;
use crate::clock::now_ns;
use crate::limits::DISTANCE_INTERVALS;

/// When the distances of a table's nodes are measured.
#[derive(Debug)]
pub(super) struct Schedule {
    /// The time of the next round, or [`RUNNING`].
    due_ns: AtomicU64,
    rounds: AtomicU32,
}

const RUNNING: u64 = u64::MAX;

impl Schedule {
    pub(super) fn new() -> Self {
        Self {
            due_ns: (now_ns() + DISTANCE_INTERVALS[0].as_nanos() as u64).into(),
            rounds: 0.into(),
        }
    }
}

impl CachedMap {
    /// Begins a round of measurements in the background if one is due.
    #[inline]
    pub(crate) fn measure_distances(self: &Arc<Self>, now_ns: u64) {
        if self.distances.due_ns.load(Ordering::Relaxed) <= now_ns {
            self.begin_round(now_ns);
        }
    }

    #[cold]
    fn begin_round(self: &Arc<Self>, now_ns: u64) {
        let due_ns = &self.distances.due_ns;
        let begin = |due_ns| (due_ns <= now_ns).then_some(RUNNING);
        if due_ns
            .try_update(Ordering::Relaxed, Ordering::Relaxed, begin)
            .is_ok()
        {
            (self.cluster.runtime).spawn(boxed(measure(Arc::downgrade(self))));
        }
    }
}

/// Measures each node's round-trip time, and routes reads to the nearest replicas. Probes run
/// sequentially, so that none delays another. Returns `None` if the table was closed meanwhile.
async fn measure(map: Weak<CachedMap>) -> Option<()> {
    let open = || map.upgrade().filter(|map| !map.cluster.is_closed());
    let rounds = open()?.distances.rounds.fetch_add(1, Ordering::Relaxed);
    let interval = exponential(DISTANCE_INTERVALS, rounds + 1);
    let nodes = open()?.router().nodes.clone();
    let mut distances = BTreeMap::new();
    for route in nodes.iter().filter(|route| !route.dead) {
        let link = open()?.cluster.nodes.to(route);
        let shares_pool = !route.shared.is_empty() && link.local.load_cost().is_some();
        let distance = if shares_pool || link.local.offer().is_some() {
            Some(Duration::ZERO)
        } else {
            link.probes.distance(&link.quic, interval / 4).await
        };
        distances.extend(distance.map(|distance| (route.id, distance)));
    }
    let map = open()?;
    let mut preference = map.preference();
    preference.distances = distances;
    let router = map.router();
    let nearer = router.preferring(&preference);
    // Replace the router only if a route changes, because that restarts the reads in flight.
    if let Some((old, new)) = router.preferred().zip(nearer.preferred())
        && (0..old.shards()).any(|shard| {
            new.node_of(shard) != old.node_of(shard) || new.others(shard) != old.others(shard)
        })
    {
        tracing::debug!(table = %router.name, ?preference.distances, "reads go to other copies");
        map.replace(nearer);
    }
    let pause = jittered(interval, mneme_host::random());
    (map.distances.due_ns).store(now_ns() + pause.as_nanos() as u64, Ordering::Relaxed);
    Some(())
}
