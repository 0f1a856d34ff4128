//! Tells each node's [`Load`](crate::overload::Load) what has become of a call's requests.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mneme_proto::frame::Missing;

use super::Call;
use super::requests::{Item, Items, Node, Request};
use crate::clock::now_ns;
use crate::overload::Ended;

impl Node {
    fn leave(&mut self) {
        if let Some(entry) = self.entry.take() {
            self.target.to.load.leave(entry);
        }
    }
}

impl Call<'_, '_> {
    /// Counts the call as in flight at a request's node. Returns whether it is alone there.
    ///
    /// Such a call must share no frame. If all pulls expired while they waited for a shared one,
    /// the node would seem silent.
    #[cold]
    pub(super) fn enter(&mut self, request: &Request) -> bool {
        let overloads = &self.tables[0].args.puller.cluster.overloads;
        let demand = overloads.demand(self.load_bytes(), self.within);
        let is_untimed = !self.shows_load(&request.items);
        let node = &mut self.work.nodes[request.node];
        node.is_untimed |= is_untimed;
        let enter = || node.target.to.load.enter(demand);
        node.entry.get_or_insert_with(enter).ahead == 0
    }

    #[cold]
    pub(super) fn leave(&mut self) {
        self.work.nodes.iter_mut().for_each(Node::leave);
    }

    fn load_bytes(&self) -> u64 {
        let all = self.tables.iter().map(|own| &own.args);
        all.map(|own| own.puller.bytes_of(own.keys.len())).sum()
    }

    fn ended(&self, node: usize, took: Duration) -> Ended {
        let (bytes, entry) = (self.load_bytes(), self.work.nodes[node].entry);
        Ended { bytes, entry, took }
    }

    /// Whether the time of a request shows its node's load, and not that of a disk, log or retry.
    fn shows_load(&self, items: &Items) -> bool {
        let may_create = |own: &Item| self.tables[own.table].args.options.missing == Missing::Init;
        !items.is_untimed && !items.all.iter().any(may_create)
    }

    /// Records the time of a node's last answer, or of a late one: the caller may have had to wait
    /// for a core.
    #[cold]
    pub(super) fn note_answer(&mut self, node: usize, items: &Items, now: Instant, is_late: bool) {
        let own = &self.work.nodes[node];
        let is_last = own.in_flight == 1 && own.queued.is_empty() && own.open.is_none();
        if own.is_untimed || !(is_late || is_last) {
            own.target.to.load.heard(now_ns());
        } else if is_late {
            self.note_miss(node, items, true, now - self.begun);
        } else {
            (own.target.to.load).answered(now_ns(), self.ended(node, now - self.begun));
        }
        // The call may go on waiting for a silent node, which is no load on this one.
        if is_last {
            self.work.nodes[node].leave();
        }
    }

    /// Records a request that was not answered in time. `has_answered` says whether the node has
    /// answered any request since the last review.
    pub(super) fn note_missed_deadline(
        &mut self,
        request: &Request,
        has_answered: bool,
        now: Instant,
    ) {
        let waited = now - request.sent_at.unwrap_or(now);
        let (to, now_ns) = (&self.work.nodes[request.node].target.to, now_ns());
        if !waited.is_zero() {
            to.tcp.missed_ns.store(now_ns, Ordering::Relaxed);
        }
        let is_answering = has_answered || to.has_drained(waited, now_ns);
        // The answer would have taken longer, which is all that is known of it.
        let took = (now - self.begun) * 3 / 2;
        self.note_miss(request.node, &request.items, is_answering, took);
    }

    /// A call counts once at a node, however many of its requests are late.
    fn note_miss(&mut self, node: usize, items: &Items, is_answering: bool, took: Duration) {
        let cluster = &self.tables[0].args.puller.cluster;
        if cluster.sheds_load && !self.work.nodes[node].is_untimed && self.shows_load(items) {
            let (to, call) = (&self.work.nodes[node].target.to, self.ended(node, took));
            (cluster.overloads).missed((&to.route, &to.load), now_ns(), call, is_answering);
            self.work.nodes[node].is_untimed = true;
        }
    }
}
