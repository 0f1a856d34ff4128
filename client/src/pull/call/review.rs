//! The review of a call's unanswered requests: deadlines, hedges and changes of the map.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::requests::{Request, Way};
use super::{Call, DrivenBy};
use crate::limits::{COALESCE_US_DEFAULT, FIRST_REVIEWED_EVERY_MAX, PULL_REVIEWED_EVERY};
use crate::paths::frames::flight::{Flight, Target};
use crate::paths::frames::links::NodeLink;
use crate::pull::frames::Sent;

/// What is known of a request's node at a review.
struct Seen<'n> {
    to: &'n NodeLink,
    /// Whether a table that is late at this node can fail without a machine.
    is_connected: bool,
    heard_at: Instant,
    now: Instant,
}

impl Call<'_, '_> {
    /// Lets each table look at its unanswered frames, and drops the requests that none wants.
    #[cold]
    pub(super) fn review(&mut self, now: Instant) {
        self.count_served();
        let unfinished = self.unfinished;
        self.work.awaited.wake_at_each(true);
        let mut sent = std::mem::take(&mut self.work.sent);
        // A table with frames at a node that cannot be reached needs a machine to say so.
        let are_connected = (self.work.nodes.iter())
            .all(|own| own.heard.is_none() || own.target.to.quic.is_connected());
        for at in 0..self.work.nodes.len() {
            let node = &mut self.work.nodes[at];
            let to = Arc::clone(&node.target.to);
            let answers = to.quic.answers.load(Ordering::Relaxed);
            let before = node.heard.filter(|(before, _)| *before == answers);
            let seen = Seen {
                to: &to,
                is_connected: are_connected,
                heard_at: node.heard.insert(before.unwrap_or((answers, now))).1,
                now,
            };
            let (queued, open) = (std::mem::take(&mut node.queued), node.open.take());
            for request in sent.iter().filter(|own| own.node == at) {
                let sent_at = request.sent_at.unwrap_or(now);
                if self.review_request(request, sent_at, &seen) {
                    self.note_missed_deadline(request, before.is_none(), now);
                }
            }
            // A request that waits behind others is late only if these make no progress.
            for request in queued.iter().chain(&open) {
                self.review_request(request, seen.heard_at, &seen);
            }
            let node = &mut self.work.nodes[at];
            (node.queued, node.open) = (queued, open);
        }
        if self.unfinished < unfinished {
            self.count_late(now - self.begun);
        }
        for at in (0..sent.len()).rev() {
            let request = &mut sent[at];
            if request.items.all.iter().any(|item| self.is_wanted(*item)) {
                let cluster = &self.tables[request.items.all[0].table].args.puller.cluster;
                if let Way::Alone(counted) = &mut request.way
                    && cluster.config.coalesce_us == COALESCE_US_DEFAULT
                {
                    // Later pulls stop waiting for its end.
                    *counted = None;
                }
                let target = &self.work.nodes[request.node].target;
                let due = review_flight(&mut request.flight, target, self.driven_by, now);
                due.into_iter().for_each(|due| self.review_by(due));
            } else {
                self.has_abandoned |= !matches!(request.way, Way::None);
                self.retire(sent.remove(at), now);
            }
        }
        self.work.sent = sent;
        for at in 0..self.work.shared.len() {
            let own = &mut self.work.shared[at];
            let due = review_flight(&mut own.flight, &own.target, self.driven_by, now);
            due.into_iter().for_each(|due| self.review_by(due));
        }
    }

    /// Returns whether any of its tables has missed its deadline.
    fn review_request(&mut self, request: &Request, at: Instant, seen: &Seen<'_>) -> bool {
        let Seen { to, now, .. } = *seen;
        let bytes = request.flight.requests.bytes;
        let (sent, silent) = (Sent { at, bytes }, now - seen.heard_at);
        let (took, waited) = (now - self.begun, now - at);
        let latencies = self.latencies.filter(|_| request.items.has_copies);
        let late = latencies.map(|own| own.late_after(bytes, self.within));
        let is_late = late.is_some_and(|late| waited >= late);
        let (mut has_missed, mut within) = (false, None);
        let is_any_over = took >= self.within;
        for &item in &request.items.all {
            let slot = &self.tables[item.table];
            let is_over = is_any_over && took >= slot.args.within;
            if slot.is_in_first_attempt() {
                let (args, router) = (&slot.args, &self.work.firsts[item.table].router);
                let is_hedged = is_late && args.options.routes(router).reads_any_copy();
                let needs_machine = args.is_partial || !args.puller.map.is_current(router);
                if !(is_over || is_hedged || needs_machine) {
                    let least = within.get_or_insert(if is_any_over {
                        Duration::MAX
                    } else {
                        self.within
                    });
                    if is_any_over {
                        *least = args.within.min(*least);
                    }
                    continue;
                }
                if is_over && seen.is_connected && !needs_machine && self.has_nothing(item.table) {
                    has_missed = true;
                    self.end_late(item.table);
                    continue;
                }
                self.promote(item.table);
            }
            if let Some((pull, plan, frame)) = self.machine_of(item) {
                has_missed |= is_over;
                pull.review(plan, frame, to, sent, silent, now);
                let due = pull.next_review(sent, now);
                self.review_by(due);
            }
        }
        if let Some(within) = within {
            let until_late = late.filter(|_| !is_late).map(|late| late - waited);
            let pause = (within - took).min(until_late.unwrap_or(Duration::MAX));
            self.review_by(
                now + pause.min(waited.clamp(PULL_REVIEWED_EVERY, FIRST_REVIEWED_EVERY_MAX)),
            );
        }
        if let Some(latencies) = latencies.filter(|_| has_missed && !waited.is_zero()) {
            latencies.record(bytes, waited);
        }
        if within.is_some() || has_missed {
            self.tables[request.items.all[0].table]
                .args
                .hurry_catalogue(silent);
        }
        has_missed
    }
}

/// Gives a direct frame to the runtime if it is to be repeated over QUIC, or if its caller is a
/// task, which then also learns if the node's link closes. Otherwise returns when that is due.
fn review_flight(own: &mut Flight, to: &Target, by: DrivenBy, now: Instant) -> Option<Instant> {
    let due = own.hedged_at(&to.to)?;
    if due > now && by != DrivenBy::Task {
        return Some(due);
    }
    own.drive(to, now, None);
    None
}
