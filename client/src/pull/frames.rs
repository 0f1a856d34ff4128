//! The frames of one attempt of a pull: their answers, and what is done while they are late.
//!
//! A request to a shard's only copy stays alive until the pull's deadline. If a request is late and
//! other copies may answer, *hedges* ask these beside it, and whichever side is complete first
//! settles it. If it fails, the next copies are asked in its place. An attempt asks the copies of a
//! shard in the order of its map, and ends if all are silent for seconds.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Buf;
use mneme_host::sync::lock;
use mneme_proto::frame::Missing;
use mneme_proto::refusal::Refusal;

use super::PullArgs;
use super::plan::{FramePlan, Plan};
use super::scatter::{Failed, Malformed, RefusedGroup, head_bytes, scatter};
use super::stages::{Pull, Stage, permanent};
use crate::error::NodeFault;
use crate::limits::{
    COALESCED_FRAME_KEYS, COPY_SILENT_AFTER, HEDGES_AWAITED_MAX, PULL_REVIEWED_EVERY,
    STRIKES_TO_AVOID, TCP_FRAME_ROWS_BYTES,
};
use crate::maps::fail_over::REROUTED;
use crate::paths::frames::links::NodeLink;
use crate::paths::frames::message::Exchanged;
use crate::paths::frames::requests::{Reply, Requests};
use crate::retry::{Retry, wants_new_map};
use crate::router::{Avoided, OutOfRange, Router};

/// When the request of a frame was sent, and the size of the rows of all its frames.
#[derive(Clone, Copy)]
pub(super) struct Sent {
    pub(super) at: Instant,
    pub(super) bytes: u64,
}

impl PullArgs<'_> {
    /// Has the catalogue watch check for a new map if a node has been `silent` for long.
    pub(super) fn hurry_catalogue(&self, silent: Duration) {
        if silent >= COPY_SILENT_AFTER || silent + silent >= self.within {
            self.puller.cluster.catalogue.hurry();
        }
    }
}

