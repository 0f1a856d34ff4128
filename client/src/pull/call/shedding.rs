//! Sheds load: while calls miss their deadlines at nodes that are answering, a pull fails at once
//! if all copies of one of its shards take longer than it may. That leaves their time to the pulls
//! that can still succeed. [`crate::lateness::Overload`] measures each node.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mneme_proto::frame::Missing;

use super::Call;
use super::requests::{Request, node};
use crate::clock::now_ns;
use crate::limits::OVERLOAD_PROBED_EVERY;
use crate::paths::frames::links::NodeLink;

impl Call<'_, '_> {
    /// Whether a healthy table should fail without a request.
    #[cold]
    pub(super) fn is_too_slow(&mut self, table: usize) -> bool {
        let args = &self.tables[table].args;
        let may_write = args.options.missing == Missing::Init;
        if args.is_partial || may_write {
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
        let mut nodes = 0..routes.nodes.len() as u32;
        if args.keys.len() > nodes.len() && !nodes.any(|at| is_too_slow(&at)) {
            return false;
        }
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
            let overload = &node.target.to.overload;
            overload.refused();
            overload.takes_probe(now_ns(), args.within)
        })
    }

    /// Records the time of an answer. It may be late if the caller had to wait for a core.
    #[cold]
    pub(super) fn note_answer(&self, node: usize, now: Instant, is_late: bool) {
        let (to, took) = (&self.work.nodes[node].target.to, now - self.begun);
        if is_late {
            self.note_miss(to, true, took);
        } else {
            to.overload.answered(now_ns(), self.bytes as u64, took);
            if self.is_probe == Some(true) && took < self.within {
                to.overload.has_served(self.bytes as u64, self.within);
            }
        }
    }

    /// Whether a request is a probe, which shares no frame. If all pulls expired while they waited
    /// for a shared one, the node would seem silent.
    #[cold]
    pub(super) fn is_probe(&mut self, request: &Request) -> bool {
        let overload = &self.work.nodes[request.node].target.to.overload;
        request.shows_load()
            && *(self.is_probe).get_or_insert_with(|| overload.takes_probe(now_ns(), self.within))
    }

    /// Records a request that was not answered in time. `has_answered` says whether the node has
    /// answered any request since the last review.
    pub(super) fn note_missed_deadline(&self, request: &Request, has_answered: bool, now: Instant) {
        let waited = now - request.sent_at.unwrap_or(now);
        if waited.is_zero() {
            return;
        }
        let (to, now_ns) = (&self.work.nodes[request.node].target.to, now_ns());
        to.tcp.missed_ns.store(now_ns, Ordering::Relaxed);
        // If all calls are late, the node's answers are only seen when they are discarded.
        let lately = (waited / 2).max(OVERLOAD_PROBED_EVERY).as_nanos() as u64;
        let is_answering = has_answered || to.quic.drained_ns() + lately > now_ns;
        if request.shows_load() {
            // The answer would have taken longer, which is all that is known of it.
            self.note_miss(to, is_answering, (now - self.begun) * 3 / 2);
        }
    }

    fn note_miss(&self, to: &NodeLink, is_answering: bool, took: Duration) {
        let (overloads, now_ns) = (&self.tables[0].args.puller.cluster.overloads, now_ns());
        if overloads.sheds {
            let until_ns = to.overload.watch(now_ns, took);
            overloads.extend(until_ns);
            if is_answering && to.overload.missed(now_ns, self.bytes as u64, took) {
                (overloads.refuses_until_ns).fetch_max(until_ns, Ordering::Relaxed);
            }
        }
    }
}
