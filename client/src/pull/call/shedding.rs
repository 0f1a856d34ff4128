//! Sheds load: while calls miss their deadlines at nodes that are answering, a pull fails at once
//! if all copies of one of its shards take longer than it may. That leaves their time to the pulls
//! that can still succeed. [`crate::lateness::Overload`] measures each node.

use std::sync::atomic::Ordering;
use std::time::Instant;

use mneme_proto::frame::Missing;

use super::Call;
use super::requests::{Request, node};
use crate::clock::now_ns;

impl Call<'_, '_> {
    /// Whether a healthy table should fail without a request.
    #[cold]
    pub(super) fn is_too_slow(&mut self, table: usize) -> bool {
        let args = &self.tables[table].args;
        let may_write = args.options.missing == Missing::Init;
        if args.is_partial || may_write || !args.puller.cluster.overloads.sheds {
            return false;
        }
        let routes = args.options.routes(&self.work.firsts[table].router);
        let mut is_too_slow = |at: &u32| {
            let route = &routes.nodes[*at as usize];
            let node = node(&mut self.work.nodes, &mut self.latest, args, route);
            let needs = || node.target.to.overload.needs(now_ns(), self.bytes as u64);
            let needs = node
                .needs
                .get_or_insert_with(|| needs().unwrap_or_default());
            *needs > args.within
        };
        let mut slow_node = None;
        for &key in args.keys {
            // A row that is out of range has its own error.
            let Ok(shard) = routes.shard(key) else {
                return false;
            };
            let others = routes.reads_any_copy().then(|| routes.others(shard));
            slow_node = slow_node.or_else(|| {
                let first = Some(routes.node_of(shard)).filter(&mut is_too_slow);
                first.filter(|_| others.unwrap_or_default().iter().all(&mut is_too_slow))
            });
        }
        let Some(at) = slow_node else { return false };
        // A probe is a whole call, so that it is sent whatever its other nodes say.
        !*self.is_probe.get_or_insert_with(|| {
            let route = &routes.nodes[at as usize];
            let node = node(&mut self.work.nodes, &mut self.latest, args, route);
            node.target.to.overload.takes_probe(now_ns())
        })
    }

    #[cold]
    pub(super) fn note_answer(&self, node: usize, came: Instant) {
        let overload = &self.work.nodes[node].target.to.overload;
        let took = came.saturating_duration_since(self.begun);
        overload.answered(now_ns(), self.bytes as u64, took);
    }

    /// Records a request that was not answered in time, unless its node is silent. `has_answered`
    /// says whether the node has answered any request since the last review.
    pub(super) fn note_missed_deadline(&self, request: &Request, has_answered: bool, now: Instant) {
        let waited = now - request.sent_at.unwrap_or(now);
        let cluster = &self.tables[request.items.all[0].table].args.puller.cluster;
        if waited.is_zero() {
            return;
        }
        let (to, now_ns) = (&self.work.nodes[request.node].target.to, now_ns());
        to.tcp.missed_ns.store(now_ns, Ordering::Relaxed);
        // If all calls are late, the node's answers are only seen when they are discarded.
        let has_drained = || to.quic.drained_ns() + waited.as_nanos() as u64 / 2 > now_ns;
        if cluster.overloads.sheds && request.shows_load() && (has_answered || has_drained()) {
            let until_ns = (to.overload).missed(now_ns, self.bytes as u64, now - self.begun);
            cluster.overloads.extend(until_ns);
        }
    }
}