impl Pull<'_> {
    /// Begins an attempt, and adds its frames to `plan`.
    #[inline]
    pub(super) fn begin_frames(&mut self, plan: &mut Plan) -> Result<(), OutOfRange> {
        let (keys, row_bytes) = (self.args.keys, self.args.out.row_bytes);
        let mut part = plan.group(self.routes(), keys, self.pending.as_deref(), row_bytes)?;
        let bytes_max = mneme_host::limit!(TCP_FRAME_ROWS_BYTES);
        // Over TCP, smaller frames overlap the work of both ends. But cutting a frame only in two
        // was measured to cost a quarter more processor time.
        let is_large = |keys: usize| keys * row_bytes > 2 * bytes_max;
        if is_large(keys.len())
            && let mut cuts = plan.cuts[part.cuts.clone()].iter()
            && let Some(large) = cuts.find(|cut| is_large(cut.keys.len()))
            && let Some(route) = self.router.nodes.get(large.node as usize)
            && let to = self.args.puller.cluster.nodes.to(route)
            && to.may_take_tcp(self.args.options.path)
            && to.tcp.path.is_open()
        {
            // Frames of equal size, so that none is left with a few keys.
            let keys = large.keys.len();
            let frames = keys.div_ceil((bytes_max / row_bytes).max(1));
            plan.cuts.truncate(part.cuts.start);
            part.cuts = plan.cut(part.groups, keys.div_ceil(frames));
        }
        self.attempt += 1;
        self.duplicates = part.duplicates;
        self.unsettled = part.cuts.len();
        self.unqueued = part.cuts;
        if let Some(faults) = &mut self.faults {
            faults.unqueued.clear();
        }
        Ok(())
    }

    /// Takes over the call's first attempt, of which so many frames are in flight.
    pub(super) fn adopt(&mut self, duplicates: Range<usize>, unsettled: usize) {
        (self.attempt, self.stage) = (1, Stage::Answers);
        (self.duplicates, self.unsettled) = (duplicates, unsettled);
    }

    /// The next frame that the call has to put into a request.
    #[inline]
    pub(super) fn next_unqueued(&mut self) -> Option<usize> {
        (self.unqueued.next()).or_else(|| self.faults.as_mut()?.unqueued.pop_front())
    }

    #[inline]
    pub(super) fn encode(&self, plan: &Plan, frame: usize, pulls: &mut Requests) {
        let Self { router, args, .. } = self;
        let cut = &plan.cuts[frame];
        let size = plan.encode(
            router,
            cut,
            args.options,
            self.hints.is_some(),
            &mut pulls.bodies,
        );
        pulls.add_pull(size, cut.keys.len(), args.out.row_bytes);
        pulls.reads_disk |= router.is_on_disk;
        pulls.needs_node |= !self.has_others(plan, frame);
    }

    /// Whether this is the first attempt of a pull that gets all its rows from its nodes' memory.
    pub(super) fn is_first_and_plain(&self) -> bool {
        let Self { router, args, .. } = self;
        self.attempt == 1
            && self.routes().is_plain
            && args.puller.needs_frames(router, args.options)
    }

    /// Whether other callers may share its frames. It must not make them wait, here or at the node.
    pub(super) fn may_share(&self) -> bool {
        let may_wait = self.router.is_on_disk || self.args.options.missing == Missing::Init;
        self.attempt == 1
            && self.args.keys.len() <= COALESCED_FRAME_KEYS
            && !may_wait
            && self.hints.is_none()
            && !self.router.is_cache
    }

    /// Whether the pull skips this node because `router` lists it as dead. Such a node still serves
    /// sealed rows if it is running, which a partial pull learns from probes.
    pub(super) fn skips(&self, router: &Router, to: &NodeLink) -> bool {
        let mut dead = router.nodes.iter().filter(|node| node.dead);
        let listed = dead.find(|node| node.is_process_of(&to.route));
        listed.is_some_and(|node| {
            self.args.options.routes(router).is_dead(node)
                || self.args.is_partial && !to.probes.watch(&to.quic)
        })
    }

    /// Whether an answer to this frame of the current attempt is still of use.
    #[inline]
    pub(super) fn wants(&self, plan: &Plan, frame: usize) -> bool {
        self.unsettled > 0 && plan.is_wanted(frame)
    }

    /// Copies the rows of a wanted frame's answer to the caller's buffer.
    #[inline]
    pub(super) fn receive(&mut self, plan: &mut Plan, frame: usize, reply: Reply<'_>) {
        let cut = &plan.cuts[frame];
        let hints = self.hints.as_deref();
        let out = &mut self.args.out;
        let scattered = match reply {
            Reply::Item(body) => scatter(
                plan,
                cut,
                body.split_at(head_bytes(cut).min(body.len())),
                hints,
                out,
            ),
            Reply::Frame(Exchanged::Answered(mut body)) => {
                let head = body.copy_to_bytes(head_bytes(cut).min(body.len()));
                scatter(plan, cut, (&head, body), hints, out)
            }
            Reply::Frame(Exchanged::Refused(why)) => {
                return self.fail(plan, frame, NodeFault::Refused(why));
            }
            Reply::Frame(Exchanged::NotSent(why) | Exchanged::InDoubt(why)) => {
                return self.fail(plan, frame, why);
            }
            Reply::Unanswered => unreachable!("the call sends such a pull again"),
        };
        match scattered {
            Ok(refused) if refused.is_empty() => self.settle(plan, frame),
            other => self.fail_in_part(plan, frame, other),
        }
    }

    /// Ends a frame whose answer refuses some shards, or is malformed.
    #[cold]
    fn fail_in_part(
        &mut self,
        plan: &mut Plan,
        frame: usize,
        scattered: Result<Vec<RefusedGroup>, Malformed>,
    ) {
        match scattered {
            Ok(refused) => {
                for group in refused {
                    if self.unsettled > 0 {
                        self.fail_keys(plan, frame, group.keys, NodeFault::Refused(group.refusal));
                    }
                }
                self.settle(plan, frame);
            }
            Err(error) => {
                let node = &self.router.nodes[plan.cuts[frame].node as usize].name;
                tracing::warn!(%node, %error, "the answer to a pull is malformed");
                self.fail(plan, frame, NodeFault::Malformed(error.to_string()));
            }
        }
    }

    /// Fails all keys of a wanted frame.
    #[cold]
    pub(super) fn fail(&mut self, plan: &mut Plan, frame: usize, why: NodeFault) {
        self.fail_keys(plan, frame, plan.cuts[frame].keys.clone(), why);
        self.settle(plan, frame);
    }

    /// Asks the next copies for some keys of a frame, and fails those that have none. A node that
    /// is only busy keeps its reads.
    fn fail_keys(&mut self, plan: &mut Plan, frame: usize, keys: Range<usize>, why: NodeFault) {
        let cut = FramePlan {
            keys,
            ..plan.cuts[frame].clone()
        };
        if let Some(route) = self.router.nodes.get(cut.node as usize) {
            self.faults().latest = Some((route.clone(), why.clone()));
        }
        let is_final = permanent(&why).is_some();
        let is_gone = matches!(why, NodeFault::Refused(Refusal::GenerationGone { .. }));
        let is_busy = why.throttled().is_some() || why.is_deadline();
        let goes_on = self.routes().reads_any_copy() && !(is_final || is_gone || is_busy);
        if let Some(route) = self.router.nodes.get(cut.node as usize).filter(|_| goes_on) {
            let map = &self.args.puller.map;
            map.avoid(route, &why);
            if wants_new_map(&why) {
                map.refresh_soon(&self.router);
            }
        }
        let positions = if goes_on {
            self.ask_next_copies(plan, &cut, cut.hedge_of)
        } else {
            plan.positions[cut.keys].to_vec()
        };
        match cut.hedge_of {
            _ if positions.is_empty() => {}
            // These keys are never served by a hedge, so the first request has to go on.
            Some(first) => {
                plan.cuts[first].hedges += 1;
                plan.cuts[first].has_failed_hedge = true;
            }
            None => {
                self.faults().failed.push(Failed {
                    node: cut.node,
                    positions,
                    why,
                });
                if is_final {
                    self.unsettled = 0;
                }
            }
        }
    }

    /// Adds a frame for each shard of `cut`, to its next copy. Returns the positions that have
    /// none.
    fn ask_next_copies(
        &mut self,
        plan: &mut Plan,
        cut: &FramePlan,
        hedge_of: Option<usize>,
    ) -> Vec<u32> {
        let (mut left, frames) = (Vec::new(), plan.cuts.len());
        let groups = Vec::from_iter(cut.groups.clone().zip(plan.groups_of(cut)));
        for (at, group) in groups.into_iter().filter(|(_, own)| !own.keys.is_empty()) {
            let Some(&node) = self.routes().others(group.shard).get(cut.copy) else {
                left.extend(&plan.positions[group.keys]);
                continue;
            };
            match hedge_of {
                Some(first) => plan.cuts[first].hedges += 1,
                None => self.unsettled += 1,
            }
            self.faults().unqueued.push_back(plan.cuts.len());
            plan.cuts.push(FramePlan {
                node,
                groups: at..at + 1,
                keys: group.keys,
                hedge_of,
                copy: cut.copy + 1,
                ..FramePlan::default()
            });
        }
        if plan.cuts.len() > frames {
            self.count_retry(cut.node);
        }
        left
    }

    #[inline]
    fn has_others(&self, plan: &Plan, frame: usize) -> bool {
        plan.has_others(self.routes(), &plan.cuts[frame])
    }

    fn settle(&mut self, plan: &mut Plan, frame: usize) {
        plan.cuts[frame].is_settled = true;
        let Some(first) = plan.cuts[frame].hedge_of else {
            self.unsettled = self.unsettled.saturating_sub(1);
            return;
        };
        plan.cuts[first].hedges -= 1;
        if plan.cuts[first].hedges == 0 {
            mneme_host::reached("a frame that its hedges have settled");
            self.settle(plan, first);
        }
    }

    /// After how long a request for this many bytes is late, if other copies may answer.
    pub(super) fn late_after(&self, bytes: u64) -> Option<Duration> {
        (self.routes().reads_any_copy()).then(|| self.latencies.late_after(bytes, self.args.within))
    }

    /// When a frame that is unanswered `now` is next reviewed.
    pub(super) fn next_review(&self, sent: Sent, now: Instant) -> Instant {
        let pause = self.late_after(sent.bytes).map(|late| {
            late.checked_sub(now - sent.at)
                .filter(|left| !left.is_zero())
                .unwrap_or(late)
        });
        self.deadline
            .min(now + pause.unwrap_or(Duration::MAX).min(PULL_REVIEWED_EVERY))
    }

    /// Reviews a wanted frame whose node has been `silent` for some time. It may add frames.
    pub(super) fn review(
        &mut self,
        plan: &mut Plan,
        frame: usize,
        to: &NodeLink,
        sent: Sent,
        silent: Duration,
        now: Instant,
    ) {
        let current = self.args.puller.map.router();
        let current = self.args.options.routes(&current);
        let cut = &plan.cuts[frame];
        let shards = || plan.groups_of(cut).map(|group| group.shard);
        self.args.hurry_catalogue(silent);
        // Disk reads may be slow, so a node that answers probes is not silent. If its disk hangs,
        // it refuses the read itself.
        if self.router.is_on_disk && self.router.is_replicated && silent >= COPY_SILENT_AFTER {
            to.probes.watch(&to.quic);
        }
        // The keys that can be served elsewhere must get their turn in time.
        let holds_others_up = self.args.is_partial
            && cut.hedges == 0
            && silent >= COPY_SILENT_AFTER.min(self.args.within / 3);
        let why = if now >= self.deadline {
            // In an overload, that raises the time after which frames are hedged.
            if self.routes().reads_any_copy() && now > sent.at {
                self.latencies.record(sent.bytes, now - sent.at);
            }
            // The deadline is over for the other copies too.
            plan.cuts[frame].copy = usize::MAX;
            to.quic.why_late(silent)
        } else if shards().any(|shard| current.has_left(shard, &to.route)) {
            NodeFault::Lost(REROUTED.into())
        } else if self.args.is_partial && self.skips(current, to) {
            NodeFault::Dead
        } else if cut.hedges + cut.copy > 0 && silent > HEDGES_AWAITED_MAX
            || cut.has_failed_hedge && self.attempt == 1 && silent >= COPY_SILENT_AFTER
            || holds_others_up
                && !self.has_others(plan, frame)
                && shards().any(|shard| self.routes().others(shard).len() > cut.copy)
        {
            NodeFault::Lost("the node is silent".into())
        } else if holds_others_up
            && silent >= COPY_SILENT_AFTER
            && self.attempt == 1
            && self.patience() != Retry::Never
        {
            NodeFault::Deadline("the answer")
        } else {
            return self.hedge_if_late(plan, frame, to, sent, silent, now);
        };
        self.fail(plan, frame, why);
    }

    /// Counts a strike against the node of a late frame, and asks other copies if the budget
    /// allows.
    fn hedge_if_late(
        &mut self,
        plan: &mut Plan,
        frame: usize,
        to: &NodeLink,
        sent: Sent,
        silent: Duration,
        now: Instant,
    ) {
        let Some(late) = self
            .late_after(sent.bytes)
            .filter(|late| sent.at + *late <= now)
        else {
            return;
        };
        let cut = plan.cuts[frame].clone();
        if cut.hedges > 0 {
            return;
        }
        let puller = self.args.puller;
        let answers = to.quic.answers.load(Ordering::Relaxed);
        let strikes = lock(&to.strikes).add(now, late, answers);
        if let Some(relapses) = strikes.checked_sub(STRIKES_TO_AVOID) {
            puller.map.avoid_as(&to.route, Avoided::Late, relapses);
        }
        // No budget is needed if the node has stopped, or if later pulls go elsewhere anyway. That
        // does not hold if the next copies are late too, as they are in an overload.
        let has_stopped = silent >= late * STRIKES_TO_AVOID;
        let current = puller.map.router();
        let current = self.args.options.routes(&current);
        let has_moved = cut.copy == 0
            && (plan.groups_of(&cut)).all(|own| !current.routes_to(own.shard, &to.route));
        let is_next_late = |shard| {
            let next = &self.router.nodes[self.routes().others(shard)[cut.copy] as usize];
            lock(&puller.cluster.nodes.to(next).strikes).is_late(now, late)
        };
        let is_free = || {
            (has_stopped || has_moved) && !plan.groups_of(&cut).any(|own| is_next_late(own.shard))
        };
        if self.has_others(plan, frame) && (is_free() || puller.cluster.hedges.spend(now)) {
            self.ask_next_copies(plan, &cut, Some(frame));
        }
    }
}
