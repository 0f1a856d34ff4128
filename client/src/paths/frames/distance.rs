//! The distance of a node: its shortest round trip over QUIC, the one path that all nodes have.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mneme_host::clock;
use mneme_proto::control::NodeRequest;
use mneme_proto::traffic::TrafficRequest;

use super::links::NodeLink;
use super::{Exchanged, Outgoing, quic};
use crate::limits::{CONNECT_TIMEOUT, DISTANCE_PROBES};

/// The last measurement of a node. All tables of a client share it.
#[derive(Debug, Default)]
pub(super) struct Distance {
    round_trip: Option<Duration>,
    measured: Option<Instant>,
}

impl NodeLink {
    /// The node's distance, which is measured again if it is older than `age_max`. It is `None`
    /// until the node has answered a probe.
    pub(crate) async fn distance(self: &Arc<Self>, age_max: Duration) -> Option<Duration> {
        let mut known = self.distance.lock().await;
        if known.measured.is_none_or(|at| clock::since(at) > age_max) {
            if let Some(shortest) = self.probe().await.into_iter().min() {
                // Either end may be busy during all probes, so cap the growth per measurement.
                let most = known.round_trip.map_or(shortest, |before| before * 3 / 2);
                known.round_trip = Some(shortest.min(most));
            }
            known.measured = Some(clock::now());
        }
        known.round_trip
    }

    /// The times of some round trips. The first may include dialing.
    async fn probe(self: &Arc<Self>) -> Vec<Duration> {
        // An empty report changes nothing, needs no grant, and is known to released nodes.
        let request = NodeRequest::Traffic(TrafficRequest::Report(Vec::new()));
        let mut times = Vec::new();
        for _ in 0..DISTANCE_PROBES {
            let begun = clock::now();
            match quic::exchange(self, Outgoing::control(&request), begun + CONNECT_TIMEOUT).await {
                Exchanged::Answered(_) => times.push(clock::since(begun)),
                _ => break,
            }
        }
        times
    }
}
