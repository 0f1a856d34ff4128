//! Tells nodes what this client has read in place or by RDMA READ, so that their figures include
//! those rows. A report is sent once; one that is lost only makes a figure too low. The tables
//! of open bundles are reported even without reads, so that a prune keeps them.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, join_all};
use mneme_host::clock;
use mneme_host::sort::SharedSort;
use mneme_net::background::boxed;
use mneme_proto::control::NodeRequest;
use mneme_proto::ids::NodeId;
use mneme_proto::limits::READS_REPORTED_EVERY_MS;
use mneme_proto::mix64::mix64;
use mneme_proto::traffic::{DirectReads, TrafficRequest};
use tokio::time::{MissedTickBehavior, interval_at};

use super::open::Tables;
use crate::cluster::ClusterLinks;
use crate::limits::{HANDLES_REPORTED_EVERY, HANDLES_REPORTED_TO, READS_REPORTED_WITHIN};
use crate::options::PathChoice;
use crate::paths::frames::exchange::control;
use crate::router::NodeRoute;

/// The reports that are due, by node.
type Due = BTreeMap<NodeId, (Arc<NodeRoute>, Vec<DirectReads>)>;

/// Reports at every interval until the client is closed or dropped. It also unmaps the rows of
/// dropped tables and earlier versions, which an idle client would otherwise keep.
pub(super) async fn keep_reporting(tables: Weak<Tables>) {
    let period = Duration::from_millis(READS_REPORTED_EVERY_MS);
    let mut tick = interval_at((clock::now() + period).into(), period);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let salt = mneme_host::random();
    for turn in 0_u64.. {
        tick.tick().await;
        let open = tables.upgrade().filter(|own| !own.cluster.is_closed());
        let Some(own) = open else { return };
        for table in own.in_use() {
            let mapped = &table.puller.mapped;
            if table.map.is_gone() {
                mapped.unmap();
            } else if mapped.was_mapped() {
                mapped.follow(&table.map.router());
            }
        }
        let mut due = take_due(&own);
        if turn % HANDLES_REPORTED_EVERY == 0 {
            add_held(&own, salt, &mut due);
        }
        // A node that does not answer must not delay the next reports to the others.
        if !due.is_empty() {
            let cluster = own.cluster.clone();
            let deadline = clock::now() + READS_REPORTED_WITHIN;
            let sending = async move { send(&cluster, due, deadline).await };
            own.cluster.runtime.spawn(boxed(sending));
        }
    }
}

impl Tables {
    /// Reports what has been read since the last report.
    pub(crate) fn report_reads(&self, deadline: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async move { send(&self.cluster, take_due(self), deadline).await })
    }
}

fn take_due(tables: &Tables) -> Due {
    let mut due = Due::new();
    for table in tables.in_use() {
        let router = table.map.router();
        let puller = &table.puller;
        let in_place = puller.read_in_place.take(&router, false);
        let by_rdma = puller.read_by_rdma.take(&router, true);
        let whole = puller.counts.take_in_place(&router);
        for (node, reads) in [whole, in_place, by_rdma].into_iter().flatten() {
            if let Some(route) = router.nodes.get(node as usize).filter(|node| !node.dead) {
                add(&mut due, route, reads);
            }
        }
    }
    due
}

/// Reports each table of an open bundle to a few of its nodes. `salt` makes the client choose the
/// same nodes for all its tables, and other clients choose others.
fn add_held(tables: &Tables, salt: u64, due: &mut Due) {
    let in_use = tables.in_use().into_iter();
    for table in in_use.filter(|table| Arc::strong_count(&table.hold) > 1) {
        let router = table.map.router();
        let mut nodes = Vec::from_iter(router.nodes.iter().filter(|node| !node.dead));
        nodes.shared_sort_by_key(|node| mix64(node.id.0 ^ salt));
        let held = DirectReads {
            table: router.table,
            ..DirectReads::default()
        };
        for route in nodes.into_iter().take(HANDLES_REPORTED_TO) {
            add(due, route, held.clone());
        }
    }
}

fn add(due: &mut Due, route: &Arc<NodeRoute>, reads: DirectReads) {
    let empty = || (route.clone(), Vec::new());
    due.entry(route.id).or_insert_with(empty).1.push(reads);
}

async fn send(cluster: &ClusterLinks, due: Due, deadline: Instant) {
    let report = |(route, reads): (Arc<NodeRoute>, Vec<DirectReads>)| async move {
        let link = cluster.nodes.to(&route);
        let path = if link.local.is_connected() {
            PathChoice::Local
        } else {
            PathChoice::Quic
        };
        let request = NodeRequest::Traffic(TrafficRequest::Report(reads));
        if let Err(fault) = control(&link, path, &request, deadline).await {
            tracing::debug!(node = %route.name, ?fault, "reads were not reported");
        }
    };
    join_all(due.into_values().map(report)).await;
}
