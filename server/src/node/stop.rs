//! A planned stop. The node ends its own lease and fences the readers of its memory, so the
//! catalogue can promote other copies at once (I-3). It does that only when it has reached a
//! leader, and it stays until its successors are known, because its host may stop that leader next.
//!
//! Its copies stay in their replica sets. A primary removes one only when a push waits for it, so a
//! table that takes no pushes during a restart is not copied again.

use std::time::Duration;

use mneme_host::clock;
use mneme_proto::control::CatalogueRequest;
use tokio::time::{sleep, timeout};

use super::Node;
use crate::limits::{
    GIVEN_AWAY_SERVED, HAND_OVER_WAIT, HEARTBEAT_INTERVAL, STOP_ANNOUNCE_WAIT,
    STOP_LEADER_PROBES_APART, STOP_LEADER_WAIT,
};
use crate::log::Primary;
use crate::shard::work::Work;

impl Node {
    /// Stops serving mutable rows for good, and tells the catalogue.
    pub(crate) async fn hand_over(&self) {
        let engine = self.engine();
        let registration = &self.catalogue.registration;
        let is_replicated = engine.tables.all().iter().any(|table| table.is_replicated);
        if !is_replicated || !registration.is_registered() {
            return;
        }
        let _ = timeout(STOP_LEADER_WAIT, self.await_leader()).await;
        let has_leader = engine.moment().lease_live;
        // End the lease first, so that no client can attach a shard that starts serving later.
        engine.lease.end();
        let tables = engine.tables.all();
        let mut shards = Vec::new();
        for table in &tables {
            for (_, shard) in table.shards() {
                shard.change(Primary::stop_for_good);
                shard.wake_senders();
                let region = shard.core().rows().header().region;
                self.sharing().rdma().deregister(table.id, region);
                shards.push(shard);
            }
        }
        let quiet = async {
            for shard in shards {
                let is_quiet = |core: &mut Primary| {
                    let before = core.last();
                    core.commit(&mut Work::default());
                    if core.last() > before {
                        shard.wake_senders();
                    }
                    core.is_quiet().then_some(())
                };
                // A shard whose log has failed commits nothing more.
                let _ = shard.until(is_quiet).await;
            }
        };
        // Entries still uncommitted after this wait are in doubt, and their clients retry them.
        let _ = timeout(HAND_OVER_WAIT, quiet).await;
        let stops = CatalogueRequest::NodeStops {
            node: registration.node,
            incarnation: registration.incarnation(),
        };
        let wait = if has_leader {
            STOP_ANNOUNCE_WAIT
        } else {
            STOP_LEADER_PROBES_APART
        };
        let announcing = self.catalogue.ask_until(clock::now() + wait, stops);
        if !matches!(timeout(wait, announcing).await, Ok(Ok(_))) {
            return tracing::warn!(
                "the catalogue did not answer: clients wait for the lease to end"
            );
        }
        tracing::info!("the node's primaries are handed over");
        sleep(GIVEN_AWAY_SERVED).await;
    }

    /// Waits until the catalogue has a leader that the other nodes have found too: only such nodes
    /// are promoted. It asks twice, since the leader may have been told to stop with this node.
    async fn await_leader(&self) {
        for pause in [Duration::ZERO, STOP_LEADER_PROBES_APART] {
            sleep(pause).await;
            let asked = clock::now();
            self.catalogue.renew_lease().await;
            if clock::since(asked) > STOP_LEADER_PROBES_APART {
                // There was an election. The other nodes need a heartbeat to find its winner.
                return sleep(HEARTBEAT_INTERVAL).await;
            }
        }
    }
}
