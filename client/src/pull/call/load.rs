//! Tells each node's [`Load`](crate::overload::Load) what has become of a call's requests.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::Call;
use super::requests::Request;
use crate::clock::now_ns;
use crate::limits::OVERLOAD_PROBED_AFTER;
use crate::overload::Ended;

impl Call<'_, '_> {
    /// Counts the call as in flight at a request's node. Returns whether it is alone there.
    ///
    /// Such a call must share no frame. If all pulls expired while they waited for a shared one,
    /// the node would seem silent.
    #[cold]
    pub(super) fn enter(&mut self, request: &Request) -> bool {
        let overloads = &self.tables[0].args.puller.cluster.overloads;
        let demand = overloads.demand(self.load_bytes(), self.within);
        let node = &mut self.work.nodes[request.node];
        let enter = || node.target.to.load.enter(demand);
        node.entry.get_or_insert_with(enter).ahead == 0
    }

    #[cold]
    pub(super) fn leave(&mut self) {
        for node in &mut self.work.nodes {
            if node.entry.take().is_some() {
                node.target.to.load.leave();
            }
        }
    }

    fn load_bytes(&self) -> u64 {
        let all = self.tables.iter().map(|own| &own.args);
        all.map(|own| own.puller.bytes_of(own.keys.len())).sum()
    }

    fn ended(&self, node: usize, took: Duration) -> Ended {
        let (bytes, entry) = (self.load_bytes(), self.work.nodes[node].entry);
        Ended { bytes, entry, took }
    }

    /// Records the time of an answer. It may be late if the caller had to wait for a core.
    #[cold]
    pub(super) fn note_answer(&self, node: usize, now: Instant, is_late: bool) {
        if is_late {
            self.note_miss(node, true, now - self.begun);
        } else {
            let load = &self.work.nodes[node].target.to.load;
            load.answered(now_ns(), self.ended(node, now - self.begun));
        }
    }

    /// Records a request that was not answered in time. `has_answered` says whether the node has
    /// answered any request since the last review.
    pub(super) fn note_missed_deadline(&self, request: &Request, has_answered: bool, now: Instant) {
        let waited = now - request.sent_at.unwrap_or(now);
        let (to, now_ns) = (&self.work.nodes[request.node].target.to, now_ns());
        if !waited.is_zero() {
            to.tcp.missed_ns.store(now_ns, Ordering::Relaxed);
        }
        // If all calls are late, the node's answers are only seen when they are discarded.
        let lately = (waited / 2).max(OVERLOAD_PROBED_AFTER).as_nanos() as u64;
        let is_answering = has_answered || to.quic.drained_ns() + lately > now_ns;
        if request.shows_load() {
            // The answer would have taken longer, which is all that is known of it.
            self.note_miss(request.node, is_answering, (now - self.begun) * 3 / 2);
        }
    }

    fn note_miss(&self, node: usize, is_answering: bool, took: Duration) {
        let cluster = &self.tables[0].args.puller.cluster;
        if cluster.sheds_load {
            let (to, call) = (&self.work.nodes[node].target.to, self.ended(node, took));
            (cluster.overloads).missed((&to.route, &to.load), now_ns(), call, is_answering);
        }
    }
}
