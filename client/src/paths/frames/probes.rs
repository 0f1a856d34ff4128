//! Probes of a node over QUIC, the one path that all nodes have. All tables of a client share them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mneme_host::clock;
use mneme_net::SingleFlight;
use mneme_proto::control::NodeRequest;
use mneme_proto::traffic::TrafficRequest;

use super::quic::QuicNode;
use crate::limits::{CONNECT_TIMEOUT, COPY_SILENT_AFTER, DISTANCE_PROBES, LIVENESS_PROBES};

/// What probes have found out about a node.
#[derive(Debug, Default)]
pub(crate) struct Probes {
    /// The shortest round trip, and when it was measured. Locked during a measurement.
    distance: tokio::sync::Mutex<(Option<Duration>, Option<Instant>)>,
    watching: SingleFlight<()>,
    is_responsive: Arc<AtomicBool>,
}

impl Probes {
    /// The node's distance, which is measured again if it is older than `age_max`. It is `None`
    /// until the node has answered a probe.
    pub(crate) async fn distance(&self, to: &Arc<QuicNode>, age_max: Duration) -> Option<Duration> {
        let (known, measured) = &mut *self.distance.lock().await;
        if measured.is_none_or(|at| clock::since(at) > age_max) {
            let mut times = Vec::new();
            while times.len() < DISTANCE_PROBES
                && let Some(time) = round_trip(to, CONNECT_TIMEOUT).await
            {
                times.push(time);
            }
            if let Some(shortest) = times.into_iter().min() {
                // Either end may be busy during all probes, so cap the growth per measurement.
                *known = Some(shortest.min(known.map_or(shortest, |before| before * 3 / 2)));
            }
            *measured = Some(clock::now());
        }
        *known
    }

    /// Keeps probing the node in the background for a while. Returns whether it has answered the
    /// latest probe.
    pub(crate) fn watch(&self, to: &Arc<QuicNode>) -> bool {
        let node = Arc::clone(to);
        let is_responsive = Arc::clone(&self.is_responsive);
        drop(
            self.watching
                .begin(&to.background().beside(), || async move {
                    for _ in 0..LIVENESS_PROBES {
                        let time = round_trip(&node, COPY_SILENT_AFTER).await;
                        is_responsive.store(time.is_some(), Ordering::Relaxed);
                        tokio::time::sleep(COPY_SILENT_AFTER / 2).await;
                    }
                }),
        );
        self.is_responsive.load(Ordering::Relaxed)
    }
}

/// The time of a probe, which may include dialing.
async fn round_trip(to: &Arc<QuicNode>, within: Duration) -> Option<Duration> {
    // An empty report changes nothing, needs no grant, and is known to released nodes.
    let request = NodeRequest::Traffic(TrafficRequest::Report(Vec::new()));
    let begun = clock::now();
    to.control(&request, begun + within).await.ok()?;
    Some(clock::since(begun))
}
